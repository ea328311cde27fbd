"""Statements that call Python functions, with failing servers, slow clients, permissions and older members."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

import dqlite_py
from dqlite_py.pb import auth_pb2
from dqlite_py.pb import rpc_pb2 as rpc
from harness.mixed_versions import CURRENT_SERVER, released_server, restart_as
from harness.processes import Cluster
from harness.products import Dqlite
from tests.kit.clients.users import READ, UserClient, enable_auth_with_users, grant

pytestmark = [pytest.mark.process, pytest.mark.long]

NUMBERS = "CREATE TABLE t(a); INSERT INTO t VALUES (1), (2), (3), (4); CREATE TABLE copy(a)"
QUERY, WRITE = "SELECT f(a) FROM t", "INSERT INTO copy SELECT f(a) FROM t RETURNING a"
ROWS = [(1,), (2,), (3,), (4,)]


def connect(members, name, **settings):
    addresses = ",".join(member.address.client for member in members)
    return closing(dqlite_py.connect(f"dqlite://{addresses}/{name}?create=true", **{"autocommit": True, **settings}))


def database_of(url):
    return url.rpartition("/")[2].partition("?")[0]


@pytest.mark.parametrize("through", ["leader", "follower"])
@pytest.mark.parametrize(("begin", "sql"), [("", QUERY), ("BEGIN", QUERY), ("", WRITE), ("BEGIN IMMEDIATE", WRITE)])
def test_no_call_is_repeated_when_the_leader_dies_during_one(cluster, url, through, begin, sql):
    leader, calls = cluster.wait_leader(), []
    members = sorted(cluster.members, key=lambda member: (member is leader) != (through == "leader"))

    def record(value):
        calls.append(value)
        if value == 3:
            leader.kill()
        return value

    with connect(members, database_of(url), timeout=60) as connection:
        connection.executescript(NUMBERS)
        connection.create_function("f", 1, record)
        connection.execute(begin)
        try:
            assert connection.execute(sql).fetchall() == ROWS
            connection.commit()
        finally:
            leader.restart()
        assert calls == [1, 2, 3, 4]
        assert connection.execute("SELECT * FROM copy").fetchall() == (ROWS if sql == WRITE else [])


def test_a_silent_function_loses_the_write_lock_and_the_reader_thread(cluster, url):
    name, may_return = database_of(url), threading.Event()
    entered = threading.Semaphore(0)

    def silent(value):
        entered.release()
        assert may_return.wait(120)
        return value

    def run(sql):
        with connect(cluster.members, name) as connection:
            connection.create_function("f", 1, silent)
            return connection.execute(sql).fetchall()

    with connect(cluster.members, name, timeout=60) as other, ThreadPoolExecutor(3) as threads:
        other.executescript(NUMBERS)
        *queries, write = (threads.submit(run, sql) for sql in (QUERY, QUERY, WRITE))
        try:
            assert all(entered.acquire(timeout=60) for _ in range(3))
            with connect(cluster.members, f"{name}-neighbour", timeout=0) as neighbour:
                neighbour.executescript(NUMBERS)
                assert neighbour.execute("SELECT * FROM t").fetchall() == ROWS
            other.execute("CREATE TABLE written(a)")
            assert other.execute("SELECT a + 0 FROM t").fetchall() == ROWS
        finally:
            threading.Timer(2, may_return.set).start()  # by then every statement has had its 10 s
        for query in queries:
            with pytest.raises(dqlite_py.OperationalError, match="function f did not return within 10 s"):
                query.result()
        with pytest.raises(dqlite_py.OperationalError, match="nothing was committed: another writer got its lock"):
            write.result()
        assert other.execute("SELECT * FROM copy").fetchall() == []


def test_a_server_stops_cleanly_while_a_function_runs(cluster, url):
    leader = cluster.wait_leader()
    with connect([leader], database_of(url), timeout=2) as connection:
        connection.executescript(NUMBERS)
        for sql in (QUERY, WRITE):
            exit_codes = []
            connection.create_function("f", 1, lambda _, codes=exit_codes: codes.append(leader.terminate()))
            try:
                with pytest.raises(dqlite_py.OperationalError):
                    connection.execute(sql)
            finally:
                leader.start()
            assert exit_codes == [0]
            cluster.wait_leader()
            cluster.move_leader_to(leader)
        assert connection.execute("SELECT * FROM copy").fetchall() == []


def test_functions_need_the_permission_to_read():
    key = b"dqlite/sql/app"
    with Cluster(Dqlite(), 1) as cluster, UserClient(cluster.start().endpoints[0]) as admin:
        with connect(cluster.members, "app") as connection:
            connection.executescript(NUMBERS)
        root, seen = enable_auth_with_users(admin), []

        def revoke(value):
            seen.append(value)
            admin.call(rpc.AuthRoleRevokePermissionRequest(role="as", key=key), root)

        admin.call(grant("as", key, kind=READ), root)
        with connect(cluster.members, "app", user="alice", password="wonder") as alice:
            alice.create_function("f", 1, revoke)
            with pytest.raises(dqlite_py.OperationalError, match="permission denied"):
                alice.execute(QUERY)
            admin.call(grant("as", key, kind=auth_pb2.Permission.WRITE), root)
            with pytest.raises(dqlite_py.OperationalError, match="no read permission"):
                alice.execute("INSERT INTO copy SELECT f(a) FROM t")
        assert seen == [1]


def test_a_released_member_forwards_the_calls_as_follower_and_makes_them_as_leader():
    with Cluster(released_server(), 3) as cluster:
        current, old, _ = cluster.start().members
        restart_as(cluster, current, CURRENT_SERVER)
        cluster.wait_leader()
        cluster.move_leader_to(current)
        with connect([old], "app") as connection:
            connection.executescript(NUMBERS)
            connection.create_function("f", 1, int)
            assert [connection.execute(sql).fetchall() for sql in (QUERY, WRITE)] == [ROWS, ROWS]
        cluster.move_leader_to(old)
        with connect([current], "app") as connection:
            connection.create_function("f", 1, int)
            assert [connection.execute(sql).fetchall() for sql in (QUERY, WRITE)] == [ROWS, ROWS]
