"""Change feeds continue across snapshots and restarts."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager

import pytest

import dqlite_py
from harness.mixed_versions import CURRENT_SERVER, restart_as
from harness.processes import Cluster
from harness.products import Options
from tests.kit.clients.scraping import scrape

pytestmark = [pytest.mark.process, pytest.mark.long]


@contextmanager
def logged_database(cluster: Cluster) -> Iterator[dqlite_py.Connection]:
    """Connect to a new database that has a change log and one table."""
    url = f"dqlite://{','.join(cluster.endpoints)}/app?create=true"
    with closing(dqlite_py.connect(url, autocommit=True, timeout=60)) as connection:
        connection.execute("PRAGMA change_log=ON")
        connection.execute("CREATE TABLE t(a)")
        yield connection


def test_feeds_resume_after_snapshots_restarts_and_log_compaction() -> None:
    with Cluster(CURRENT_SERVER, 3, options=Options(extra=("--snapshot-count=50",))) as cluster:
        cluster.start()
        late, *others = cluster.members
        with logged_database(cluster) as connection:
            assert late.terminate() == 0
            connection.execute("INSERT INTO t VALUES (0)")
            with connection.changes() as feed:
                since = feed.position
            for number in range(300):
                others[0].client.put(b"key", b"%d" % number)
            late.start()
            cluster.wait_same_revision()
            assert scrape(late).of("etcd_network_snapshot_receive_success") > 0
            for number, member in enumerate((late, *others), 1):
                cluster.move_leader_to(member)
                connection.execute("INSERT INTO t VALUES (?)", (number,))
                with connection.changes(since=since) as feed:
                    found = next(feed)
                assert [one["new"] for one in found.changes] == [{"rowid": number + 1, "a": number}]
                since = found.position
                for value in range(300):
                    member.client.put(b"key", b"%d" % value)
                cluster.wait_same_revision()
                for one in cluster.members:
                    restart_as(cluster, one, CURRENT_SERVER)
