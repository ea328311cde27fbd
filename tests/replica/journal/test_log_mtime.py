"""The log's modification time shows operators which survivor has the most recent data."""

from __future__ import annotations

import os

import pytest

from harness.processes import Cluster

pytestmark = pytest.mark.process

LONG_AGO_S = 1_700_000_000


def test_a_start_without_a_quorum_does_not_change_the_time_of_the_log() -> None:
    with Cluster(size=3) as cluster:
        cluster.start()
        for member in cluster.members:
            member.kill()
        survivor = cluster.members[0]
        segments = list(survivor.address.directory.glob("**/raft/*.seg"))
        for path in segments:
            os.utime(path, (LONG_AGO_S, LONG_AGO_S))
        survivor.start(wait=False)
        survivor.wait_log(b"peer disconnected")
        survivor.kill()
        assert {path.stat().st_mtime for path in segments} == {LONG_AGO_S}
