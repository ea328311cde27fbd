"""The checker lets reads overtake an interrupted write, and nothing else."""

from __future__ import annotations

import sqlite3

import pytest

from tests.client.cancellation.checker import INTERRUPTED, LOST, HistoryEvent, check_history
from tests.client.cancellation.steps import ROLLBACK, Step


def open_model():
    connection = sqlite3.connect(":memory:", isolation_level=None)
    connection.execute("CREATE TABLE t(a)")
    return connection


def executed(sql, outcome, *, in_transaction):
    return HistoryEvent(Step("execute", (sql, ())), outcome, in_transaction)


def counted(rows, *, in_transaction):
    return executed("SELECT count(*) FROM t", (["count(*)"], [f"({rows},)"], -1), in_transaction=in_transaction)


def late_write_around(event):
    return [
        executed("INSERT INTO t VALUES(1)", INTERRUPTED, in_transaction=False),
        executed("BEGIN", ([], [], -1), in_transaction=True),
        counted(0, in_transaction=True),
        event,
        HistoryEvent(ROLLBACK, None, False),
        counted(1, in_transaction=False),
    ]


def test_a_transaction_that_writes_nothing_may_overtake_the_write():
    check_history(late_write_around(executed("INSERT INTO t VALUES(2)", LOST, in_transaction=True)), open_model)


@pytest.mark.parametrize(
    "event",
    [executed("INSERT INTO t VALUES(2)", ([], [], 1), in_transaction=True), counted(1, in_transaction=True)],
    ids=["a later write", "a changed snapshot"],
)
def test_the_write_may_not_follow_a_write_or_change_a_snapshot(event):
    with pytest.raises(AssertionError, match="not applied"):
        check_history(late_write_around(event), open_model)


@pytest.mark.parametrize(("in_transaction", "kept_rows"), [(False, 0), (True, 1)])
def test_a_failed_executemany_keeps_earlier_rows_only_in_a_transaction(in_transaction, kept_rows):
    step = Step("executemany", ("INSERT INTO t(rowid) VALUES(?)", ((1,), (1,))))
    history = [executed("BEGIN", ([], [], -1), in_transaction=True)] if in_transaction else []
    history.append(HistoryEvent(step, ("error", "UNIQUE constraint failed: t.rowid"), in_transaction))
    check_history([*history, counted(kept_rows, in_transaction=in_transaction)], open_model)
    with pytest.raises(AssertionError, match="no interruption"):
        check_history([*history, counted(1 - kept_rows, in_transaction=in_transaction)], open_model)
