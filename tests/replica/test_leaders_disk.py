"""A stalled disk on the leader delays no request while the followers can write."""

from __future__ import annotations

from pathlib import Path

import pytest

from harness.processes import Cluster
from jepsen.nodes.lossy_disk import LossyDisk

pytestmark = pytest.mark.process

STANDS_STILL_MS = 60_000  # longer than any client's timeout


def test_puts_and_reads_succeed_while_the_leaders_disk_is_stalled(tmp_path: Path) -> None:
    with Cluster(size=3, directory=tmp_path) as cluster:
        leader = cluster.members[0]
        leader.address.directory.mkdir(parents=True)
        disk = LossyDisk(leader.address.data_dir)
        environment = disk.environment()
        leader.command = ["env", *(f"{k}={v}" for k, v in environment.items()), *leader.command]
        cluster.start()
        cluster.move_leader_to(leader)
        leader.client.put(b"before", b"")
        disk.set_sync_delay_ms(STANDS_STILL_MS)
        for number in range(100):
            leader.client.put(b"%d" % number, b"kept")
        assert leader.client.get(b"99") == b"kept"
        assert cluster.wait_leader() is leader
        leader.kill()
        disk.set_sync_delay_ms(0)
        leader.start()
        assert leader.client.get(b"99") == b"kept"
