"""Checks the interleaved steps of several connections against ``sqlite3``.

The product runs a step first, and the oracle must then explain the outcome. Usually the model has the
same one. A conflict needs a cause. If a transaction has continued on another state of the database,
all its steps must give the same results there.
"""

from __future__ import annotations

import re
import sqlite3
from dataclasses import dataclass, field

from tests.sql.session.interleaving.accepted import Accepted
from tests.sql.session.interleaving.model import BEGIN, DRIVERS, EARLY_BEGIN, ModelConnection, blob_failure, open_file
from tests.sql.session.interleaving.steps import (
    LOCAL_KINDS,
    SQLITE_BUSY,
    SQLITE_BUSY_SNAPSHOT,
    SQLITE_READONLY,
    WRITE_KINDS,
    Client,
    Difference,
    Step,
)

TEMPORARY_NAME = re.compile(r"\b(temp|memo|jot_\w+)\b", re.IGNORECASE)


@dataclass
class Transaction:
    """An open transaction. Under SERIALIZABLE it includes the reads before its BEGIN."""

    start_state: tuple
    epoch: int  # the oracle's epoch when the model last ran it from its start
    history: list = field(default_factory=list)  # the steps, their outcomes, and their increase of total_changes
    snapshots: list = field(default_factory=list)  # connections that pin the states on which it may read
    has_read: bool = False
    may_hold_lock: bool = False
    holds_lock: bool = False
    was_disrupted: bool = False  # by a leader change or a restore
    awaits_replay: bool = False  # it has not contacted the new leader yet
    is_suspended: bool = False  # the model's connection does not have this transaction's state


def _may_have_written(step, outcome):
    """Return whether a step may have left changes. A write that fails at run time can keep a part of them."""
    if step.kind not in WRITE_KINDS or outcome.error == SQLITE_READONLY:
        return False
    if (step.kind == "many" and not step.values) or (step.kind == "copy" and outcome.rowcount == 0):
        return False  # it has no parameter sets
    if outcome.error and "within a transaction" in outcome.message:  # a script has failed at its BEGIN
        return False
    is_constraint = isinstance(outcome.error, int) and outcome.error & 0xFF == sqlite3.SQLITE_CONSTRAINT
    return not outcome.error or is_constraint or step.kind in ("script", "many")


class Oracle:
    def __init__(self, program, path, tally):
        self._path, self._tally, self._interface = path, tally, program.interface
        self._models = [ModelConnection(path, one, program.interface, tally) for one in program.connections]
        self._transactions = {}
        self._first_epoch = {}  # the epoch at the start of each connection's transaction
        self._epoch = 0  # advances whenever the database may have changed
        self._ignored = ("total_changes", "lastrowid") if "fts" in program.features else ()
        if self._ignored:
            tally.accept(Accepted.INTERNAL_ROWS)

    def close(self):
        for model in self._models:
            self._end(model)
            model.sqlite.close()

    def can_run(self, step):
        """Return whether a step ends at once, and either completely or not at all.

        A restore and a replay wait for the write lock regardless of the busy timeout, and a script that
        meets the lock may stop halfway.
        """
        model = None if step.kind == "restore" else self._models[step.connection]
        holders, own = self._lock_holders(model), self._transactions.get(model)
        if step.kind in ("restore", "script"):
            return not holders
        if own and own.awaits_replay and step.kind not in ("rollback", "pragma"):
            return all(one.awaits_replay for one in holders)
        return True

    def _lock_holders(self, except_for):
        return [one for owner, one in self._transactions.items() if owner is not except_for and one.may_hold_lock]

    def disrupt(self):
        """Record a leader change or a restore."""
        self._epoch += 1
        for transaction in self._transactions.values():
            transaction.was_disrupted, transaction.awaits_replay = True, transaction.may_hold_lock

    def check(self, step, found, client):
        """Raise Difference unless ``found`` is explained. An aborted transaction of ``client`` is rolled back."""
        model = self._models[step.connection]
        model.reopen_before(step)
        transaction = self._transactions.get(model)
        if transaction is None:
            transaction = self._transactions[model] = Transaction(model.state(), self._epoch)
            self._first_epoch[model] = self._epoch
            transaction.history += [(BEGIN, None, 0)] * model.in_transaction
        may_lock = self._may_lock(model, step)
        if model.in_transaction and step.kind in ("read", "counters", "copy", "blob"):
            self._pin_snapshot(model, transaction)
        if found.is_conflict:
            self._check_conflict(model, step, found, client)
        elif self._is_missing_in_outdated_snapshot(model, step, found):
            self._tally.accept(Accepted.OTHER_ERROR)
        else:
            self._check_result(model, step, found)
            self._tally.compare(step.kind)
        transaction.may_hold_lock |= may_lock and not found.is_conflict
        transaction.awaits_replay &= step.kind in ("pragma", "begin") or found.error == SQLITE_READONLY
        is_end = step.kind in ("commit", "rollback") and not found.error and not step.sql
        was_refused = found.error in (SQLITE_BUSY, SQLITE_READONLY) and step.kind != "script"
        keeps_reads = model.settings.level == "SERIALIZABLE" and (
            was_refused or step.kind in ("read", "pragma", "counters") or (step.kind == "savepoint" and found.error)
        )
        if is_end or not (model.in_transaction or keeps_reads):
            self._epoch += transaction.may_hold_lock
            self._end(model)
        elif not model.in_transaction:
            transaction.may_hold_lock = False

    def _end(self, model):
        transaction = self._transactions.pop(model, None)
        for snapshot in transaction.snapshots if transaction else ():
            snapshot.close()

    def _may_lock(self, model, step):
        """Return whether the manual allows a step to take the write lock."""
        if step.kind in ("pragma", "path", "commit", "rollback"):
            return False
        if step.kind in (*WRITE_KINDS, "savepoint") or step.form == "locking" or TEMPORARY_NAME.search(step.sql):
            return True
        level = model.settings.level if self._interface in DRIVERS else None
        return level == "SERIALIZABLE" and step.kind == "begin"

    def _pin_snapshot(self, model, transaction):
        may_move = not transaction.has_read or transaction.was_disrupted or transaction.may_hold_lock
        if may_move and not transaction.holds_lock:
            snapshot = Client(open_file(self._path), model.settings.functions)
            snapshot.connection.execute("BEGIN")
            snapshot.connection.execute("SELECT 1 FROM sqlite_schema").fetchall()
            transaction.snapshots.append(snapshot)

    def _is_missing_in_outdated_snapshot(self, model, step, found):
        """Return whether the step has failed to open a blob, where SQLite reports SQLITE_BUSY_SNAPSHOT first."""
        transaction = self._transactions[model]
        if step.kind != "blob" or transaction.holds_lock or self._first_epoch[model] == self._epoch:
            return False
        failures = (blob_failure(snapshot.connection, step) for snapshot in transaction.snapshots)
        return found.in_transaction and any(one and one.message == found.message for one in failures)

    def _check_conflict(self, model, step, found, client):
        transaction = self._transactions[model]
        needs_lock = self._may_lock(model, step) or (transaction.was_disrupted and transaction.may_hold_lock)
        is_locked = found.error == SQLITE_BUSY and needs_lock and bool(self._lock_holders(model))
        is_outdated = self._first_epoch[model] != self._epoch and (needs_lock or transaction.was_disrupted)
        if not (is_locked or is_outdated) or (transaction.holds_lock and not transaction.was_disrupted):
            raise Difference("conflict without a cause", step, found, "no conflict")
        self._tally.accept(Accepted.LOCKED if is_locked else Accepted.CONFLICT)
        model.unknown_counters.add("changes")
        is_readable = found.error == SQLITE_BUSY_SNAPSHOT and model.settings.level != "SERIALIZABLE"
        if not transaction.was_disrupted and (is_readable or not found.is_lost) and step.kind != "script":
            self._check_transaction_after_busy(model, step, found)
            return
        if transaction.holds_lock and found.in_transaction and not (after := client.run(Step(0, "commit"))).error:
            raise Difference("commit of an aborted transaction", step, after, "an error")
        if (after := client.run(Step(0, "rollback"))).error:
            raise Difference("rollback of an aborted transaction", step, after, "no error")
        model.roll_back()
        if after.in_transaction and model.settings.level == "ALWAYS":
            model.sqlite.execute("BEGIN")
        self._end(model)

    def _check_transaction_after_busy(self, model, step, found):
        # sqlite3 executes its implicit BEGIN before the statement fails, unless that BEGIN takes the lock.
        begins = model.settings.level in ("", "DEFERRED") and step.kind in ("write", "many", "copy")
        if begins and found.in_transaction and not model.in_transaction:
            self._begin(model)
        if found.in_transaction != model.in_transaction:
            raise Difference("in_transaction after a conflict", step, found, model.in_transaction)

    def _begin(self, model, step=BEGIN):
        model.begin(step)
        self._transactions[model].history.append((step, None, 0))

    def _check_result(self, model, step, found):
        transaction = self._transactions[model]
        is_local = step.kind in LOCAL_KINDS or found.error == SQLITE_READONLY
        if self._may_lock(model, step):
            self._release_lost_locks(model)
        if step.kind == "read" and model.in_transaction and not transaction.holds_lock:
            self._check_snapshot_read(model, step, found)
            return
        if not is_local:
            self._bring_up_to_date(model, step, found)
        if not model.in_transaction and model.begins_early(step, found):
            self._tally.accept(Accepted.EARLY_BEGIN)
            self._begin(model, EARLY_BEGIN)
        was_open, total = model.in_transaction, model.counters()[1]
        expected = model.run(step)
        increase = expected.total_changes - total
        if found.error and expected.is_conflict:
            self._tally.accept(Accepted.OTHER_ERROR)
            model.unknown_counters.add("changes")
            if not (was_open or found.in_transaction):
                model.roll_back()
            return
        self._require_equal(model, step, found, expected)
        if step.kind == "script" and model.settings.level != "ALWAYS" and self._interface != "hrana":
            transaction.history.clear()  # the script has committed them
            transaction.start_state, transaction.epoch, transaction.is_suspended = model.state(), self._epoch, False
        transaction.history.append((step, found, increase))
        takes_lock = step.kind in WRITE_KINDS or step.form == "locking"
        transaction.holds_lock |= takes_lock and not found.error and found.rowcount != 0 and model.in_transaction

    def _require_equal(self, model, step, found, expected):
        model.adopt_unknown_counters(step, found, expected)
        if self._interface == "hrana" and expected.rowcount is not None:
            expected.rowcount = max(expected.rowcount, 0)
        if aspects := found.differences(expected, self._ignored):
            raise Difference(aspects[0], step, found, expected)

    def _release_lost_locks(self, model):
        """Suspend the transactions whose lock the model may hold although the product does not."""
        for owner, transaction in self._transactions.items():
            may_be_lost = transaction.was_disrupted or not transaction.holds_lock
            if owner is not model and owner.in_transaction and transaction.may_hold_lock and may_be_lost:
                owner.roll_back()
                owner.sqlite.execute("BEGIN")
                transaction.is_suspended = True

    def _bring_up_to_date(self, model, step, found):
        """Run the transaction again on the latest state, if the step needs that state."""
        transaction = self._transactions[model]
        has_effect = any(_may_have_written(one, seen) for one, seen, _ in transaction.history)
        ends = step.kind == "commit" or (step.kind == "script" and self._interface != "hrana")
        if (ends and model.settings.level != "ALWAYS") or step.kind in ("commit", "savepoint"):
            is_needed = transaction.is_suspended and has_effect
        else:
            is_needed = transaction.is_suspended or (step.kind in WRITE_KINDS and transaction.epoch != self._epoch)
        if not (is_needed and transaction.history):
            if transaction.is_suspended and step.kind == "savepoint":
                self._rerun(model)  # recreates the savepoints; a later step checks the reads
                transaction.is_suspended = True
            return
        self._release_lost_locks(model)
        mismatch = self._rerun(model)
        if mismatch is None:
            self._tally.accept(Accepted.REPLAYED if transaction.was_disrupted and has_effect else Accepted.MOVED)
        elif not found.error and (has_effect or step.kind != "many" or step.values):  # no sets, no write
            aspect = "replay with other results" if has_effect else "write after an outdated read"
            raise Difference(aspect, step, found, mismatch)

    def _rerun(self, model):
        """Run a transaction's steps on the latest state. Return a description of the first that differs."""
        transaction, state, mismatch = self._transactions[model], model.state(), None
        unknown = set(model.unknown_counters)
        model.roll_back()
        model.set_state(transaction.start_state)
        for step, seen, increase in transaction.history:
            total = model.counters()[1]
            outcome = model.run(step)
            if seen is None or step.kind in LOCAL_KINDS or mismatch:
                continue
            ignored = ("calls", "total_changes", "in_transaction", *self._ignored)
            ignored += ("rowcount",) * (step.kind not in WRITE_KINDS or outcome.rowcount == -1)
            ignored += ("lastrowid",) * (seen.lastrowid == transaction.start_state[0][2] or "rowid" in unknown)
            if seen.differences(outcome, ignored) or (not self._ignored and outcome.total_changes - total != increase):
                mismatch = f"`{step}` gave [{seen}] and {increase} changes, but now gives [{outcome}]"
        model.set_state(state)
        model.unknown_counters = unknown
        transaction.epoch, transaction.is_suspended = self._epoch, mismatch is not None
        return mismatch

    def _check_snapshot_read(self, model, step, found):
        """Require one state that explains this read and all earlier steps of the transaction."""
        transaction = self._transactions[model]
        expected = model.run(step)
        model.adopt_unknown_counters(step, found, expected)
        ignored = (*self._ignored, *["rowcount"] * (self._interface == "hrana"))
        aspects = found.differences(expected, ignored)
        transaction.history.append((step, found, 0))
        transaction.has_read |= not found.error
        if not (aspects or transaction.is_suspended):
            return
        if {"total_changes", "in_transaction"} & {*aspects}:
            raise Difference(aspects[0], step, found, expected)
        if any(self._explains_reads(snapshot, transaction) for snapshot in transaction.snapshots):
            transaction.is_suspended = True
        elif not (transaction.was_disrupted or transaction.may_hold_lock or self._may_lock(model, step)):
            raise Difference(aspects[0] if aspects else "rows", step, found, expected)
        elif mismatch := self._rerun(model):
            raise Difference("reads of no single state", step, found, mismatch)
        self._tally.accept(Accepted.MOVED)

    def _explains_reads(self, snapshot, transaction):
        ignored = ("total_changes", "in_transaction", "rowcount")
        steps = [(step, seen) for step, seen, _ in transaction.history]
        opening = max((at for at, (step, _) in enumerate(steps) if step is BEGIN or step is EARLY_BEGIN), default=0)
        reads = [(step, seen) for step, seen in steps[opening:] if step.kind == "read"]
        return not any(seen.differences(snapshot.run(step), ignored) for step, seen in reads)
