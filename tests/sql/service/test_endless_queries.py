"""Endless queries on real threads block neither checkpoints, snapshots nor other databases."""

from __future__ import annotations

import os
import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress

import grpc
import pytest

from dqlite_py.pb import sql_pb2 as pb
from harness.etcd_client import RpcFailed
from harness.processes import Cluster, ServerProcess
from tests.kit.clients.sql_client import SqlClient
from tests.kit.simulation.sql_cluster import statement

pytestmark = pytest.mark.process

NUMBERS = "WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c) "
ENDLESS = NUMBERS + "SELECT count(*) FROM c"


@pytest.fixture
def member() -> Iterator[ServerProcess]:
    with Cluster(size=1).start() as cluster:
        yield cluster.members[0]


@contextmanager
def repeating(member: ServerProcess, *jobs: Callable[[SqlClient], object]) -> Iterator[SqlClient]:
    """Repeat each job on its own connection, and yield one more client."""
    stop, clients = threading.Event(), [SqlClient(member.address.client) for _ in (0, *jobs)]

    def repeat(job: Callable[[SqlClient], object], client: SqlClient) -> None:
        while not stop.wait(0.01):
            # The server interrupts these jobs, and at the end their channel is closed.
            with suppress(RpcFailed, ValueError, AssertionError):
                job(client)

    threads = [threading.Thread(target=repeat, args=one) for one in zip(jobs, clients, strict=False)]
    for thread in threads:
        thread.start()
    try:
        stop.wait(0.3)
        yield clients[-1]
    finally:
        stop.set()
        for client in clients:
            client.close()
        for thread in threads:
            thread.join()


def create(member: ServerProcess, *names: str) -> None:
    client = SqlClient(member.address.client)
    for name in names:
        client.call("CreateDatabase", pb.CreateDatabaseRequest(name=name))
        client.execute(name, "CREATE TABLE t(a)")
    client.close()


def test_keys_and_other_databases_are_served_during_endless_queries(member: ServerProcess) -> None:
    create(member, "noisy", "quiet")
    on_keys, on_noisy = (lambda c: c.query("etcd", ENDLESS)), (lambda c: c.query("noisy", ENDLESS))
    with repeating(member, *[on_keys, on_noisy] * 4) as client:
        for number in range(60):  # more than the virtual WAL holds
            member.client.put(b"key%d" % number, os.urandom(1 << 20))
        assert member.client.range(b"key", range_end=b"kez", keys_only=True).count == 60
        client.execute("quiet", "INSERT INTO t VALUES(1)")
        assert client.query("quiet", "SELECT a FROM t") == [1]


@pytest.mark.long
def test_a_snapshot_succeeds_during_an_endless_stream_of_rows(member: ServerProcess) -> None:
    create(member, "noisy")
    rows = statement(NUMBERS + "SELECT i FROM c WHERE i % 1000000 = 1")
    request = pb.QueryRequest(database="noisy", statement=rows).SerializeToString()
    with repeating(member) as client, grpc.insecure_channel(member.address.client) as channel:
        stream = channel.unary_stream("/dqlite.v1.SQL/Query")(request)
        next(stream)
        client.execute("noisy", "INSERT INTO t VALUES(1)")  # newer than the stream's snapshot
        chunks = channel.unary_stream("/dqlite.v1.Admin/Snapshot")(b"", timeout=30)
        assert sum(map(len, chunks)) > 1000
        assert "retry the query" in pb.QueryResponse.FromString(list(stream)[-1]).error.message


@pytest.mark.long
def test_a_drop_interrupts_an_endless_write(member: ServerProcess) -> None:
    create(member, "noisy")
    endless = statement("INSERT INTO t " + ENDLESS)
    request = pb.ExecuteRequest(database="noisy", statements=[endless]).SerializeToString()
    with grpc.insecure_channel(member.address.client) as channel:
        write = channel.unary_unary("/dqlite.v1.SQL/Execute").future(request)
        with repeating(member) as client:
            client.call("DropDatabase", pb.DropDatabaseRequest(name="noisy"))
        assert pb.ExecuteResponse.FromString(write.result(10)).error.message == "interrupted"
