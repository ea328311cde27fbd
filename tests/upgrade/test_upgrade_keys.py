"""Idempotency keys on real servers: between users, and with alternating server versions."""

from __future__ import annotations

import asyncio
import sqlite3
from contextlib import closing, suppress
from pathlib import Path
from typing import Any

import pytest
import sqlalchemy

import dqlite_py
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.sql.service import idempotency_table
from harness.etcd_client import RpcFailed
from harness.mixed_versions import CURRENT_SERVER, released_server, restart_as, runs_as
from harness.processes import Cluster, ServerProcess
from harness.released import FIRST, SECOND
from tests.kit.clients.sql_client import SqlClient
from tests.kit.clients.users import WRITE, UserClient, enable_auth_with_users, grant

pytestmark = pytest.mark.process

INSERT = "INSERT INTO t VALUES(1) RETURNING rowid"
SIZE = "SELECT page_count * page_size FROM pragma_page_count, pragma_page_size"
INCREMENT = "UPDATE counter SET n = n + 1 RETURNING n, zeroblob(500000)"


def connect(server: ServerProcess, login: str = "", **settings: Any) -> closing[Any]:
    url = f"dqlite://{login}{server.address.client}/app"
    return closing(dqlite_py.connect(url, create=not login, timeout_s=30, **settings))


def send(server: ServerProcess, key: str, token: str | None = None, sql: str = INSERT) -> int:
    """Send an insert with an idempotency key, and return its rowid."""
    with closing(SqlClient(server.address.client, token)) as client:
        response = client.execute("app", sql, idempotency_key=key)
    return int(response.results[0].rows[0].values[0].integer)


def value(server: ServerProcess, sql: str) -> Any:
    with connect(server) as connection:
        return connection.execute(sql).fetchone()[0]


def increment_with_large_responses(server: ServerProcess, label: str) -> None:
    """Send 60 writes, each under a key of its own."""
    with closing(SqlClient(server.address.client)) as client:
        for number in range(60):
            (database,) = client.call("ListDatabases", pb.ListDatabasesRequest()).databases
            send(server, f"{database.version}:{label}{number}", sql=INCREMENT)


def numbered(number: int) -> str:
    return f"0:seq:{'c' * 32}:{number:016x}"


@pytest.mark.long
def test_a_retry_runs_once_whichever_version_leads() -> None:
    with Cluster(released_server(), 2) as cluster:
        old, new = cluster.members
        runs_as(cluster, new, CURRENT_SERVER)
        cluster.start().move_leader_to(old)
        with connect(new, autocommit=True) as connection:
            connection.execute("CREATE TABLE t(a)")
            connection.execute("CREATE TABLE u(a)")
            for number, leader in enumerate((old, new, old, new, old), 1):
                cluster.move_leader_to(leader)
                for server in (old, new):
                    if number > 1:
                        assert send(server, numbered(number - 1)) == 2 * number - 3
                        assert send(server, f"0:{number - 1}") == 2 * number - 2
                assert send(old, numbered(number)) == 2 * number - 1
                assert send(new, f"0:{number}") == 2 * number
                for server in (old, new) if number > 1 else ():
                    with pytest.raises(RpcFailed):
                        # A first attempt that arrives after later requests.
                        send(server, numbered(0))
                inserts = "INSERT INTO u VALUES(1);" * 40
                connection.executescript(f"BEGIN; {inserts} UPDATE u SET a = 2; COMMIT; {inserts}")
            assert [value(new, f"SELECT count(*) FROM {name}") for name in "tu"] == [10, 400]


@pytest.mark.long
def test_a_downgraded_server_does_not_repeat_an_evicted_request() -> None:
    with Cluster(released_server(), 1) as cluster:
        (server,) = cluster.start().members
        with connect(server, autocommit=True) as connection, connect(server, autocommit=True) as idle:
            connection.execute("CREATE TABLE t(a)")
            restart_as(cluster, server, CURRENT_SERVER)
            connection.execute("INSERT INTO t VALUES(1)")
            flood = []
            with closing(SqlClient(server.address.client)) as client:
                for number in range(40):
                    (database,) = client.call("ListDatabases", pb.ListDatabasesRequest()).databases
                    flood.append(f"{database.version}:{number}{'x' * 300_000}")
                    send(server, flood[-1])
            restart_as(cluster, server, released_server())
            with pytest.raises(RpcFailed):
                send(server, flood[0])
            assert send(server, flood[-1]) == 41
            connection.executescript("BEGIN; INSERT INTO t VALUES(1); COMMIT")
            with suppress(dqlite_py.OutcomeUnknown):  # its version may predate the flood
                idle.execute("DELETE FROM t WHERE 0")
            idle.execute("INSERT INTO t VALUES(1)")
        restart_as(cluster, server, CURRENT_SERVER)
        with pytest.raises(RpcFailed, match=r"FAILED_PRECONDITION: .* too old to tell"):
            send(server, flood[0])
        assert value(server, "SELECT count(*) FROM t") == 43


@pytest.mark.long
@pytest.mark.parametrize("commit", [FIRST, SECOND])
def test_the_unbounded_records_of_an_early_release_shrink_after_the_upgrade(commit: str, tmp_path: Path) -> None:
    with Cluster(released_server(commit), 1) as cluster:
        (server,) = cluster.start().members
        evicted = "INSERT INTO t VALUES(1) RETURNING rowid, zeroblob(500000)"
        with closing(SqlClient(server.address.client)) as client:
            client.call("CreateDatabase", pb.CreateDatabaseRequest(name="app"))
            client.execute("app", "CREATE TABLE counter AS SELECT 0 AS n", "CREATE TABLE t(a)")
            send(server, "0:early", sql=evicted)
            increment_with_large_responses(server, "before")
            assert client.query("app", SIZE)[0] > 3 * idempotency_table.MAX_RESPONSE_BYTES
        restart_as(cluster, server, CURRENT_SERVER)
        with closing(SqlClient(server.address.client)) as client:
            client.call("SetQuota", pb.SetQuotaRequest(name="app", quota_bytes=256 << 10))
        increment_with_large_responses(server, "after")
        assert value(server, SIZE) < idempotency_table.MAX_RESPONSE_BYTES + (1 << 20)
        with connect(server, autocommit=True) as connection:
            connection.execute("INSERT INTO t VALUES(zeroblob(100000))")
            assert "_dqlite_" not in "".join(connection.iterdump())
            with closing(sqlite3.connect(tmp_path / "copy.db")) as copy:
                connection.backup(copy)
                names = copy.execute("SELECT name FROM sqlite_schema").fetchall()
                assert names == [("counter",), ("t",)]
                connection.restore(copy)
            # Makes the server measure the restored records.
            connection.execute("DELETE FROM t WHERE 0")
            with pytest.raises(dqlite_py.OperationalError, match="may have"):
                connection.execute("INSERT INTO t VALUES(zeroblob(200000))")
        with pytest.raises(RpcFailed, match=r"FAILED_PRECONDITION: .* a request has run under it"):
            send(server, "0:early", sql=evicted)
        restart_as(cluster, server, CURRENT_SERVER)
        assert value(server, "SELECT n FROM counter") == 120


async def insert_with_asyncio(url: str) -> int:
    async with dqlite_py.aconnect(url, timeout_s=30) as connection:
        cursor = await connection.execute("INSERT INTO t VALUES(1), (2), (3)")
        await connection.commit()
        return int(cursor.rowcount)


def test_a_write_only_user_connects_and_gets_no_stored_response_of_another() -> None:
    with Cluster(CURRENT_SERVER, 1) as cluster:
        (server,) = cluster.start().members
        with connect(server) as connection:
            connection.execute("CREATE TABLE t(a)")
        with UserClient(server.address.client) as users:
            users.call(grant("as", b"dqlite/sql/app", kind=WRITE), enable_auth_with_users(users))
            alice, root = users.log_in("alice", "wonder"), users.log_in("root", "secret")
        with connect(server, "alice:wonder@") as connection:
            assert connection.execute("INSERT INTO t VALUES(1), (2)").rowcount == 2
            connection.commit()
            connection.executescript("BEGIN;" + "INSERT INTO t VALUES(1);" * 40 + "COMMIT;")
            connection.executescript("INSERT INTO t VALUES(1);" * 40)
        url = f"dqlite://alice:wonder@{server.address.client}/app"
        assert asyncio.run(insert_with_asyncio(url)) == 3
        engine = sqlalchemy.create_engine(url, poolclass=sqlalchemy.NullPool)
        with engine.connect() as connection:  # this transaction is rolled back
            assert connection.exec_driver_sql("INSERT INTO t VALUES(1)").rowcount == 1
        assert send(server, "0:key", root) == 86
        with pytest.raises(RpcFailed, match="INVALID_ARGUMENT"):
            send(server, "0:key", alice)


@pytest.mark.long
def test_a_stored_response_without_an_owner_shows_no_rows_to_a_write_only_user() -> None:
    with Cluster(released_server(SECOND), 1) as cluster:
        (server,) = cluster.start().members
        with closing(SqlClient(server.address.client)) as client:
            client.call("CreateDatabase", pb.CreateDatabaseRequest(name="app"))
            client.execute("app", "CREATE TABLE t(a)")
        with UserClient(server.address.client) as users:
            users.call(grant("as", b"dqlite/sql/app", kind=WRITE), enable_auth_with_users(users))
            assert send(server, "0:key", users.log_in("root", "secret")) == 1
        restart_as(cluster, server, CURRENT_SERVER)
        with UserClient(server.address.client) as users:
            alice = users.log_in("alice", "wonder")
        with closing(SqlClient(server.address.client, alice)) as client:
            assert not client.execute("app", INSERT, idempotency_key="0:key").results[0].rows
