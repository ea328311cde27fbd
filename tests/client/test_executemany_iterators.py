"""The iterator of ``executemany`` may use its connection, and tasks may share a connection while they fetch."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import closing, suppress
from typing import Any

import pytest

import dqlite_py

pytestmark = pytest.mark.process

INSERT = "INSERT INTO t VALUES (?)"
NEXT = "SELECT max(a) + 1 FROM t"
LARGE = "WITH RECURSIVE r(n) AS (VALUES (1) UNION ALL SELECT n + 1 FROM r WHERE n < 400) SELECT zeroblob(50000) FROM r"


@pytest.fixture
def connection(shared_url: str) -> Iterator[dqlite_py.Connection]:
    with closing(dqlite_py.connect(shared_url, autocommit=True)) as opened:
        opened.executescript("CREATE TABLE t (a UNIQUE); INSERT INTO t VALUES (1)")
        yield opened


def stored(connection: dqlite_py.Connection) -> list[int]:
    return [a for (a,) in connection.execute("SELECT a FROM t ORDER BY a")]


@pytest.mark.parametrize("autocommit", [True, False, -1])
def test_an_iterator_sees_the_earlier_sets(connection: dqlite_py.Connection, autocommit: bool) -> None:
    connection.autocommit = autocommit
    assert connection.executemany(INSERT, (connection.execute(NEXT).fetchone() for _ in range(3))).rowcount == 3
    connection.executemany(INSERT, connection.execute("SELECT -a FROM t WHERE a < 3"))
    assert (stored(connection), connection.in_transaction) == ([-2, -1, 1, 2, 3, 4], autocommit is not True)


@pytest.mark.parametrize(
    ("value", "sql", "error"),
    [
        (1, NEXT, dqlite_py.IntegrityError),
        (object(), NEXT, dqlite_py.ProgrammingError),
        (3, "INSERT OR ROLLBACK INTO t VALUES (1)", dqlite_py.TransactionLost),
    ],
)
def test_autocommit_stays_atomic_if_the_iterator_hides_an_error(
    connection: dqlite_py.Connection, value: Any, sql: str, error: type[Exception]
) -> None:
    def sets() -> Iterator[tuple[Any]]:
        yield (2,)
        connection.execute(NEXT)
        yield (value,)
        with suppress(dqlite_py.Error):
            connection.execute(sql)
        yield (4,)

    with pytest.raises(error):
        connection.executemany(INSERT, sets())
    assert (stored(connection), connection.in_transaction) == ([1], False)


def test_an_iterator_cannot_split_an_atomic_call_or_use_its_cursor(connection: dqlite_py.Connection) -> None:
    with pytest.raises(dqlite_py.ProgrammingError, match="execute BEGIN first"):
        connection.executemany(INSERT, (connection.commit() or (a,) for a in (2, 3)))  # type: ignore[func-returns-value]
    cursor = connection.execute(NEXT)
    with pytest.raises(dqlite_py.ProgrammingError, match="Recursive use"):
        cursor.executemany(INSERT, cursor)
    assert stored(connection) == [1]


def test_other_tasks_do_not_join_the_transaction_of_an_iterator(
    connection: dqlite_py.Connection, shared_url: str
) -> None:
    async def main() -> None:
        async with dqlite_py.aconnect(shared_url, autocommit=True) as shared:
            is_paused = asyncio.Event()

            async def sets(*, pauses: bool) -> AsyncIterator[Any]:
                for _ in range(2):
                    yield await (await asyncio.create_task(shared.execute(NEXT))).fetchone()
                if pauses:
                    is_paused.set()
                    await asyncio.Event().wait()

            await shared.executemany(INSERT, sets(pauses=False))
            await shared.executemany(INSERT, await shared.execute("SELECT -1"))
            paused = asyncio.create_task(shared.executemany(INSERT, sets(pauses=True)))
            await is_paused.wait()
            other = asyncio.create_task(shared.execute(INSERT, [100]))
            await asyncio.sleep(0)
            paused.cancel()
            await other

    asyncio.run(main())
    assert stored(connection) == [-1, 1, 2, 3, 100]


@pytest.mark.parametrize("last", [ZeroDivisionError, object], ids=["the iterator raises", "a set is refused"])
def test_the_sets_before_an_error_of_an_asynchronous_iterator_take_effect(
    connection: dqlite_py.Connection, shared_url: str, last: type
) -> None:
    async def sets() -> AsyncIterator[Any]:
        yield (2,)
        if last is ZeroDivisionError:
            raise last
        yield (last(),)

    async def main() -> None:
        async with dqlite_py.aconnect(shared_url) as shared:
            with pytest.raises(last if last is ZeroDivisionError else dqlite_py.ProgrammingError):
                await shared.executemany(INSERT, sets())
            await shared.commit()

    asyncio.run(main())
    assert stored(connection) == [1, 2]


def test_a_task_fetches_from_a_snapshot_while_another_queries_it(shared_url: str) -> None:
    async def main() -> None:
        async with dqlite_py.aconnect(shared_url, autocommit=True) as shared:
            await shared.execute("BEGIN")
            cursor = await shared.execute(LARGE)
            rows, other = await asyncio.gather(cursor.fetchall(), shared.execute("SELECT 7"))
            assert (len(rows), await other.fetchall()) == (400, [(7,)])

    asyncio.run(main())


def test_the_progress_handler_has_both_keywords(connection: dqlite_py.Connection) -> None:
    for keyword in ("handler", "progress_handler"):
        connection.set_progress_handler(**{keyword: lambda: True}, n=1)
        with pytest.raises(dqlite_py.OperationalError, match="interrupted"):
            connection.execute(NEXT)
        connection.set_progress_handler(None, 1)
