"""Each statement of a batch gets the time limit once."""

from __future__ import annotations

import time
from contextlib import closing

import pytest

import dqlite_py
from dqlite_py.sql.engine.statements import StatementRunner
from tests.kit import single_member
from tests.server.api.hrana.hrana_client import CLOSE, GET_AUTOCOMMIT, HranaStream, stmt, transaction_steps

LIMIT_S = 0.2
INSERT = "INSERT INTO t VALUES (1)"
COUNTING = (
    "INSERT INTO t WITH RECURSIVE n(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n LIMIT {}) SELECT max(i) FROM n"
)
ENDLESS, SLOW = COUNTING.format(-1), COUNTING.format(5000)


@pytest.fixture
def executed(monkeypatch):
    """The statements that the member has begun. SLOW takes more than half of the limit."""
    texts, run, count = [], StatementRunner.run, StatementRunner._count

    def recording_run(runner, sql, *arguments):
        texts.extend([sql] if sql != SLOW else [])
        return run(runner, sql, *arguments)

    def slow_count(runner, result):  # a repetition does not pass through ``run``
        count(runner, result)
        if runner._plan.sql == SLOW:
            texts.append(SLOW)
            end_s = time.thread_time() + 0.6 * LIMIT_S
            while time.thread_time() < end_s:
                runner._should_stop()  # as SQLite does; otherwise the time that it waits for a CPU would count too

    monkeypatch.setattr(StatementRunner, "run", recording_run)
    monkeypatch.setattr(StatementRunner, "_count", slow_count)
    return texts


def test_only_a_statement_that_exceeds_the_limit_fails_and_it_runs_once(tmp_path, monkeypatch, executed):
    monkeypatch.setitem(single_member.FLAGS, "sql-statement-timeout", f"{LIMIT_S}s")
    with single_member.SingleMember(tmp_path) as member, closing(dqlite_py.connect(member.url("app"))) as connection:
        connection.execute("CREATE TABLE t (a)")
        stream = HranaStream([member.http_url.removeprefix("http://")], "app")
        result = stream.batch(transaction_steps(*map(stmt, (INSERT, ENDLESS, INSERT))))
        assert [error and error["code"] for error in result["step_errors"][:3]] == [None, None, "SQLITE_INTERRUPT"]
        assert [one and one["affected_row_count"] for one in result["step_results"][1:5]] == [1, None, None, None]
        assert stream.request(GET_AUTOCOMMIT)["is_autocommit"]
        assert not any(stream.batch(transaction_steps(*[stmt(SLOW)] * 3))["step_errors"])
        assert (executed.count(ENDLESS), executed.count(SLOW)) == (1, 3)
        assert stream.rows("SELECT a FROM t") == [(5000,)] * 3
        stream.pipeline(CLOSE)
