"""The static limits refuse statements that would exhaust the stack or memory, and few others."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from random import Random
from typing import Any

import apsw
import pytest

from dqlite_py.replica.sqlite.statement_errors import StatementError
from dqlite_py.replica.sqlite.supervisor import STATEMENT_SUPERVISOR
from tests.kit.collecting_runner import CollectingRunner

TERMS = " UNION ALL SELECT 1" * 498
ROWS = ", (random())" * 3100


@pytest.fixture
def connection() -> Iterator[apsw.Connection]:
    with closing(apsw.Connection(":memory:")) as opened:
        yield opened


def run(connection: apsw.Connection, sql: str, parameters: Any = ()) -> list[Any]:
    statements = CollectingRunner(connection, is_late=bool)
    return statements.run(sql, [parameters]).rows


def compound_chain(links: int) -> str:
    ctes = "".join(f", a{n + 1} AS (SELECT DISTINCT x FROM a{n}{TERMS})" for n in range(links))
    return f"WITH a0 AS (SELECT 1 AS x){ctes} SELECT count(*) FROM a{links}"


@pytest.mark.parametrize(
    "sql",
    [
        compound_chain(7),
        f"SELECT 1{TERMS * 7} UNION ALL VALUES(1)",
        f"VALUES(random()){ROWS}, (row_number() OVER ())",
        f"SELECT 1 IN (VALUES(random()){ROWS}, (row_number() /**/ OVER ()))",
    ],
    ids=["chain", "ends_with_values", "window", "window_after_comment"],
)
def test_terms_of_compounds_count_as_levels(connection: apsw.Connection, sql: str) -> None:
    with pytest.raises(StatementError, match="nested"):
        run(connection, sql)


def test_long_compounds_and_long_lists_of_rows_work(connection: apsw.Connection) -> None:
    assert run(connection, compound_chain(2)) == [(499,)]
    assert len(run(connection, f"VALUES('(game) over'){ROWS}")) == 3101


def test_views_over_an_apparent_cycle_do_not_add_up(connection: apsw.Connection) -> None:
    run(connection, "CREATE TABLE t(a, customers)")
    run(connection, "CREATE VIEW orders AS SELECT a, customers FROM t")
    run(connection, "CREATE VIEW customers AS SELECT a FROM orders")
    for number in range(20):
        run(connection, f"CREATE VIEW report{number} AS SELECT {'~' * 500}a FROM customers")
    assert run(connection, "SELECT * FROM report19") == []


@pytest.mark.parametrize("seed", range(5))
def test_apparent_cycles_do_not_hide_a_deep_chain(connection: apsw.Connection, seed: int) -> None:
    random = Random(seed)
    connection.execute("CREATE TABLE v0(x)")
    for n in range(1, 12):
        alias = f"v{random.randrange(12)}"
        connection.execute(f"CREATE VIEW v{n} AS SELECT {'~' * 850}x AS x FROM v{n - 1} {alias}")
    with pytest.raises(StatementError, match="nested"):
        run(connection, "SELECT * FROM v11")


def test_a_deep_schema_of_an_earlier_release_stays_usable(connection: apsw.Connection) -> None:
    connection.execute("CREATE TABLE v0(x); CREATE TABLE watched(x)")
    for n in range(11):
        connection.execute(f"CREATE VIEW v{n + 1} AS SELECT {'~' * 850}x AS x FROM v{n}")
    connection.execute("CREATE TRIGGER deep AFTER INSERT ON watched BEGIN SELECT * FROM v11; END")
    run(connection, "CREATE TABLE other(x)")
    run(connection, "INSERT INTO v0 VALUES(7)")
    assert run(connection, "SELECT x FROM v1") == [(7,)]
    for sql in ('SELECT * FROM main."V11"', "INSERT INTO watched VALUES(1)"):
        with pytest.raises(StatementError, match="nested"):
            run(connection, sql)
    run(connection, "DROP TRIGGER deep")
    run(connection, "INSERT INTO watched VALUES(1)")
    with pytest.raises(StatementError, match="nested"):
        run(connection, f"CREATE VIEW deeper AS SELECT {'~' * 850}x FROM v10")


def test_a_wide_table_can_be_searched_with_a_large_parameter(connection: apsw.Connection) -> None:
    columns = [f"c{number}" for number in range(300)]
    large = "p" * (STATEMENT_SUPERVISOR.budget_bytes // 200)
    run(connection, f"CREATE TABLE wide({', '.join(columns)})")
    run(connection, "INSERT INTO wide(c0) VALUES('a')")
    search = "SELECT * FROM wide WHERE c0 < ?1"
    assert len(run(connection, search, (large,))) == 1
    constants = f"SELECT {', '.join(['?1'] * len(columns))}"
    for sql in (constants, f"{search} UNION ALL {constants} LIMIT 0"):
        with pytest.raises(StatementError, match="a row of the result"):
            run(connection, sql, (large,))


@pytest.mark.parametrize("name", ["v{}", "v-{}"])
def test_chains_through_full_text_tables_add_up(connection: apsw.Connection, name: str) -> None:
    connection.execute("CREATE TABLE f0(x)")
    for n in range(11):
        view = name.format(n)
        connection.execute(f"CREATE VIEW [{view}] AS SELECT rowid, {'~' * 850}x AS x FROM f{n}")
        connection.execute(f"CREATE VIRTUAL TABLE f{n + 1} USING fts4(content={view})")
    assert run(connection, "SELECT * FROM f2") == []
    with pytest.raises(StatementError, match="nested"):
        run(connection, "SELECT * FROM f11")
