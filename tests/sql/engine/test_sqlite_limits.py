"""No statement takes unbounded time, memory, stack or disk, and no error of one is fatal."""

from __future__ import annotations

import errno
import tracemalloc
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, closing, suppress
from pathlib import Path
from random import Random
from typing import Any

import apsw
import pytest

from dqlite_py.lib.system.disk import OsDisk
from dqlite_py.lib.system.memory import memory_limit_bytes
from dqlite_py.replica.sqlite import temporary_files
from dqlite_py.replica.sqlite.database import Database
from dqlite_py.replica.sqlite.statement_errors import StatementError, request_error
from dqlite_py.replica.sqlite.supervisor import STATEMENT_SUPERVISOR, StopReason
from dqlite_py.replica.sqlite.temporary_files import TemporaryFiles
from dqlite_py.sql.engine import change_log
from dqlite_py.sql.service.limits import CpuDeadline
from dqlite_py.sql.service.watchdog import run_watchdog
from tests.kit import left_open
from tests.kit.collecting_runner import CollectedResult, CollectingRunner
from tests.kit.models import hostile_sql
from tests.kit.simulation.replicated import create, execute, statement
from tests.sql.engine.inline_batches import run_inline_query

BUDGET_BYTES = 32 << 20
SORT = f"""{hostile_sql.ENDLESS} SELECT count(*) FROM (
    SELECT DISTINCT hex(randomblob(500)) FROM (SELECT i FROM n LIMIT 8000) ORDER BY 1)"""


@pytest.fixture
def database(tmp_path: Path) -> Iterator[Database]:
    opened = create(tmp_path, "app", refuse=request_error)
    with run_watchdog(BUDGET_BYTES + apsw.memory_used(), owns_process=True):
        yield opened
    opened.close()
    assert apsw.hard_heap_limit(-1) == 0


def run(session: Any, sql: str, parameters: Any = (), limit_s: float = 30.0) -> CollectedResult:
    work = CpuDeadline(0, limit_s)
    work.start()
    statements = CollectingRunner(session, is_late=work.is_expired, deadline=work, may_write=True)
    return statements.run(sql, [parameters])


def write(database: Database, sql: str, parameters: Any = (), limit_s: float = 30.0) -> CollectedResult:
    (result,) = execute(database, lambda session: run(session, sql, parameters, limit_s)).results
    if isinstance(result, Exception):
        raise result
    assert isinstance(result, CollectedResult)
    return result


@pytest.mark.parametrize("kind", hostile_sql.KINDS)
@pytest.mark.parametrize("seed", [0, *(pytest.param(n, marks=pytest.mark.long) for n in range(1, 25))])
def test_a_hostile_statement_ends_within_the_budget(database: Database, kind: str, seed: int) -> None:
    """Without the limits each runs for minutes, takes gigabytes, or overflows the stack."""
    hostile = hostile_sql.KINDS[kind](Random(seed))
    for sql in hostile_sql.SCHEMA[:3]:
        write(database, sql)
    apsw.memory_high_water(True)
    with suppress(StatementError):
        for sql in hostile.setup:
            write(database, sql, limit_s=0.1)
    with suppress(StatementError):
        database.read(lambda session: run(session, hostile.sql, hostile.parameters, 0.1))
    with suppress(StatementError):
        write(database, f"INSERT INTO sink SELECT 1 FROM ({hostile.sql})", hostile.parameters, 0.1)
    if len(hostile.sql) < 4096:
        database.read_inline(
            lambda session: run_inline_query(session, hostile.sql, hostile.parameters),
            is_one_statement=True,
        )
    assert apsw.memory_high_water(False) <= STATEMENT_SUPERVISOR.budget_bytes * 3 // 2
    assert not STATEMENT_SUPERVISOR.running
    assert write(database, "SELECT length(hex(zeroblob(1000000))), x FROM item").rows == [(2e6, 1)]


def test_a_stopped_write_has_no_effect_even_if_sqlite_finishes_it(database: Database) -> None:
    write(database, "CREATE TABLE late(a)")

    def stop() -> None:
        (execution,) = STATEMENT_SUPERVISOR.running
        execution.stop(StopReason.TIME)

    def insert(session: Any) -> CollectedResult:
        session.create_scalar_function("stop", stop, 0)
        return run(session, "INSERT INTO late VALUES (stop())")

    (result,) = execute(database, insert).results
    assert isinstance(result, StatementError)
    assert "took too long" in result.message
    assert write(database, "SELECT count(*) FROM late").rows == [(0,)]


def test_the_servers_own_statements_compile_no_view(database: Database) -> None:
    write(database, "CREATE TABLE v0(x)")
    write(database, "CREATE VIRTUAL TABLE text USING fts5(a)")
    for n in range(9):
        write(database, f"CREATE VIEW v{n + 1} AS SELECT x + x + x + x AS x FROM v{n}")
    apsw.memory_high_water(True)

    def job(session: Any) -> None:
        change_log.set_retention(session, 1 << 20, 1)
        statements = CollectingRunner(session, is_late=bool, may_write=True)
        with pytest.raises(StatementError, match="virtual table"):
            statements.write_blob("text_data", "block", 1, 0, b"")
        assert apsw.memory_high_water(False) - apsw.memory_used() < 4 << 20
        insert = "INSERT INTO v0 SELECT x + x + x + x FROM v9"
        with pytest.raises(StatementError, match="too much memory"):
            statements.run(insert)
        statements.last_statement_compiles(insert)

    assert execute(database, job).results == [None]
    assert apsw.memory_high_water(False) <= STATEMENT_SUPERVISOR.budget_bytes * 3 // 2


def test_a_view_that_is_redefined_gets_new_limits(database: Database) -> None:
    def query() -> CollectedResult:
        return database.read(lambda session: run(session, "SELECT * FROM outer_view"))

    write(database, "CREATE VIEW outer_view AS SELECT 1")
    for _ in range(4):  # each of the two readers caches it on its second run
        query()
    write(database, "DROP VIEW outer_view")
    write(database, f"CREATE VIEW inner_view AS SELECT '{'a' * 100_000}' AS x")
    write(database, f"CREATE VIEW outer_view AS SELECT {', '.join(['x'] * 1000)} FROM inner_view")
    tracemalloc.start()
    try:
        with pytest.raises(StatementError, match="a row of the result"):
            query()
        assert tracemalloc.get_traced_memory()[1] < BUDGET_BYTES, "the row of 100 MB is refused before it is built"
    finally:
        tracemalloc.stop()


def test_the_servers_statements_succeed_while_users_fill_the_heap(database: Database, tmp_path: Path) -> None:
    keys = create(tmp_path, "keys")
    execute(keys, statement("CREATE TABLE kv(value)"))
    sizes = BUDGET_BYTES * 2 // 5, BUDGET_BYTES  # the second exceeds the reserve

    def hold_memory(session: Any) -> None:
        def meanwhile(_columns: object, rows: Iterable[object]) -> None:
            assert apsw.hard_heap_limit(-1) > 0
            for size_bytes in sizes:
                query = "SELECT length(printf('%.*c', ?, 'a'))"
                job = statement(f"INSERT INTO kv {query}", (size_bytes,))
                assert execute(keys, job, validates_before_writing=True).results == [[]]
                assert execute(keys, job).results == [[]]
                for read in (keys.read, keys.read_inline):
                    assert read(statement(query, (size_bytes,))) == [(size_bytes,)]
            list(rows)

        statements = CollectingRunner(session, is_late=bool)
        statements.run("SELECT randomblob(?)", [(BUDGET_BYTES * 15 // 16,)], meanwhile)

    with pytest.raises(StatementError, match=r"too much memory|a row of the result"):
        database.read(hold_memory)
    assert keys.read(statement("SELECT count(*) FROM kv")) == [(4,)]
    keys.close()


def test_a_first_checkpoint_succeeds_while_a_statement_has_filled_the_heap(database: Database, monkeypatch) -> None:
    write(database, "CREATE TABLE t(a)")
    database.set_committed(database.position())
    with closing(apsw.Connection(":memory:")) as connection:
        running = STATEMENT_SUPERVISOR.supervise(connection, None)
        try:
            monkeypatch.setattr(STATEMENT_SUPERVISOR, "_hard_limit_bytes", 1)
            STATEMENT_SUPERVISOR.apply_hard_heap_limit()
            assert database.checkpoint().complete
        finally:
            STATEMENT_SUPERVISOR.finish(running)


def test_a_schema_cannot_grow_beyond_its_limit(database: Database) -> None:
    columns = ", ".join(f"column_{number} DEFAULT '{'x' * 100}'" for number in range(2000))
    with pytest.raises(StatementError, match=r"schema.*--sql-memory-limit"):
        [write(database, f"CREATE TABLE t{number}({columns})") for number in range(100)]
    write(database, "DROP TABLE t0")
    write(database, "CREATE TABLE small(a)")


def test_a_shadow_table_that_a_write_creates_counts_towards_the_schema_limit(database: Database, monkeypatch) -> None:
    write(database, "CREATE VIRTUAL TABLE docs USING fts3(body)")
    monkeypatch.setattr(type(STATEMENT_SUPERVISOR), "max_schema_bytes", 1)
    for _ in range(2):
        write(database, "INSERT INTO docs VALUES ('an oversized schema stays writable')")
        database.close_idle_connections()
    with pytest.raises(StatementError, match=r"schema.*--sql-memory-limit"):
        write(database, "INSERT INTO docs(docs) VALUES ('automerge=2')")
    assert write(database, "SELECT name FROM sqlite_schema WHERE name = 'docs_stat'").rows == []


def test_large_programs_do_not_stay_in_the_statement_cache(database: Database) -> None:
    write(database, "CREATE TABLE item(x)")
    links = "".join(f", a{n + 1} AS (SELECT x + x AS x FROM a{n})" for n in range(13))
    before_bytes = apsw.memory_used()
    for number in range(16):
        write(database, f"WITH a0 AS (SELECT x FROM item){links} SELECT x, {number} FROM a13")
    assert apsw.memory_used() - before_bytes < 4 << 20


def test_an_index_that_a_user_made_inconsistent_fails_only_statements(database: Database) -> None:
    write(database, "CREATE TABLE t(a, c)")
    write(database, 'CREATE INDEX i ON t(a) WHERE "b" NOT NULL')  # a string, until b is a column
    write(database, "INSERT INTO t VALUES(1, 2)")
    write(database, "ALTER TABLE t ADD COLUMN b")
    write(database, "DELETE FROM t WHERE rowid = 1")
    query = "SELECT c FROM t INDEXED BY i WHERE a = 1 AND b NOT NULL"
    with pytest.raises(StatementError, match="REINDEX"):
        database.read(lambda session: run(session, query))
    outcome = execute(
        database,
        statement("INSERT INTO t(rowid, a) VALUES(5, 5)"),
        lambda session: run(session, f"INSERT INTO t(c) {query}"),
    )
    assert isinstance(outcome.results[1], StatementError)
    write(database, "REINDEX i")
    assert write(database, query).rows == []
    assert write(database, "SELECT a FROM t").rows == [(5,)]


def test_temporary_files_are_in_their_directory_and_fail_only_statements(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    directory, open_files, free = tmp_path / "temp", set[str](), [True]

    def require_room(_size_bytes: int) -> None:
        open_files.update(path for _, path in left_open.open_files())
        if not free[0]:
            raise OSError(errno.ENOSPC, "reserved")

    files = TemporaryFiles(OsDisk(), str(directory), require_room)
    database = create(tmp_path, "app", temporary=files, writer_cache_kib=512)
    directory.touch()
    with pytest.raises(StatementError, match="temporary file"):
        write(database, SORT)
    directory.unlink()
    assert write(database, SORT).rows == [(8000,)]
    assert any(name.startswith(f"{directory}/") for name in open_files)
    assert list(directory.iterdir()) == []
    free[0] = False
    for attempt in (lambda: write(database, SORT), lambda: database.read(lambda s: run(s, SORT))):
        with pytest.raises(StatementError, match=r"temporary file .*: reserved") as refused:
            attempt()
        assert refused.value.name == "SQLITE_FULL"
    free[0] = True
    monkeypatch.setattr(temporary_files, "MAX_TEMPORARY_BYTES", 2 << 20)
    with pytest.raises(StatementError, match="temporary files"):
        write(database, SORT)
    assert write(database, SORT.replace("8000", "100")).rows == [(100,)]
    database.close()


@pytest.mark.parametrize(
    ("cgroup", "files"),
    [
        ("0::/a/b", {"a/b/memory.max": "max", "a/memory.max": "1000", "memory.max": "2000"}),
        ("0::/host/path", {"memory.max": "1000"}),
        ("3:cpu:/\n2:memory:/a", {"memory/a/memory.limit_in_bytes": "1000"}),
    ],
)
def test_the_lowest_cgroup_limit_counts(tmp_path: Path, cgroup: str, files: dict[str, str]) -> None:
    assert memory_limit_bytes(str(tmp_path)) > 1 << 20
    paths = {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in {**paths, "proc/self/cgroup": cgroup}.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert memory_limit_bytes(str(tmp_path)) == 1000


def fill_heap_with_an_abandoned_statement(stack: ExitStack) -> None:
    """Allocate all memory that a statement may have, and keep it until ``stack`` closes."""
    connection, interrupted = (
        stack.enter_context(closing(STATEMENT_SUPERVISOR.retry_on_oom(lambda: apsw.Connection(":memory:"))))
        for _ in range(2)
    )
    execution = STATEMENT_SUPERVISOR.supervise(interrupted, None)  # so that the watchdog cannot stop the allocations
    stack.callback(STATEMENT_SUPERVISOR.finish, execution)
    for size_bytes in (1 << 20, 1 << 14, 1):
        with suppress(MemoryError, apsw.NoMemError):
            for _ in range(1000):
                stack.callback(connection.execute("SELECT randomblob(?)", (size_bytes,)).close, True)
    execution.detach_connection = None  # it belongs to no database
    execution.abandon(execution.detach)


def test_small_statements_work_after_abandoned_ones_have_filled_the_heap(database: Database) -> None:
    write(database, "CREATE TABLE small(a)")
    with ExitStack() as stack:
        fill_heap_with_an_abandoned_statement(stack)
        STATEMENT_SUPERVISOR.apply_hard_heap_limit()  # as the watchdog does periodically
        write(database, "INSERT INTO small VALUES (randomblob(100000))")
        write(database, "DROP TABLE small")
        for _ in range(10):
            fill_heap_with_an_abandoned_statement(stack)
            STATEMENT_SUPERVISOR.apply_hard_heap_limit()
        assert apsw.hard_heap_limit(-1) <= 1.5 * STATEMENT_SUPERVISOR.budget_bytes + STATEMENT_SUPERVISOR._idle_bytes


def test_abandonment_leaves_memory_for_small_statements_while_another_statement_runs(database: Database) -> None:
    write(database, "CREATE TABLE beside(a)")
    with ExitStack() as stack:
        bystander = stack.enter_context(closing(apsw.Connection(":memory:")))
        stack.callback(STATEMENT_SUPERVISOR.finish, STATEMENT_SUPERVISOR.supervise(bystander, None))
        fill_heap_with_an_abandoned_statement(stack)
        STATEMENT_SUPERVISOR.apply_hard_heap_limit()
        assert apsw.hard_heap_limit(-1) - apsw.memory_used() > STATEMENT_SUPERVISOR.budget_bytes // 20
        write(database, "INSERT INTO beside VALUES (randomblob(100000))")
        write(database, "DROP TABLE beside")
