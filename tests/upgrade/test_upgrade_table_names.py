"""Users' tables that have the names of the built-in tables which the server's own statements use."""

from __future__ import annotations

import sqlite3
from contextlib import closing

import pytest

import dqlite_py
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.sql.engine.authorizer import BUILT_IN_TABLE_NAMES
from harness import released
from harness.mixed_versions import CURRENT_SERVER, released_server, restart_as
from harness.processes import Cluster
from tests.kit.clients.sql_client import SqlClient

pytestmark = pytest.mark.process


@pytest.mark.parametrize(
    ("commit", "names"),
    [("", sorted(BUILT_IN_TABLE_NAMES)), pytest.param(released.SECOND, ["dbstat"], marks=pytest.mark.long)],
)
def test_such_tables_work_with_a_quota_a_feed_and_a_restore(commit: str, names: list[str]) -> None:
    with Cluster(released_server(commit) if commit else CURRENT_SERVER, 1) as cluster:
        (server,) = cluster.start().members
        with closing(SqlClient(server.address.client)) as client:
            client.call("CreateDatabase", pb.CreateDatabaseRequest(name="app"))
            schema = ["CREATE TABLE t(a, b AS (a || '') STORED)", "CREATE INDEX i ON t(b)"]
            schema += (f"CREATE TABLE {name}(own)" for name in names)
            assert not client.execute("app", *schema).HasField("error")
        if commit:
            restart_as(cluster, server, CURRENT_SERVER)
        with closing(dqlite_py.connect(f"dqlite://{server.address.client}/app", autocommit=True)) as connection:
            with closing(SqlClient(server.address.client)) as client:
                client.call("SetQuota", pb.SetQuotaRequest(name="app", quota_bytes=1 << 20))
            connection.execute("PRAGMA change_log = ON")
            for name in names:
                connection.execute(f"INSERT INTO {name} VALUES (1) RETURNING zeroblob(100000)")
            with pytest.raises(dqlite_py.OperationalError, match="quota exceeded"):
                connection.execute("INSERT INTO t VALUES (zeroblob(1 << 20))")
            with closing(sqlite3.connect(":memory:")) as copy:
                connection.backup(copy)
                connection.restore(copy)
            for name in names:
                assert connection.execute(f"DELETE FROM {name} RETURNING own").fetchall() == [(1,)]
