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
from dqlite_py.replica.sqlite.supervised_query import no_deadline, run_supervised
from dqlite_py.replica.sqlite.supervisor import OUT_OF_MEMORY_ERRORS, STATEMENT_SUPERVISOR, StopReason
from dqlite_py.sql.engine import change_log, reindex
from dqlite_py.sql.service import machine
from tests.kit.simulation.scenarios import leader_of, others_than, run_scenario
from tests.kit.simulation.sql_cluster import NAME, SqlCluster, execute, query
from tests.replica.repair_scenes import forget_checksums

PRODUCT = Path(dqlite_py.__file__).parent
SQL_METHODS = {"execute", "executemany", "pragma"}
NO_CONNECTION = re.compile(r"(request|machine|plain|analysis|analyze\(\w+\))$")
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
    nodes = [(path, node) for path, node in nodes_of("replica") if not path.startswith("replica/sqlite/")]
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
    assert found - {"replica/sqlite/supervised_query.py"} == {
        "replica/copy/scrubber.py",
        "replica/sqlite/integrity.py",
        "admin/transfer/kine_sqlite.py",  # not a user's database
        "sql/engine/reindex.py",  # ``SqlMachine`` passes it to ``run_supervised``
        "sql/engine/restore.py",  # its connections are supervised for as long as they are open
    }


# Each module of the server that runs SQL, and why no user's expression runs there without supervision.
SUPERVISING = {
    "backup/formats/database_file.py",
    "replica/sqlite/supervised_query.py",
    "sql/engine/direct_query.py",
    "sql/engine/restore.py",
    "sql/engine/statements.py",
}
CALLED_UNDER_SUPERVISION = {
    "replica/copy/scrubber.py",
    "replica/sqlite/integrity.py",
    "sql/engine/btrees.py",
    "sql/engine/client_functions.py",
    "sql/engine/reindex.py",
}
# These compile a user's statement again after it has compiled under supervision.
RECOMPILING = {"sql/engine/columns.py", "sql/engine/programs.py"}
ONLY_SCHEMA_SETTINGS_AND_STORED_COLUMNS = {
    *(f"sql/service/{name}.py" for name in ("idempotency", "idempotency_table", "intent", "keyspace", "restore")),
    "sql/service/temporary_tables.py",
    *(
        f"replica/sqlite/{name}.py"
        for name in ("batch", "connections", "database", "extensions", "readers", "supervisor")
    ),
    "replica/sqlite/sanitized_image.py",
    "replica/sqlite/writers.py",
    *(f"sql/engine/{name}.py" for name in ("app_functions", "change_log", "connection_limits", "connection_state")),
    *(f"sql/engine/{name}.py" for name in ("dry_run", "extension_guard", "main_tables", "optimize", "reserved_names")),
    *(f"sql/engine/{name}.py" for name in ("schema_identity", "schema_trust", "virtual_tables", "zone_modifiers")),
}


def test_no_further_module_runs_sql_on_the_database_of_a_user() -> None:
    """A new module must run its SQL inside ``supervise``, or touch no view, index or generated column."""
    nodes = [node for package in ("replica", "sql/service", "sql/engine") for node in nodes_of(package)]
    found = {
        path
        for path, node in nodes
        if isinstance(node, ast.Attribute)
        and node.attr in SQL_METHODS
        and not NO_CONNECTION.search(ast.unparse(node.value))
    }
    known = SUPERVISING | CALLED_UNDER_SUPERVISION | RECOMPILING | ONLY_SCHEMA_SETTINGS_AND_STORED_COLUMNS
    assert found ^ known == {"backup/formats/database_file.py", "replica/sqlite/supervised_query.py"}


def test_one_function_supervises_and_its_block_ends_the_supervision() -> None:
    nodes = [node for package in ("backup", "replica", "sql/service", "sql/engine") for node in nodes_of(package)]
    calls = {node: (path, ast.unparse(node.func)) for path, node in nodes if isinstance(node, ast.Call)}
    blocks = {node.context_expr for _, node in nodes if isinstance(node, ast.withitem)}
    supervising = {node: path for node, (path, name) in calls.items() if name == "STATEMENT_SUPERVISOR.supervise"}
    assert set(supervising.values()) == SUPERVISING
    # An ``InlineBatch`` is itself the block: its ``close`` ends the supervision.
    assert [path for node, path in supervising.items() if node not in blocks] == ["sql/engine/direct_query.py"]
    assert [path for path, name in calls.values() if name == "SupervisedStatement"] == ["replica/sqlite/supervisor.py"]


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


def test_no_expression_of_a_user_is_evaluated_without_supervision(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    verdicts: list[bool] = []

    def install(connection: apsw.Connection) -> None:
        def probe(value: object) -> str:
            verdicts.append(any(one._connection is connection for one in STATEMENT_SUPERVISOR.running))
            return str(value)

        connection.create_scalar_function("soundex", probe, 1, deterministic=True, flags=apsw.SQLITE_INNOCUOUS)

    def require_supervised_calls() -> None:
        assert set(verdicts) == {True}
        verdicts.clear()

    async def scene(cluster: Any) -> None:
        (member,) = cluster.members
        await member.replica.databases.create(NAME)
        await execute(member, "PRAGMA change_log=on")
        table = "CREATE TABLE mine (n CHECK (soundex(n) <> ''), v AS (soundex(n)), w AS (soundex(n)) STORED)"
        await execute(member, table, "CREATE INDEX mine_v ON mine (v)", "CREATE VIEW seen AS SELECT v FROM mine")
        await execute(member, "INSERT INTO mine VALUES (1)", "UPDATE mine SET n = 2", "PRAGMA optimize", "ANALYZE")
        assert (await query(member, "SELECT * FROM seen"))[0] == ["2"]
        require_supervised_calls()
        await forget_checksums(member, NAME)
        await member.parts.scrubber.scrub_all()
        await member.replica.check_databases()
        require_supervised_calls()
        monkeypatch.setattr(reindex, "SQLITE_VERSION", "9.9.9")
        await member.crash()
        await member.start()
        await cluster.settle()
        await execute(member, "CREATE TABLE other (n)")  # the new leader first checks the index
        require_supervised_calls()

    monkeypatch.setattr(apsw, "connection_hooks", [*apsw.connection_hooks, install])
    run_scenario(tmp_path, scene, size=1, kind=SqlCluster)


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


def test_a_database_still_opens_completely_if_a_limit_rolls_back_the_rebuild_of_its_indexes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_in_reindex(session: Any) -> None:
        session.execute("ROLLBACK")  # as SQLite does when a write is interrupted
        raise MemoryError

    async def scene(cluster: Any) -> None:
        old = leader_of(cluster)
        await old.replica.databases.create(NAME)
        await execute(old, "CREATE TABLE t(a)")
        await old.replica.transfer_leadership(others_than(cluster, old)[0].replica.member_id)
        await cluster.wait_for(lambda: cluster.leader not in (None, old), "another leader")
        new, resets = leader_of(cluster), []
        new.database(NAME).last_metadata = b""  # as after a leader that recorded no changes
        monkeypatch.setattr(machine, "rebuild_stale_indexes", fail_in_reindex)
        monkeypatch.setattr(change_log, "reset_log", resets.append)
        await execute(new, "INSERT INTO t VALUES (1)")
        assert len(resets) == 1
        assert (await query(new, "SELECT a FROM t"))[0] == [1]

    run_scenario(tmp_path, scene, kind=SqlCluster)


def test_indexes_whose_check_has_hit_a_limit_get_no_version_stamp_until_a_leader_checks_them(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def run_out_of_memory(_session: Any) -> None:
        raise MemoryError

    async def change_leader(cluster: Any) -> Any:
        old = leader_of(cluster)
        await old.replica.transfer_leadership(others_than(cluster, old)[0].replica.member_id)
        await cluster.wait_for(lambda: cluster.leader not in (None, old), "another leader")
        return leader_of(cluster)

    async def stamps_after(leader: Any, sql: str) -> int:
        await execute(leader, sql)
        names = f"SELECT name FROM sqlite_schema WHERE name GLOB '{reindex.VERSION_STAMP_PREFIX}*'"
        return len(await leader.database(NAME).read(lambda session: session.execute(names).fetchall()))

    async def scene(cluster: Any) -> None:
        leader = leader_of(cluster)
        await leader.replica.databases.create(NAME)
        await execute(leader, "CREATE TABLE t(a)")
        assert await stamps_after(leader, "CREATE INDEX first ON t(a || '')") == 1
        leader = await change_leader(cluster)
        leader.database(NAME).last_metadata = b"another version"
        with monkeypatch.context() as patch:
            patch.setattr(machine, "rebuild_stale_indexes", run_out_of_memory)
            assert await stamps_after(leader, "INSERT INTO t VALUES (0.1)") == 0
        assert await stamps_after(leader, "CREATE INDEX second ON t('' || a)") == 0
        assert await stamps_after(await change_leader(cluster), "INSERT INTO t VALUES (0.2)") == 1

    run_scenario(tmp_path, scene, kind=SqlCluster)
