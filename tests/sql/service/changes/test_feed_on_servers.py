"""The change feed of real servers delivers each transaction once and in order, on any member."""

from __future__ import annotations

import asyncio
import json
import random
import sqlite3
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from itertools import count, islice
from typing import Any
from urllib.error import HTTPError

import pytest

import dqlite_py
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.pb import sql_pb2 as pb
from harness.processes import Cluster
from harness.products import Dqlite, Options
from tests.kit.clients.sql_client import SqlClient
from tests.kit.clients.users import UserClient, enable_auth_with_users, grant
from tests.sql.service.changes.feed_copy import apply_changes
from tests.sql.service.changes.http_feed import lines

pytestmark = pytest.mark.process

NAMES = count()
WRITERS, WRITES = 3, 20


@pytest.fixture(scope="module")
def cluster() -> Iterator[Cluster]:
    with Cluster(Dqlite(), 3, options=Options(extra=("--bcrypt-cost=4",))) as started:
        yield started.start()


@pytest.fixture
def url(cluster: Cluster) -> str:
    """The URL of a new database with a change log."""
    name = f"app{next(NAMES)}"
    with closing(SqlClient(cluster.endpoints[0])) as client:
        client.call("CreateDatabase", pb.CreateDatabaseRequest(name=name))
        assert not client.execute(name, "PRAGMA change_log=ON").HasField("error")
    return f"dqlite://{','.join(cluster.endpoints)}/{name}"


def write(url: str, writer: int) -> None:
    """Insert one row per transaction, and update rows that the other writers also update."""
    random_ = random.Random(writer)
    with closing(dqlite_py.connect(url, timeout=60)) as connection:
        for serial in range(WRITES):
            shared = random_.randrange(6)
            while True:
                try:
                    connection.execute("INSERT INTO done VALUES (?, ?)", (writer, serial))
                    connection.execute("REPLACE INTO shared VALUES (?, ?)", (shared, serial))
                    connection.execute("DELETE FROM shared WHERE id = ?", (serial % 6,))
                    connection.commit()
                    break
                except dqlite_py.TransactionLost:
                    connection.rollback()


@pytest.mark.parametrize("kills", [1, pytest.param(5, marks=pytest.mark.long)])
def test_each_transaction_arrives_once_while_leaders_are_killed(cluster: Cluster, url: str, kills: int) -> None:
    random_ = random.Random(1)
    with (
        closing(dqlite_py.connect(url, autocommit=True)) as connection,
        closing(sqlite3.connect(":memory:", isolation_level=None)) as copy,
        ThreadPoolExecutor(WRITERS + 1) as threads,
    ):
        feed = connection.changes()
        connection.execute("CREATE TABLE done(writer, serial, PRIMARY KEY(writer, serial))")
        connection.execute("CREATE TABLE shared(id INTEGER PRIMARY KEY, serial UNIQUE)")

        def kill() -> None:
            for _ in range(kills):
                leader = cluster.wait_leader()
                leader.kill_after(0.5)
                cluster.wait_leader([one for one in cluster.members if one is not leader])
                leader.restart()

        working = [threads.submit(write, url, number) for number in range(WRITERS)]
        working.append(threads.submit(kill))
        delivered: list[tuple[int, int]] = []
        positions = [feed.position]
        while len(delivered) < WRITERS * WRITES:
            transaction = next(feed)
            apply_changes(copy, transaction.changes)
            delivered += [
                tuple(change["new"].values()) for change in transaction.changes if change.get("table") == "done"
            ]
            positions.append(transaction.position)
            if random_.random() < 0.1:  # like a program that restarts and connects elsewhere
                feed.close()
                others = random_.sample(cluster.endpoints, 3)
                elsewhere = f"dqlite://{','.join(others)}/{url.rpartition('/')[2]}"
                with closing(dqlite_py.connect(elsewhere)) as other:
                    feed = other.changes(since=transaction.position)
        for one in working:
            one.result()
        feed.close()
        assert positions == sorted(set(positions))
        for writer in range(WRITERS):
            assert [at for one, at in delivered if one == writer] == list(range(WRITES))
        for table in ("done", "shared"):
            query = f"SELECT * FROM {table} ORDER BY 1, 2"
            assert copy.execute(query).fetchall() == connection.execute(query).fetchall()


def test_a_cancelled_wait_can_be_retried(url: str) -> None:
    async def follow() -> None:
        async with dqlite_py.aconnect(url, autocommit=True) as connection:
            feed = await connection.changes()
            for _ in range(3):  # the later cancellations hit the reconnect
                waiting = asyncio.create_task(anext(feed))
                await asyncio.sleep(0)
                waiting.cancel()
                with pytest.raises(asyncio.CancelledError):
                    await waiting
            await connection.execute("CREATE TABLE t(a)")
            assert (await anext(feed)).changes[0]["op"] == "schema"
            await feed.close()

    asyncio.run(follow())


@pytest.mark.core
def test_a_large_transaction_arrives_in_resumable_parts(url: str) -> None:
    with closing(dqlite_py.connect(url)) as connection:
        connection.execute("CREATE TABLE t(id INTEGER PRIMARY KEY, x)")
        connection.commit()
        start = connection.changes("t").position
        rows = [(number, bytes(5000)) for number in range(200)]
        connection.executemany("INSERT INTO t VALUES (?, ?)", rows)
        connection.execute("CREATE TABLE other(a)")
        connection.commit()
        parts = []
        while not parts or parts[-1].more:
            since = parts[-1].position if parts else start
            with connection.changes("t", since=since) as feed:
                parts.append(next(feed))
        assert len(parts) > 2
        assert [one["new"]["id"] for part in parts for one in part.changes] == list(range(200))


def test_an_expired_position_fails_with_a_position_to_restart_from(url: str) -> None:
    async def follow(since: str) -> Any:
        async with dqlite_py.aconnect(url) as connection, await connection.changes(since=since) as feed:
            return await anext(feed)

    with closing(dqlite_py.connect(url, autocommit=True)) as connection:
        connection.execute("PRAGMA change_log = 1048576")
        assert connection.execute("PRAGMA change_log").fetchall() == [(1 << 20,)]
        with connection.changes() as feed:
            start = feed.position
        connection.execute("CREATE TABLE t(x)")
        for _ in range(4):
            connection.execute("INSERT INTO t VALUES (zeroblob(400000))")
        with pytest.raises(dqlite_py.OperationalError, match="tables") as late:
            asyncio.run(follow(start))
        _, _, position = str(late.value).rpartition(" ")
        connection.execute("DELETE FROM t WHERE rowid = 1")
        assert asyncio.run(follow(position)).changes[0]["op"] == "delete"
        with pytest.raises(dqlite_py.OperationalError, match="position"):
            asyncio.run(follow("nonsense"))
        connection.execute("PRAGMA change_log = OFF")
        with pytest.raises(dqlite_py.OperationalError, match="PRAGMA change_log=ON"):
            asyncio.run(follow(position))


def test_deletes_work_in_a_database_over_its_quota(cluster: Cluster, url: str) -> None:
    insert = "INSERT INTO t VALUES (?, zeroblob(500))"
    with closing(dqlite_py.connect(url, autocommit=True)) as connection:
        connection.execute("CREATE TABLE t(id INTEGER PRIMARY KEY, x)")
        connection.executemany(insert, [(number,) for number in range(100)])
        with closing(SqlClient(cluster.endpoints[0])) as client:
            quota = pb.SetQuotaRequest(name=url.rpartition("/")[2], quota_bytes=4096)
            client.call("SetQuota", quota)
        for number in range(30):  # each one enlarges the change log
            connection.execute("DELETE FROM t WHERE id = ?", (number,))
        with closing(dqlite_py.connect(url)) as other:
            for number in range(30, 60):
                other.execute("DELETE FROM t WHERE id = ?", (number,))
                other.commit()
        with pytest.raises(dqlite_py.OperationalError, match="4096 bytes"):
            connection.execute("INSERT INTO t VALUES (1000, zeroblob(100000))")


@pytest.mark.core
def test_any_program_reads_the_feed_over_http(cluster: Cluster, url: str) -> None:
    query = f"database={url.rpartition('/')[2]}&table=t"
    with closing(dqlite_py.connect(url, autocommit=True)) as connection:
        with closing(lines(cluster.endpoints[1], query)) as feed:
            start = json.loads(next(feed))["position"]
            connection.execute("CREATE TABLE other(x)")
            connection.execute("CREATE TABLE t(id INTEGER PRIMARY KEY, x)")
            connection.execute("INSERT INTO t VALUES (1, x'00ff')")
            assert json.loads(next(feed))["changes"][0]["tables"] == ["t"]
            first_event = json.loads(next(feed))
        assert first_event["changes"] == [{"op": "insert", "table": "t", "new": {"id": 1, "x": "AP8="}}]
        headers = {"accept": "text/event-stream", "last-event-id": start}
        with closing(lines(cluster.endpoints[2], query, **headers)) as events:
            found = [line for line in islice(events, 6) if line]
        data = json.dumps(first_event, separators=(",", ":"))
        assert found[2:] == [f"id: {first_event['position']}", f"data: {data}"]
        with pytest.raises(HTTPError, match="400") as refused:
            next(lines(cluster.endpoints[0], f"{query}&since=nonsense"))
        refused.value.close()


def test_invalid_feed_arguments_raise_programming_errors(url: str) -> None:
    names: Any = ["t", "u"]
    number: Any = 3
    with closing(dqlite_py.connect(url)) as connection:
        with pytest.raises(dqlite_py.ProgrammingError, match=r"changes\(\)"):
            connection.changes(names)
        with pytest.raises(dqlite_py.ProgrammingError, match="position"):
            connection.changes("t", since=number)


def test_following_a_database_requires_read_permission(cluster: Cluster, url: str) -> None:
    """The last test of this module, because it enables authentication."""
    endpoint, name = cluster.endpoints[0], url.rpartition("/")[2]
    with UserClient(endpoint) as users:
        users.call(grant("as", f"dqlite/sql/{name}".encode()), enable_auth_with_users(users))
        token = users.call(rpc.AuthenticateRequest(name="alice", password="wonder")).token
        alice = url.replace("//", "//alice:wonder@")
        with closing(dqlite_py.connect(alice, autocommit=True)) as connection:
            feed = connection.changes()
            connection.execute("CREATE TABLE t(a)")
            assert next(feed).changes[0]["op"] == "schema"
            revoke = rpc.AuthRoleRevokePermissionRequest(role="as", key=f"dqlite/sql/{name}".encode())
            root = users.log_in("root", "secret")
            users.call(revoke, root)
            with closing(SqlClient(endpoint, root)) as writer:
                writer.execute(name, "INSERT INTO t VALUES (1)")
            with pytest.raises(dqlite_py.OperationalError, match="permission denied"):
                next(feed)
        assert token
