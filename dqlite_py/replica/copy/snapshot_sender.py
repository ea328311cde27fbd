"""Creating snapshots, and sending them to members that need entries which the log no longer has.

The leader first offers a snapshot, which the member refuses if it lacks the disk space. Only then
does the leader make a stage, which serves all members that need a snapshot.

A permanent learner may be slow for days, so it gets less than other members: the log is retained
for it only up to a limit, and its transfer is aborted if another member needs a newer stage.
"""

from __future__ import annotations

import asyncio
import math
from dataclasses import dataclass
from typing import Final

from dqlite_py.errors import CopyAborted, CopyRefused, CorruptFile, DiskFull, DqliteError, Fatal, SnapshotDamaged
from dqlite_py.raft import Message, Snapshot, SnapshotTemporarilyUnavailable
from dqlite_py.replica.apply.checkpoints import Checkpointer
from dqlite_py.replica.consensus.driver import RaftDriver
from dqlite_py.replica.copy.log_retention import CatchUpRetention
from dqlite_py.replica.copy.snapshot_recipients import SnapshotRecipients, backoff_s
from dqlite_py.replica.copy.snapshot_transfer import SnapshotTransfer
from dqlite_py.replica.copy.stage import Stage
from dqlite_py.replica.core import catalog as catalogs
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.core.free_space import FreeSpaceFloors
from dqlite_py.replica.members.membership import MembershipChanger
from dqlite_py.replica.peers.transport import PeerTransport
from dqlite_py.replica.storage.database_set import DatabaseSet

_HANDOFF_PAUSE_S: Final = 30.0  # between leadership transfers, because the next leader may be no better
_KEEP_STAGE_S: Final = 60.0  # so that an interrupted transfer can resume
_RETRY_STREAM_S: Final = 10.0  # how long the log is retained for a stage without a transfer
_STAGE_CHECK_S: Final = 1.0
_OFFER_TICKS: Final = 3  # how long a new stage is protected from replacement


@dataclass(slots=True)
class _StageUse:
    stage: Stage
    used_s: float = math.inf  # infinite until the stage is ready
    needed_s: float = math.inf  # when it was made, or last used for a member that is not a permanent learner
    keep_s: float = _KEEP_STAGE_S
    is_obsolete: bool = False  # it is damaged, or a member waits for a newer stage

    @property
    def index(self) -> int:
        return self.stage.header.index

    @property
    def is_usable(self) -> bool:
        return self.used_s < math.inf and not self.is_obsolete and self.stage.frozen.is_intact


@dataclass(eq=False, repr=False)
class SnapshotSender:
    """Makes stages when the Raft core needs snapshots, and sends them to other members. Event loop only."""

    _env: ReplicaEnv
    _databases: DatabaseSet
    _checkpointer: Checkpointer
    _driver: RaftDriver
    _transport: PeerTransport
    _membership: MembershipChanger

    def __post_init__(self) -> None:
        self._storage = self._driver.storage
        self._retention = CatchUpRetention(self._driver.raft, self._transport, self._env.clock)
        self._learner_retention = CatchUpRetention(self._driver.raft, self._transport, self._env.clock)
        self._recipients = SnapshotRecipients(
            self._env, self._databases, self._driver, self._transport, self._prepare_for
        )
        self._use: _StageUse | None = None
        self._wanted = self._checkpointer.snapshot_wanted
        self._is_needed = False  # a member that is not a permanent learner wants a new stage
        self._streaming: set[int] = set()
        self._abort_timers: set[asyncio.Timeout] = set()  # one for each running transfer
        self._handed_off_s = -math.inf
        self.sent_count = 0

    @property
    def is_busy(self) -> bool:
        """Whether a member waits for a stage, or receives one."""
        return self._wanted.is_set() or bool(self._streaming)

    @property
    def retention_index(self) -> int | None:
        """The log index after which entries must be retained for members that receive a snapshot; None if none do.

        Permanent learners do not count.
        """
        floors, use = self._retention.retention_indexes(), self._use
        if use and (not self._streams_only_to_learners() or self._env.clock.now_s() - use.needed_s < _RETRY_STREAM_S):
            floors.append(use.index)
        return min(floors, default=None)

    @property
    def learner_retention_index(self) -> int | None:
        """The log index after which permanent learners that receive a snapshot need the entries; None if none do."""
        floors, use = self._learner_retention.retention_indexes(), self._use
        if use and (self._streaming or self._env.clock.now_s() - use.used_s < _RETRY_STREAM_S):
            floors.append(use.index)
        return min(floors, default=None)

    def _is_permanent_learner(self, member_id: int) -> bool:
        return self._env.history.latest.catalog.is_permanent_learner(member_id)

    def _streams_only_to_learners(self) -> bool:
        """Return whether every running transfer, if there is any, goes to a permanent learner or a removed member."""
        members = self._env.history.latest.catalog.members
        return all(member.stays_learner for member in members if member.id in self._streaming)

    def _floor_bytes(self, floors: FreeSpaceFloors) -> int:
        """(on any thread) Return the free space that the stage's preserved pages must leave.

        For a voter, the leader refuses writes before it gives up the stage, so the transfer ends
        under any load. For a permanent learner, it gives up the stage first.
        """
        if self._is_needed or not self._streams_only_to_learners():
            return floors.reserve_bytes
        return floors.sql_bytes + floors.sql_bytes // 4

    def _record_use(self, use: _StageUse, to: int) -> None:
        use.used_s = self._env.clock.now_s()
        if not self._is_permanent_learner(to):
            use.needed_s = use.used_s

    def _abort_learner_transfers(self) -> None:
        """Free the stage for its replacement, unless a member other than a permanent learner is receiving it."""
        if self._use is not None and self._streaming and self._streams_only_to_learners():
            self._use.is_obsolete = True  # or the learners would start again at once
            while self._abort_timers:
                self._abort_timers.pop().reschedule(0)

    def _witness_snapshot(self, witness_id: int) -> Snapshot:
        """Return the snapshot for a witness, a member that stores the log but no databases.

        The snapshot has no files, only the list of members and databases. It is made at the
        earliest possible log index, so that the witness receives as much of the log as possible.
        That index is the start of the local log, or the entry that added the witness if that is
        later.
        """
        # The witness must be in the configuration.
        first_with = self._env.history.first_index_with_member(witness_id)
        index = max(self._storage.first_index() - 1, first_with)
        version = self._env.history.version_at(index)
        data = catalogs.encode(version.catalog)
        return Snapshot(index, self._storage.term(index), version.conf_state, data)

    def snapshot_for(self, to: int) -> Snapshot:
        """Return the Raft metadata of the prepared snapshot for member ``to``.

        The Raft core calls this after every heartbeat. It raises SnapshotTemporarilyUnavailable until
        the member has accepted an offer and a stage is ready.
        """
        if self._is_witness(to):
            return self._witness_snapshot(to)
        if not self._recipients.has_accepted(to) or (use := self._prepare_for(to)) is None:
            raise SnapshotTemporarilyUnavailable
        self._record_use(use, to)
        header = use.stage.header
        return Snapshot(index=header.index, term=header.term, conf_state=header.conf_state, data=b"")

    def _prepare_for(self, to: int) -> _StageUse | None:
        """Return the stage if it can serve a member. Otherwise request a new one, and return None."""
        use = self._use
        # A member refuses a snapshot whose configuration does not contain it. All other catalog
        # changes after the snapshot reach the member through the log.
        oldest = max(self._storage.first_index() - 1, self._env.history.first_index_with_member(to))
        if use is not None and use.is_usable and use.index >= oldest:
            return use
        is_learner = self._is_permanent_learner(to)
        self._is_needed |= not is_learner
        # A new learner may be meant to replace a voter. It interrupts the others only once.
        if not is_learner or (use is not None and to not in use.stage.header.conf_state.learners):
            self._abort_learner_transfers()
        self._wanted.set()
        return None

    def _is_witness(self, member_id: int) -> bool:
        member = self._env.history.latest.catalog.member(member_id)
        return member is not None and member.is_witness

    async def run(self) -> None:
        """Make a stage whenever one is requested, and close it when it is unused, until cancelled."""
        while True:
            try:
                async with asyncio.timeout(None if self._use is None else _STAGE_CHECK_S):
                    await self._wanted.wait()
            except TimeoutError:
                use = self._use
                if use is not None and not self._streaming and self._env.clock.now_s() - use.used_s > use.keep_s:
                    await self._close_stage()
                continue
            if not self._streaming:  # otherwise the core repeats its request until the transfer has ended
                await self._close_stage()
                await self._make_stage()
            # The core requests the snapshot again with the next heartbeat. Let those transfers
            # start before a member that was added meanwhile causes this stage to be replaced.
            self._wanted.clear()
            await asyncio.sleep(_OFFER_TICKS * self._env.limits.tick_interval_s)
            self._is_needed &= self._wanted.is_set()

    async def _close_stage(self) -> None:
        use, self._use = self._use, None
        if use is not None:
            await use.stage.close()

    async def _make_stage(self) -> None:
        stage, began_s = Stage(self._env, self._driver, self._floor_bytes), self._env.clock.now_s()
        try:
            await stage.freeze(self._checkpointer, self._databases)
            use = self._use = _StageUse(stage)  # this retains the log
            await stage.compute_digests()
        except (CorruptFile, CopyAborted, CopyRefused, DiskFull) as error:
            self._use = None
            self._wanted.clear()
            pause_s = backoff_s(self._env.clock.now_s() - began_s)
            self._on_stage_failed(error, pause_s, is_needed=self._is_needed)
            await stage.close()
            await asyncio.sleep(pause_s)
            self._is_needed = False
        else:
            use.used_s = use.needed_s = self._env.clock.now_s()

    def _on_stage_failed(self, error: DqliteError, pause_s: float, *, is_needed: bool) -> None:
        """Handle a full disk or a damaged file on this member.

        The waiting member may be needed for a quorum, so another leader gets to try. Stopping
        instead could take down one leader after another.
        """
        if isinstance(error, CorruptFile):
            self._env.tasks.fail(error)  # this repairs the file if possible
        self._recipients.report_sender_failure(error, pause_s)
        if is_needed and self._env.clock.now_s() - self._handed_off_s >= _HANDOFF_PAUSE_S:
            self._handed_off_s = self._env.clock.now_s()
            self._env.tasks.spawn(self._hand_off())

    async def _hand_off(self) -> None:
        await self._membership.try_transfer_leadership(self._storage.first_index() - 1)

    # --- streaming --------------------------------------------------------------------------
    def send(self, message: Message) -> None:
        """Stream the snapshot's files to the member ``message.to``, then send it the Raft snapshot message."""
        use, snapshot = self._use, message.snapshot
        assert snapshot is not None
        if self._is_witness(message.to):
            self._transport.send(message)
            self._driver.report_snapshot(message.to, True)
            return
        if message.to in self._streaming or use is None or use.index != snapshot.index:
            # Not covered: concurrent file swap.
            self._driver.report_snapshot(message.to, False)  # pragma: no cover
            return  # pragma: no cover
        self._streaming.add(message.to)
        self._env.tasks.spawn(self._stream(message, use))

    async def _stream(self, message: Message, use: _StageUse) -> None:
        to, ok, failure = message.to, False, None
        counters, began_s = self._env.counters, self._env.clock.now_s()
        counters.snapshots_sending[to] += 1
        try:
            ok = await self._transfer_unless_aborted(to, use.stage)
        except DqliteError as error:  # the core probes the member and retries
            failure = error
        finally:
            counters.snapshots_sending[to] -= 1
            (counters.snapshots_sent if ok else counters.snapshots_failed)[to] += 1
            self._streaming.discard(to)
            self._record_use(use, to)
        taken_s, use.keep_s = use.used_s - began_s, _RETRY_STREAM_S if ok else _KEEP_STAGE_S
        if ok:
            self.sent_count += 1
            counters.snapshot_send_s[to].observe(taken_s)
            retention = self._learner_retention if self._is_permanent_learner(to) else self._retention
            retention.snapshot_sent(to, use.index, taken_s)
            self._recipients.on_sent(to, taken_s, is_overtaken=use.index < self._storage.first_index() - 1)
            self._transport.send(message)
        elif failure is not None:  # pragma: no branch - Python 3.11 does not trace this frame after an abort
            self._on_transfer_failed(to, use, failure, taken_s)
        self._driver.report_snapshot(to, ok)

    def _on_transfer_failed(self, to: int, use: _StageUse, error: DqliteError, taken_s: float) -> None:
        if use.stage.frozen.has_failed_with(error) or isinstance(error, CorruptFile):
            use.is_obsolete = True
            self._recipients.postpone(to, backoff_s(taken_s))
            self._on_stage_failed(error, backoff_s(taken_s) + taken_s, is_needed=not self._is_permanent_learner(to))
        elif isinstance(error, Fatal):
            self._env.tasks.fail(error)
        elif isinstance(error, CopyRefused):
            self._recipients.on_disk_full(to, use.stage.header.size_bytes, taken_s)
            use.used_s -= _RETRY_STREAM_S  # the log is not retained for a member with a full disk
            use.needed_s = min(use.needed_s, use.used_s)
        else:
            use.is_obsolete |= isinstance(error, SnapshotDamaged)
            self._recipients.on_failed(to, error, taken_s)

    async def _transfer_unless_aborted(self, to: int, stage: Stage) -> bool:
        """Send the stage's files, and return False if ``_abort_learner_transfers`` has ended that."""
        timer = asyncio.timeout(None)
        try:
            async with timer:
                self._abort_timers.add(timer)
                await SnapshotTransfer(self._env, self._transport, stage, to).run()
        except TimeoutError:  # only from the timer: peer calls and file jobs raise DqliteError
            return False
        finally:
            self._abort_timers.discard(timer)
        return True
