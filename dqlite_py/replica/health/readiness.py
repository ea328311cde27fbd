"""Whether a member can serve its clients without making them wait."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

from dqlite_py.replica.consensus.driver import RaftDriver
from dqlite_py.replica.core.catch_up import Cause
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.health.diagnosis import SelfDiagnosis
from dqlite_py.replica.peers.transport import PeerTransport
from dqlite_py.replica.storage.database_set import DatabaseSet

_PATIENCE_S: Final = 0.5
_NEARLY: Final = 0.75  # of a limit at which requests would wait


@dataclass(eq=False, repr=False)
class Readiness:
    """Judges this member from its state in memory, without sending a request. Event loop only."""

    _env: ReplicaEnv
    _driver: RaftDriver
    _transport: PeerTransport
    _databases: DatabaseSet
    _diagnosis: SelfDiagnosis

    def __post_init__(self) -> None:
        self._raft = self._driver.raft
        self._awaited_index, self._awaited_since_s, self._leaderless_s = 0, 0.0, 0.0

    def on_tick(self) -> None:
        """Measure how long a committed entry takes to be applied."""
        if not self._raft.leader_id:
            self._leaderless_s = self._env.clock.now_s()
        if self._env.applied.index >= self._awaited_index:
            self._awaited_index = max(self._raft.log.committed, self._driver.leader_commit)
            self._awaited_since_s = self._env.clock.now_s()

    @property
    def _lags(self) -> bool:
        is_waiting = self._env.applied.index < self._awaited_index
        return is_waiting and self._env.clock.now_s() - self._awaited_since_s > _PATIENCE_S

    def has_stalled_within(self, seconds: float) -> bool:
        """Return whether any member's overdue disk, or an election, may have delayed writes within ``seconds``."""
        is_disk_late = self._env.disk.activity.overdue_s or self._env.catch_up.members_with(Cause.SLOW_DISK)
        return bool(is_disk_late) or self._env.clock.now_s() - self._leaderless_s < seconds

    @property
    def _is_held_up_by_disk(self) -> bool:
        """Whether the disk is slow, and this member cannot continue in memory much longer."""
        if self._env.disk.activity.overdue_s < _PATIENCE_S and Cause.SLOW_DISK not in self._diagnosis.reasons:
            return False
        limits = self._env.limits
        unacknowledged = 0 if self._driver.is_leader else len(self._raft.log.unstable)
        return (
            self._lags
            or self._databases.wal_bytes > _NEARLY * limits.wal_hard_limit_bytes
            or unacknowledged > _NEARLY * limits.max_appends_in_flight
        )

    def why_cannot_serve(self) -> str:
        """Return why clients should use another member, or "" if they need not."""
        raft = self._raft
        if not raft.leader_id:
            return "it has no leader"
        if self._transport.response_delay_s(raft.leader_id) > self._driver.election_timeout_s:
            return "its leader does not respond"
        primary = self._databases.primary
        if primary is None or primary.damage.page_numbers:
            return "its keyspace is being opened or repaired"
        if self._driver.is_log_full:
            return "its disk is full"
        if self._is_held_up_by_disk:
            return "its disk is too slow"
        return "it lags behind the cluster" if self._lags else self._diagnosis.reasons.get(Cause.STARVED, "")
