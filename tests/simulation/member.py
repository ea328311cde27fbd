"""A simulated server with all services, instrumented for the checkers and for fault injection."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Coroutine
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Any, TypeVar

from dqlite_py.errors import (
    CorruptFile,
    DataDiverged,
    DiskFailed,
    DqliteError,
    Fatal,
    NewerFormat,
    NoLeader,
    ReadInterrupted,
    StartRefused,
    TooManyRequests,
)
from dqlite_py.etcd.kv.compactor import Compactor
from dqlite_py.etcd.kv.shrinker import AutoShrinker, ShrinkLimits
from dqlite_py.etcd.kv.store import FIRST_REVISION
from dqlite_py.etcd.lease.service import LeaseService, LeaseStore
from dqlite_py.etcd.watch.history import HistoryReader as StoredHistory
from dqlite_py.etcd.watch.hub import WatchHub, WatchLimits
from dqlite_py.raft import Message, Role
from dqlite_py.replica.assembly import ReplicaSettings
from tests.kit.simulation.disk import PowerCut, SimulatedDisk
from tests.kit.simulation.loop import SimClock, quick_jobs
from tests.kit.simulation.sql_cluster import SqlReplica
from tests.simulation.history import rows_between

if TYPE_CHECKING:
    from tests.simulation.world import World

T = TypeVar("T")

REQUEST_LIMIT_S = 12.0
REFUSALS = (CorruptFile, NewerFormat, StartRefused)
_SHOW_AGAIN_S = 0.002
SHRINK_LIMITS = ShrinkLimits(sample_interval_s=0.5, min_window_s=0.5, max_window_s=1.0, min_gain_bytes=1)
WATCH_LIMITS = WatchLimits(progress_interval_s=3.0, stream_min_bytes=4 << 10, stream_max_bytes=16 << 10)


async def _answer_to(request: Awaitable[T]) -> T:
    return await request


class SyncedClock(SimClock):
    """A clock whose monotonic time may drift, while its wall-clock time stays correct.

    ``error_s`` is added to the wall-clock time while a clock jump is in force.
    """

    error_s = 0.0

    def true_s(self) -> float:
        return self.wall_offset_s + self._loop.time()

    def wall_s(self) -> float:
        return self.true_s() + self.error_s


@dataclass(frozen=True, slots=True)
class DiskCopy:
    """A copy of a disk, with the injected damage that it contained at that time."""

    disk: SimulatedDisk
    damages: tuple[tuple[str, int, int, bytes], ...]


class MemberGone(Exception):
    """The member crashed during the request or did not respond, so the outcome is unknown."""


class SimServer(SqlReplica):
    """One member: replica, key-value store, leases, watch hub."""

    cluster: World

    def __init__(self, cluster: World, number: int) -> None:
        super().__init__(cluster, number)
        rng = random.Random(f"{cluster.seed}/member/{number}")
        self.drift = rng.choice((0.8, 0.95, 1.0, 1.0, 1.05, 1.25))
        loop = asyncio.get_running_loop()
        self.machine_clock = SyncedClock(loop, drift=self.drift, offset_s=1000.0 * number)
        self.rng = rng
        self.retired = False
        # Flipped bits: path, offset, mask, and the file's content then, which may have grown since.
        self._damages: list[tuple[str, int, int, bytes]] = []
        self._refused: BaseException | None = None  # the error that stopped the previous process
        self.expected_to_stop = False  # a fault that must stop the replica is active
        self.busy = False  # a nemesis or the simulated operator is acting on this member
        self.condemned = False  # to be removed, because its disk was lost or restored
        self._owed = 0  # its last log index before an older disk was restored
        self.leases: LeaseService
        self.hub: WatchHub
        self._calls: set[asyncio.Task[Any]] = set()
        self._shown = FIRST_REVISION

    # --- lifecycle --------------------------------------------------------------------------------
    def clock(self, loop: asyncio.AbstractEventLoop) -> SimClock:
        return self.machine_clock

    def settings(self) -> ReplicaSettings:
        limits = self.cluster.limits
        if self.cluster.seed % 2:  # the priority may change with every start
            priority = random.Random(f"{self.cluster.seed}/{self.name}/{self.lives}/priority").randrange(3)
            limits = replace(limits, leader_priority=priority, min_leader_probation_s=0.1)
        if self.drift > 1:  # sleeps ignore drift, so shorten the tick instead
            limits = replace(limits, tick_interval_s=limits.tick_interval_s / self.drift)
        return replace(
            super().settings(), limits=limits, make_member_id=lambda urls, _now_s, _taken: number_of(urls[0])
        )

    def _trace(self, text: str) -> None:
        super()._trace(text)
        if text.startswith("transferring leadership to a server with a higher"):
            self.cluster.coverage.hit("transfers by priority")

    def services(self) -> list[Coroutine[Any, Any, None]]:
        self._observe()
        self.serve_sql()
        replica, machine = self.replica, self.machine
        tables = LeaseStore(replica, machine)
        clock = self.parts.seams.clock
        election_timeout_s = self.parts.settings.limits.election_timeout_s
        life = random.Random(f"{self.cluster.seed}/{self.name}/{self.lives}/services")
        self.leases = LeaseService(replica, tables, life, clock.now_s, election_timeout_s=election_timeout_s)
        self.hub = WatchHub(replica, machine, StoredHistory(), WATCH_LIMITS, life)
        machine.subscribe_revision(self.hub.on_revision)
        compactor = Compactor(replica, machine)
        shrinker = AutoShrinker(replica, machine, clock.now_s, SHRINK_LIMITS)
        return [replica.run(), compactor.run(), shrinker.run(), self.leases.run(), self.hub.run()]

    async def start(self) -> None:
        self.expected_to_stop = False
        if self.cluster.mixes_releases:
            self.runs_previous_release = self.rng.random() < 0.5
            self.cluster.coverage.hit("starts of the previous release", self.runs_previous_release)
        if self._damages and isinstance(self._refused, REFUSALS):
            self._repair()
        self._refused = None
        try:
            await super().start()
        except REFUSALS as error:
            if not self._damages:
                raise
            self._trace(f"refused: {error}")
            self.cluster.coverage.hit("flipped bits refused")
            self._repair()
            await super().start()
        storage = self.log
        if storage.torn_tail_bytes:
            self.cluster.coverage.hit("torn log tails")
        state, _ = storage.initial_state()
        last = storage.last_index()
        self.cluster.consensus.on_restart(self.number, state, storage.term(last), last)
        self._workers.latency_s = quick_jobs
        if any(one.undo_file.had_pages for one in self.hosted):
            self.cluster.coverage.hit("pages put back")

    async def _live(self, work: Any) -> None:
        """Run one service, and report a violation if it stops without an injected cause."""
        try:
            await work
        except Exception as raised:
            if not self.up:
                return  # the crash has stopped its threads
            error: BaseException = raised
            while isinstance(error, BaseExceptionGroup):
                error = error.exceptions[0]
            self.stopped_by = error
            self.stopped.set()
            if isinstance(error, DataDiverged) and self.is_forgetful:
                self.cluster.coverage.hit("old disks noticed")
                self.condemned = True
            elif self._damages and isinstance(error, REFUSALS):
                self.cluster.coverage.hit("flipped bits refused")
            elif not (self.expected_to_stop and isinstance(error, (PowerCut, DiskFailed))):
                self.cluster.report_violation(f"{self.name} stopped by itself: {error!r}", raised)

    def flip_bit(self, path: str, offset: int, mask: int) -> None:
        """Damage a file while this member is down."""
        self.cluster.coverage.hit("flipped bits")
        self.disk.flip(path, offset, mask)
        self._damages.append((path, offset, mask, self._held(path, offset)))

    def _held(self, path: str, offset: int) -> bytes:
        """Return the content that shows whether the damaged part of a file has been rewritten."""
        content = self.disk.files().get(path, b"")
        if path.endswith(".sqlite"):
            return content[offset - offset % 512 :][:512]
        return content.rstrip(b"\0")

    @property
    def is_damaged(self) -> bool:
        """Whether a database file still contains a flipped bit."""
        return any(
            held and self._held(path, offset) == held
            for path, offset, _, held in self._damages
            if path.endswith(".sqlite")
        )

    def copy_disk(self) -> DiskCopy:
        """Copy the disk at this instant, whatever is being written."""
        rng = random.Random(f"{self.cluster.seed}/{self.name}/{self.lives}/copy")
        return DiskCopy(self.disk.copy(rng), tuple(self._damages))

    def restore_disk(self, copy: DiskCopy) -> None:
        """Restore the disk from ``copy`` while this member is down."""
        self._owed = self.log.last_index()
        self.disk, self._damages = copy.disk, list(copy.damages)
        self.cluster.consensus.on_state_lost(self.number)

    @property
    def is_forgetful(self) -> bool:
        """Whether this member may still lack entries that it has acknowledged."""
        if self._owed and self.answers and self.commit_index >= self._owed:
            self._owed = 0
        return self._owed != 0

    def _repair(self) -> None:
        """Undo the bit flips, as an operator would, in files that have not been rewritten since.

        A file may be damaged a second time before the first damage is noticed (seed 720051).
        """
        while self._damages:
            path, offset, mask, held = self._damages.pop()
            if held and self._held(path, offset).startswith(held):
                self.disk.flip(path, offset, mask)

    async def crash(self, *, killed: bool = False) -> None:
        self._refused = self.stopped_by
        lost = self.disk.lost_sectors
        calls, self._calls = self._calls, set()
        for call in calls:
            call.cancel()
        await super().crash(killed=killed)
        self.cluster.coverage.hit("crashes")
        if self.disk.lost_sectors > lost:
            self.cluster.coverage.hit("lost unsynced writes")

    # --- requests --------------------------------------------------------------------------------
    @property
    def answers(self) -> bool:
        """Whether this member is running, so that a client can send it requests."""
        return self.up and self.stopped_by is None

    async def request(self, request: Awaitable[T]) -> T:
        """Send a request. Raises MemberGone if the member crashes meanwhile or never responds."""
        task = asyncio.get_running_loop().create_task(_answer_to(request))
        self._calls.add(task)
        task.add_done_callback(self._calls.discard)
        try:
            done, _ = await asyncio.wait([task], timeout=REQUEST_LIMIT_S)
        except asyncio.CancelledError:
            task.cancel()
            raise
        if not done:
            task.cancel()
            with suppress(asyncio.CancelledError, DqliteError, PowerCut):
                await task
            raise MemberGone
        if task.cancelled():
            raise MemberGone
        error = task.exception()
        if isinstance(error, PowerCut) or (self.expected_to_stop and isinstance(error, Fatal)):
            raise MemberGone from error
        return task.result()

    async def run_stream(self, stream: Coroutine[Any, Any, None]) -> None:
        """Run a stream that ends only when the member crashes or the caller is cancelled."""
        task = asyncio.get_running_loop().create_task(stream)
        self._calls.add(task)
        task.add_done_callback(self._calls.discard)
        try:
            await asyncio.wait([task])
        finally:
            task.cancel()
            await asyncio.wait([task])
        if task.cancelled() or isinstance(task.exception(), PowerCut):
            raise MemberGone
        if (error := task.exception()) is not None:
            raise error

    @property
    def deposed(self) -> bool:
        """Whether this member considers itself leader although a later leader has been elected."""
        raw = self.raw
        return raw.role is Role.LEADER and self.cluster.consensus.newest_term > raw.term

    # --- observation -----------------------------------------------------------------------------
    def _observe(self) -> None:
        """Wrap this member's components, so that the checkers see what it sends and applies."""
        cluster, parts = self.cluster, self.parts
        transport, leadership = parts.transport, parts.leadership
        check, pass_on = leadership.react_to_role_change, transport.send
        submit, install = parts.applier.submit, parts.installer.install

        def checked() -> None:
            check()
            if parts.raft.role is Role.LEADER:
                cluster.guarded(lambda: cluster.consensus.on_leading(self.number, parts.raft))

        def send(message: Message, *, soon: bool = True) -> None:
            cluster.guarded(lambda: cluster.consensus.on_sent(self.number, message, parts.raft))
            pass_on(message, soon=soon)

        def apply(committed: Any) -> None:
            entries = getattr(committed, "entries", committed)  # the previous release passes a message
            cluster.guarded(lambda: cluster.consensus.on_apply(self.number, entries))
            cluster.guarded(lambda: cluster.stamps.on_apply(entries))
            submit(committed)

        async def installed(*arguments: Any) -> None:
            await install(*arguments)
            cluster.coverage.hit("snapshots installed")

        replace_file = parts.repairer._replace

        async def replaced(hosted: Any, received: Any) -> None:
            if not self._damages:
                cluster.report_violation(f"{self.name} takes a whole file for damaged")
            await replace_file(hosted, received)
            cluster.coverage.hit("database files replaced")

        parts.repairer._replace = replaced  # type: ignore[method-assign]
        leadership.react_to_role_change = checked  # type: ignore[method-assign]
        transport.send = send  # type: ignore[method-assign]
        parts.applier.submit = apply  # type: ignore[method-assign]
        parts.installer.install = installed  # type: ignore[method-assign]
        roll_back = leadership._roll_back

        def counted(hosted: Any) -> Coroutine[Any, Any, None]:
            cluster.coverage.hit("speculation rollbacks")
            return roll_back(hosted)

        leadership._roll_back = counted  # type: ignore[method-assign]
        self._record_proposals()
        self._mangle_messages()
        self._shown = FIRST_REVISION
        self.machine.subscribe_revision(self._show)

    def _record_proposals(self) -> None:
        """Give the stamp checker the true time of each proposal."""
        propose, clock = self.driver.propose, self.machine_clock

        def recorded(term: int, data: bytes, hosted: Any = None) -> int | None:
            index = propose(term, data, hosted)
            if hosted is not None and hosted.speculation:
                newest = hosted.speculation[-1]
                if len(newest.requests) > 1 and newest.requests[0].command is None:
                    self.cluster.coverage.hit("merged commits")
            # A single voter follows its own clock, even if that is wrong.
            if index is not None and sum(not one.is_learner for one in self.catalog.members) > 1:
                self.cluster.stamps.proposed(term, index, clock.true_s())
            return index

        self.driver.propose = recorded  # type: ignore[method-assign]

    def _mangle_messages(self) -> None:
        """Duplicate some incoming Raft messages, and delay others so that they are reordered."""
        cluster, rng = (self.cluster, random.Random(f"{self.cluster.seed}/{self.name}/{self.lives}/m"))
        handler: Any = self.transport._env.handler
        deliver = handler.on_message
        loop = asyncio.get_running_loop()
        life = self.lives

        def later(message: Message) -> None:
            if self.answers and self.lives == life:
                deliver(message)

        def on_message(message: Message) -> None:
            chance = rng.random()
            if chance < cluster.mangled / 2:
                cluster.coverage.hit("messages duplicated")
                loop.call_later(rng.choice((0.0, 0.01, 0.3, 2.0)), later, message)
            elif chance < cluster.mangled:
                cluster.coverage.hit("messages reordered")
                loop.call_later(rng.choice((0.001, 0.01, 0.1)), later, message)
                return
            deliver(message)

        handler.on_message = on_message

    _showing_again_life: int | None = None

    def _show(self, revision: int) -> None:
        """Pass the revisions that have become visible on this member to the shared history."""
        if revision <= self._shown:
            return
        first, history = self._shown + 1, self.cluster.history
        if not self.machine.has_schema:
            return
        try:
            rows = self.replica.read_inline(lambda session: rows_between(session, first, revision))
        except (NoLeader, ReadInterrupted, TooManyRequests):
            # A rollback is using the connection, or this was called from inside a query.
            if self._showing_again_life != self.lives:  # one timer covers all revisions
                self._showing_again_life = self.lives
                asyncio.get_running_loop().call_later(_SHOW_AGAIN_S, self._show_again, self.lives)
            return
        self._shown = revision
        now_s = asyncio.get_running_loop().time()
        self.cluster.guarded(lambda: history.record(self.name, first, revision, rows, now_s))

    def _show_again(self, life: int) -> None:
        if not self.up or self.lives != life:
            return
        self._showing_again_life = None
        with suppress(DiskFailed):  # the same error also stops the replica (seed 8013)
            self._show(self.machine.revision)


def number_of(url: str) -> int:
    """Return the member number in ``http://nNUMBER:2380``."""
    return int(url.removeprefix("http://n").partition(":")[0])
