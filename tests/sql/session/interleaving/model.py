"""One connection of ``sqlite3`` in WAL mode, with the product's documented defaults."""

from __future__ import annotations

import re
import sqlite3
import sys
from dataclasses import replace

from tests.sql.session.interleaving.accepted import Accepted
from tests.sql.session.interleaving.early import PLAIN_WRITE, EarlyTransaction
from tests.sql.session.interleaving.grammar import BOOLEAN_PRAGMAS
from tests.sql.session.interleaving.steps import SQLITE_READONLY, Client, Outcome, Step, failure, register

HAS_AUTOCOMMIT = sys.version_info >= (3, 12)
DRIVERS = ("blocking", "asyncio", "embedded")
BEGIN, EARLY_BEGIN = Step(0, "begin", "BEGIN"), Step(0, "begin", "BEGIN /* by the driver */")
ROWS = "WITH r(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM r WHERE n < ?1)"


def open_file(path, functions=(), **arguments):
    connection = sqlite3.connect(path, timeout=0, cached_statements=0, **{"isolation_level": None, **arguments})
    connection.execute("PRAGMA synchronous = OFF")
    register(connection, functions)
    return connection


def has_with(step):
    return step.kind == "write" and "with" in step.sql.lower().split()


def blob_failure(connection, step):
    """Return the outcome of a step whose blob cannot even be read, and otherwise None."""
    try:
        connection.blobopen("item", "data", step.values[0], readonly=True).close()
    except sqlite3.OperationalError as error:
        return failure(error)
    return None


class ModelConnection:
    """Predicts the outcomes of one connection's steps.

    Its counters and pragmas can be saved and set, so that a transaction can be run again.
    """

    def __init__(self, path, settings, interface, tally):
        self.settings, self._interface, self._tally = settings, interface, tally
        self._is_driver, self._is_serializable = interface in DRIVERS, settings.level == "SERIALIZABLE"
        level = {"ALWAYS": None, "SERIALIZABLE": "DEFERRED"}.get(settings.level, settings.level)
        self.sqlite = open_file(path, isolation_level=level)
        self._client = Client(self.sqlite, settings.functions)
        self._total_offset = 0
        self._early = None
        self.unknown_counters = set()  # the manual does not define them after some errors
        self.sqlite.create_function("total_changes", 0, lambda: self.sqlite.total_changes + self._total_offset)
        self.sqlite.executescript("""
            ATTACH ':memory:' AS counters;
            CREATE TABLE counters.last_rowid (unused);
            CREATE TABLE counters.changed (n PRIMARY KEY) WITHOUT ROWID""")
        if interface == "hrana":
            self.sqlite.execute("PRAGMA foreign_keys = ON")
        if settings.level == "ALWAYS" and HAS_AUTOCOMMIT:
            self.sqlite.autocommit = False
        elif settings.level == "ALWAYS":
            self.sqlite.execute("BEGIN")

    @property
    def in_transaction(self):
        return self.sqlite.in_transaction

    def counters(self):
        return self.sqlite.execute("SELECT changes(), total_changes(), last_insert_rowid()").fetchone()

    def state(self):
        return self.counters(), {name: self._pragma(name) for name in BOOLEAN_PRAGMAS}

    def set_state(self, state):
        counters, pragmas = state
        self.set_counters(*counters)
        for name, value in pragmas.items():
            if self._pragma(name) != value:
                self.sqlite.execute(f"PRAGMA {name} = {value}")

    def _pragma(self, name):
        return self.sqlite.execute(f"PRAGMA {name}").fetchone()[0]

    def set_counters(self, changes, total, rowid):
        # sqlite3 begins no transaction for a statement that starts with WITH.
        execute, query_only = self.sqlite.execute, self._pragma("query_only")
        if self.counters()[::2] != (changes, rowid):
            execute("PRAGMA query_only = 0")
            execute(f"{ROWS} REPLACE INTO counters.last_rowid (rowid) VALUES (?2)", (1, rowid))
            execute(f"{ROWS} REPLACE INTO counters.changed SELECT n FROM r WHERE n <= ?1", (changes,))
            execute(f"PRAGMA query_only = {query_only}")
        self._total_offset = total - self.sqlite.total_changes

    def begin(self, step):
        """Run ``BEGIN`` or ``EARLY_BEGIN``."""
        self.sqlite.execute(step.sql)
        self._early = EarlyTransaction() if step is EARLY_BEGIN else None

    def reopen_before(self, step):
        """Begin the transaction that the driver begins for a step under ``autocommit=False``."""
        is_always = self._is_driver and self.settings.level == "ALWAYS"
        controls = step.kind in ("begin", "commit", "rollback") or (step.kind, step.form) == ("script", "transaction")
        is_maintenance = step.sql.upper().startswith("PRAGMA") and step.kind != "ddl"
        if is_always and not (self.in_transaction or controls or is_maintenance):
            self._tally.accept(Accepted.REOPENED)
            self.sqlite.execute("BEGIN")

    def roll_back(self):
        if self.in_transaction:
            self.sqlite.execute("ROLLBACK")

    def begins_early(self, step, found):
        """Return whether SERIALIZABLE begins a transaction for a step, although sqlite3 would not."""
        if not self._is_serializable or step.kind in ("begin", "savepoint", "script", "commit", "rollback"):
            return False
        if has_with(step) or step.kind == "blob":
            return not found.error or found.in_transaction
        return found.in_transaction

    def run(self, step):
        """Run a step, and return the outcome that the product must have."""
        if not self.in_transaction or step.kind == "blob":
            self.sqlite.execute("SELECT 1 FROM sqlite_schema").fetchall()  # reloads a stale schema
        was_open = self.in_transaction
        if not was_open:
            self._early = EarlyTransaction() if step is EARLY_BEGIN else None
        outcome = self._failure_without_effect(step) or self._failure_to_open_blob(step) or self._run(step)
        if self._early and was_open:
            self._record_in_early_transaction(step, outcome)
        if self._is_serializable and self.in_transaction and not was_open and self._sends_nothing(step, outcome):
            self._tally.accept(Accepted.EARLY_BEGIN)
            self.roll_back()
        if self._interface != "redirected" and has_with(step) and not outcome.error:
            outcome.rowcount = self.counters()[0]  # sqlite3 does not recognize the write
        if step.kind == "ddl" and "DROP TABLE" in step.sql:
            self._tally.accept(Accepted.INTERNAL_ROWS)
            self.unknown_counters.add("changes")
        elif step.kind == "write" and not outcome.error:
            self.unknown_counters.discard("changes")
        return replace(outcome, total_changes=self.counters()[1], in_transaction=self.in_transaction)

    def _record_in_early_transaction(self, step, outcome):
        is_plain_write = step.kind in ("write", "many", "copy") and not has_with(step)
        if step.kind == "script":  # it has committed that transaction
            self._early = None
        elif step.kind in ("begin", "savepoint"):
            self._early.steps.append(step)
        elif is_plain_write and not self._sends_nothing(step, outcome) and self._has_compiled(step, outcome):
            self._early.steps.append(PLAIN_WRITE)

    def _has_compiled(self, step, outcome):
        if outcome.error != sqlite3.SQLITE_ERROR:
            return True
        counters = self.counters()
        try:
            self.sqlite.execute(f"EXPLAIN {step.sql}").close()
        except sqlite3.Error as error:
            return isinstance(error, sqlite3.ProgrammingError)  # only its parameters are missing
        self.set_counters(*counters)  # EXPLAIN resets changes()
        return True

    def _failure_to_open_blob(self, step):
        if step.kind == "blob" and self._pragma("query_only") and (outcome := blob_failure(self.sqlite, step)):
            self._tally.accept(Accepted.READABLE_BLOB)
            return outcome
        return None

    def _sends_nothing(self, step, outcome):
        if outcome.error:
            return outcome.error == SQLITE_READONLY and step.kind != "script"
        return self._has_no_parameter_sets(step)

    def _has_no_parameter_sets(self, step):
        if step.kind == "copy":
            return not self.sqlite.execute(step.values[0]).fetchall()
        return step.kind == "many" and not step.values

    def _run(self, step):
        is_foreign_keys = step.kind == "pragma" and re.search(r"\bforeign_keys", step.sql, re.IGNORECASE)
        if self._early and self.in_transaction and (step.kind == "begin" or is_foreign_keys):
            return self._early.run(step, self.sqlite)
        if is_foreign_keys and self._is_driver and self.settings.level == "ALWAYS":
            self._tally.accept(Accepted.FOREIGN_KEYS)
            return EarlyTransaction().run(step, self.sqlite)
        is_emulated = self.settings.level == "ALWAYS" and not HAS_AUTOCOMMIT
        if step.kind in ("commit", "rollback"):
            if step.sql and not self.in_transaction and self._is_driver:
                self._tally.accept(Accepted.NO_TRANSACTION)
                return Outcome()
            if self.settings.level == "ALWAYS" and not self.in_transaction and self._is_driver:
                self._tally.accept(Accepted.NO_TRANSACTION)
                self.sqlite.execute("BEGIN")
                return Outcome()
            if is_emulated and not step.sql:
                outcome = self._client.run(replace(step, sql=step.kind))
                if not outcome.error:
                    self.sqlite.execute("BEGIN")
                return replace(outcome, columns=None, rows=None, rowcount=None)
        if step.kind == "script" and (is_emulated or not self._script_commits_first):
            return self._run_each(step)
        return self._client.run(step)

    @property
    def _script_commits_first(self):
        return (self._is_driver or self._interface == "redirected") and self.settings.level != "ALWAYS"

    def _run_each(self, step):
        for sql in step.values:
            if (outcome := self._client.run(Step(step.connection, "ddl", sql))).error:
                return outcome
        return Outcome()

    def _failure_without_effect(self, step):
        """Try a step of which sqlite3 may keep a part. If it fails, undo it and return the error."""
        if self._interface == "redirected":
            return None
        if step.kind == "script":
            if not self._is_driver or step.form == "transaction" or self.settings.level == "ALWAYS":
                return None
            if self._client.run(Step(0, "commit")).error:
                return None
        elif self.in_transaction or self.settings.level is not None or step.kind not in ("many", "copy"):
            return None
        before = self.state()
        self.sqlite.execute("BEGIN")
        outcome = self._run_each(step) if step.kind == "script" else self._client.run(step)
        self.roll_back()
        self.set_state(before)
        if not outcome.error:
            return None
        self._tally.accept(Accepted.ATOMIC_FAILURE)
        self.unknown_counters |= {"changes", "total", "rowid"}
        return outcome

    def adopt_unknown_counters(self, step, found, expected):
        """Take the undefined counters from ``found``, both for this connection and for ``expected``."""
        unknown, counters = (
            self.unknown_counters,
            dict(zip(("changes", "total", "rowid"), self.counters(), strict=True)),
        )
        if not unknown:
            return
        reported = {} if found.total_changes is None else {"total": found.total_changes}
        is_counters = step.kind == "counters" and not found.error and not expected.error
        if is_counters:
            reported = dict(zip(counters, found.rows[0], strict=True))
        counters |= {name: value for name, value in reported.items() if name in unknown}
        self.set_counters(*counters.values())
        expected.total_changes = counters["total"]
        if is_counters:
            expected.rows = [tuple(counters.values())]
        if "rowid" in unknown:
            expected.lastrowid = found.lastrowid = None
        unknown -= reported.keys()
