"""Runs one program through an adapter, step by step on a cluster and on a file.

The file's side is the real framework on ``sqlite3``, without a model. After an accepted difference, both
sides end the transaction, so that they agree again.
"""

from __future__ import annotations

import tempfile
from contextlib import ExitStack, closing
from itertools import count
from pathlib import Path

import dqlite_py
from tests.sql.session.interleaving.accepted import Accepted
from tests.sql.session.interleaving.adapter_grammar import QUERIES, SCHEMA, WRITE_KINDS
from tests.sql.session.interleaving.adapters import ADAPTER_CLASSES
from tests.sql.session.interleaving.model import has_with, open_file
from tests.sql.session.interleaving.steps import SQLITE_BUSY, Client, Difference, Outcome, Step, ordered

LOCKING_LEVELS = ("IMMEDIATE", "EXCLUSIVE")
_DATABASE_NUMBERS = count()


class Pair:
    """One connection on both sides, and the facts about its transaction that can explain a difference."""

    def __init__(self, number, cluster, file, adapter, level):
        self.number, self.cluster, self.file = number, cluster, file
        self.locks_at_first_statement = level in LOCKING_LEVELS and adapter == "sqlalchemy"
        self.checks_earlier_reads = level in ("SERIALIZABLE", "MANUAL")
        self.nested_block_locks = adapter == "django" and level != "MANUAL"
        self.may_begin_early = adapter != "sqlite3" or level == "SERIALIZABLE"
        self.begin_locks = level in LOCKING_LEVELS
        self.forget_transaction()

    def forget_transaction(self):
        self.reads = []  # the queries before the first write, with their rows
        self.may_hold_lock = False
        self.may_be_outdated = False  # the other connection may have committed since the first of the reads
        self.has_written = False
        self.withholds_writes = False  # the file has committed them, but the cluster has not

    @property
    def has_early_transaction(self):
        return self.cluster.raw.in_transaction and not self.file.raw.in_transaction


class AdapterRun:
    """One run of a program, on a new database."""

    def __init__(self, product, program, tally):
        self._product, self._program, self._tally = product, program, tally

    def compare(self):
        """Raise Difference at the first outcome that is not explained."""
        adapter = self._tally.interface = self._program.interface
        database = f"adapter{next(_DATABASE_NUMBERS)}"
        with ExitStack() as stack:
            path = Path(stack.enter_context(tempfile.TemporaryDirectory(dir=self._product.directory))) / "app.db"
            self._file = stack.enter_context(closing(open_file(path)))
            self._file.executescript(f"PRAGMA journal_mode = WAL; {SCHEMA}")
            cluster = stack.enter_context(closing(dqlite_py.connect(self._product.url(database))))
            stack.callback(self._product.drop, database)
            cluster.executescript(SCHEMA)
            self._pairs = []
            for number, settings in enumerate(self._program.connections):
                targets = self._product.url(database, number), path
                sides = [stack.enter_context(closing(ADAPTER_CLASSES[adapter](one, settings.level))) for one in targets]
                self._pairs.append(Pair(number, *sides, adapter, settings.level))
            for step in self._program.steps:
                self._prepare(step)
                self._compare(step)
            for pair in self._pairs:
                self._commit(pair)
            for query in (Step(0, "read", sql) for sql in QUERIES):
                if (found := _rows(cluster, query)) != (expected := _rows(self._file, query)):
                    raise Difference("contents", None, found, expected)

    def _prepare(self, step):
        """Commit the transactions that would make an accepted difference visible in the data."""
        own, other = self._pairs[step.connection], self._pairs[1 - step.connection]
        if other.withholds_writes or step.kind == "migrate":  # a conflict would stop a migration halfway
            self._commit(other)
        if (own.withholds_writes and step.kind == "rollback") or (own.may_be_outdated and step.kind == "migrate"):
            self._commit(own)

    def _commit(self, pair):
        for _ in range(len(pair.file.blocks) + 1):
            self._compare(Step(pair.number, "commit"))

    def _roll_back(self, pair):
        for side in (pair.cluster, pair.file):
            side.roll_back()
        if pair.cluster.raw.in_transaction:
            raise Difference("rollback after a conflict", None, "a transaction", "none")
        pair.file.raw.rollback()
        pair.forget_transaction()

    def _compare(self, step):
        own, other = self._pairs[step.connection], self._pairs[1 - step.connection]
        was_open, may_lock = own.file.raw.in_transaction, self._may_lock(own, step)
        found = own.cluster.run(step)
        if step.form == "KeyboardInterrupt" and (other.may_hold_lock or own.may_be_outdated):
            is_lost = Client(own.cluster.raw, ()).run(Step(0, "pragma", "PRAGMA query_only")).is_lost
            found = Outcome(SQLITE_BUSY, is_lost=True) if is_lost else found  # the interruption hides a conflict
        if found.is_conflict:
            self._tally.accept(_cause_of_conflict(own, other, step, found, may_lock=may_lock))
            self._roll_back(own)
            return
        if step.kind == "many" and step.form and not own.cluster.raw.in_transaction and _commits_each(own.file):
            self._tally.accept(Accepted.ATOMIC_FAILURE)
            return
        expected = own.file.run(step)
        if step.kind == "read" and not own.has_written and (own.file.raw.in_transaction or own.checks_earlier_reads):
            own.reads.append((step, found.rows))
        if aspects := found.differences(expected):
            if not (expected.is_conflict or (step.kind == "read" and own.may_hold_lock)) or not self._has_moved(own):
                raise Difference(aspects[0], step, found, expected)
            self._tally.accept(Accepted.MOVED)
            self._roll_back(own)
            return
        self._tally.compare(step.kind)
        self._compare_transactions(own, step)
        own.may_hold_lock |= may_lock or (step.kind == "begin" and own.nested_block_locks and was_open)
        own.has_written |= step.kind in WRITE_KINDS and not found.error
        own.withholds_writes |= own.has_early_transaction and (own.has_written or was_open)
        own.withholds_writes |= step.kind == "migrate" and not was_open
        other.may_be_outdated |= own.may_hold_lock and bool(other.reads)
        if not own.cluster.raw.in_transaction:
            if own.checks_earlier_reads and (step.kind not in ("commit", "rollback") or own.file.blocks):
                own.may_hold_lock = own.withholds_writes = False
            else:
                own.forget_transaction()

    def _may_lock(self, pair, step):
        """Return whether the manual allows a step to need the write lock."""
        if step.kind == "begin" and not pair.file.raw.in_transaction:
            is_savepoint = self._program.interface == "sqlalchemy"
            return is_savepoint or pair.begin_locks or pair.checks_earlier_reads
        return step.kind in WRITE_KINDS or (step.kind in ("read", "interrupt") and pair.locks_at_first_statement)

    def _has_moved(self, pair):
        """Return whether a transaction may have continued on the latest state, because its reads are the same there."""
        return pair.may_be_outdated and all(_rows(self._file, query) == rows for query, rows in pair.reads)

    def _compare_transactions(self, pair, step):
        if not pair.has_early_transaction:
            return
        has_level = pair.locks_at_first_statement or (pair.checks_earlier_reads and step.kind in WRITE_KINDS)
        if step.kind in ("commit", "rollback") and self._program.interface != "sqlite3":
            self._tally.accept(Accepted.ENCLOSED_SAVEPOINT)
        elif has_level or ((has_with(step) or pair.may_hold_lock) and pair.may_begin_early):
            self._tally.accept(Accepted.EARLY_BEGIN)
        else:
            raise Difference("in_transaction", step, True, False)


def _cause_of_conflict(own, other, step, found, *, may_lock):
    if may_lock and found.error == SQLITE_BUSY and other.may_hold_lock:
        return Accepted.LOCKED
    if may_lock and found.is_lost and own.may_be_outdated:
        return Accepted.CONFLICT
    raise Difference("conflict without a cause", step, found, "no conflict")


def _commits_each(side):
    return side.raw.isolation_level is None and not side.raw.in_transaction


def _rows(connection, query):
    return ordered(query, connection.execute(query.sql))
