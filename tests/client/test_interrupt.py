"""``Connection.interrupt`` in sqlite3, in the driver on real servers, and on an embedded member."""

from __future__ import annotations

import asyncio
import sqlite3
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import count
from pathlib import Path
from typing import Any

import pytest

import dqlite_py
from harness.processes import Cluster, addresses, eventually
from harness.products import TOKEN

pytestmark = pytest.mark.process
NUMBERS = count()
ENDLESS = "WITH RECURSIVE r(x) AS (SELECT 1 UNION ALL SELECT x + 1 FROM r)"
COUNTED = f"{ENDLESS} SELECT count(*) FROM r"
Connect = Callable[..., Any]


@pytest.fixture(scope="module")
def servers(shared_cluster: Cluster) -> str:
    """The host list for a URL, starting with a follower."""
    leader = shared_cluster.wait_leader().address.client
    return ",".join(sorted(shared_cluster.endpoints, key=lambda endpoint: endpoint == leader))


@pytest.fixture(scope="module")
def node(tmp_path_factory: pytest.TempPathFactory) -> Iterator[dqlite_py.Node]:
    own = addresses(1, tmp_path_factory.mktemp("node"), proxied=False)[0]
    urls = {"listen_client_urls": f"http://{own.client}", "listen_peer_urls": f"http://127.0.0.1:{own.real_peer_port}"}
    inside = dqlite_py.Node(str(own.data_dir), name=own.name, token=TOKEN, **urls).start()
    yield inside
    inside.stop()


@pytest.fixture(params=["sqlite3", "driver", "member inside"])
def connect(request: pytest.FixtureRequest, tmp_path: Path) -> Connect:
    if request.param == "sqlite3":
        path = tmp_path / "plain.sqlite"
        return lambda **more: sqlite3.connect(path, check_same_thread=False, **more)
    name = f"interrupt{next(NUMBERS)}"
    if request.param == "driver":
        url = f"dqlite://{request.getfixturevalue('servers')}/{name}?create=true"
        return lambda **more: dqlite_py.connect(url, **more)
    inside = request.getfixturevalue("node")
    return lambda **more: inside.connect(name, create=True, **more)


def interrupted(connection: Any, run: Callable[[], Any]) -> None:
    """Interrupt ``run`` repeatedly until it ends, because it may not have started yet."""
    with ThreadPoolExecutor(1) as thread:
        running = thread.submit(run)

        def ended() -> bool:
            connection.interrupt()
            return running.done()

        eventually(ended, "the end of the statement")
        with pytest.raises(sqlite3.OperationalError, match=r"^interrupted$") as caught:
            running.result()
        assert caught.value.sqlite_errorname == "SQLITE_INTERRUPT"


@pytest.fixture
def connection(connect: Connect) -> Iterator[Any]:
    with closing(connect()) as opened:
        opened.execute("CREATE TABLE t (a INTEGER PRIMARY KEY)")
        yield opened


def rows(connection: Any) -> list[Any]:
    return connection.execute("SELECT a FROM t").fetchall()  # type: ignore[no-any-return]


def test_a_connection_stays_usable_after_an_interrupted_query(connection: Any) -> None:
    connection.interrupt()  # nothing runs
    interrupted(connection, lambda: connection.execute(COUNTED).fetchone())
    assert rows(connection) == []


def test_fetching_rows_is_interrupted(connection: Any) -> None:
    cursor = connection.execute(f"{ENDLESS} SELECT x FROM r")
    assert cursor.fetchone() == (1,)
    interrupted(connection, lambda: max(cursor))
    assert connection.execute("SELECT 1").fetchone() == (1,)


def test_a_transaction_survives_the_interruption_of_a_query(connection: Any) -> None:
    connection.execute("INSERT INTO t VALUES (1)")
    interrupted(connection, lambda: connection.execute(COUNTED).fetchone())
    assert connection.in_transaction
    connection.execute("INSERT INTO t VALUES (2)")
    connection.commit()
    assert rows(connection) == [(1,), (2,)]


def test_a_transaction_is_undone_by_the_interruption_of_a_write(connection: Any) -> None:
    connection.execute("INSERT INTO t VALUES (1)")
    for _ in range(100):  # an interrupt during compilation rolls nothing back
        interrupted(connection, lambda: connection.execute(f"{ENDLESS} INSERT INTO t SELECT x + 9 FROM r"))
        if not connection.in_transaction:
            break
    assert not connection.in_transaction
    connection.execute("INSERT INTO t VALUES (2)")
    connection.commit()
    assert rows(connection) == [(2,)]


def test_an_interrupted_autocommit_write_has_no_effect(connect: Connect) -> None:
    with closing(connect(isolation_level=None)) as connection:
        connection.execute("CREATE TABLE t (a INTEGER PRIMARY KEY)")
        interrupted(connection, lambda: connection.execute(f"{ENDLESS} INSERT INTO t SELECT x FROM r"))
        assert rows(connection) == []


@pytest.mark.core
def test_a_task_interrupts_the_statement_of_another(servers: str) -> None:
    async def scene() -> None:
        url = f"dqlite://{servers}/interrupt{next(NUMBERS)}?create=true"
        async with dqlite_py.aconnect(url) as connection:
            await connection.execute("CREATE TABLE t (a)")
            await connection.execute("INSERT INTO t VALUES (1)")
            running = asyncio.ensure_future(connection.execute(COUNTED))
            while not running.done():
                await connection.interrupt()
            with pytest.raises(dqlite_py.OperationalError, match=r"^interrupted$"):
                await running
            await connection.commit()
            cursor = await connection.execute("SELECT a FROM t")
            assert await cursor.fetchall() == [(1,)]

    asyncio.run(scene())
