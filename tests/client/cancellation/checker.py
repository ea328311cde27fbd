"""A runner that interrupts a program once, and a checker that compares its history with sqlite3.

The application catches the interruption, may retry the step, and continues. It rolls back only when
the driver raises TransactionLost or OutcomeUnknown. The history is correct if ``sqlite3`` produces
it with the interrupted step applied entirely or not at all.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing
from typing import Any, NamedTuple

import dqlite_py
from dqlite_py.sql.session.failover import EARLIER_ATTEMPT_MESSAGE
from tests.client.cancellation.steps import (
    CHANGE_LEADER,
    COMMIT,
    COUNTERS,
    INSERT,
    ROLLBACK,
    Sqlite3StepRunner,
    Step,
    StepRunner,
)
from tests.client.programs.contents import contents

INTERRUPTED, LOST, UNKNOWN, STREAM_BROKEN = "interrupted", "lost", "unknown", "broke off"
OBSERVE = Step("observe")
READS = ("open", "fetch", "read_blob")


class HistoryEvent(NamedTuple):
    """A step, its result or error, and ``in_transaction`` after it."""

    step: Step
    outcome: Any
    in_transaction: bool

    def __repr__(self):
        return f"{self.step} -> {self.outcome!r:.300}, in transaction: {self.in_transaction}"


def outcome_of(client, step):
    try:
        return getattr(client, step.action)(*step.arguments)
    except dqlite_py.TransactionLost:
        return LOST
    except dqlite_py.OutcomeUnknown as error:
        # A write that is retried after a leader change reports SQLite's error in this form.
        _, is_refused, reason = str(error).partition(f"{EARLIER_ATTEMPT_MESSAGE} (")
        return ("error", reason.rpartition("). ")[0]) if is_refused else UNKNOWN
    except sqlite3.Error as error:
        return STREAM_BROKEN if "result is incomplete" in str(error) else ("error", str(error))


class InterruptedRun:
    """The history of one program. ``observer`` is another connection, which is not interrupted."""

    def __init__(self, injector, observer, change_leader, *, retries):
        self.history = []
        self._injector = injector
        self._observer = observer
        self._change_leader = change_leader
        self._retries = retries

    def play(self, connect, steps):
        connection = self._interruptible(connect)
        if connection is INTERRUPTED:
            connection = connect()
        with closing(connection):
            client = StepRunner(connection)
            for step in steps:
                if step is CHANGE_LEADER:
                    self._change_leader()
                elif self._run_step(client, step) is INTERRUPTED and self._retries:
                    self._run_step(client, step)
            # A write settles an interrupted one that is still in flight.
            for step in (COMMIT, ROLLBACK, Step("execute", ("PRAGMA user_version = 99", ()))):
                self._run_step(client, step, armed=False)
            self._run_step(client, COMMIT, armed=False)
            self.history.append(HistoryEvent(OBSERVE, contents(self._observer), False))

    def _interruptible(self, call):
        if self._injector.fired:
            return call()
        try:
            result = self._injector.armed(call)
        except self._injector.error_type:
            assert self._injector.fired
            return INTERRUPTED
        assert not self._injector.fired, "the driver swallowed the interruption"
        return result

    def _run_step(self, client, step, *, armed=True):
        if armed:
            outcome = self._interruptible(lambda: outcome_of(client, step))
        else:
            self._injector.disarm()
            outcome = outcome_of(client, step)
        self.history.append(HistoryEvent(step, outcome, client.connection.in_transaction))
        if outcome is STREAM_BROKEN or (outcome is INTERRUPTED and not self._injector.exact):
            client.forget_reads()
            self.history.append(HistoryEvent(Step("forget_reads"), None, self.history[-1].in_transaction))
        if outcome in (LOST, UNKNOWN):
            self._run_step(client, ROLLBACK, armed=False)
            self._wait_for_writers()
        return outcome

    def _wait_for_writers(self):
        """Wait for a commit that is in flight."""
        self._observer.execute("BEGIN IMMEDIATE")
        self._observer.rollback()


def check_history(history, open_model):
    """Raise AssertionError unless some outcome of the interrupted step explains the history."""
    differences = []
    for description, events in _explanations(history):
        with closing(open_model()) as connection:
            difference = _first_difference(Sqlite3StepRunner(connection), events)
        if difference is None:
            return
        differences.append(f"{description}: {difference}")
    raise AssertionError(_report(history, *differences[:3]))


def _report(history, *findings):
    return "\n".join([*map(repr, history), *findings])


def _explanations(history):
    """Yield the history with the interrupted step left out, and with it applied."""
    outcomes = [event.outcome for event in history]
    failures = [position for position, outcome in enumerate(outcomes) if outcome in (LOST, UNKNOWN)]
    position = next((position for position, outcome in enumerate(outcomes) if outcome is INTERRUPTED), None)
    assert len(failures) <= (position is not None), _report(history, "too many failures")
    if position is None:
        yield "no interruption", history
        return
    assert all(failure > position for failure in failures), _report(history, "an early failure")
    before, event, after = history[:position], history[position], history[position + 1 :]
    if event.step.action == "open":
        before = [*before, event._replace(step=Step("forget_reads"))]
    yield "not applied", [*before, *after]
    if event.step.action in READS:
        return
    if event.step.action == "script":  # it commits first
        yield "only committed", [*before, event._replace(step=COMMIT), *after]
    if event.step != COMMIT or LOST not in outcomes:  # TransactionLost promises no effect
        yield "applied", [*before, event, *after]
    if event.in_transaction or event.step in (COMMIT, ROLLBACK):
        return
    if event.step.action == "script":
        before = [*before, event._replace(step=COMMIT)]
    for delay, passed in enumerate(after, 1):  # a write in flight may be overtaken by reads only
        if not _only_reads(passed):
            return
        if not passed.in_transaction:  # a transaction keeps its snapshot
            yield f"applied {delay} steps later", [*before, *after[:delay], event, *after[delay:]]


def _only_reads(event):
    if event.step.action == "execute":
        sql = event.step.arguments[0]
        if event.outcome is LOST or sql == "BEGIN" or sql.startswith("SAVEPOINT "):
            return True  # it has written nothing
        return bool(event.outcome[0]) and event.outcome[-1] == -1
    return event.step.action in {*READS, "forget_reads", "commit", "rollback"}


def _first_difference(model, events):
    has_counters = True
    for step, outcome, in_transaction in events:
        if step is OBSERVE:
            expected = contents(model.connection)
            parts = [part for part in expected | outcome if expected.get(part) != outcome.get(part)]
            if parts:
                return f"{parts[0]}: {outcome.get(parts[0])!r:.600} {expected.get(parts[0])!r:.600}"
            continue
        if outcome in (LOST, UNKNOWN, STREAM_BROKEN):
            has_counters = False
            continue
        expected = outcome_of(model, step)
        if outcome is INTERRUPTED:
            has_counters = False  # changes() describes the last statement that returned
            continue
        has_counters |= step.arguments[:1] == (INSERT,)
        if step.arguments[:1] == (COUNTERS,) and not has_counters:
            continue
        if step.action == "forget_reads":
            continue
        if (expected, model.connection.in_transaction) != (outcome, in_transaction):
            return f"{step}: {outcome!r:.300}, sqlite3: {expected!r:.300}"
    return None
