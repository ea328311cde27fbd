"""Construction of a replica: recover its data directory, then build and connect its components.

Components are built bottom-up, and each receives the ones that it calls. Results and notifications
flow in the opposite direction, so a few components are connected in a final step.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import field
from functools import partial
from typing import Any

from dqlite_py.errors import InvariantBroken
from dqlite_py.journal.datadir import DataDir
from dqlite_py.journal.log_writer import StorageLimits
from dqlite_py.peers.contract import SPOKEN, PeerIdentity, TransportLimits, Versions
from dqlite_py.peers.transport import PeerTransport
from dqlite_py.raft import RawNode, Snapshot
from dqlite_py.records import dataclass
from dqlite_py.replica import own_pages
from dqlite_py.replica.addresses import OwnAddresses, Whereabouts
from dqlite_py.replica.applier import Applier
from dqlite_py.replica.catalog import PRIMARY, DatabaseRecord
from dqlite_py.replica.catch_up import CatchUps
from dqlite_py.replica.checkpoints import Checkpointer
from dqlite_py.replica.cluster_time import ClusterTime
from dqlite_py.replica.contract import Machine, RoutedMachine
from dqlite_py.replica.databases import DatabaseSeams
from dqlite_py.replica.directory import Directory
from dqlite_py.replica.distances import Distances
from dqlite_py.replica.driver import Driver
from dqlite_py.replica.env import EventLogger, ReplicaEnv
from dqlite_py.replica.export import Exporter
from dqlite_py.replica.handoffs import FullLeader, StandingDisk, UnansweredLeader
from dqlite_py.replica.healing import CopiesForMembers, Healer
from dqlite_py.replica.leadership import Leadership
from dqlite_py.replica.limits import ReplicaLimits
from dqlite_py.replica.log_preallocator import NextSegment
from dqlite_py.replica.member_calls import MemberCalls, MemberIdFactory
from dqlite_py.replica.membership import Membership
from dqlite_py.replica.owned_tasks import FileWorker
from dqlite_py.replica.page_checks import PageChecks
from dqlite_py.replica.peer_port import PeerPort
from dqlite_py.replica.raft_setup import LogView, core_config
from dqlite_py.replica.reachability import Absences, Neighbours
from dqlite_py.replica.read_index import AppliedIndex, ReadBarrier
from dqlite_py.replica.routing import Router
from dqlite_py.replica.snapshot_receiver import Installer, SnapshotSink
from dqlite_py.replica.snapshots import SnapshotSource
from dqlite_py.replica.space import REPORT_CALL, SpaceReport
from dqlite_py.replica.space_ledger import SpaceLedger
from dqlite_py.replica.space_monitor import SpaceMonitor
from dqlite_py.replica.stamps import Stamper
from dqlite_py.replica.startup import Started, start
from dqlite_py.replica.state_changes import StateChanges
from dqlite_py.replica.ticks import Ticks
from dqlite_py.seams import Clock, Disk, Network, Random, Workers
from dqlite_py.sqlite.connections import SQLITE_VERSION

_CONTEXT_PREFIX_BYTES = 8


def _ignore(_event: str, _fields: dict[str, Any]) -> None:
    """Discard a log event. This is the default logger."""


def _no_machine(record: DatabaseRecord) -> Machine:  # pragma: no cover - tested on real servers
    """Raise InvariantBroken: the default when no state machine is configured for user databases."""
    raise InvariantBroken(detail=f"nothing here knows what to do with database {record.name}")


@dataclass(frozen=True, slots=True)
class World:
    """The seams through which a replica reaches clock, threads, disk, network and randomness."""

    clock: Clock
    workers: Workers
    disk: Disk
    network: Network
    random: Random
    file_disk: Disk | None = None  # holds SQLite's files in simulations; defaults to ``disk``
    open_main_file: Callable[..., Any] | None = None


@dataclass(frozen=True, slots=True)
class ReplicaSettings:
    """The configuration of one replica: its secret, addresses, limits and loggers."""

    secret: bytes
    listen_addresses: tuple[str, ...]
    make_member_id: MemberIdFactory
    limits: ReplicaLimits = field(default_factory=ReplicaLimits)
    storage_limits: StorageLimits = field(default_factory=StorageLimits)
    transport_limits: TransportLimits = field(default_factory=TransportLimits)
    report: EventLogger = _ignore
    warn: EventLogger = _ignore  # logs events that need an operator's attention
    machine_for: Callable[[DatabaseRecord], Machine] = _no_machine  # for user databases
    product: str = ""  # this program's release, reported to peers
    peer_urls: tuple[str, ...] = ()  # the configured URLs; see ``PeerUrlPublisher``
    # Additional URLs at which to dial other members, by member name.
    found_at: Mapping[str, Sequence[str]] = field(default_factory=dict)
    peer_versions: Versions = SPOKEN  # the supported versions of the peer protocol
    former_clusters: frozenset[int] = frozenset()  # see ``PeerIdentity``


async def assemble(
    datadir: DataDir, machine: RoutedMachine, world: World, settings: ReplicaSettings
) -> Parts:
    """Recover the data directory and build all components of a replica, without starting them.

    ``datadir`` must be locked and have an identity. Raises the errors of ``recover_state``.
    """

    def machine_for(record: DatabaseRecord) -> Machine:
        return machine if record.name == PRIMARY else settings.machine_for(record)

    log_worker = world.workers.serial("raft-log")
    files = FileWorker(world.workers.serial("files"), datadir.path)
    file_disk = world.file_disk or world.disk
    seams = DatabaseSeams(
        world.disk,
        file_disk,
        world.workers,
        world.clock,
        machine_for,
        settings.warn,
        world.open_main_file,
    )
    started = await start(
        datadir, seams, log_worker, files, settings.limits, settings.storage_limits
    )
    if started.storage.torn_bytes:  # pragma: no cover - torn log write
        # The dropped batch was never acknowledged, but an operator may still want to know.
        settings.report("torn tail of the log dropped", {"bytes": started.storage.torn_bytes})
    assert datadir.identity is not None
    env = ReplicaEnv(
        member_id=datadir.identity.member_id,
        directory=datadir.path,
        limits=settings.limits,
        clock=world.clock,
        random=world.random,
        disk=world.disk,
        file_disk=file_disk,
        workers=world.workers,
        files=files,
        log_worker=log_worker,
        report=settings.report,
        warn=settings.warn,
        applied=AppliedIndex(started.manifest.index),
        history=started.history,
    )
    return Parts(env, datadir, machine, world, settings, started)


class Parts:
    """All components of one replica, built and connected. ``replica.Replica`` runs them."""

    def __init__(
        self,
        env: ReplicaEnv,
        datadir: DataDir,
        machine: RoutedMachine,
        world: World,
        settings: ReplicaSettings,
        started: Started,
    ) -> None:
        assert datadir.identity is not None
        self.member_id, self.cluster_id = env.member_id, datadir.identity.cluster_id
        self.env, self.world, self.settings = env, world, settings
        self.storage, self.databases = started.storage, started.databases
        self.history, self.applied = env.history, env.applied
        self.tasks, self.counters = env.tasks, env.counters
        self._build_consensus()
        self._build_network()
        self._build_write_path(machine)
        self._build_apply_path(datadir, started.commit)
        self._build_copying()
        self._build_periodic_checks()
        self._register_calls()
        self._connect()

    def _build_consensus(self) -> None:
        env, limits = self.env, self.env.limits

        def snapshot(to: int) -> Snapshot:
            return self.snapshots.current(to)

        log = LogView(self.storage, snapshot)
        self.raw = RawNode(core_config(env, log))
        self.driver = Driver(env, self.raw, self.storage)
        self.barrier = ReadBarrier(
            env.clock,
            prefix=env.random.randbytes(_CONTEXT_PREFIX_BYTES),
            timeout_s=limits.request_timeout_s,
            most_waiting=limits.reads_waiting_max,
            begin=self.driver.begin_read_round,
            when_applied=self.applied.when,
        )

    def _build_network(self) -> None:
        env, settings, raw = self.env, self.settings, self.raw
        self.absences = Absences(env)
        self.peers = PeerPort(env, raw, self.driver, self.absences, settings.found_at)
        identity = PeerIdentity(
            self.cluster_id,
            self.member_id,
            settings.product,
            settings.peer_urls,
            settings.peer_versions,
            former_clusters=settings.former_clusters,
            sqlite=SQLITE_VERSION,
        )
        self.transport = transport = PeerTransport(
            self.world.network,
            identity,
            settings.secret,
            env.clock,
            env.random,
            settings.transport_limits,
            self.peers,
            listen_addresses=settings.listen_addresses,
        )
        self.distances = Distances(env, raw, transport)
        self.cluster_time = ClusterTime(env, transport)
        self.neighbours = Neighbours(env, raw, transport, self.absences, settings.peer_versions)

    def _build_write_path(self, machine: RoutedMachine) -> None:
        env, raw, driver, transport = self.env, self.raw, self.driver, self.transport
        self.ledger = SpaceLedger(partial(self._disks_full, machine), env.clock.now_s)
        self.stamper = driver.stamper = Stamper(
            self.cluster_time.read, env.limits.deltas_after_s, self.history.latest
        )
        self.leadership = leadership = Leadership(
            env, raw, driver, self.databases, self.barrier, self.neighbours, self.ledger
        )
        self.router = Router(env, raw, leadership, driver, transport, machine, self.barrier)
        self.membership = Membership(env, raw, driver, leadership, transport)
        leadership.add_listener(self.membership)
        self.member_calls = MemberCalls(
            env, self.router, self.membership, self.settings.make_member_id
        )

    def _build_apply_path(self, datadir: DataDir, commit: int) -> None:
        env, raw, databases = self.env, self.raw, self.databases
        self.changes = StateChanges(env, raw, databases, self.storage, datadir, commit)
        self.applier = Applier(env, databases, self.changes, raw, self.storage)
        self.checkpointer = Checkpointer(env, databases, self.changes, self.leadership, self.driver)
        self.space = SpaceMonitor(
            env, raw, self.transport, self.ledger, self.measure_space, self.checkpointer
        )

    def _build_copying(self) -> None:
        env, raw, storage, databases = self.env, self.raw, self.storage, self.databases
        driver, transport, membership = self.driver, self.transport, self.membership
        changes, checkpointer, leadership = self.changes, self.checkpointer, self.leadership
        self.exporter = Exporter(env, databases, storage, checkpointer)
        catch_ups = CatchUps(raw, transport, env.clock)
        self.snapshots = SnapshotSource(
            env, databases, checkpointer, storage, driver, transport, membership, catch_ups
        )
        self.sink = SnapshotSink(env, databases)
        self.installer = Installer(
            env, self.sink, databases, checkpointer, self.applier, changes, leadership
        )
        self.healer = Healer(
            env,
            raw,
            storage,
            databases,
            self.applier,
            changes,
            checkpointer,
            leadership,
            membership,
            driver,
            transport,
        )
        self.copies = CopiesForMembers(env, databases, self.exporter)
        self.page_checks = PageChecks(env, databases, changes, checkpointer)
        self.user_databases = Directory(
            env, raw, databases, leadership, driver, self.router, storage, self.exporter
        )

    def _build_periodic_checks(self) -> None:
        env, raw, membership = self.env, self.raw, self.membership
        self.addresses = OwnAddresses(env, self.settings.peer_urls, self.neighbours, self.router)
        self.whereabouts = Whereabouts(self.transport, self.router)
        self._unanswered = UnansweredLeader(env, self.neighbours, self.leadership, membership)
        self._next_segment = NextSegment(env, self.storage)
        self._standing_disk = StandingDisk(env, raw, self.databases.room, membership)
        self._full_leader = FullLeader(
            env, raw, self.driver, self.checkpointer, self.databases, membership, self.space.reports
        )
        interval_s = env.limits.tick_interval_s
        self.ticks = Ticks(self.driver, env.clock, interval_s, env.tasks, self._each_tick)

    def _register_calls(self) -> None:
        register = self.router.register
        register("log.held", self.membership.serve_held)
        register(REPORT_CALL, self.space.serve)
        register("snapshot.begin", self.sink.begin)
        register("snapshot.chunk", self.sink.chunk)
        register(own_pages.CALL, self.sink.own)
        register("snapshot.finish", self.sink.finish)
        register("copy.begin", self.copies.begin)
        register("copy.piece", self.copies.piece)

    def _connect(self) -> None:
        """Give each component the receivers of its outputs that were built after it."""
        self.databases.heals = self.tasks.heals = self.healer.found
        self.driver.connect(
            self.transport,
            self.applier,
            self.leadership,
            self.barrier,
            self.snapshots,
            self.installer,
        )
        self.applier.connect(self.driver, self.leadership, self.checkpointer)
        self.changes.connect(
            self.leadership,
            self.membership,
            self.peers,
            on_dropped=self.checkpointer.dropped,
            snapshot_floor=lambda: self.snapshots.floor,
            discard_snapshot=self.sink.forget,
        )
        self.peers.connect(self.transport, self.router, self.sink, self.changes.removed_here.set)
        self.peers.members_changed()

    def _each_tick(self, late: bool) -> None:
        if late and self.leadership.serving:  # pragma: no cover - stalled event loop
            self.counters.ticks_late += 1
        self.barrier.check()
        self.absences.check()
        self.distances.check()
        self.stamper.read_time()
        self._unanswered.check()
        self.leadership.expire()
        self.space.check()
        self._next_segment.check()
        self._standing_disk.check()
        self._full_leader.check()

    def measure_space(self) -> SpaceReport:
        """Return this member's free-space report. Raises DiskFailed."""
        env = self.env
        owed_bytes = self.storage.unallocated_bytes + sum(
            hosted.db.checkpoint_bytes for hosted in self.databases.hosted if hosted.sql_open
        )
        return SpaceReport.measure(env.disk, env.directory, owed_bytes, env.applied.index)

    def _disks_full(self, machine: RoutedMachine, member_ids: frozenset[int]) -> None:
        machine.disks_full(member_ids)
        self.space.announce()
