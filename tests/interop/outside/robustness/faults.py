"""The faults of a run, and the phases of traffic during and between them."""

from __future__ import annotations

import signal
import time
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from itertools import permutations
from typing import Final

from harness.faults.injection import NotInjected
from harness.faults.scheduling import frozen
from harness.processes import Cluster, ServerProcess, eventually
from tests.interop.outside.robustness.history import Traffic

POLL_S: Final = 0.1
STEP_REVISIONS: Final = 10
MIN_PHASE_S: Final = 2.5  # enough for an election timeout, and for several compactions and watches

Fault = Callable[[Cluster, ServerProcess], AbstractContextManager[None]]


def local_revision(member: ServerProcess) -> int:
    """Return the revision that the member has applied, which needs no quorum."""
    return eventually(lambda: member.client.revision(serializable=True), f"the revision of {member.name}")


def wait_revisions(member: ServerProcess, count: int) -> None:
    """Wait until the traffic has added ``count`` revisions, as linearizable reads on the member show."""
    start = eventually(member.client.revision, f"{member.name} has a quorum")
    # Each step has its own deadline, so only a cluster that stalls fails.
    for goal in (*range(start + STEP_REVISIONS, start + count, STEP_REVISIONS), start + count):
        eventually(lambda goal=goal: member.client.revision() >= goal, f"{member.name} at {goal}", poll_s=POLL_S)


def wait_phase(member: ServerProcess, revisions: int) -> None:
    """Wait for a number of revisions, which a slow machine needs, and for a minimum time, which a fast one needs."""
    end_s = time.monotonic() + MIN_PHASE_S
    wait_revisions(member, revisions)
    time.sleep(max(0.0, end_s - time.monotonic()))


def _others(cluster: Cluster, victim: ServerProcess) -> list[ServerProcess]:
    return [member for member in cluster.members if member is not victim]


def _kill(member: ServerProcess) -> None:
    member.kill()
    if member.exit_code != -signal.SIGKILL:
        raise NotInjected(f"{member.name} had already exited with {member.exit_code}")


@contextmanager
def killed(_: Cluster, victim: ServerProcess) -> Iterator[None]:
    """Kill the member, and restart it after the block."""
    _kill(victim)
    try:
        yield
    finally:
        victim.start()


def paused(_: Cluster, victim: ServerProcess) -> AbstractContextManager[None]:
    """Stop the member's process during the block."""
    return frozen(lambda: [victim.pid])


@contextmanager
def _partitioned(cluster: Cluster, victim: ServerProcess, break_link: Callable[[str, str], None]) -> Iterator[None]:
    try:
        for source, target in permutations(cluster.members, 2):
            if victim in (source, target):
                break_link(source.name, target.name)
        boundary = eventually(_others(cluster, victim)[0].client.revision, "the majority has a quorum")
        yield
        if (revision := local_revision(victim)) > boundary:
            raise NotInjected(f"{victim.name} reached revision {revision}, although it was cut off at {boundary}")
    finally:
        cluster.heal()


def cut_off(cluster: Cluster, victim: ServerProcess) -> AbstractContextManager[None]:
    """Reset the member's connections with its peers, and refuse new ones. Clients still reach it."""
    assert cluster.proxy is not None
    return _partitioned(cluster, victim, cluster.proxy.cut)


def stalled(cluster: Cluster, victim: ServerProcess) -> AbstractContextManager[None]:
    """Hold back all data between the member and its peers, and deliver it after the block."""
    assert cluster.proxy is not None
    return _partitioned(cluster, victim, cluster.proxy.stall)


def outlast(cluster: Cluster, fault: Fault, victim: ServerProcess, revisions: int) -> None:
    """Keep the fault until the other members have committed ``revisions`` under a leader of their own."""
    majority = _others(cluster, victim)
    with fault(cluster, victim):
        cluster.wait_leader(among=majority)
        wait_phase(majority[0], revisions)


@contextmanager
def all_killed(cluster: Cluster, traffic: Traffic) -> Iterator[None]:
    """Kill all members, and restart them after the block. The traffic continues without compactions.

    A compaction could otherwise overtake all reconnecting watchers. No client would then know which
    of the interrupted writes created the last revisions before the kill.
    """
    for member in cluster.members:
        member.pause(wait=False)  # so that no member sees another one die
    for member in cluster.members:
        _kill(member)
    traffic.stop_compacting()
    yield
    cluster.start()
