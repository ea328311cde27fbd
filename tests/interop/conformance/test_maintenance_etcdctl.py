"""The maintenance commands of etcdctl 3.5.1 give the same output here as on a real etcd."""

from __future__ import annotations

import re
from collections.abc import Iterator
from hashlib import sha256
from pathlib import Path

import apsw
import pytest

from harness.etcdctl import comparable, etcdctl, etcdctl_json, etcdctl_ok
from harness.processes import Cluster
from harness.products import Etcd, Options, under_test

pytestmark = pytest.mark.process

QUOTA_BYTES = 1_500_000
VALUE = "v" * 60_000
MEMBER_ID = re.compile(r"memberID:\d+|\b[0-9a-f]{16}\b")


@pytest.fixture
def clusters() -> Iterator[tuple[Cluster, Cluster]]:
    options = Options(extra=(f"--quota-backend-bytes={QUOTA_BYTES}",))
    with Cluster(under_test(), options=options) as ours, Cluster(Etcd(), 1, options=options) as theirs:
        yield ours.start(), theirs.start()


def masked(done: tuple[int, str, str]) -> tuple[int, str, str]:
    code, out, err = done
    return code, MEMBER_ID.sub("ID", comparable(out)), MEMBER_ID.sub("ID", comparable(err))


class EndpointPair:
    """Runs the same commands against one member of this server and against the real etcd."""

    def __init__(self, ours: Cluster, theirs: Cluster, member: str) -> None:
        self.ours = ours[member].address.client
        self.theirs = theirs.members[0].address.client

    def assert_same(self, *arguments: str, stdin: str = "") -> int:
        """Assert that both servers give the same result, and return the exit code."""
        found, expected = (masked(etcdctl(endpoint, *arguments, stdin=stdin)) for endpoint in (self.ours, self.theirs))
        assert found == expected, f"etcdctl {' '.join(arguments)}"
        return found[0]


def fill(endpoint: str) -> int:
    """Put until the quota is exceeded, and return the number of successful puts."""
    for number in range(100):
        code, _, err = etcdctl(endpoint, "put", f"k{number:03}", VALUE)
        if code:
            assert "etcdserver: mvcc: database space exceeded" in err
            return number
    raise AssertionError("the quota never refused anything")


def revision(endpoint: str) -> int:
    return int(etcdctl_json(endpoint, "get", "none")["header"]["revision"])


def compact_and_defragment(endpoint: str) -> None:
    etcdctl_ok(endpoint, "compaction", str(revision(endpoint)), "--physical")
    etcdctl_ok(endpoint, "defrag")


def test_a_full_database_raises_an_alarm_and_recovers_after_cleanup(clusters: tuple[Cluster, Cluster]) -> None:
    ours, theirs = clusters
    full, other = EndpointPair(ours, theirs, "n2"), EndpointPair(ours, theirs, "n3")
    assert fill(full.theirs) > 10
    assert fill(full.ours) > 10
    for two in (full, other):  # the alarm of one member refuses growth on all
        assert two.assert_same("put", "small", "v") == 1
        assert two.assert_same("txn", stdin='mod("x") = "0"\n\nput x 1\n\n\n') == 1
        assert two.assert_same("lease", "grant", "60") == 1
        assert two.assert_same("alarm", "list") == 0
        assert two.assert_same("get", "k000", "--keys-only") == 0
        assert two.assert_same("endpoint", "health") == 1
    shown = [etcdctl_json(two, "endpoint", "status") for two in (full.ours, full.theirs)]
    errors = [MEMBER_ID.sub("ID", str(status[0]["Status"]["errors"])) for status in shown]
    assert errors[0] == errors[1] == "['ID alarm:NOSPACE ']"

    # etcd 3.5 also rejects a transaction that only deletes; 3.6 and this server do not.
    etcdctl_ok(full.ours, "txn", stdin='mod("x") = "0"\n\ndel k000\n\n\n')
    etcdctl_ok(full.ours, "del", "k", "--prefix")
    etcdctl_ok(full.theirs, "del", "k", "--prefix")
    for endpoint in (full.ours, full.theirs):
        compact_and_defragment(endpoint)
    assert full.assert_same("put", "small", "v") == 1  # until the alarm is disarmed
    assert other.assert_same("alarm", "disarm") == 0
    assert other.assert_same("alarm", "disarm") == 0
    assert full.assert_same("alarm", "list") == 0
    assert full.assert_same("put", "small", "v") == 0
    assert full.assert_same("lease", "revoke", "123") == 1
    ours.wait_same_revision()
    for member in ours.members:
        size = etcdctl_json(member.address.client, "endpoint", "status")[0]["Status"]["dbSize"]
        assert size < QUOTA_BYTES // 4, member.name


def test_an_alarm_outlives_restarts_of_all_members(clusters: tuple[Cluster, Cluster]) -> None:
    ours, _theirs = clusters
    endpoint = ours["n1"].address.client
    fill(endpoint)
    listed = etcdctl_ok(endpoint, "alarm", "list")
    assert listed.count("NOSPACE") == 1
    for member in ours.members:
        member.kill()
    for member in ours.members:
        member.start(wait=False)
    for member in ours.members:
        member.wait_ready()
    ours.wait_leader()
    for member in ours.members:
        assert etcdctl_ok(member.address.client, "alarm", "list") == listed
        assert etcdctl(member.address.client, "put", "k", "v")[0] == 1


def test_leadership_is_moved(clusters: tuple[Cluster, Cluster]) -> None:
    ours, theirs = clusters
    leader = ours.wait_leader()
    followers = [member for member in ours.members if member is not leader]
    target = followers[0].client.status().header.member_id
    two = EndpointPair(ours, theirs, leader.name)
    assert two.assert_same("move-leader", "1234") == 1  # a member that does not exist
    everyone = ",".join(ours.endpoints)
    code, _, err = etcdctl(followers[1].address.client, "move-leader", f"{target:x}")
    assert (code, "no leader endpoint given" in err) == (128, True), err
    out = etcdctl_ok(everyone, "move-leader", f"{target:x}")
    assert out.startswith("Leadership transferred from ")
    assert ours.wait_leader() is followers[0]


def test_a_saved_snapshot_is_complete(clusters: tuple[Cluster, Cluster], tmp_path: Path) -> None:
    ours, theirs = clusters
    for number in range(30):
        etcdctl_ok(ours["n1"].address.client, "put", f"k{number}", "v" * 3000)
    kept = revision(ours["n1"].address.client)
    for member in ours.members:
        ours.wait_same_revision()
        path = tmp_path / member.name
        done = etcdctl(member.address.client, "snapshot", "save", str(path))
        assert done[0] == 0, done
        assert done[1] == f"Snapshot saved at {path}\n"
        image, digest = path.read_bytes()[:-32], path.read_bytes()[-32:]
        assert len(image) % 512 == 0
        assert sha256(image).digest() == digest
        (tmp_path / "image").write_bytes(image)
        session = apsw.Connection(str(tmp_path / "image"))
        assert session.execute("PRAGMA integrity_check").fetchall() == [("ok",)]
        newest = session.execute("SELECT MAX(id) >> 22 FROM revisions").fetchall()[0][0]
        assert newest == kept
        session.close()
    their_path = tmp_path / "etcd"
    saved = etcdctl(theirs.members[0].address.client, "snapshot", "save", str(their_path))
    assert saved[:2] == (0, f"Snapshot saved at {their_path}\n")


def test_defragmenting_a_cluster_prints_the_same_as_etcd(clusters: tuple[Cluster, Cluster]) -> None:
    ours, theirs = clusters
    for member in ours.members:
        assert EndpointPair(ours, theirs, member.name).assert_same("defrag") == 0
    out = etcdctl_ok(ours["n1"].address.client, "defrag", "--cluster")
    assert out.count("Finished defragmenting etcd member") == 3
