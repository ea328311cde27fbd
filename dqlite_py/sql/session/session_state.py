"""SQLite's per-connection state, stored in the client because any member may run the next
statement.

The state is sent with every write, and with every query that may depend on it. A connection's
pragmas therefore survive a failover, and setting one needs no server.
"""

from __future__ import annotations

import logging
import math
import time
from collections.abc import Iterable
from functools import cache
from sqlite3 import SQLITE_INTERRUPT, SQLITE_NOMEM, SQLITE_READONLY, SQLITE_TOOBIG

from dqlite_py.lib.sqltext import DML_VERBS, Analysis, Pragma
from dqlite_py.lib.system.time_zone import local_zone_checksum
from dqlite_py.pb import sql_pb2
from dqlite_py.sql.session.exceptions import Error, IntegrityError, OperationalError
from dqlite_py.sql.session.rows import ResultSet

log = logging.getLogger(__name__)

# Boolean pragmas that change how statements behave. All but foreign_keys are off by default.
CONNECTION_PRAGMAS = ("foreign_keys", "recursive_triggers", "ignore_check_constraints", "legacy_alter_table")
QUERY_ONLY = "query_only"
BUSY_TIMEOUT = "busy_timeout"
SECURE_DELETE = "secure_delete"
_SECURE_DELETE_ON, _SECURE_DELETE_FAST = 1, 2  # as SQLite reports them
MAX_BUSY_TIMEOUT_MS = (1 << 31) - 1  # as in SQLite
MAX_LEADER_WAIT_MS = 5000  # a leader lets one attempt wait no longer for another writer
_UNRECORDED_CODES = (SQLITE_INTERRUPT, SQLITE_NOMEM, SQLITE_TOOBIG)
STORED_PRAGMAS = frozenset((*CONNECTION_PRAGMAS, QUERY_ONLY, BUSY_TIMEOUT, SECURE_DELETE))


def last_change_count(result: sql_pb2.Result) -> int:
    """Return the value that SQLite's ``changes()`` has after the statement behind ``result``.

    For ``executemany``, this counts only the rows changed by the last parameter set.
    """
    return result.changes if result.HasField("changes") else result.rows_affected


@cache
def warn_of_ignored_pragma(name: str) -> None:
    """Log a warning, once in a process: many programs set their pragmas for each of many connections."""
    log.warning("dqlite-py: PRAGMA %s has no effect, because all clients share the servers' setting", name)


class SessionState:
    """The pragmas and change counters that SQLite would store for one connection."""

    def __init__(self, foreign_keys: bool | None, busy_timeout_s: float, *, has_time_zone: bool = False) -> None:
        """With ``has_time_zone``, the client is this process. Otherwise it sends no time zone."""
        self.state = sql_pb2.Connection(foreign_keys=foreign_keys)
        self.counters: sql_pb2.Connection | None = None  # the counters and the time zone alone, once any is set
        self._has_time_zone = has_time_zone
        self._zone_names: object = None  # ``time.tzname`` at the last check; ``time.tzset`` replaces that tuple
        self.query_only = False
        self.defers_keys = False  # PRAGMA defer_foreign_keys, until a transaction on the leader takes it over
        self.has_foreign_keys_pragma = False  # whether a pragma has replaced the initial setting
        self.is_read_only = False  # mode=ro, which no pragma can lift
        self._changed = False  # whether the open transaction's leader has an outdated state
        self.set_busy_timeout(round(min(max(0.0, busy_timeout_s * 1000), MAX_BUSY_TIMEOUT_MS)))

    def set_busy_timeout(self, timeout_ms: int) -> None:
        """Set the time to wait for another writer, and divide it evenly among attempts."""
        self.busy_timeout_ms = timeout_ms
        self.state.busy_timeout_ms = math.ceil(timeout_ms / max(1, math.ceil(timeout_ms / MAX_LEADER_WAIT_MS)))

    def follow_time_zone(self) -> None:
        """Make the next statement carry the current time zone, which the program can change with ``time.tzset``."""
        if (names := time.tzname) is not self._zone_names and self._has_time_zone:
            self.state.time_zone, self._changed = local_zone_checksum(), True
            self._update_counters()
            self._zone_names = names

    def state_for_query(self, analysis: Analysis) -> sql_pb2.Connection | None:
        """Return the per-connection state (pragmas and change counters) to send with a query.

        The pragmas are included only if the query may depend on them. The counters (changes(),
        total_changes(), last_insert_rowid()) and the time zone are always included, because a view
        may use them.
        """
        return self.state if analysis.mentions_pragma else self.counters

    def take_state_if_changed(self) -> sql_pb2.Connection | None:
        """Return the connection state if the session has changed it locally in the open transaction, else None.

        Each change is returned only once, so that it is sent to the leader only once.
        """
        changed, self._changed = self._changed, False
        return self.state if changed else None

    def stores(self, pragma: Pragma) -> bool:
        """Return whether ``run_pragma`` must run a pragma. Only a server knows the default for foreign keys."""
        if pragma.name == "foreign_keys" and pragma.value is None and not self.state.HasField("foreign_keys"):
            return False
        if pragma.name == SECURE_DELETE:  # SQLite keeps it for each schema
            return pragma.is_on_main
        return pragma.name in STORED_PRAGMAS and pragma.schema in {None, "main", "temp"}

    def run_pragma(self, pragma: Pragma, *, in_transaction: bool) -> ResultSet:
        """Set or read a pragma that this object ``stores``."""
        name = pragma.name
        if name == BUSY_TIMEOUT:
            if pragma.value is not None:
                self.set_busy_timeout(max(0, pragma.integer))
            return _single_value("timeout", self.busy_timeout_ms)
        if name == SECURE_DELETE:
            if pragma.value is not None:
                self.set_pragmas({name: pragma.is_on})  # OFF selects FAST, which writes no more pages
            return _single_value(name, _SECURE_DELETE_ON if self.state.secure_delete else _SECURE_DELETE_FAST)
        if pragma.value is None:
            return _single_value(name, self.query_only if name == QUERY_ONLY else getattr(self.state, name))
        if name == QUERY_ONLY:
            self.query_only = pragma.is_on
        elif name != "foreign_keys" or not in_transaction:  # a no-op in a transaction
            setattr(self.state, name, pragma.is_on)
            self.has_foreign_keys_pragma |= name == "foreign_keys"
            self._changed = True
        return ResultSet()

    def record_query_of_defaults(self, analysis: Analysis) -> None:
        """Record a query of a program that has not set ``foreign_keys``, and may be reading their default.

        A migration tool reads the setting to restore it later. Where the default is on, that is no request
        for the ON DELETE actions of DROP TABLE.
        """
        if (pragma := analysis.pragma) is None:
            is_read = "pragma_foreign_keys" in analysis.sql.lower()
        else:
            is_read = pragma.name == "foreign_keys" and pragma.value is None
        self.state.has_read_default_keys |= is_read

    @property
    def has_chosen_foreign_keys(self) -> bool:
        """Whether a pragma has set ``foreign_keys`` to a value that cannot be the restored default of Hrana."""
        return self.has_foreign_keys_pragma and not (self.state.foreign_keys and self.state.has_read_default_keys)

    def run_deferral(self, pragma: Pragma) -> ResultSet:
        """Set or read ``defer_foreign_keys`` while no transaction is open on the leader."""
        if pragma.value is None:
            return _single_value(pragma.name, self.defers_keys)
        self.defers_keys = pragma.is_on
        return ResultSet()

    def set_pragmas(self, values: dict[str, bool | None]) -> None:
        """Set boolean pragmas by name; None selects the database's default for ``foreign_keys``.

        Unlike ``PRAGMA foreign_keys``, this takes effect inside a transaction too.
        """
        for name, value in values.items():
            if value is None:
                self.state.ClearField("foreign_keys")
            else:
                setattr(self if name == QUERY_ONLY else self.state, name, value)
        self._changed = True

    def pragmas(self) -> dict[str, bool | None]:
        """Return the boolean pragmas in the form that ``set_pragmas`` accepts."""
        values = {name: getattr(self.state, name) for name in (*CONNECTION_PRAGMAS, SECURE_DELETE)}
        values[QUERY_ONLY] = self.query_only
        return values if self.state.HasField("foreign_keys") else values | {"foreign_keys": None}

    @property
    def is_writable(self) -> bool:
        """Whether ``require_writable`` would succeed."""
        return not (self.query_only or self.is_read_only)

    def require_writable(self, verb: str = "") -> None:
        """Raise OperationalError if ``PRAGMA query_only`` is on, or the mode is ``ro``. ``verb`` is the statement's."""
        if self.query_only or self.is_read_only:
            if verb in DML_VERBS:  # SQLite refuses it only when it runs
                self.state.changes, self._changed = 0, True
                self._update_counters()
            text = "attempt to write a readonly database"
            raise OperationalError(text, SQLITE_READONLY, "SQLITE_READONLY")

    def record_own_version_advance(self, previous_version: int, version: int) -> None:
        """Record by how much this connection's own commit has advanced the database's version.

        The total is subtracted from ``PRAGMA data_version``, which must reflect only the commits of
        other connections.
        """
        self.state.own_versions += max(0, version - previous_version)

    def record_failure(self, verb: str, error: Error) -> None:
        """Update the counters after a statement has failed. SQLite does not undo its effect on them."""
        state = self.state
        # The leader has not applied the request's state, or a replay will not.
        self._changed |= error.reason_code == sql_pb2.TEMPORARY_LOST or error.sqlite_errorcode in _UNRECORDED_CODES
        if error.counters is not None:
            state.last_insert_rowid, state.changes, added = error.counters
            state.total_changes += added
            self._update_counters()
        elif verb in DML_VERBS and isinstance(error, IntegrityError):  # a failed commit
            state.changes = 0
            self._update_counters()

    def record_failed_commit(self, result: sql_pb2.Result) -> None:
        """Uncount the rows of a recorded statement whose own commit has failed. Those of its triggers still count."""
        if result.rows_affected:
            self.state.changes = 0
            self.state.total_changes -= result.rows_affected
            self._update_counters()

    def record_results(self, analyses: Iterable[Analysis], results: Iterable[sql_pb2.Result]) -> None:
        """Update changes(), total_changes() and last_insert_rowid() from the results of the first statements."""
        state, added, last, last_counted = self.state, 0, None, None
        for analysis, result in zip(analyses, results, strict=False):
            is_dml = analysis.verb in DML_VERBS
            if (total := result.total_changes) or is_dml:  # creating a virtual table inserts rows
                added, last = added + max(total, result.rows_affected), result
                if is_dml or result.HasField("changes"):
                    last_counted = result
        if last is not None:
            state.total_changes += added
            state.last_insert_rowid = last.last_insert_rowid
            if last_counted is not None:
                state.changes = last_change_count(last_counted)
            self._update_counters()

    def snapshot(self) -> bytes:
        """Return the serialized state, for ``restore_snapshot``."""
        packed: bytes = self.state.SerializeToString()
        return packed

    def restore_snapshot(self, snapshot: bytes) -> None:
        """Restore the state from ``snapshot``, after the statements since then were rolled back."""
        time_zone = self.state.time_zone  # a rollback does not restore it
        self.state.ParseFromString(snapshot)
        self.state.time_zone = time_zone
        self._update_counters()

    def _update_counters(self) -> None:
        state = self.state
        self.counters = sql_pb2.Connection(
            last_insert_rowid=state.last_insert_rowid,
            changes=state.changes,
            total_changes=state.total_changes,
            time_zone=state.time_zone,
        )


def _single_value(column: str, value: int) -> ResultSet:
    return ResultSet.from_local_rows(((column, None, None, None, None, None, None),), [(int(value),)])
