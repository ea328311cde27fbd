"""Commit time stamps (data format 3) begin only when no released server could read one."""

from __future__ import annotations

import re
import time

import pytest

from harness.mixed_versions import CURRENT_SERVER, released_server, restart_as, runs_as
from harness.processes import Cluster, ServerProcess, WaitTimeout, eventually
from harness.products import Options
from harness.released import FIRST, SECOND
from tests.kit.clients.workload import assert_same_hash

pytestmark = pytest.mark.process

RELEASES = (pytest.param(FIRST, marks=pytest.mark.long), SECOND)
NO_WINDOW = Options(extra=("--downgrade-window=0s",))
# A reliable stamp and the head of a frames entry, see ``replica.entries``.
STAMPED = re.compile(rb"\x05\x04\x01(\x00.{7})\x01[\x01\x03]\x00{5}", re.DOTALL)


def stamps_in(member: ServerProcess) -> list[float]:
    """Return the times of the reliable stamps in a member's log files."""
    segments = [file.read_bytes() for file in member.address.data_dir.glob("raft/*.seg")]
    return [int.from_bytes(stamp) / 1e6 for data in segments for stamp in STAMPED.findall(data)]


def stamps_a_write(member: ServerProcess) -> bool:
    started_s = time.time()
    member.client.put(b"key", b"stamped")
    return any(unix_s > started_s - 0.01 for unix_s in stamps_in(member))


@pytest.mark.parametrize("commit", RELEASES)
def test_a_downgrade_works_until_stamps_begin_and_is_refused_afterwards(commit: str) -> None:
    released = released_server(commit)
    with Cluster(released, size=1) as cluster:
        (member,) = cluster.start().members
        for product in (CURRENT_SERVER, released):
            restart_as(cluster, member, product)
            assert not stamps_a_write(member)
        cluster.options = NO_WINDOW
        restart_as(cluster, member, CURRENT_SERVER)
        eventually(lambda: stamps_a_write(member), "a stamp")
        cluster.options = Options()
        with pytest.raises(WaitTimeout, match=r"ended with 1 before[^$]*NewerFormat"):
            restart_as(cluster, member, released)
        runs_as(cluster, member, CURRENT_SERVER)
        member.start()
        assert member.client.get(b"key") == b"stamped"
        assert stamps_a_write(member)  # without a new downgrade window


@pytest.mark.parametrize("commit", RELEASES)
def test_a_release_that_joins_suspends_stamps_until_it_is_upgraded(commit: str) -> None:
    with Cluster(CURRENT_SERVER, size=2, options=NO_WINDOW) as cluster:
        founder, joiner = cluster.members
        founder.start()
        assert stamps_a_write(founder)
        cluster.options = Options()
        runs_as(cluster, joiner, released_server(commit))
        joiner.start()
        cluster.wait_voters()
        before = stamps_in(founder)
        for leader in (joiner, founder):
            cluster.move_leader_to(leader)
            leader.client.put(b"key", b"mixed")
        assert_same_hash(cluster)
        assert (stamps_in(founder), stamps_in(joiner)) == (before, [])
        cluster.options = NO_WINDOW
        restart_as(cluster, joiner, CURRENT_SERVER)
        eventually(lambda: stamps_a_write(joiner), "a stamp")
