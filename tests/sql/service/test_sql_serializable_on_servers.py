"""A write that depends on a read conflicts only if the table read has changed since."""

from __future__ import annotations

from contextlib import closing

import pytest

from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.sqlite.statement_errors import SQLITE_BUSY_SNAPSHOT
from harness.processes import Cluster
from tests.kit.clients.sql_client import SqlClient
from tests.kit.simulation.sql_cluster import plain, statement

pytestmark = pytest.mark.process

NAME = "clinic"
TABLES = ("doctor", "nurse")


def on_call(client: SqlClient, table: str) -> tuple[int, pb.Read]:
    """Return the number of people on call, and the read on which a later write depends."""
    sql = f"SELECT count(*) FROM {table} WHERE on_call"
    answer = client.call("Read", pb.QueryRequest(database=NAME, statement=statement(sql)))
    return plain(answer.rows[0]), pb.Read(version=answer.version, tables=answer.tables.names)


def test_write_skew_is_prevented_per_table(shared_cluster: Cluster) -> None:
    with closing(SqlClient(shared_cluster.endpoints[0])) as client:
        client.call("CreateDatabase", pb.CreateDatabaseRequest(name=NAME))
        for table in TABLES:
            made = client.execute(
                NAME,
                f"CREATE TABLE {table}(id INTEGER PRIMARY KEY, on_call)",
                f"INSERT INTO {table} VALUES(1, 1), (2, 1)",
            )
            assert not made.HasField("error")

        def leave(table: str, number: int, rests_on: pb.Read) -> int:
            change = f"UPDATE {table} SET on_call = 0 WHERE id = ?", (number,)
            return int(client.execute(NAME, change, reads=[rests_on]).error.code)

        seen = {table: on_call(client, table) for table in TABLES}
        assert [number for number, _ in seen.values()] == [2, 2]
        assert leave("doctor", 1, seen["doctor"][1]) == 0
        # The write to the other table is no conflict.
        assert leave("nurse", 1, seen["nurse"][1]) == 0
        assert leave("doctor", 2, seen["doctor"][1]) == SQLITE_BUSY_SNAPSHOT
        assert leave("nurse", 2, seen["nurse"][1]) == SQLITE_BUSY_SNAPSHOT
        assert [on_call(client, table)[0] for table in TABLES] == [1, 1]
