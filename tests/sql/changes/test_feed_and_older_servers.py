"""Released servers record no changes, and a feed reports the resulting gap to its consumer."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager

import pytest

import dqlite_py
from harness.mixed_versions import CURRENT_SERVER, released_server, restart_as
from harness.processes import Cluster
from harness.products import Options
from tests.kit.clients.scraping import scrape

pytestmark = [pytest.mark.process, pytest.mark.long]


def start_and_upgrade(cluster: Cluster) -> None:
    """Start on the release and upgrade, because a new cluster logs deltas that it cannot read."""
    for member in cluster.start().members:
        restart_as(cluster, member, CURRENT_SERVER)


@contextmanager
def logged_database(cluster: Cluster) -> Iterator[dqlite_py.Connection]:
    """Connect to a new database that has a change log and one table."""
    url = f"dqlite://{','.join(cluster.endpoints)}/app?create=true"
    with closing(dqlite_py.connect(url, autocommit=True, timeout=60)) as connection:
        connection.execute("PRAGMA change_log=ON")
        connection.execute("CREATE TABLE t(a)")
        yield connection


def test_writes_of_an_older_leader_are_not_silently_skipped() -> None:
    released = released_server()
    with Cluster(released, 3) as cluster:
        start_and_upgrade(cluster)
        new, old, _ = cluster.members
        with logged_database(cluster) as connection:
            with connection.changes() as feed:
                since = feed.position
            restart_as(cluster, old, released)
            cluster.move_leader_to(new)
            with pytest.raises(dqlite_py.OperationalError, match="older"):
                connection.execute("PRAGMA change_log=ON")
            connection.execute("INSERT INTO t VALUES (1)")
            with connection.changes(since=since) as feed:
                assert next(feed).changes[0]["new"]["a"] == 1
            cluster.move_leader_to(old)
            connection.execute("INSERT INTO t VALUES (2)")
            cluster.move_leader_to(new)
            connection.execute("INSERT INTO t VALUES (3)")
            with pytest.raises(dqlite_py.OperationalError, match="tables"):
                connection.changes(since=since)


def test_writes_of_an_older_leader_are_not_skipped_after_restarts() -> None:
    released = released_server()
    with Cluster(released, 3, options=Options(extra=("--snapshot-count=50",))) as cluster:
        start_and_upgrade(cluster)
        new, old, other = cluster.members
        with logged_database(cluster) as connection:
            with connection.changes() as feed:
                since = feed.position
            restart_as(cluster, old, released)
            cluster.move_leader_to(old)
            connection.execute("INSERT INTO t VALUES (2)")
            for number in range(300):  # until that write is compacted out of the Raft log
                old.client.put(b"key", b"%d" % number)
            cluster.wait_same_revision()
            for member in (new, other):
                restart_as(cluster, member, CURRENT_SERVER)
            cluster.move_leader_to(new)
            connection.execute("INSERT INTO t VALUES (3)")
            with pytest.raises(dqlite_py.OperationalError, match="tables"):
                connection.changes(since=since)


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
