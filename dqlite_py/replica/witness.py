"""The witness: a member without databases that votes and retains log entries for the servers.

See "Witnesses" in DESIGN.md. This module must not import SQLite, so that a witness runs in 30 MB.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import field, replace
from functools import partial
from typing import TYPE_CHECKING, Final

import msgpack

from dqlite_py.errors import DiskFull, DqliteError, NoLeader, NotLeader, StartRefused
from dqlite_py.journal import manifest as manifests
from dqlite_py.journal.datadir import MANIFEST_FILE, DataDir
from dqlite_py.journal.log_writer import StorageLimits
from dqlite_py.journal.manifest import Manifest
from dqlite_py.journal.raft_storage import RaftStorage
from dqlite_py.peers.contract import CallAnswer, PeerIdentity, TransportLimits
from dqlite_py.peers.transport import PeerTransport
from dqlite_py.raft import (
    ConfChange,
    Entry,
    EntryKind,
    Message,
    RawNode,
    Role,
    Snapshot,
    SnapshotTemporarilyUnavailable,
    decode_conf_change,
)
from dqlite_py.records import dataclass
from dqlite_py.replica import catalog as catalogs
from dqlite_py.replica.addresses import OwnAddresses, Whereabouts
from dqlite_py.replica.catalog import CatalogHistory, Version
from dqlite_py.replica.distances import Distances
from dqlite_py.replica.driver import Driver
from dqlite_py.replica.env import EventLogger, ReplicaEnv
from dqlite_py.replica.full_disk import when_space_allows
from dqlite_py.replica.limits import ReplicaLimits
from dqlite_py.replica.log_preallocator import NextSegment
from dqlite_py.replica.member_changes import LACKS, UNKNOWN, apply_change, decode_context
from dqlite_py.replica.owned_tasks import FileWorker
from dqlite_py.replica.peer_port import PeerPort
from dqlite_py.replica.raft_setup import LogView, core_config
from dqlite_py.replica.reachability import Absences, Neighbours
from dqlite_py.replica.read_index import AppliedIndex
from dqlite_py.replica.space import REPORT_CALL, SpaceReport
from dqlite_py.replica.ticks import Ticks
from dqlite_py.seams import Clock, Disk, Network, Random, Worker, Workers

if TYPE_CHECKING:
    from dqlite_py.replica.hosted import HostedDatabase

HELD_CALL: Final = "log.held"
_LOOK_S: Final = 1.0
_MARKS: Final = 32  # of the log's size, when the log is at its limit
_LOOKS_AFTER_A_RETURN: Final = 10
_RESERVE_BYTES_MAX: Final = 4 << 20  # a witness writes only the log and its manifest


@dataclass(frozen=True, slots=True)
class TailLimits:
    """The limits on the log that a witness retains for servers that are behind."""

    log_bytes: int = 256 << 20
    entries: int = 200_000  # each uses 24 bytes of memory

    @property
    def step_bytes(self) -> int:
        """How much the log grows between two attempts to trim it."""
        return self.log_bytes // _MARKS


@dataclass(frozen=True, slots=True)
class WitnessSettings:
    """The configuration of one witness: its secret, addresses, limits and loggers."""

    secret: bytes
    listen_addresses: tuple[str, ...]
    report: EventLogger
    warn: EventLogger  # logs events that need an operator's attention
    limits: ReplicaLimits = field(default_factory=ReplicaLimits)
    tail: TailLimits = field(default_factory=TailLimits)
    storage_limits: StorageLimits = field(default_factory=StorageLimits)
    product: str = ""
    peer_urls: tuple[str, ...] = ()  # this field and the next are as in ``ReplicaSettings``
    found_at: Mapping[str, Sequence[str]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Outside:
    """The seams through which a witness reaches clock, threads, disk, network and randomness."""

    clock: Clock
    workers: Workers
    disk: Disk
    network: Network
    random: Random


class Tail:
    """Decides which log entries a witness retains. It performs no I/O.

    A new leader does not know the match index of an unreachable server, so the last index that this
    witness received for that server is used. The index is unknown if none has arrived since the
    witness started.
    """

    def __init__(self, limits: TailLimits) -> None:
        self._limits = limits
        self._held: dict[int, int] = {}  # the last log index of each server
        self._marks: deque[tuple[int, int]] = deque()  # an index, and the bytes written up to it

    def heard(self, held: Mapping[int, int]) -> None:
        """Record the servers' match indexes from the leader, which sends 0 where it has none.

        A lower index than before means that the server's disk was restored from an older copy. It
        is ignored if all indexes are lower, because that is a new leader that does not know the
        commit index yet.
        """
        known = self._held
        is_recent = max(held.values(), default=0) >= max(known.values(), default=0)
        self._held = {
            one: index if index and is_recent else max(index, known.get(one, 0))
            for one, index in held.items()
        }

    def grown(self, last: int, written_bytes: int) -> bool:
        """Sample the size of the log; return whether it has grown enough to try a trim."""
        if self._marks and written_bytes - self._marks[-1][1] < self._limits.step_bytes:
            return False
        self._marks.append((last, written_bytes))
        return True

    def found(self, storage: RaftStorage) -> None:
        """Estimate the size samples of the log that was on disk at start-up."""
        start, end, behind_bytes = storage.first_index() - 1, storage.last_index(), 0
        self._marks.append((end, 0))
        while end > start:
            end = min(storage.tail_start(end, end, self._limits.step_bytes), end - 1)
            behind_bytes += self._limits.step_bytes
            self._marks.appendleft((end, -behind_bytes))

    @property
    def is_informed(self) -> bool:
        """Whether a leader has sent the servers' match indexes since this witness started."""
        return bool(self._held)

    def held_by_all(self) -> int | None:
        """Return the index up to which every server has the log, or None if not reported."""
        return min(self._held.values(), default=None)

    def least_known(self) -> int:
        """Return the lowest match index that is known, or 0 if none is known."""
        return min((index for index in self._held.values() if index), default=0)

    def covers(self, start: int) -> bool | None:
        """Return whether the log after ``start`` has all that any server lacks; None if unknown."""
        if 0 < self.least_known() < start:
            return False
        return True if self.is_informed and (self.held_by_all() or not start) else None

    def cut_at(self, last: int) -> int:
        """Return the index up to which to trim: entries that all servers have, or beyond the
        limits.
        """
        limits, too_old = self._limits, last - self._limits.entries
        while self._marks and self._marks[-1][1] - self._marks[0][1] >= limits.log_bytes:
            too_old = max(too_old, self._marks.popleft()[0])
        return max(self.held_by_all() or 0, too_old)


class WitnessCalls:
    """The ``CallRouter`` of a witness. It refuses calls that need databases with NotLeader."""

    def __init__(self, raw: RawNode, transport: PeerTransport) -> None:
        self._raw = raw
        self._transport = transport
        self._handlers: dict[str, Callable[[bytes], Awaitable[bytes]]] = {}

    def register(self, method: str, handler: Callable[[bytes], Awaitable[bytes]]) -> None:
        """Register ``handler`` for the peer call named ``method``."""
        self._handlers[method] = handler

    def serve(self, method: str, payload: bytes) -> CallAnswer:
        """Serve a call from another member. Raises NotLeader if the call is not registered."""
        handler = self._handlers.get(method)
        if handler is None:
            raise NotLeader
        return _answered(handler(payload))

    async def call_leader(self, method: str, payload: bytes, timeout_s: float) -> bytes:
        """Send a call to the leader once. Raises NoLeader unless another member leads."""
        leader_id = self._raw.leader_id
        if leader_id in (0, self._raw.id):
            raise NoLeader
        return await self._transport.call(leader_id, method, payload, timeout_s)


async def _answered(answer: Awaitable[bytes]) -> bytes:
    return await answer


async def open_log(
    datadir: DataDir, outside: Outside, limits: StorageLimits, log_worker: Worker
) -> tuple[Manifest, RaftStorage]:
    """Open a witness's manifest and log.

    Raises StartRefused, CorruptFile, NewerFormat or DiskFailed.
    """
    manifest = manifests.load(outside.disk, datadir.path)
    if manifest is None:
        raise StartRefused(
            reason=f"{datadir.path} has an identity but no manifest: it is damaged; remove this "
            "witness from the cluster, empty the directory and join again"
        )
    found = manifest
    limits = replace(limits, reserve_bytes=min(limits.reserve_bytes, _RESERVE_BYTES_MAX))

    def read() -> RaftStorage:
        return RaftStorage.open(outside.disk, datadir.raft_path, found, limits, create=False)

    return manifest, await log_worker.run(read)


class Witness:
    """A running witness. Call ``run`` only once. Event loop only.

    It implements all the ports of the ``RaftDriver`` itself. That takes little code, because
    committed entries and snapshots change only the member list, and a witness has no clients.
    """

    def __init__(
        self,
        datadir: DataDir,
        outside: Outside,
        settings: WitnessSettings,
        log_worker: Worker,
        manifest: Manifest,
        storage: RaftStorage,
    ) -> None:
        assert datadir.identity is not None
        self.member_id, self.cluster_id = datadir.identity.member_id, datadir.identity.cluster_id
        self._settings, self.storage = settings, storage
        self._start = manifest.index  # the log is trimmed up to this index
        catalog = catalogs.decode(manifest.payload, f"{datadir.path}/{MANIFEST_FILE}")
        self.history = CatalogHistory(Version(manifest.index, manifest.conf_state, catalog))
        self.tail = Tail(settings.tail)
        self.tail.found(storage)
        self.applied = AppliedIndex(manifest.index)
        self.executed: deque[tuple[int, int, HostedDatabase]] = deque()  # always empty
        self.busy = False  # whether a received snapshot is being installed
        self.ready = asyncio.Event()  # set once there is a leader and this member is a voter
        self.removed = asyncio.Event()  # set when this member is removed from the cluster
        self._queue: asyncio.Queue[Message] = asyncio.Queue()
        self._cutting = asyncio.Lock()  # serializes trimming and snapshot installation
        self._leader_told = 0
        self._covers: bool | None = None
        self._said_covers: bool | None = None  # the value last sent to the leader
        self._told_covers: bool | None = True  # the value last logged
        self._connected: frozenset[int] = frozenset()
        self._looks_due = 0
        self._env = ReplicaEnv(
            member_id=self.member_id,
            directory=datadir.path,
            limits=settings.limits,
            clock=outside.clock,
            random=outside.random,
            disk=outside.disk,
            file_disk=outside.disk,
            workers=outside.workers,
            files=FileWorker(outside.workers.serial("files"), datadir.path),
            log_worker=log_worker,
            report=settings.report,
            warn=settings.warn,
            applied=self.applied,
            history=self.history,
        )
        self._connect(outside.network)

    def _connect(self, network: Network) -> None:
        env, settings = self._env, self._settings
        self.raw = raw = RawNode(
            core_config(env, LogView(self.storage, _no_snapshot), stands_in=True)
        )
        self.driver = Driver(env, raw, self.storage)
        interval_s = env.limits.tick_interval_s
        self._ticks = Ticks(self.driver, env.clock, interval_s, env.tasks, self._each_tick)
        self._next_segment = NextSegment(env, self.storage)
        self._absences = Absences(env)
        self._port = PeerPort(env, raw, self.driver, self._absences, settings.found_at)
        identity = PeerIdentity(
            self.cluster_id, self.member_id, settings.product, settings.peer_urls
        )
        self.transport = PeerTransport(
            network,
            identity,
            settings.secret,
            env.clock,
            env.random,
            TransportLimits(),
            self._port,
            listen_addresses=settings.listen_addresses,
        )
        self._distances = Distances(env, raw, self.transport)
        self.calls = WitnessCalls(raw, self.transport)
        self.calls.register(REPORT_CALL, self._serve_space)
        self.neighbours = Neighbours(env, raw, self.transport, self._absences, identity.versions)
        self.addresses = OwnAddresses(env, settings.peer_urls, self.neighbours, self.calls)
        self._whereabouts = Whereabouts(self.transport, self.calls)
        self.driver.connect(self.transport, self, self, self, self, self)
        self._port.connect(self.transport, self.calls, self, self.removed.set)
        self._port.members_changed()

    # --- lifecycle --------------------------------------------------------------------------------
    async def run(self, listening: Callable[[], None] | None = None) -> None:
        """Run the witness until it is cancelled or a fatal error occurs, which is then raised.

        ``listening`` is called once peers can connect.
        """
        try:
            async with asyncio.TaskGroup() as tasks:
                self._env.tasks.bind(tasks)
                for work in (
                    self._apply_all(),
                    self.transport.run(listening),
                    self._whereabouts.run(),
                    self._ticks.run(),
                    self._look_after_log(),
                    self._env.tasks.failure(),
                ):
                    tasks.create_task(work)
                self.driver.kick()
        except BaseExceptionGroup as group:
            raise group.exceptions[0] from None  # pragma: no cover - disk error
        finally:
            self._env.tasks.release()
            self.driver.stop()

    async def close(self) -> None:
        """Close the log and the threads. Call this after ``run`` has ended."""
        await self._env.log_worker.run(self.storage.close)
        self._env.log_worker.close()
        self._env.files.close()

    def _each_tick(self, _late: bool) -> None:
        self._absences.check()
        self._distances.check()
        self._next_segment.check()

    # --- status -----------------------------------------------------------------------------------
    @property
    def is_voter(self) -> bool:
        """Whether this witness is a voter in its current configuration."""
        return self.raw.is_promotable()

    @property
    def is_leader(self) -> bool:
        """Whether this witness is the leader, which it is only until a server has caught up."""
        return self.raw.role is Role.LEADER  # pragma: no cover - tested on real servers

    @property
    def covers_all(self) -> bool | None:
        """Whether this witness retains every entry that any server lacks; None if unknown.

        While it does not, the cluster cannot survive the loss of the server that has those entries.
        """
        return self._covers

    @property
    def log_start(self) -> int:
        """The index up to which the log has been trimmed."""
        return self._start

    def disk_space(self) -> SpaceReport:
        """Measure and return this witness's free disk space. Raises DiskFailed."""
        owed_bytes = self.storage.unallocated_bytes
        return SpaceReport.measure(
            self._env.disk, self._env.directory, owed_bytes, self.applied.index
        )

    async def _serve_space(self, _payload: bytes) -> bytes:
        return self.disk_space().encode()

    # --- the driver's ports -----------------------------------------------------------------------
    def check(self) -> None:
        """Set ``ready`` once there is a leader, and log each change of leader."""
        leader_id = self.raw.leader_id
        if leader_id and self.is_voter:
            self.ready.set()
        if leader_id == self._leader_told:
            return
        self._leader_told = leader_id
        leader = f"{leader_id:x}" if leader_id else "none"
        self._env.report("raft", {"term": self.raw.term, "leader": leader})
        if leader_id == self.member_id:
            self._env.report("a server gets from here what it lacks, then it leads", {})

    def confirmed(self, context: bytes, index: int) -> None:
        """Do nothing: a witness serves no reads."""

    def send(self, message: Message) -> None:
        """Raise AssertionError: a witness never provides a snapshot, so none can be sent."""
        raise AssertionError(message)  # pragma: no cover - defensive

    def accepts(self, message: Message) -> bool:
        """Return whether a snapshot is meant for a witness: it has a catalog instead of files."""
        return message.snapshot is not None and bool(message.snapshot.data)

    def committed(self, term: int, index: int) -> bool:
        """Return False: a witness executes no batches of its own."""
        del term, index
        return False

    def submit(self, message: Message) -> None:
        """Queue committed entries for applying. The Raft core limits how many are outstanding."""
        self._queue.put_nowait(message)

    # --- committed entries --------------------------------------------------------------------
    async def _apply_all(self) -> None:
        while True:
            message = await self._queue.get()
            async with self.applied.lock:
                for entry in message.entries:
                    if entry.index <= self.applied.index:  # pragma: no cover - concurrent snapshot
                        continue  # a snapshot that was installed meanwhile covers it
                    if entry.kind is not EntryKind.NORMAL:
                        await self.driver.make_commit_durable(entry.index)
                        self._change_members(entry)
                    self.applied.advance(entry.index)
            for response in message.responses:
                self.raw.step(response)
            self.driver.kick()

    def _change_members(self, entry: Entry) -> None:
        """Apply a committed membership change, as ``StateChanges.apply_conf_change`` does."""
        change = decode_conf_change(entry)
        conf_state = self.raw.apply_conf_change(change, index=entry.index)
        catalog = self.history.latest.catalog
        if isinstance(change, ConfChange):  # pragma: no branch - joint consensus
            catalog = apply_change(catalog, change, decode_context(change.context))
        learners = {*conf_state.learners, *conf_state.learners_next}
        members = tuple(replace(one, is_learner=one.id in learners) for one in catalog.members)
        catalog = replace(catalog, members=members)
        self.history.push(entry.index, conf_state=conf_state, catalog=catalog)
        self._port.members_changed()
        if self.member_id in catalog.removed:
            self.removed.set()

    async def install(self, message: Message) -> None:
        """Restart the log at a received snapshot. The result is durable on return."""
        snapshot = message.snapshot
        assert snapshot is not None
        async with self._cutting, self.applied.lock:
            catalog = catalogs.decode(snapshot.data)
            manifest = Manifest(
                1, snapshot.index, snapshot.term, snapshot.conf_state, snapshot.data
            )
            await when_space_allows(partial(self._store, manifest))
            install = partial(self.storage.install, manifest)
            installed = await when_space_allows(lambda: self._env.log_worker.run(install))
            self._env.files.run(self.storage.publish_install(installed))
            self.history.reset(Version(snapshot.index, snapshot.conf_state, catalog))
            self._start = snapshot.index
            self.applied.advance(max(snapshot.index, self.applied.index))
            self._port.members_changed()
        self.busy = False

    async def _store(self, manifest: Manifest) -> None:
        disk, folder = self.storage.reserve.disk, self._env.directory
        await self._env.files.run(lambda: manifests.store(disk, folder, manifest))

    # --- trimming the log -------------------------------------------------------------------------
    async def _look_after_log(self) -> None:
        """Periodically fetch the servers' match indexes and trim the log, unless it is idle."""
        while True:
            await asyncio.sleep(_LOOK_S)
            grown = self.tail.grown(self.applied.index, self.storage.bytes_written)
            is_short = self._next_segment.lacks_space or self.driver.is_log_full
            is_due = grown or is_short or not (self._covers and self._said_covers)
            if self._has_news() or is_due:
                await self._ask_who_has_what()
            if is_due:
                with suppress(DiskFull):  # a later attempt trims the log
                    await self._cut(self.tail.cut_at(self.applied.index))
            self._tell_cover()

    def _has_news(self) -> bool:
        """Return whether a peer connected or disconnected recently.

        A server may return with an older copy of its disk, which the leader learns from its first
        responses.
        """
        connected = self.transport.connected()
        if connected != self._connected:
            self._connected, self._looks_due = connected, _LOOKS_AFTER_A_RETURN
        self._looks_due = max(self._looks_due - 1, 0)
        return self._looks_due > 0

    async def _ask_who_has_what(self) -> None:
        with suppress(DqliteError):  # without a response, only the size limits apply
            covers = self._covers if self.tail.is_informed else True  # no problem to report yet
            said = UNKNOWN if covers is None else b"" if covers else LACKS
            answer = await self.calls.call_leader(HELD_CALL, said, _LOOK_S)
            self._said_covers = covers
            self.tail.heard(dict(msgpack.unpackb(answer)))

    async def _cut(self, index: int) -> None:
        """Trim the applied entries up to ``index`` (invariant "manifest before trim")."""
        async with self._cutting:
            index = min(index, self.raw.applied)
            if index <= self._start:
                return
            version = self.history.at(index)
            payload = catalogs.encode(version.catalog)
            term = self.storage.term(index)
            manifest = Manifest(1, index, term, version.conf_state, payload)
            await self._store(manifest)
            compaction = await self._env.log_worker.run(lambda: self.storage.compact(manifest))
            self._env.files.run(self.storage.publish_compact(compaction))
            self._start = index
            self.history.trim(index)

    def _tell_cover(self) -> None:
        """Log a warning when this witness may no longer cover a server, and log the recovery."""
        self._covers = covers = self.tail.covers(self._start)
        if not self.tail.is_informed or covers is self._told_covers:
            return
        self._told_covers = covers
        if covers:
            self._env.report("every server has, or can get from here, what it lacks", {})
            return
        remedy = "do not stop the server that leads before the other one has caught up"
        if covers is None:
            event = "a server has not told what it has: it may lack more than this witness keeps"
            self._env.warn(event, {"remedy": f"see that both servers run, and {remedy}"})
            return
        fields = {
            "lacks_from": self.tail.least_known() + 1,
            "kept_from": self._start + 1,
            "remedy": remedy,
        }
        self._env.warn("a server lacks more than this witness keeps", fields)


def _no_snapshot(_to: int) -> Snapshot:
    """Raise SnapshotTemporarilyUnavailable: only a server can provide a snapshot."""
    raise SnapshotTemporarilyUnavailable
