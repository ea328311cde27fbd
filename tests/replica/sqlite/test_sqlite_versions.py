"""Members with different SQLite versions never report an index as malformed."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing

import pytest

from dqlite_py.pb import sql_pb2 as pb
from harness.mixed_versions import CURRENT_SERVER, restart_as
from harness.processes import Cluster
from tests.kit.clients.sql_client import SqlClient
from tests.kit.older_sqlite import OnOlderSqlite, require_older_sqlite

pytestmark = pytest.mark.process

NAME = "app"
FILL = """INSERT INTO t(r) WITH RECURSIVE n(v) AS (SELECT 1 UNION ALL SELECT v + 1 FROM n
    WHERE v < 60) SELECT 0.1 * v FROM n"""
BY_TEXT = "SELECT id FROM t WHERE r || '' = (SELECT r || '' FROM t WHERE id = {})"


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    require_older_sqlite()
    with Cluster(OnOlderSqlite()) as members:
        yield members.start()


def assert_sound(cluster: Cluster, rows: int) -> None:
    """Assert that every member passes the integrity check and finds rows through the index."""
    for member in cluster.members:
        with closing(SqlClient(member.address.client)) as client:
            assert client.query(NAME, "PRAGMA integrity_check") == ["ok"], member.name
            assert client.query(NAME, "SELECT count(*) FROM t") == [rows]
            for row in (3, 6):
                assert client.query(NAME, BY_TEXT.format(row)) == [row], member.name


def test_an_index_is_correct_with_any_leader_and_on_every_member(cluster: Cluster) -> None:
    first, second, _ = cluster.members
    with closing(SqlClient(first.address.client)) as client:
        client.call("CreateDatabase", pb.CreateDatabaseRequest(name=NAME))
        answer = client.execute(
            NAME, "CREATE TABLE t(id INTEGER PRIMARY KEY, r REAL, x)", "CREATE INDEX i ON t(r || '')"
        )
        assert not answer.HasField("error")
        assert not client.execute(NAME, FILL).HasField("error")
    restart_as(cluster, second, CURRENT_SERVER)
    cluster.wait_leader()
    rows = 60
    assert_sound(cluster, rows)  # a newer SQLite reads an older one's index
    for leader in (second, first, second):
        cluster.move_leader_to(leader)
        with closing(SqlClient(leader.address.client)) as client:
            for change in (f"DELETE FROM t WHERE id = {rows}", "UPDATE t SET r = r + 0.2"):
                assert not client.execute(NAME, change).HasField("error"), leader.name
        rows -= 1
        assert_sound(cluster, rows)
