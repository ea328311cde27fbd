"""A member evaluates users' expressions only under the statement supervisor."""

from __future__ import annotations

import ast
import re
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import apsw
import pytest

import dqlite_py
from dqlite_py.errors import StatementFailed
from dqlite_py.sqlite.supervised_query import no_deadline, run_supervised
from dqlite_py.sqlite.supervisor import OUT_OF_MEMORY_ERRORS, STATEMENT_SUPERVISOR, StopReason
from tests.kit.simulation.scenarios import leader_of, others_than, run_scenario
from tests.kit.simulation.sql_cluster import NAME, SqlCluster, execute, query
from tests.replica.repair_scenes import forget_checksums

PRODUCT = Path(dqlite_py.__file__).parent
SQL_METHODS = {"execute", "executemany", "pragma"}
CHECKS_ROWS = re.compile(r"PRAGMA (integrity|quick|foreign_key)_check\b")


def nodes_of(package: str) -> Iterator[tuple[str, ast.AST]]:
    for path in sorted((PRODUCT / package).rglob("*.py")):
        for node in ast.walk(ast.parse(path.read_text())):
            yield path.relative_to(PRODUCT).as_posix(), node


def method_calls(nodes: list[tuple[str, ast.AST]], methods: set[str]) -> set[tuple[str, str]]:
    """Return the file and the source of each call of one of ``methods``."""
    return {
        (path, ast.unparse(node))
        for path, node in nodes
        if isinstance(node, ast.Call) and isinstance(node.func, ast.Attribute) and node.func.attr in methods
    }


def test_the_replica_runs_its_own_queries_only_through_the_supervised_function() -> None:
    nodes = list(nodes_of("replica"))
    assert method_calls(nodes, SQL_METHODS) == {
        ("replica/copy/scrubber.py", "session.execute('PRAGMA quick_check(1)')")
    }
    queries = {"find_btree_damage", "database_problems"}
    uses = [node for _, node in nodes if isinstance(node, ast.Name) and node.id in queries]
    supervised = [
        node.args[1]
        for _, node in nodes
        if isinstance(node, ast.Call) and ast.unparse(node).startswith("partial(run_supervised, ")
    ]
    assert set(uses) == set(supervised)
    assert len(uses) == len(queries)


def test_no_further_module_checks_the_rows_of_a_database() -> None:
    """These pragmas evaluate users' columns, constraints and indexes. A new use needs ``run_supervised``."""
    found = {
        path.relative_to(PRODUCT).as_posix()
        for path in PRODUCT.rglob("*.py")
        if re.search(f"[\"']{CHECKS_ROWS.pattern}", path.read_text())
    }
    assert found - {"sqlite/supervised_query.py"} == {
        "replica/copy/scrubber.py",
        "sqlite/integrity.py",
        "transfer/kine_sqlite.py",  # not a user's database
        "user_sql/reindex.py",  # only for an index that another SQLite version has built
        "user_sql/restore.py",  # its connections are supervised for as long as they are open
    }


@pytest.fixture
def statements(monkeypatch: pytest.MonkeyPatch) -> list[tuple[str, bool]]:
    """Record each statement on a user's database, and whether it was supervised."""
    seen = []

    def record(event: dict[str, Any]) -> None:
        is_supervised = any(one._connection is event["connection"] for one in STATEMENT_SUPERVISOR.running)
        seen.append((event["sql"], is_supervised))

    def trace(connection: apsw.Connection) -> None:
        if connection.filename and "etcd" not in Path(connection.filename).name:
            connection.trace_v2(apsw.SQLITE_TRACE_STMT, record, id=trace)

    monkeypatch.setattr(apsw, "connection_hooks", [*apsw.connection_hooks, trace])
    return seen


def test_maintenance_touches_the_rows_of_a_user_only_under_supervision(
    tmp_path: Path, statements: list[tuple[str, bool]]
) -> None:
    async def scene(cluster: Any) -> None:
        leader = leader_of(cluster)
        await leader.replica.databases.create(NAME)
        await execute(leader, "CREATE TABLE mine (n CHECK (n > 0), v AS (hex(n)))", "INSERT INTO mine VALUES (1)")
        await execute(leader, "CREATE INDEX mine_v ON mine (lower(v))")
        await cluster.settle()
        for member in cluster.members:
            await forget_checksums(member, NAME)
            await member.parts.scrubber.scrub_all()
            await member.replica.check_databases()
        await leader.crash()
        await cluster.wait_for(lambda: cluster.leader in others_than(cluster, leader), "another leader")
        await leader.start()
        await cluster.settle()
        await execute(leader, "INSERT INTO mine VALUES (2)")
        assert len((await query(leader, "SELECT v FROM mine"))[0]) == 2

    run_scenario(tmp_path, scene, kind=SqlCluster)
    assert {("PRAGMA quick_check(1)", True), ("PRAGMA integrity_check", True)} <= set(statements)
    reads_rows = re.compile(f"^(?!PRAGMA).*mine|{CHECKS_ROWS.pattern}", re.DOTALL)  # other pragmas read the schema
    assert [sql for sql, is_supervised in statements if reads_rows.search(sql) and not is_supervised] == []


def test_the_scrubber_runs_no_sql_on_a_file_that_has_its_checksums(
    tmp_path: Path, statements: list[tuple[str, bool]]
) -> None:
    async def scene(cluster: Any) -> None:
        (member,) = cluster.members
        await member.replica.databases.create(NAME)
        await execute(member, "CREATE TABLE mine (n)", "INSERT INTO mine VALUES (zeroblob(50000))")
        assert statements
        statements.clear()
        await member.parts.scrubber.scrub_all()  # the new pages are still in the WAL
        assert statements == []

    run_scenario(tmp_path, scene, size=1, kind=SqlCluster)


def stopped(_connection: apsw.Connection) -> str:
    (execution,) = STATEMENT_SUPERVISOR.running
    execution.stop(StopReason.TIME)
    return "a report of the interruption"


def failing(error: Exception, _connection: apsw.Connection) -> None:
    raise error


@pytest.mark.parametrize("check", [stopped, partial(failing, MemoryError()), partial(failing, apsw.NoMemError())])
def test_a_check_at_a_limit_fails_with_an_error_that_nobody_retries(check: Any) -> None:
    connection = apsw.Connection("")
    with pytest.raises(StatementFailed) as raised:
        run_supervised(check, no_deadline, 1.0, bool, connection)
    assert not isinstance(raised.value, OUT_OF_MEMORY_ERRORS)
    with pytest.raises(apsw.CorruptError):
        run_supervised(partial(failing, apsw.CorruptError()), no_deadline, 1.0, bool, connection)
    assert not STATEMENT_SUPERVISOR.running
    connection.close()
