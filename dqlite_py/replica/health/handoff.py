"""Automatic leadership transfers away from a sick leader."""

from __future__ import annotations

import asyncio
import math
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

from dqlite_py.lib.disk_activity import COPY_STALL_S, STALL_S
from dqlite_py.replica.apply.checkpoints import Checkpointer
from dqlite_py.replica.apply.space_monitor import SpaceMonitor
from dqlite_py.replica.consensus.driver import RaftDriver
from dqlite_py.replica.copy.snapshot_sender import SnapshotSender
from dqlite_py.replica.core.catch_up import SICKNESSES, Cause
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.health.diagnosis import SelfDiagnosis
from dqlite_py.replica.members.membership import MembershipChanger
from dqlite_py.replica.storage.database_set import DatabaseSet
from dqlite_py.replica.write.leadership import Leadership

_MIN_PAUSE_S: Final = 3.0  # between two attempts; shorter than the request timeout
_MAX_PAUSE_S: Final = 600.0
_TRANSFER_S: Final = 0.3  # writes wait during a transfer
_WAIT_S: Final = 0.5  # a shorter wait is not worth the transactions that a transfer aborts
# The other disks are polled this early, so that a transfer need not wait for the responses.
_POLL_AFTER_OVERDUE_S: Final = STALL_S - 0.5
_POLL_AFTER_WAIT_S: Final = _WAIT_S / 2  # by then, a follower's sync of the same small write is overdue too
_BETTER_DISK_FACTOR: Final = 2  # the leader's delays must exceed its successor's by this factor
_LONG_STALL_S: Final = 4.0  # after an operation of this length, even a sick server is a better leader
_ALL_FULL_PAUSE_S: Final = 60.0  # reports do not show an exhausted disk quota
_SPACE_TIMEOUTS: Final = 4  # election timeouts; disks often fill together, and the others' reports are older
# These faults end leadership at once. With a slow disk, a leader still commits with the others' disks.
_UNFIT_TO_LEAD: Final = (Cause.NO_INODES, Cause.STARVED, Cause.NETWORK)


@dataclass(eq=False, repr=False)
class SickLeaderHandoff:
    """Gives up leadership when another server would serve the cluster better. Event loop only.

    The load of leading may itself cause a diagnosis on every member in turn, so each attempt doubles
    the pause before the next. A leader whose disk is full or has long stalled does not wait for that pause.
    """

    _env: ReplicaEnv
    _driver: RaftDriver
    _checkpointer: Checkpointer
    _databases: DatabaseSet
    _membership: MembershipChanger
    _space_monitor: SpaceMonitor
    _diagnosis: SelfDiagnosis
    _leadership: Leadership
    _snapshot_sender: SnapshotSender

    def __post_init__(self) -> None:
        self._raft = self._driver.raft
        self._tried_s = -math.inf  # when the last attempt ended
        self._pause_s = _MIN_PAUSE_S
        self._alone_full_s = math.inf  # since when this disk has been full while another server was healthy
        self._waiting_since_s: dict[tuple[int, int], float] = {}  # by position; see ``Leadership.unfinished_work``
        self._polled_since_s = math.inf  # since when the other disks have been polled in every tick
        self._led_term = 0  # the term in which this member led at the previous tick, or 0

    def transfer_if_sick(self) -> None:
        """Start a leadership transfer if one is due. Call this every tick."""
        raft = self._raft
        if self._led_term and self._led_term == raft.term and not raft.leader_id:
            # A leader that receives nothing may still have sent heartbeats, so the others' timeouts have just begun.
            self._membership.nominate_successor(self._healthy_voters() & self._servers())
        self._led_term = raft.term if raft.leader_id == raft.id else 0
        if self._led_term and Cause.NO_SPACE in self._diagnosis.reasons and self._healthy_voters() & self._servers():
            self._alone_full_s = min(self._alone_full_s, self._env.clock.now_s())
        else:
            self._alone_full_s = math.inf
        wait_s, overdue_s = self._measure_wait_for_disk()
        better_disks = self._poll_for_better_disks(wait_s, overdue_s)
        is_stalled = wait_s >= _WAIT_S and overdue_s >= STALL_S
        if not self._led_term or raft.lead_transferee:
            return
        if (waited_s := self._env.clock.now_s() - self._tried_s) < _MIN_PAUSE_S:
            return
        if self._is_blocked_by_full_disk(waited_s):
            self._begin("its disk is full", self._healthy_voters() & self._servers() or self._active_voters())
        elif is_stalled and (waited_s >= self._pause_s or self._env.disk.activity.pending_s >= _LONG_STALL_S):
            self._begin("its disk is too slow", self._voters_that_can_lead(better_disks), backs_off=True)
        elif self._diagnosis.reasons and waited_s >= self._pause_s:
            reasons = [reason for cause, reason in self._diagnosis.reasons.items() if self._is_unfit(cause)]
            if reasons and self._others_have_quorum():
                self._begin(reasons[0], self._healthy_voters(), backs_off=True)

    def _measure_wait_for_disk(self) -> tuple[float, float]:
        """Return how long some writes have not advanced, whatever they wait for, and how long the disk is overdue."""
        activity, now_s = self._env.disk.activity, self._env.clock.now_s()
        is_disk_busy = self._led_term and (activity.pending_s or activity.overdue_s)
        work = self._leadership.unfinished_work() if is_disk_busy else ()
        self._waiting_since_s = {position: self._waiting_since_s.get(position, now_s) for position in work}
        if is_disk_busy and activity.pending_s >= COPY_STALL_S and self._is_copy_in_progress():
            return activity.pending_s, activity.overdue_s
        return (now_s - min(self._waiting_since_s.values()), activity.overdue_s) if work else (0.0, 0.0)

    def _is_copy_in_progress(self) -> bool:
        """Return whether a restore's upload or a member's snapshot depends on this leader's disk."""
        return bool(self._leadership.waiting_upload_count) or self._snapshot_sender.is_busy

    def _poll_for_better_disks(self, wait_s: float, overdue_s: float) -> set[int]:
        """Return the members that have just shown a clearly better disk, in response to a poll during this wait."""
        if wait_s < _POLL_AFTER_WAIT_S or overdue_s < _POLL_AFTER_OVERDUE_S:
            self._polled_since_s = math.inf
            return set()
        self._polled_since_s = min(self._polled_since_s, self._env.clock.now_s())
        activity, delays = self._env.disk.activity, self._space_monitor.poll_disk_delays(self._polled_since_s)
        own_s = max(activity.pending_s, activity.recent_delay_s)
        return {one for one, delay_s in delays.items() if _BETTER_DISK_FACTOR * delay_s < own_s}

    def _is_unfit(self, cause: Cause) -> bool:
        if cause is not Cause.NO_SPACE:
            return cause in _UNFIT_TO_LEAD
        patience_s = _SPACE_TIMEOUTS * max(1.0, self._env.limits.election_timeout_s)
        return self._env.clock.now_s() - self._alone_full_s >= patience_s

    def _is_blocked_by_full_disk(self, waited_s: float) -> bool:
        raft, databases = self._raft, self._databases
        if self._driver.is_log_full and raft.stable_commit < raft.commit:
            return True
        if databases.operations_waiting_for_space and raft.applied < raft.commit:
            return True
        are_wals_stuck = self._checkpointer.lacks_space and not databases.wal_capacity.is_set()
        if not are_wals_stuck or waited_s < _ALL_FULL_PAUSE_S:
            return False
        full = {key for key, report in self._space_monitor.recent_reports().items() if report.available_bytes <= 0}
        return not self._servers() <= full

    def _voters_that_can_lead(self, candidates: set[int]) -> set[int]:
        """Return those of ``candidates`` that could be elected without this disk, and are fit to lead."""
        raft, active = self._raft, self._active_voters()
        if 2 * len(active) <= len(raft.configuration.voters.ids):
            return set()
        servers = candidates & active & self._servers()
        current = {one for one in servers if raft.progress[one].match >= raft.log.first_index() - 1}
        healthy = current & self._healthy_voters()
        return healthy if healthy or self._env.disk.activity.pending_s < _LONG_STALL_S else current

    def _servers(self) -> set[int]:
        return self._membership.other_voting_server_ids()

    def _active_voters(self) -> set[int]:
        """Return the other voters that have recently responded to a poll."""
        return (self._space_monitor.recent_reports().keys() & self._raft.configuration.voters.ids) - {self._raft.id}

    def _healthy_voters(self) -> set[int]:
        reports = self._space_monitor.recent_reports()
        sick = self._env.catch_up.members_with(Cause.DISK_FULL, *SICKNESSES)
        return {
            one
            for one in (self._active_voters() & reports.keys()) - sick
            if reports[one].available_bytes >= reports[one].floors.keys_bytes
        }

    def _others_have_quorum(self) -> bool:
        working = self._active_voters() - self._env.catch_up.members_with(Cause.DISK_FULL, Cause.STARVED, Cause.NETWORK)
        return 2 * len(working) > len(self._raft.configuration.voters.ids)

    def _begin(self, reason: str, voters: set[int], *, backs_off: bool = False) -> None:
        if successors := voters & self._servers():
            if backs_off:
                is_recent = self._env.clock.now_s() - self._tried_s < 2 * _MAX_PAUSE_S
                self._pause_s = min(_MAX_PAUSE_S, 2 * (self._pause_s if is_recent else _MIN_PAUSE_S))
            self._tried_s = math.inf
            self._env.log_warning("this member is giving up leadership", {"reason": reason})
            self._env.tasks.spawn(self._transfer_leadership(successors))

    async def _transfer_leadership(self, successors: set[int]) -> None:
        """Transfer leadership. If a bad network or a lack of CPU time prevents that, leave it to an election."""
        term, reasons = self._raft.term, self._diagnosis.reasons
        must_go = (Cause.NETWORK in reasons or Cause.STARVED in reasons) and self._others_have_quorum()
        with suppress(TimeoutError):
            async with asyncio.timeout(_TRANSFER_S if must_go else None):
                await self._membership.offer_leadership(successors)
        if must_go and self._raft.term == term:
            self._raft.step_down()
            self._driver.schedule_outputs()
        self._tried_s = self._env.clock.now_s()
