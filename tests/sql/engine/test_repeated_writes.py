"""A write that is repeated without the checks between its runs has the same effect as in sqlite3."""

from __future__ import annotations

import sqlite3
from contextlib import closing, suppress
from typing import Any

import apsw
import pytest

from dqlite_py.replica.sqlite.statement_errors import StatementError
from dqlite_py.sql.engine.statements import never_late
from tests.kit.collecting_runner import CollectingRunner

SCHEMA = """CREATE TABLE t(id INTEGER PRIMARY KEY, a UNIQUE); CREATE TABLE audit(a, count);
    CREATE TRIGGER noted AFTER INSERT ON t WHEN new.a > 2 BEGIN INSERT INTO audit VALUES (new.a, changes()); END"""
CONTENT = "SELECT * FROM t UNION ALL SELECT * FROM audit"
CASES = [
    ("INSERT INTO t(a) VALUES (?)", [(1,), (2,), (3,), (None,)]),
    ("INSERT INTO t(a) VALUES (:a); -- note", [{"a": 1}, {"a": 2}, {"a": 3}]),
    ("INSERT OR IGNORE INTO t(a) VALUES (?), (changes() + 10)", [(1,), (1,), (1,), (5,)]),
    ("INSERT INTO t(a) VALUES (?), (?)", [(1, 2), (3, 4), (5, 1), (6, 7)]),
    ("INSERT OR FAIL INTO t(a) VALUES (?), (?)", [(1, 2), (3, 4), (5, 1), (6, 7)]),
    ("INSERT INTO t VALUES (?, ?), (?, ?)", [(1, 1, 2, 2), (3, 3, 4, 4), (5, 5, "x", 6)]),
    ("INSERT INTO t(a) VALUES (?)", [(1,), (2,), (3, 4), (5,)]),
]


@pytest.fixture
def server():
    with closing(apsw.Connection(":memory:")) as connection:
        connection.execute(f"{SCHEMA}; BEGIN")
        yield connection


@pytest.fixture
def reference():
    with closing(sqlite3.connect(":memory:")) as connection:
        connection.executescript(SCHEMA)
        yield connection


@pytest.mark.parametrize(("sql", "runs"), CASES)
def test_parameter_sets_take_effect_up_to_the_first_error(server: Any, reference: Any, sql: str, runs: Any) -> None:
    expected = actual = None
    with suppress(sqlite3.Error):
        expected = reference.executemany(sql, runs).rowcount
    with suppress(StatementError):
        actual = CollectingRunner(server, is_late=never_late, savepoints=True, may_write=True).run(sql, runs)
    assert (actual and actual.rows_affected) == expected
    assert server.execute(CONTENT).fetchall() == reference.execute(CONTENT).fetchall()


@pytest.mark.parametrize(("sql", "runs"), CASES)
def test_each_repetition_has_its_own_counters_and_position(server: Any, reference: Any, sql: str, runs: Any) -> None:
    expected, reported = [], []
    with suppress(sqlite3.Error):
        for values in runs:
            before, cursor = reference.total_changes, reference.execute(sql, values)
            expected.append((cursor.rowcount, reference.total_changes - before, cursor.lastrowid))
    runner = CollectingRunner(server, is_late=never_late, may_write=True)
    assert runner.can_repeat(runner.run(sql, runs[:1]))
    with pytest.raises(StatementError) as caught:
        assert "audit" in runner.run_again(runs[1:], lambda *counters: reported.append(counters)).written_tables
        runner.run("SELECT missing")
    assert (reported, caught.value.statement) == (expected[1:], len(expected))


@pytest.mark.parametrize("sql", ["INSERT INTO t(a) VALUES (1) RETURNING a", "INSERT INTO f VALUES (1)", "SELECT 1"])
def test_rows_and_virtual_tables_need_the_checks(server: Any, sql: str) -> None:
    runner = CollectingRunner(server, is_late=never_late, may_write=True)
    runner.run("CREATE VIRTUAL TABLE f USING fts5(a)")
    assert not runner.can_repeat(runner.run(sql))
