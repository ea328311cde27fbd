"""Scripts cost few requests in every form, and have the results that they have in sqlite3."""

from __future__ import annotations

import random
import sqlite3
import sys
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import closing
from typing import Any

import pytest

import dqlite_py
from dqlite_py.lib import sqltext
from dqlite_py.pb import sql_pb2
from tests.kit.fakes import sql as fake_sql
from tests.kit.fakes.sql import FakeSql
from tests.kit.fakes.sql_database import FakeDatabase


@pytest.fixture
def fake() -> Iterator[FakeSql]:
    with FakeSql() as service:
        yield service


@pytest.fixture
def connection(fake: FakeSql) -> Iterator[dqlite_py.Connection]:
    with closing(dqlite_py.connect(fake.url())) as opened:
        yield opened


@pytest.fixture
def work(monkeypatch: pytest.MonkeyPatch) -> Counter[str]:
    """Counts the requests that write, and the statements in them."""
    counts: Counter[str] = Counter()
    answer, execute = fake_sql._answer, FakeDatabase.execute

    def in_transaction(database: Any, key: str, request: sql_pb2.TransactRequest) -> Any:
        counts.update(requests=1, statements=len(request.batch.statements) or 1)
        return answer(database, key, request)

    def at_once(database: Any, request: sql_pb2.ExecuteRequest) -> Any:
        counts.update(requests=1, statements=len(request.statements))
        return execute(database, request)

    monkeypatch.setattr(fake_sql, "_answer", in_transaction)
    monkeypatch.setattr(FakeDatabase, "execute", at_once)
    return counts


@pytest.mark.parametrize("frame", ["{}", "BEGIN; {} COMMIT;", "BEGIN; COMMIT; {}"])
@pytest.mark.parametrize("rows", [500, 5000])
def test_one_insert_per_row_costs_few_requests_and_statements(
    connection: Any, work: Counter[str], frame: str, rows: int
) -> None:
    forms = ("'a;''b;'", "1 /* ; ' */", "x'3b' -- ;\n", "'" + "; " * 60 + "'")
    inserts = (f'INSERT INTO "t;" VALUES({row}, {forms[row % 4]});' for row in range(rows))
    connection.executescript('CREATE TABLE "t;"(a, b);' + frame.format("".join(inserts)))
    assert work["requests"] <= 10
    assert work["statements"] <= 40
    query = 'SELECT count(*), changes(), total_changes(), last_insert_rowid() FROM "t;"'
    assert connection.execute(query).fetchall() == [(rows, 1, rows, rows)]


def test_statements_that_cannot_be_merged_share_requests(connection: Any, work: Any) -> None:
    updates = "UPDATE t SET a = a + 1;" * 1500
    connection.executescript(f"CREATE TABLE t AS SELECT 0 AS a; BEGIN; {updates} END; {updates}")
    assert work["requests"] <= 10
    assert connection.execute("SELECT a FROM t").fetchall() == [(3000,)]


def test_a_batched_transaction_is_replayed_after_a_failover(connection: Any, fake: FakeSql) -> None:
    connection.execute("CREATE TABLE t(a UNIQUE)")
    inserts = "".join(f"INSERT INTO t VALUES({row});" for row in range(50))
    fake.fail_next("Transact.batch", done=True)
    with pytest.raises(dqlite_py.IntegrityError):
        connection.executescript(f"BEGIN; {inserts} INSERT INTO t VALUES(7);")
    fake.fail_next("Transact.commit")
    connection.commit()
    assert not fake.faults
    assert connection.execute("SELECT count(*) FROM t").fetchall() == [(50,)]


SCHEMAS = (
    "a INTEGER PRIMARY KEY, b",
    "a UNIQUE ON CONFLICT FAIL, b",
    "a UNIQUE ON CONFLICT ROLLBACK, b",
    "a PRIMARY KEY, b REFERENCES t(a)",
    "a PRIMARY KEY, b REFERENCES t(a) DEFERRABLE INITIALLY DEFERRED",
)


def random_script(rng: random.Random) -> str:
    parts = [rng.choice(("BEGIN;", "BEGIN; COMMIT;", "SAVEPOINT s;"))]
    for row in range(120):
        a = row - (rng.random() < 0.005)  # a duplicate
        b = row + 1 if rng.random() < 0.005 else "NULL"  # a reference to the next row
        rare = rng.choice(
            (
                f"DELETE FROM t WHERE a = {row - 5};",
                f"INSERT INTO t VALUES(-1000 * {row} - changes(), NULL);",
                f"INSERT INTO t VALUES({row}.5, NULL, 'too many');",
                "SELECT 1;",
            )
        )
        parts.append(f"INSERT INTO t VALUES({a}, {b});" + (rare if rng.random() < 0.015 else ""))
    return "".join(parts)


def observed(connection: Any, setup: str, script: str) -> list[Any]:
    connection.executescript(setup)
    seen: list[Any] = []
    try:
        connection.executescript(script)
    except sqlite3.Error as error:
        seen.append(str(error))
    seen += [connection.in_transaction, connection.execute("SELECT * FROM t ORDER BY a").fetchall()]
    connection.rollback()
    return seen


@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.long) for n in (1, 2, 3))])
def test_a_failing_script_leaves_the_same_state_as_in_sqlite3(connection: Any, seed: int) -> None:
    rng = random.Random(seed)
    with closing(sqlite3.connect(":memory:")) as reference:
        for _ in range(100 if seed else 20):
            setup = (
                "PRAGMA foreign_keys = OFF; DROP TABLE IF EXISTS t;"
                f"CREATE TABLE t({rng.choice(SCHEMAS)}); PRAGMA foreign_keys = {rng.randrange(2)}"
            )
            script = random_script(rng)
            assert observed(connection, setup, script) == observed(reference, setup, script), script


@pytest.mark.parametrize("clause", ["", "DEFERRABLE INITIALLY DEFERRED"])
def test_a_row_cannot_refer_to_the_row_of_a_later_statement(connection: Any, clause: str) -> None:
    connection.execute("PRAGMA foreign_keys = ON")
    connection.execute(f"CREATE TABLE t(a PRIMARY KEY, b REFERENCES t(a) {clause})")
    inserts = "".join(f"INSERT INTO t VALUES({row}, 9);" for row in range(50))
    with pytest.raises(dqlite_py.IntegrityError):
        connection.executescript(f"BEGIN; COMMIT; {inserts}")


def calls_of(function: Callable[[], Any]) -> int:
    """Return how many functions, in Python or built in, a function calls."""
    events: list[None] = []
    sys.setprofile(lambda *_: events.append(None))
    try:
        function()
    finally:
        sys.setprofile(None)
    return len(events)


def test_a_long_statement_is_classified_without_a_step_per_token() -> None:
    rows = ",".join(f"(:p{row}, ':no)', \"@no(\" /* $no) */, a$no)" for row in range(5000))
    sql = f"WITH v(a) AS (VALUES {rows}) INSERT INTO t SELECT * FROM v"
    assert sqltext.analyze(sql).verb == "INSERT"
    assert sqltext.analyze(sql).parameter_keys == tuple(f"p{row}" for row in range(5000))
    assert calls_of(lambda: (sqltext.analyze(sql).verb, sqltext.analyze(sql).parameter_keys)) < 500


def test_a_wide_row_becomes_a_dict_in_linear_time(connection: Any) -> None:
    connection.row_factory = sqlite3.Row
    row = connection.execute("SELECT " + ",".join(f"{n} AS c{n}" for n in range(500))).fetchone()
    assert calls_of(lambda: dict(row)) < 20 * 500
    assert row["C499"] == 499
