"""The analysis of SQL in Python is outside SQLite's heap, and needs bounds of its own."""

from __future__ import annotations

import asyncio
import gc
import tracemalloc
import weakref
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from io import BytesIO
from pathlib import Path

import apsw
import pytest

from dqlite_py.backup.formats import database_file
from dqlite_py.lib.http.grpc.service import GrpcError
from dqlite_py.lib.loop.executor import BoundedExecutor
from dqlite_py.lib.sqltext.lexer import tokenize
from dqlite_py.lib.sqltext.parameters import find_parameters
from dqlite_py.replica.sqlite.statement_errors import StatementError
from dqlite_py.server.api.sql_http.load import UploadedBody
from dqlite_py.sql.engine.connection_state import ConnectionState
from dqlite_py.sql.service.watchdog import run_watchdog
from dqlite_py.sql.session.dump import open_database_read_only
from tests.kit.collecting_runner import CollectingRunner

BUDGET_BYTES = 16 << 20


@pytest.fixture
def small_budget(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    """Give the test the whole budget, however much of SQLite's heap other tests of this process hold."""
    used, high_water, set_limit = apsw.memory_used, apsw.memory_high_water, apsw.hard_heap_limit
    held_bytes = used()
    monkeypatch.setattr(apsw, "memory_used", lambda: used() - held_bytes)
    monkeypatch.setattr(apsw, "memory_high_water", lambda reset: high_water(reset) - held_bytes)
    monkeypatch.setattr(apsw, "hard_heap_limit", lambda limit: set_limit(limit and limit + held_bytes))
    with run_watchdog(BUDGET_BYTES, owns_process=True):
        yield


@pytest.mark.parametrize("analyze", [tokenize, find_parameters])
def test_analysis_takes_few_bytes_for_each_token(analyze: Callable[[str], object]) -> None:
    sql = f"SELECT snippet(t, 0) LIKE 1 IN ({':a,' * 20_000}1)"
    tracemalloc.start()
    try:
        analyze(sql)
        peak_bytes = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert peak_bytes < 20 * len(sql)


@pytest.mark.usefixtures("small_budget")
def test_comments_count_towards_the_size_of_a_schema() -> None:
    body = f"SELECT * FROM /* {'x' * 600_000} */ t"
    with closing(apsw.Connection(":memory:")) as connection:
        statements = CollectingRunner(connection, is_late=bool)
        statements.run(f"CREATE VIEW first AS {body}")
        with pytest.raises(StatementError, match=r"schema.*--sql-memory-limit"):
            statements.run(f"CREATE VIEW second AS {body}")


def written_view(body: str) -> list[str]:
    row = f"'view', 'v', 'v', 0, 'CREATE VIEW v AS ' || {body}"
    insert = f"INSERT INTO sqlite_schema VALUES({row})"
    return ["PRAGMA writable_schema=ON", insert, "PRAGMA writable_schema=RESET"]


def repeated(text: str, count: int) -> str:
    return f"replace(hex(zeroblob({count})), '00', '{text}')"


@pytest.mark.usefixtures("small_budget")
@pytest.mark.parametrize(
    ("dump", "message"),
    [
        (written_view(f"'SELECT 1 IN (' || {repeated('1,', 600_000)} || '1)'"), "schema is larger"),
        (written_view(f"'SELECT 1 IN (' || {repeated('1,', 400_000)} || '1)'"), "memory"),
        (written_view(f"{repeated('SELECT 1 UNION ', 5000)} || 'VALUES(1)'"), "too deeply"),
        ([f"SELECT 1 IN ({'1,' * 2_200_000}1)"], "tokens: split it"),
    ],
    ids=["long_schema", "parsed_schema", "deep_schema", "long_statement"],
)
def test_a_dump_has_the_limits_too(tmp_path: Path, dump: list[str], message: str) -> None:
    with pytest.raises(StatementError, match=message):
        database_file.apply_dump(str(tmp_path / "copy"), dump, ConnectionState(), 1 << 30, bool)


@pytest.mark.usefixtures("small_budget")
def test_dumping_a_copy_stays_within_the_budget(tmp_path: Path) -> None:
    path = str(tmp_path / "copy")
    with closing(apsw.Connection(path)) as connection:
        connection.execute("CREATE TABLE t(x); INSERT INTO t VALUES(1)")
        connection.execute(f"CREATE VIEW v0 AS SELECT {'+'.join('x' * 900)} AS x FROM t")
        for n in range(6):
            connection.execute(f"CREATE VIEW v{n + 1} AS SELECT a.x FROM v{n} a, v{n} b, v{n} c")
    apsw.memory_high_water(True)
    with closing(database_file.SupervisedConnection(lambda: open_database_read_only(path), bool)) as file:
        with pytest.raises(StatementError, match="time or memory"):
            file.run(lambda: list(file.query("SELECT * FROM v6", ())))
        assert file.run(lambda: list(file.query("SELECT * FROM v0", ()))) == [(900,)]
    assert apsw.memory_high_water(False) - apsw.memory_used() <= BUDGET_BYTES * 3 // 2


@pytest.mark.usefixtures("small_budget")
def test_long_statements_of_all_uploads_share_a_limit() -> None:
    sql = f"SELECT '{'a' * 7_000_000}';"
    first, second = UploadedBody(BytesIO(sql.encode())), UploadedBody(BytesIO(sql.encode()))
    try:
        assert list(first.iter_dump_statements()) == [sql]
        with pytest.raises(GrpcError) as refused:
            list(second.iter_dump_statements())
        assert "other loads" in refused.value.text
        first.release_memory_reservation()
        assert list(second.iter_dump_statements()) == [sql]
    finally:
        first.release_memory_reservation()
        second.release_memory_reservation()


def test_a_failed_statement_is_freed_without_the_garbage_collector() -> None:
    takers: weakref.WeakSet[Callable[..., None]] = weakref.WeakSet()

    def fail() -> None:
        def take(*_arguments: object) -> None:
            """A marker for everything that the statement's stack frames refer to."""

        takers.add(take)
        with closing(apsw.Connection(":memory:")) as connection:
            CollectingRunner(connection, is_late=bool).run("SELECT missing", (), take)

    async def scene() -> None:
        with suppress(StatementError):
            await BoundedExecutor(1).run(fail)

    gc.disable()
    try:
        asyncio.run(scene())
        assert not takers
    finally:
        gc.enable()
