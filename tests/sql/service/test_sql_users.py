"""A user with only write permission cannot read a database, on a real server."""

from __future__ import annotations

from contextlib import closing

import pytest

from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.pb import sql_pb2 as pb
from harness.processes import Cluster
from tests.kit.clients.sql_client import SqlClient
from tests.kit.clients.users import WRITE, UserClient, enable_auth_with_users, grant
from tests.kit.simulation.sql_cluster import statement

pytestmark = pytest.mark.process

NAME = "box"
SHOWS_ROWS = ("SELECT a FROM t", "INSERT INTO t VALUES(3) RETURNING a", "PRAGMA table_info(t)")


def test_a_write_only_user_sees_no_rows() -> None:
    with Cluster(size=1) as cluster:
        (endpoint,) = cluster.start().endpoints
        with closing(SqlClient(endpoint)) as anybody:
            anybody.call("CreateDatabase", pb.CreateDatabaseRequest(name=NAME))
            anybody.execute(NAME, "CREATE TABLE t(a)", "INSERT INTO t VALUES(1)")
        with UserClient(endpoint) as users:
            users.call(grant("as", f"dqlite/sql/{NAME}".encode(), kind=WRITE), enable_auth_with_users(users))
            login = rpc.AuthenticateRequest(name="alice", password="wonder")
            token = users.call(login).token
            root = users.log_in("root", "secret")
        with closing(SqlClient(endpoint, token)) as alice:
            assert alice.execute(NAME, "INSERT INTO t VALUES(2)").results[0].rows_affected == 1
            for sql in SHOWS_ROWS:
                refused = alice.execute(NAME, sql)
                assert (refused.error.name, len(refused.results)) == ("SQLITE_AUTH", 0)
            requests = [
                pb.TransactRequest(begin=pb.TransactRequest.Begin(database=NAME)),
                *(pb.TransactRequest(execute=statement(sql)) for sql in SHOWS_ROWS),
                pb.TransactRequest(commit=pb.TransactRequest.Commit()),
            ]
            answers = list(alice.transact(iter(requests)))
            assert [one.error.name for one in answers] == ["", *["SQLITE_AUTH"] * 3, ""]
        with closing(SqlClient(endpoint, root)) as reader:
            rows = reader.execute(NAME, "SELECT count(*) FROM t").results[0].rows
            assert rows[0].values[0].integer == 2
