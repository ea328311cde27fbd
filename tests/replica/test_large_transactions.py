"""Transactions with more pages than fit in one log entry, on real servers."""

from __future__ import annotations

import threading
from contextlib import suppress

import pytest

from dqlite_py.pb import sql_pb2 as pb
from harness.etcd_client import RpcFailed
from harness.processes import Cluster, ServerProcess, eventually
from tests.kit.clients.sql_client import SqlClient

pytestmark = pytest.mark.process

FILL = """WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {})
INSERT INTO doc(kind, body) SELECT 'old', randomblob(100000) FROM n"""
KINDS = "SELECT DISTINCT kind FROM doc"


def client_of(member: ServerProcess) -> SqlClient:
    return SqlClient(member.address.client)


def filled(member: ServerProcess, rows: int) -> SqlClient:
    """Create a table with ``rows`` rows of 0.1 MB each."""
    sql = client_of(member)
    sql.call("CreateDatabase", pb.CreateDatabaseRequest(name="app"))
    sql.execute("app", "CREATE TABLE doc(id INTEGER PRIMARY KEY, kind TEXT, body BLOB)")
    for _ in range(2):
        assert not sql.execute("app", FILL.format(rows // 2)).HasField("error")
    return sql


def test_a_transaction_larger_than_an_entry_is_atomic() -> None:
    with Cluster() as cluster:
        leader = cluster.start().wait_leader()
        sql = filled(leader, 120)
        answer = sql.execute("app", "UPDATE doc SET kind = 'new', body = randomblob(100000)")
        assert not answer.HasField("error"), answer.error
        for member in cluster.members:
            assert client_of(member).query("app", KINDS) == ["new"]

        def update() -> None:
            with suppress(RpcFailed):  # the leader is killed
                sql.execute("app", "UPDATE doc SET kind = 'end', body = randomblob(100000)")

        before = leader.client.status().raftIndex
        writing = threading.Thread(target=update)
        writing.start()
        eventually(lambda: leader.client.status().raftIndex > before + 10, "the proposal")
        leader.kill()
        writing.join()
        others = cluster.running()
        cluster.wait_leader(others)
        found = {tuple(client_of(member).query("app", KINDS)) for member in others}
        assert found in ({("new",)}, {("end",)})
        leader.start()
        cluster.wait_same_revision()
        assert {tuple(client_of(leader).query("app", KINDS))} == found
