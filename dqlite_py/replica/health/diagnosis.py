"""A member's diagnosis of its machine's disk, CPU, network and k3s."""

from __future__ import annotations

import math
from collections.abc import Callable
from typing import Final

from dqlite_py.errors import DiskFailed
from dqlite_py.lib.disk_activity import STALL_S
from dqlite_py.replica.consensus.driver import RaftDriver
from dqlite_py.replica.core.catch_up import Cause
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.core.free_space import SpaceReport
from dqlite_py.replica.network.links import NETWORK_REMEDY, LinkMonitor
from dqlite_py.replica.peers.transport import PeerTransport

_CHECK_INTERVAL_S: Final = 0.45
_SPACE_INTERVAL_S: Final = 1.9
_RECOVERY_S: Final = 5.0  # a fault ends when it has not been seen for this long
_TIMER_SLACK_S: Final = 0.04
_TOLERATED_GAP: Final = 0.19  # of the configured election timeout, or of a second if that is longer
_STARVED_CPU_SHARE: Final = 0.1  # a late process that gets more is busy, and its successor would be too
_MAX_COUNTED_GAP_S: Final = 1.0  # a single pause is no starvation
_STARVED_S: Final = 2.2

_REMEDIES: Final = {
    Cause.NO_SPACE: "free some space on the disk of {}; no restart is needed (see docs/disk-space.md)",
    Cause.NO_INODES: "delete files that other programs have left on the disk of {}; no restart is needed",
    Cause.SLOW_DISK: "check the kernel's log and the other programs that write on {}, or replace its disk",
    Cause.STARVED: "check the CPU load, the CPU limits, the free memory and the disk of {}",
    Cause.NETWORK: NETWORK_REMEDY,
}
_K3S_REMEDY: Final = "check the state and the log of k3s.service on {}"


class SelfDiagnosis:
    """Finds the faults of this member's machine, and reports them to the log and the cluster. Event loop only."""

    def __init__(
        self, env: ReplicaEnv, driver: RaftDriver, transport: PeerTransport, measure_space: Callable[[], SpaceReport]
    ) -> None:
        self._env = env
        self._driver = driver
        self._measure_space = measure_space
        self._links = LinkMonitor(env, driver, transport)
        self.serve_link_probe = self._links.serve_probe
        self.reasons: dict[Cause, str] = {}  # the current faults; "it" is this member
        self.read_k3s_fault: Callable[[], str | None] = lambda: None  # "" for a healthy k3s, and None without one
        self._k3s_fault: str | None = None
        self._seen_s: dict[Cause, float] = {}
        self._checked_s = self._space_checked_s = -math.inf
        self._led_term = 0
        self._tick_s, self._cpu_s = math.inf, 0.0
        self._tolerated_gap_s = _TOLERATED_GAP * max(1.0, env.limits.election_timeout_s)
        self._starved_s = 0.0  # the time spent without the CPU, less half of the time with it

    def on_tick(self, postponed_s: float) -> None:
        """Update ``reasons``, in a tick that was postponed on purpose by ``postponed_s``. Raises DiskFailed."""
        now_s = self._env.clock.now_s()
        self._tick_s += postponed_s
        self._check_cpu(now_s)
        if (raft := self._driver.raft).leader_id == raft.id and self._led_term != raft.term:
            self._led_term = raft.term  # it has won an election, so an earlier partition has ended
            self._links.forget()
            self._resolve(Cause.NETWORK)
        if now_s - self._checked_s < _CHECK_INTERVAL_S:
            return
        self._checked_s = now_s
        self._check_disk(now_s)
        if self._links.check():
            self._report(Cause.NETWORK, "its links to the other members lose or delay packets")
        if now_s - self._space_checked_s >= _SPACE_INTERVAL_S:
            self._space_checked_s = now_s
            self._check_space()
            self.check_k3s()
        for cause in list(self.reasons):
            if now_s - self._seen_s[cause] > _RECOVERY_S:
                self._resolve(cause)

    def check_k3s(self) -> bool:
        """Update the fault of this machine's k3s, and return whether the machine has a k3s."""
        delays, own_id, fault = self._env.catch_up, self._env.member_id, self.read_k3s_fault()
        if fault:
            delays.report(own_id, Cause.K3S, fault, _K3S_REMEDY.format(delays.name_of(own_id)))
        elif self._k3s_fault:
            delays.resolve_own_fault(Cause.K3S)
        self._k3s_fault = fault
        return fault is not None

    def _check_cpu(self, now_s: float) -> None:
        cpu_s = self._env.clock.cpu_s()
        gap_s, used_s = max(0.0, now_s - self._tick_s), cpu_s - self._cpu_s
        self._tick_s, self._cpu_s = now_s, cpu_s
        # A follower's timer waits half an interval for a heartbeat.
        is_late = gap_s > 1.5 * self._env.limits.tick_interval_s + _TIMER_SLACK_S
        if is_late:
            self._links.on_late_tick()
        if not is_late or gap_s <= self._tolerated_gap_s or used_s > _STARVED_CPU_SHARE * gap_s:
            self._starved_s = max(0.0, self._starved_s - gap_s / 2)
            return
        self._starved_s = min(_STARVED_S, self._starved_s + min(gap_s, _MAX_COUNTED_GAP_S))
        if self._starved_s >= _STARVED_S:
            self._report(Cause.STARVED, "its process gets almost no CPU time")

    def _check_disk(self, now_s: float) -> None:
        """Report an overdue disk, unless a late event loop shows that the whole process was delayed."""
        activity, punctual_s = self._env.disk.activity, now_s - self._links.late_s
        if min(pending_s := activity.pending_s, punctual_s) >= STALL_S:
            self._report(Cause.SLOW_DISK, f"its disk is slow or has stalled: a sync has waited for {pending_s:.0f} s")
        elif (overdue_s := activity.overdue_s) >= STALL_S and punctual_s > _RECOVERY_S:
            self._report(Cause.SLOW_DISK, f"its disk is slow: its syncs have been late for {overdue_s:.0f} s")

    def _check_space(self) -> None:
        space = self._measure_space()
        if space.available_bytes < space.floors.keys_bytes and self._driver.raft.is_promotable():
            self._report(Cause.NO_SPACE, "its disk is full")
        elif self.reasons and space.available_bytes >= space.floors.sql_bytes:
            self._resolve(Cause.NO_SPACE)
        try:
            has_free_inodes = self._env.disk.has_free_inodes(self._env.directory)
        except OSError as error:
            raise DiskFailed(path=self._env.directory, detail=str(error)) from error
        if not has_free_inodes:
            self._report(Cause.NO_INODES, "its disk has no free inodes")

    def _report(self, cause: Cause, reason: str) -> None:
        delays, own_id = self._env.catch_up, self._env.member_id
        self.reasons[cause], self._seen_s[cause] = reason, self._env.clock.now_s()
        delays.report(own_id, cause, reason, _REMEDIES[cause].format(delays.name_of(own_id)))

    def _resolve(self, cause: Cause) -> None:
        if self.reasons.pop(cause, None):
            self._env.catch_up.resolve_own_fault(cause)
