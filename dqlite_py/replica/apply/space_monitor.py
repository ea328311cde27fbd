"""Measurement of the local disk, and the exchange of free-space reports with the leader.

The leader polls the members. Its request carries all reports and alarms that it has, so every
member shows the same alarms, and a new leader starts with recent reports. The request and the
response also carry the reasons why members have not caught up (``core.catch_up``), and the
response the delay of the member's disk.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from contextlib import suppress
from dataclasses import dataclass
from typing import Final

import msgpack

from dqlite_py.errors import OutcomeUnknown, RequestRefused
from dqlite_py.raft import RawNode, Role
from dqlite_py.replica.apply.checkpoints import Checkpointer
from dqlite_py.replica.core.catch_up import REPORT_LIFETIME_S, Cause
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.core.free_space import SPACE_REPORT_CALL, SpaceReport, format_mib
from dqlite_py.replica.peers.transport import PeerTransport
from dqlite_py.replica.write.space_ledger import SpaceLedger

SPACE_POLL_INTERVAL_S: Final = 1.0
_AMPLE_BYTES: Final = 1 << 30  # while every member has this much above its floors, the interval is doubled
MAX_REPORT_AGE_S: Final = 5.0  # an older report is ignored and limits no write
_MAX_FULL_S: Final = 60.0  # a member whose log has been full for longer is offered a snapshot


@dataclass(eq=False, repr=False)
class SpaceMonitor:
    """Collects the members' reports of free disk space, and passes them to the ``SpaceLedger``.

    The ledger uses them to decide whether a write fits on the disks. Event loop only.
    """

    _env: ReplicaEnv
    _raft: RawNode
    _transport: PeerTransport
    _ledger: SpaceLedger
    # Returns this member's free-space report.
    _measure: Callable[[], SpaceReport]
    _checkpointer: Checkpointer
    _waits_for_space: Callable[[], bool]

    def __post_init__(self) -> None:
        # Each with the time of its measurement.
        self._reports: dict[int, tuple[float, SpaceReport]] = {}
        self._polling: set[int] = set()
        self._disk_delays: dict[int, tuple[float, float]] = {}  # each with the time of its request
        self._full_since_s: dict[int, float] = {}  # on the leader, of the members that report a full disk
        self._leads = False
        self._interval_s = SPACE_POLL_INTERVAL_S
        self._measured_s = self._alarms_heard_s = -math.inf
        self._is_low = False  # the state that was last logged

    def recent_reports(self) -> dict[int, SpaceReport]:
        """Return the latest free-space report of each member, by member id, omitting outdated reports."""
        oldest_s = self._env.clock.now_s() - MAX_REPORT_AGE_S
        return {key: report for key, (at_s, report) in self._reports.items() if at_s >= oldest_s}

    def poll_if_due(self) -> None:
        """Measure free disk space when due, and on the leader also poll the members for theirs.

        Call this every tick.
        """
        leads, now_s = self._raft.role is Role.LEADER, self._env.clock.now_s()
        has_changed, self._leads = leads != self._leads, leads
        if has_changed:
            self._ledger.clear_charges()
        # A follower measures when it is polled, which saves it a second measurement.
        is_due = now_s - self._measured_s >= self._interval_s + (0 if leads else SPACE_POLL_INTERVAL_S)
        if not (is_due or has_changed or self._ledger.needs_fresh_reports):
            return
        self._measure_local()
        if leads:
            self._poll(self._transport.connected_peers() - self._polling)
        elif now_s - self._alarms_heard_s > MAX_REPORT_AGE_S:
            self._ledger.set_alarms(frozenset())

    def poll_disk_delays(self, asked_since_s: float) -> dict[int, float]:
        """Poll the members, and return the ``DiskActivity.max_delay_s`` of those that responded since the last call.

        Responses to requests from before ``asked_since_s`` are left out.
        """
        responses, self._disk_delays = self._disk_delays, {}
        self._poll(self._transport.connected_peers() - self._polling)
        return {key: delay_s for key, (asked_s, delay_s) in responses.items() if asked_s >= asked_since_s}

    def broadcast_alarms(self) -> None:
        """Send the current NOSPACE alarms to the other members at once, if this member is the leader."""
        if self._raft.role is Role.LEADER:
            self._poll(self._transport.connected_peers())

    async def refresh_reports(self) -> None:
        """Request a new free-space report from every reachable member, and wait for the responses."""
        self._measure_local()
        await asyncio.gather(*map(self._call, sorted(self._transport.connected_peers())))

    async def would_stop_writes(self, learner_id: int) -> bool:
        """On the leader, return whether a learner's disk is so full that its promotion could stop etcd's writes.

        If so, this is reported as the reason why the learner waits.
        """
        await self._call(learner_id)
        report, delays = self.recent_reports().get(learner_id), self._env.catch_up
        if report is None or self._ledger.full_members or report.available_bytes >= report.floors.keys_bytes:
            delays.resolve(learner_id, Cause.PROMOTION)
            return False
        reason = "it stays a learner, because a voter with so little disk space could stop the cluster's writes"
        needed = format_mib(2 * report.floors.sql_bytes - report.available_bytes)
        remedy = f"free {needed} on the disk of {delays.name_of(learner_id)}; it is then promoted automatically"
        delays.report(learner_id, Cause.PROMOTION, reason, remedy, REPORT_LIFETIME_S)
        return True

    async def serve_space_report(self, payload: bytes) -> bytes:
        """Serve the leader's poll for free disk space, and return this member's report.

        The request carries the other members' reports and the NOSPACE alarms, which are stored
        here.
        """
        term, full_members, rows, delays, *_ = msgpack.unpackb(payload)
        if term >= self._raft.term and self._raft.role is not Role.LEADER:
            now_s = self._alarms_heard_s = self._env.clock.now_s()
            self._reports = {
                member_id: (now_s - age_s, SpaceReport.unpack(fields)) for member_id, age_s, fields in rows
            }
            self._ledger.set_alarms(frozenset(full_members))
            self._env.catch_up.receive(0, delays)
        report, own_delays = self._measure_local(), self._env.catch_up.rows_for_leader()
        return bytes(msgpack.packb([*report, own_delays, self._env.disk.activity.max_delay_s]))

    def _poll(self, member_ids: frozenset[int]) -> None:
        for member_id in sorted(member_ids):
            self._polling.add(member_id)
            self._env.tasks.spawn(self._call(member_id))

    async def _call(self, member_id: int) -> None:
        now_s = self._env.clock.now_s()
        rows = [(key, now_s - at_s, report) for key, (at_s, report) in self._reports.items()]
        delays = self._env.catch_up.rows_for_follower(member_id)
        payload = msgpack.packb([self._raft.term, sorted(self._ledger.full_members), rows, delays])
        try:
            with suppress(RequestRefused, OutcomeUnknown):  # its last report then expires
                data = await self._transport.call(member_id, SPACE_REPORT_CALL, payload, MAX_REPORT_AGE_S)
                fields = msgpack.unpackb(data)
                self._store(member_id, SpaceReport.unpack(fields))
                own_delays, *further = fields[len(SpaceReport._fields) :]
                self._env.catch_up.receive(member_id, own_delays)
                self._disk_delays[member_id] = now_s, further[0] if further else self._diagnosed_delay_s(member_id)
        finally:
            self._polling.discard(member_id)

    def _diagnosed_delay_s(self, member_id: int) -> float:
        """Return the delay of a disk whose member does not send it, judged by that member's own diagnosis."""
        return math.inf if member_id in self._env.catch_up.members_with(Cause.SLOW_DISK) else 0.0

    def _measure_local(self) -> SpaceReport:
        report = self._measure()
        self._measured_s = self._env.clock.now_s()
        self._store(self._raft.id, report)
        self._interval_s = SPACE_POLL_INTERVAL_S * (2 if self._is_space_ample() else 1)
        self._log_low_space(report)
        self._report_full_disk(report)
        self._shorten_log_if_short(report)
        floors = report.floors
        for floor_bytes in (floors.reserve_bytes, floors.keys_bytes, floors.sql_in_place_bytes, floors.sql_bytes):
            if report.available_bytes < floor_bytes:  # an idle reader must not be why writes are refused
                self._checkpointer.free_spilled_pages(floor_bytes - report.available_bytes)
                break
        return report

    def _is_space_ample(self) -> bool:
        is_complete = len(self._reports) == len(self._env.history.latest.catalog.members)
        return is_complete and all(
            each.available_bytes >= each.floors.sql_bytes + _AMPLE_BYTES for _, each in self._reports.values()
        )

    def _shorten_log_if_short(self, report: SpaceReport) -> None:
        """Let the checkpointer trim the log early if this disk is so full that writes could soon be refused.

        Entries that an unreachable or stuck member still needs are trimmed only as a last resort, because
        that member would then need a snapshot. No entries are spared for a permanent learner.
        """
        applied = {key: each.applied_index for key, (_, each) in self._reports.items()}
        if self._raft.role is Role.LEADER:  # a connected member may not have reported yet
            connected = self._transport.connected_peers() - applied.keys()
            applied |= {key: at.match for key, at in self._raft.progress.items() if key in connected}
        catalog = self._env.history.latest.catalog
        ignored = self._env.catch_up.members_with(Cause.DISK_FULL, Cause.SLOW_DISK)
        ignored |= set(filter(catalog.is_permanent_learner, applied))
        applied = {key: at for key, at in applied.items() if key == self._raft.id or key not in ignored}
        floor_bytes = report.floors.sql_bytes
        all_present = all(each.id in applied or each.stays_learner for each in catalog.members)
        margin_bytes = self._env.limits.catch_up_bytes if all_present else floor_bytes // 4
        is_short = report.available_bytes < floor_bytes + margin_bytes
        if self._give_up_on_full_logs():
            is_short = all_present = True
        self._checkpointer.update_space_pressure(is_short, min(applied.values()), is_member_absent=not all_present)

    def _give_up_on_full_logs(self) -> bool:
        """Stop streaming to members that have long been full. Return whether the log must be trimmed past one.

        The cluster's own data may have filled that disk. The member could then never reach the
        deletions in the log, but a snapshot fits once the databases have shrunk.
        """
        full = self._env.catch_up.members_with(Cause.DISK_FULL) if self._leads else ()
        if not (full or self._full_since_s):
            return False
        raft, now_s, must_trim = self._raft, self._env.clock.now_s(), False
        self._full_since_s = {one: self._full_since_s.get(one, now_s) for one in full if one in raft.progress}
        for member_id, since_s in self._full_since_s.items():
            if now_s - since_s > _MAX_FULL_S and raft.progress[member_id].match < raft.commit:
                raft.report_unreachable(member_id)
                must_trim |= raft.progress[member_id].next >= raft.log.first_index()
        return must_trim

    def _store(self, member_id: int, report: SpaceReport) -> None:
        """Record a member's free-space report, and update the ledger that admits writes.

        The ledger gets only the reports of voters, so a learner's full disk blocks no write.
        """
        self._reports[member_id] = self._env.clock.now_s(), report
        recent = self.recent_reports()
        self._reports = {key: self._reports[key] for key in recent}
        voters = [each for each in self._env.history.latest.catalog.members if not each.is_learner]
        running = self._transport.connected_peers() | {self._raft.id}
        reports = [(each, recent[each.id]) for each in voters if each.id in recent]
        count = sum(each.id in recent or each.id in running for each in voters)
        self._ledger.update_from_reports(reports, spare_voters=max(0, count - len(voters) // 2 - 1))
        if self._raft.role is Role.LEADER:
            self._alarms_heard_s = self._env.clock.now_s()
            self._ledger.update_alarms()

    def _report_full_disk(self, report: SpaceReport) -> None:
        """Report it if this follower falls behind, because its disk is full."""
        delays, own_id = self._env.catch_up, self._raft.id
        if self._raft.role is Role.LEADER or not self._waits_for_space():
            delays.resolve(own_id, Cause.DISK_FULL)
            return
        needed = format_mib(report.floors.sql_bytes - min(0, report.available_bytes))
        name = delays.name_of(own_id)
        limits = "its quota, its inodes and its limit on open files"
        remedy = f"free {needed} on the disk of {name}, and check {limits} (see docs/disk-space.md)"
        delays.report(own_id, Cause.DISK_FULL, "its disk has no space for further changes", remedy)

    def _log_low_space(self, report: SpaceReport) -> None:
        """Log once when free disk space falls below the minimum for SQL writes, and once when it recovers."""
        floor_bytes = report.floors.sql_bytes
        is_low = report.available_bytes < floor_bytes + self._is_low * (floor_bytes // 4)
        if is_low == self._is_low:
            return
        self._is_low = is_low
        fields = {"available_bytes": max(0, report.available_bytes), "floor_bytes": floor_bytes}
        if is_low:
            remedy = "delete data, or free space on this disk; see docs/disk-space.md"
            self._env.log_warning("the disk is nearly full", fields | {"remedy": remedy})
        else:
            self._env.log_info("the disk has free space again", fields)
