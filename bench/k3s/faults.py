"""The lasting faults of the matrix, and how each is injected into a machine."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import AbstractContextManager, suppress
from typing import Final, NamedTuple

from bench.k3s.cluster import DATASTORES, OURS
from harness.faults import file_systems, links, scheduling
from harness.faults.syncs import SyncDelay
from harness.slow_links import LinkEnd
from harness.systemd.machine import SystemdMachine

LEADER: Final = "leader"
FOLLOWER: Final = "follower"
ALL: Final = "all"
ROLES: Final = (LEADER, FOLLOWER, ALL)


class Target(NamedTuple):
    """A machine, with the means to make it sick."""

    machine: SystemdMachine
    syncs: SyncDelay
    link: LinkEnd
    peers: Sequence[LinkEnd]

    def member_pids(self) -> list[int]:
        with suppress(OSError):  # the cgroup disappears when the service restarts
            files = self.machine.cgroup.rglob("dqlite-py.service/cgroup.procs")
            return [int(pid) for file in files for pid in file.read_text().split()]
        return []


class Fault(NamedTuple):
    title: str
    inject: Callable[[Target], AbstractContextManager[object]]
    datastores: Sequence[str] = DATASTORES
    roles: Sequence[str] = (LEADER, FOLLOWER)


FAULTS: Final = {
    "full-disk": Fault("Disk with 1 MiB free", lambda sick: file_systems.full(sick.machine.path.parent, 2**20)),
    "stalled-disk": Fault("Stalled disk", lambda sick: sick.syncs.stalled()),
    "slow-disk": Fault("Syncs of 1 s", lambda sick: sick.syncs.slow(1)),
    "read-only-disk": Fault("Read-only disk", lambda sick: file_systems.read_only(sick.machine.path.parent)),
    "no-inodes": Fault("No free inodes", lambda sick: file_systems.without_inodes(sick.machine.path.parent)),
    # Embedded etcd has no process of its own.
    "starved": Fault("Starved member", lambda sick: scheduling.starved(sick.member_pids), [OURS]),
    "frozen": Fault("Frozen member", lambda sick: scheduling.frozen(sick.member_pids), [OURS]),
    "lossy-link": Fault(f"{links.LOSS_PERCENT} % packet loss", lambda sick: links.lossy(sick.link, sick.peers)),
    "one-way-link": Fault("One-way link", lambda sick: links.one_way(sick.link, sick.peers)),
    "large-packets": Fault("Loss of large packets", lambda sick: links.without_large_packets(sick.link, sick.peers)),
    "all-disks-slow": Fault("Syncs of 3 s", lambda sick: sick.syncs.slow(3), roles=[ALL]),
}
