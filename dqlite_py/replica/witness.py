"""The witness: a member without databases that votes and retains log entries for the servers.

See "Witnesses" in DESIGN.md. This module must not import SQLite, so that a witness runs in 30 MB.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Final

import msgpack

from dqlite_py.errors import DiskFull, DqliteError, NoLeader, NotLeader, StartRefused
from dqlite_py.lib.seams import Clock, Disk, Network, Random, Worker, WorkerFactory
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
from dqlite_py.replica.consensus.driver import RaftDriver
from dqlite_py.replica.consensus.log_preallocator import LogPreallocator
from dqlite_py.replica.consensus.member_changes import (
    COVERAGE_INCOMPLETE,
    COVERAGE_UNKNOWN,
    apply_member_change,
    decode_change_context,
)
from dqlite_py.replica.consensus.raft_setup import ReplicaLogReader, raft_config
from dqlite_py.replica.consensus.ticker import RaftTicker
from dqlite_py.replica.core import catalog as catalogs
from dqlite_py.replica.core.catalog import CatalogHistory, CatalogVersion
from dqlite_py.replica.core.env import EventLogger, ReplicaEnv
from dqlite_py.replica.core.free_space import SPACE_REPORT_CALL, SpaceReport
from dqlite_py.replica.core.full_disk import retry_while_disk_full
from dqlite_py.replica.core.limits import ReplicaLimits
from dqlite_py.replica.core.owned_tasks import FileWorker
from dqlite_py.replica.core.read_index import AppliedIndex
from dqlite_py.replica.health.diagnosis import SelfDiagnosis
from dqlite_py.replica.journal import manifest as manifests
from dqlite_py.replica.journal.datadir import MANIFEST_FILE, DataDir
from dqlite_py.replica.journal.log_writer import LogStorageLimits
from dqlite_py.replica.journal.manifest import LogManifest
from dqlite_py.replica.journal.raft_storage import RaftStorage
from dqlite_py.replica.network.addresses import PeerUrlPublisher
from dqlite_py.replica.network.discovery import PeerAddressDiscovery
from dqlite_py.replica.network.links import LINK_PROBE_CALL
from dqlite_py.replica.network.peer_events import PeerEventHandler
from dqlite_py.replica.network.peer_latency import PeerLatencyMonitor
from dqlite_py.replica.network.reachability import PeerView, UnreachablePeers
from dqlite_py.replica.peers.contract import PeerCallResult, PeerIdentity, TransportLimits
from dqlite_py.replica.peers.transport import PeerTransport

if TYPE_CHECKING:
    from dqlite_py.replica.storage.hosted_database import HostedDatabase

MATCH_INDEXES_CALL: Final = "log.held"
_POLL_S: Final = 1.0
_SIZE_SAMPLES: Final = 32  # of the log's size, when the log is at its limit
_POLLS_AFTER_PEER_CHANGE: Final = 10
_RESERVE_BYTES_MAX: Final = 4 << 20  # a witness writes only the log and its manifest


@dataclass(frozen=True, slots=True)
class WitnessLogLimits:
    """The limits on the log that a witness retains for servers that are behind."""

    max_bytes: int = 256 << 20
    max_entries: int = 200_000  # each uses 24 bytes of memory

    @property
    def trim_step_bytes(self) -> int:
        """How much the log grows between two attempts to trim it."""
        return self.max_bytes // _SIZE_SAMPLES


@dataclass(frozen=True, slots=True)
class WitnessSettings:
    """The configuration of one witness: its secret, addresses, limits and loggers."""

    secret: bytes
    listen_addresses: tuple[str, ...]
    report: EventLogger
    warn: EventLogger  # logs events that need an operator's attention
    limits: ReplicaLimits = field(default_factory=ReplicaLimits)
    log_limits: WitnessLogLimits = field(default_factory=WitnessLogLimits)
    storage_limits: LogStorageLimits = field(default_factory=LogStorageLimits)
    product_version: str = ""
    peer_urls: tuple[str, ...] = ()  # this field and the next are as in ``ReplicaSettings``
    extra_peer_urls: Mapping[str, Sequence[str]] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class WitnessSeams:
    """The replaceable interfaces through which a witness uses the clock, threads, disk, network and randomness."""

    clock: Clock
    workers: WorkerFactory
    disk: Disk
    network: Network
    random: Random


class WitnessRetention:
    """Decides which log entries a witness retains for the servers that are behind.

    It performs no I/O.

    The decision uses each server's Raft match index, which the leader reports. A new leader does
    not know the match index of an unreachable server, so the last reported value is used. The index
    is unknown if no value has arrived since the witness started.
    """

    def __init__(self, limits: WitnessLogLimits) -> None:
        self._limits = limits
        self._match_indexes: dict[int, int] = {}  # the last log index of each server
        # An index, and the bytes written up to it.
        self._size_samples: deque[tuple[int, int]] = deque()

    def update_match_indexes(self, match_indexes: Mapping[int, int]) -> None:
        """Record the servers' Raft match indexes from the leader, which sends 0 for one that it does not know.

        An index that is lower than before normally means that the server's disk was restored from
        an older copy, and is accepted. But if all indexes are lower, the old values are kept: the
        report then comes from a new leader that does not know the commit index yet.
        """
        known = self._match_indexes
        is_recent = max(match_indexes.values(), default=0) >= max(known.values(), default=0)
        self._match_indexes = {
            one: index if index and is_recent else max(index, known.get(one, 0)) for one, index in match_indexes.items()
        }

    def record_size_and_check_trim_due(self, last: int, written_bytes: int) -> bool:
        """Record the log's current size; return whether it has grown enough to try trimming."""
        if self._size_samples and written_bytes - self._size_samples[-1][1] < self._limits.trim_step_bytes:
            return False
        self._size_samples.append((last, written_bytes))
        return True

    def estimate_initial_log_size(self, storage: RaftStorage) -> None:
        """Estimate the log's size at start-up, as samples of (log index, bytes written).

        When the log exceeds its size limit, the samples show up to which index it must be trimmed.
        """
        start, end, behind_bytes = storage.first_index() - 1, storage.last_index(), 0
        self._size_samples.append((end, 0))
        while end > start:
            end = min(storage.last_index_to_compact(end, end, self._limits.trim_step_bytes), end - 1)
            behind_bytes += self._limits.trim_step_bytes
            self._size_samples.appendleft((end, -behind_bytes))

    @property
    def has_match_indexes(self) -> bool:
        """Whether a leader has sent the servers' match indexes since this witness started."""
        return bool(self._match_indexes)

    def min_match_index(self) -> int | None:
        """Return the index up to which every server has the log; None until a leader reports it."""
        return min(self._match_indexes.values(), default=None)

    def min_known_match_index(self) -> int:
        """Return the lowest Raft match index among the servers for which it is known; 0 if none is."""
        return min((index for index in self._match_indexes.values() if index), default=0)

    def covers_servers(self, start: int) -> bool | None:
        """Return whether the witness's log, which begins after ``start``, has every entry that any server lacks.

        Returns None if that is unknown, because a server's match index has not been reported.
        """
        if 0 < self.min_known_match_index() < start:
            return False
        return True if self.has_match_indexes and (self.min_match_index() or not start) else None

    def trim_index(self, last: int) -> int:
        """Return the index up to which the witness may trim its log.

        That is the last index that all servers have, or a higher one if the log would otherwise
        exceed its size limits.
        """
        limits, too_old = self._limits, last - self._limits.max_entries
        while self._size_samples and self._size_samples[-1][1] - self._size_samples[0][1] >= limits.max_bytes:
            too_old = max(too_old, self._size_samples.popleft()[0])
        return max(self.min_match_index() or 0, too_old)


class WitnessCallRouter:
    """Serves the peer calls that a witness receives, and sends its own calls to the leader.

    Calls that need a database are refused with NotLeader.
    """

    def __init__(self, raft: RawNode, transport: PeerTransport) -> None:
        self._raft = raft
        self._transport = transport
        self._handlers: dict[str, Callable[[bytes], Awaitable[bytes]]] = {}

    def register(self, method: str, handler: Callable[[bytes], Awaitable[bytes]]) -> None:
        """Register ``handler`` for the peer call named ``method``."""
        self._handlers[method] = handler

    def serve(self, from_id: int, method: str, payload: bytes) -> PeerCallResult:
        """Serve a call from another member. Raises NotLeader if the call is not registered."""
        del from_id
        handler = self._handlers.get(method)
        if handler is None:
            raise NotLeader
        return _call(handler, payload)

    async def call_leader(self, method: str, payload: bytes, timeout_s: float) -> bytes:
        """Send a call to the leader once. Raises NoLeader unless another member leads."""
        leader_id = self._raft.leader_id
        if leader_id in (0, self._raft.id):
            raise NoLeader
        return await self._transport.call(leader_id, method, payload, timeout_s)


async def _call(handler: Callable[[bytes], Awaitable[bytes]], payload: bytes) -> bytes:
    # The handler starts only here, so closing this coroutine before it runs leaves nothing open.
    return await handler(payload)


async def open_witness_log(
    datadir: DataDir, seams: WitnessSeams, limits: LogStorageLimits, log_worker: Worker
) -> tuple[LogManifest, RaftStorage]:
    """Open a witness's Raft log and its manifest, the file that records where the log starts; return both.

    Raises StartRefused, CorruptFile, NewerFormat or DiskFailed.
    """
    manifest = manifests.load(seams.disk, datadir.path)
    if manifest is None:
        raise StartRefused(
            reason=f"the data directory {datadir.path} is damaged: it has an identity file but no manifest. Remove "
            "this witness from the cluster, empty the directory and join again"
        )
    limits = replace(limits, reserve_bytes=min(limits.reserve_bytes, _RESERVE_BYTES_MAX))

    return manifest, await log_worker.run(
        lambda: RaftStorage.open(seams.disk, datadir.raft_path, manifest, limits, create=False)
    )


class Witness:
    """A running witness: a member that votes and stores the log, but has no databases.

    Event loop only.

    Call ``run`` only once. The class itself implements all interfaces through which the
    ``RaftDriver`` delivers its outputs. That takes little code, because committed entries and
    snapshots change only the member list, and a witness has no clients.
    """

    def __init__(
        self,
        datadir: DataDir,
        seams: WitnessSeams,
        settings: WitnessSettings,
        log_worker: Worker,
        manifest: LogManifest,
        storage: RaftStorage,
    ) -> None:
        assert datadir.identity is not None
        self.member_id, self.cluster_id = datadir.identity.member_id, datadir.identity.cluster_id
        self._settings, self.storage = settings, storage
        self.log_start = manifest.index  # the log is trimmed up to this index
        catalog = catalogs.decode(manifest.payload, f"{datadir.path}/{MANIFEST_FILE}")
        self.history = CatalogHistory(CatalogVersion(manifest.index, manifest.conf_state, catalog))
        self.retention = WitnessRetention(settings.log_limits)
        self.retention.estimate_initial_log_size(storage)
        self.applied = AppliedIndex(manifest.index)
        self.own_proposals: deque[tuple[int, int, HostedDatabase]] = deque()  # always empty
        self.is_installing = False  # whether a received snapshot is being installed
        self.ready = asyncio.Event()  # set once there is a leader and this member is a voter
        self.removed = asyncio.Event()  # set when this member is removed from the cluster
        self._queue: asyncio.Queue[Sequence[Entry]] = asyncio.Queue()
        self._trim_lock = asyncio.Lock()  # serializes trimming and snapshot installation
        self._logged_leader_id = 0
        # Whether this witness retains every entry that any server lacks; None if unknown. While it
        # does not, the cluster cannot survive the loss of the server that has those entries.
        self.covers_servers: bool | None = None
        self._reported_covers: bool | None = None  # the value last sent to the leader
        self._logged_covers: bool | None = True  # the value last logged
        self._connected: frozenset[int] = frozenset()
        self._polls_left = 0
        self._env = ReplicaEnv(
            member_id=self.member_id,
            directory=datadir.path,
            limits=settings.limits,
            clock=seams.clock,
            random=seams.random,
            disk=seams.disk,
            file_disk=seams.disk,
            workers=seams.workers,
            file_worker=FileWorker(seams.workers.create_worker("files"), datadir.path),
            log_worker=log_worker,
            log_info=settings.report,
            log_warning=settings.warn,
            applied=self.applied,
            history=self.history,
        )
        self._connect(seams.network)

    def _connect(self, network: Network) -> None:
        env, settings = self._env, self._settings
        self._log_preallocator = LogPreallocator(env, self.storage)
        log = ReplicaLogReader(self.storage, _no_snapshot)
        self.raft = raft = RawNode(raft_config(env, log, self._log_preallocator, is_witness=True))
        self.driver = RaftDriver(env, raft, self.storage)
        interval_s = env.limits.tick_interval_s
        self._ticker = RaftTicker(self.driver, env.clock, interval_s, env.tasks, self._on_tick)
        self._unreachable_peers = UnreachablePeers(env)
        self._peer_events = PeerEventHandler(env, self.driver, self._unreachable_peers, settings.extra_peer_urls)
        identity = PeerIdentity(self.cluster_id, self.member_id, settings.product_version, settings.peer_urls)
        self.transport = PeerTransport(
            network,
            identity,
            settings.secret,
            env.clock,
            env.random,
            TransportLimits(),
            self._peer_events,
            listen_addresses=settings.listen_addresses,
        )
        self._peer_latency = PeerLatencyMonitor(env, raft, self.transport)
        self._diagnosis = SelfDiagnosis(env, self.driver, self.transport, self.space_report)
        self.calls = WitnessCallRouter(raft, self.transport)
        self.calls.register(SPACE_REPORT_CALL, self._serve_space)
        self.calls.register(LINK_PROBE_CALL, self._diagnosis.serve_link_probe)
        self.peer_view = PeerView(env, raft, self.transport, self._unreachable_peers)
        self.peer_url_publisher = PeerUrlPublisher(env, settings.peer_urls, self.peer_view, self.calls)
        self._unreachable_peers.unpublished_urls = self.peer_url_publisher.unpublished_urls
        self._address_lookup = PeerAddressDiscovery(env, self.transport, self.calls)
        self.driver.set_components(self.transport, self, self, self, self, self)
        self._peer_events.set_components(self.transport, self.calls, self, self.removed.set)
        self._peer_events.members_changed()

    # --- lifecycle --------------------------------------------------------------------------------
    async def run(self, listening: Callable[[], None] | None = None) -> None:
        """Run the witness until it is cancelled or a fatal error occurs, which is then raised.

        ``listening`` is called once peers can connect.
        """
        try:
            async with asyncio.TaskGroup() as tasks:
                self._env.tasks.bind_task_group(tasks)
                for work in (
                    self._apply_all(),
                    self.transport.run(listening),
                    self._address_lookup.run(),
                    self._ticker.run(),
                    self._maintain_log(),
                    self._env.tasks.wait_for_failure(),
                ):
                    tasks.create_task(work)
                self.driver.schedule_outputs()
        except BaseExceptionGroup as group:
            raise group.exceptions[0] from None  # pragma: no cover - disk error
        finally:
            self._env.tasks.unbind_task_group()
            self.driver.stop()

    async def close(self) -> None:
        """Close the log and the threads. Call this after ``run`` has ended."""
        await self._env.log_worker.run(self.storage.close)
        self._env.log_worker.close()
        self._env.file_worker.close()

    def _on_tick(self, _late: bool, postponed_s: float) -> None:
        self._unreachable_peers.warn_if_overdue()
        self._peer_latency.adapt_if_due(postponed_s)
        self._log_preallocator.allocate_if_needed()
        self._diagnosis.on_tick(postponed_s)

    # --- status -----------------------------------------------------------------------------------
    @property
    def is_voter(self) -> bool:
        """Whether this witness is a voter in its current configuration."""
        return self.raft.is_promotable()

    @property
    def is_leader(self) -> bool:
        """Whether this witness is the leader.

        A witness leads only until a server has caught up and can take over.
        """
        return self.raft.role is Role.LEADER  # pragma: no cover - tested on real servers

    def space_report(self) -> SpaceReport:
        """Measure and return this witness's free disk space. Raises DiskFailed."""
        owed_bytes = self.storage.bytes_to_preallocate
        return SpaceReport.measure(self._env.disk, self._env.directory, owed_bytes, self.applied.index)

    async def _serve_space(self, _payload: bytes) -> bytes:
        return bytes(msgpack.packb([*self.space_report(), self._env.catch_up.rows_for_leader()]))

    # --- the driver's ports -----------------------------------------------------------------------
    def react_to_role_change(self) -> None:
        """Set ``ready`` once there is a leader, and log each change of leader."""
        leader_id = self.raft.leader_id
        if leader_id and self.is_voter:
            self.ready.set()
        if leader_id == self._logged_leader_id:
            return
        self._logged_leader_id = leader_id
        leader = f"{leader_id:x}" if leader_id else "none"
        self._env.log_info("raft", {"term": self.raft.term, "leader": leader})
        if leader_id == self.member_id:
            self._env.log_info("this witness is the leader until a server has caught up from its log", {})

    def on_read_confirmed(self, context: bytes, index: int) -> None:
        """Do nothing: a witness serves no reads."""

    def send(self, message: Message) -> None:
        """Raise AssertionError: a witness never provides a snapshot, so none can be sent."""
        raise AssertionError(message)  # pragma: no cover - defensive

    def can_install_snapshot(self, snapshot: Snapshot | None) -> bool:
        """Return whether a Raft snapshot is one that a witness can install.

        A witness stores no databases. Its snapshot has no files, and carries the member list in the
        message itself.
        """
        return snapshot is not None and bool(snapshot.data)

    def apply_own_proposals(self, term: int, index: int) -> None:
        """Do nothing: a witness has no databases, so it never executes writes of its own."""

    def submit(self, entries: Sequence[Entry]) -> None:
        """Queue committed entries for applying. The Raft core limits how many are outstanding."""
        self._queue.put_nowait(entries)

    # --- committed entries --------------------------------------------------------------------
    async def _apply_all(self) -> None:
        while True:
            entries = await self._queue.get()
            async with self.applied.lock:
                for entry in entries:
                    if entry.index <= self.applied.index:  # pragma: no cover - concurrent snapshot
                        continue  # a snapshot that was installed meanwhile covers it
                    if entry.kind is not EntryKind.NORMAL:
                        await self.driver.persist_commit_index_retrying(entry.index)
                        self._change_members(entry)
                    self.applied.advance(entry.index)
            self.driver.report_applied(entries)

    def _change_members(self, entry: Entry) -> None:
        """Apply a committed membership change to the Raft core, the member list and the peer connections."""
        change = decode_conf_change(entry)
        conf_state = self.raft.apply_conf_change(change, index=entry.index)
        catalog = self.history.latest.catalog
        if isinstance(change, ConfChange):  # pragma: no branch - joint consensus
            catalog = apply_member_change(catalog, change, decode_change_context(change.context))
        learners = {*conf_state.learners, *conf_state.learners_next}
        members = tuple(replace(one, is_learner=one.id in learners) for one in catalog.members)
        catalog = replace(catalog, members=members)
        self.history.push(entry.index, conf_state=conf_state, catalog=catalog)
        self._peer_events.members_changed()
        if self.member_id in catalog.removed_member_ids:
            self.removed.set()

    async def install(self, snapshot: Snapshot, leader_id: int) -> None:
        """Restart the log at a received snapshot. The result is durable on return."""
        del leader_id
        async with self._trim_lock, self.applied.lock:
            catalog = catalogs.decode(snapshot.data)
            manifest = LogManifest(1, snapshot.index, snapshot.term, snapshot.conf_state, snapshot.data)
            await retry_while_disk_full(partial(self._store, manifest))
            install = partial(self.storage.install, manifest)
            installed = await retry_while_disk_full(lambda: self._env.log_worker.run(install))
            self._env.file_worker.run(self.storage.publish_install(installed))
            self.history.reset(CatalogVersion(snapshot.index, snapshot.conf_state, catalog))
            self.log_start = snapshot.index
            self.applied.advance(max(snapshot.index, self.applied.index))
            self._peer_events.members_changed()
        self.is_installing = False

    async def _store(self, manifest: LogManifest) -> None:
        disk, folder = self.storage.reserve.disk, self._env.directory
        await self._env.file_worker.run(lambda: manifests.store(disk, folder, manifest))

    # --- trimming the log -------------------------------------------------------------------------
    async def _maintain_log(self) -> None:
        """Periodically fetch the servers' match indexes from the leader, and trim the log.

        Both steps are skipped while the log hardly grows and nothing else has changed.
        """
        while True:
            await asyncio.sleep(_POLL_S)
            grown = self.retention.record_size_and_check_trim_due(self.applied.index, self.storage.bytes_written)
            is_short = self._log_preallocator.lacks_space or self.driver.is_log_full
            is_due = grown or is_short or not (self.covers_servers and self._reported_covers)
            if self._peers_changed_recently() or is_due:
                await self._fetch_match_indexes()
            if is_due:
                with suppress(DiskFull):  # a later attempt trims the log
                    await self._trim(self.retention.trim_index(self.applied.index))
            self._log_coverage()

    def _peers_changed_recently(self) -> bool:
        """Return whether a peer connected or disconnected recently.

        If so, the caller asks the leader again how much of the log each server has. A server may
        have come back with an older copy of its disk. It then needs earlier log entries than
        before.
        """
        connected = self.transport.connected_peers()
        if connected != self._connected:
            self._connected, self._polls_left = connected, _POLLS_AFTER_PEER_CHANGE
        self._polls_left = max(self._polls_left - 1, 0)
        return self._polls_left > 0

    async def _fetch_match_indexes(self) -> None:
        with suppress(DqliteError):  # without a response, only the size limits apply
            # Before the first match indexes arrive, there is no problem to report.
            covers = self.covers_servers if self.retention.has_match_indexes else True
            coverage = COVERAGE_UNKNOWN if covers is None else b"" if covers else COVERAGE_INCOMPLETE
            response = await self.calls.call_leader(MATCH_INDEXES_CALL, coverage, _POLL_S)
            self._reported_covers = covers
            self.retention.update_match_indexes(dict(msgpack.unpackb(response)))

    async def _trim(self, index: int) -> None:
        """Trim the log up to ``index``, but not beyond the applied index.

        The manifest, which records where the log starts, is written first (invariant "manifest
        before trim").
        """
        async with self._trim_lock:
            index = min(index, self.raft.applied)
            if index <= self.log_start:
                return
            version = self.history.version_at(index)
            payload = catalogs.encode(version.catalog)
            term = self.storage.term(index)
            manifest = LogManifest(1, index, term, version.conf_state, payload)
            await self._store(manifest)
            compaction = await self._env.log_worker.run(lambda: self.storage.compact(manifest))
            self._env.file_worker.run(self.storage.publish_compact(compaction))
            self.log_start = index
            self.history.trim(index)

    def _log_coverage(self) -> None:
        """Log a warning if a server may need entries that this witness has already trimmed.

        Another message is logged when the witness again has all entries that the servers lack.
        """
        self.covers_servers = covers = self.retention.covers_servers(self.log_start)
        if not self.retention.has_match_indexes or covers is self._logged_covers:
            return
        self._logged_covers = covers
        if covers:
            self._env.log_info("this witness again has all entries that the servers need", {})
            return
        remedy = "do not stop the leader until the other server has caught up"
        if covers is None:
            event = "a server has not reported its log position; it may need entries that this witness has discarded"
            self._env.log_warning(event, {"remedy": f"make sure that both servers are running, and {remedy}"})
            return
        fields = {
            "lacks_from": self.retention.min_known_match_index() + 1,
            "kept_from": self.log_start + 1,
            "remedy": remedy,
        }
        self._env.log_warning("this witness has discarded entries that a server needs", fields)


def _no_snapshot(_to: int) -> Snapshot:
    """Raise SnapshotTemporarilyUnavailable: only a server can provide a snapshot."""
    raise SnapshotTemporarilyUnavailable
