"""Construction of a replica: recover its data directory, then build and connect its components.

Components are built bottom-up, and each receives the ones that it calls. Results and notifications
flow in the opposite direction, so a few components are connected in a final step.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from dqlite_py.errors import InvariantBroken
from dqlite_py.lib.seams import Clock, Disk, Network, Random, WorkerFactory
from dqlite_py.raft import RawNode, Snapshot
from dqlite_py.replica.apply.applier import EntryApplier
from dqlite_py.replica.apply.checkpoints import Checkpointer
from dqlite_py.replica.apply.space_monitor import SpaceMonitor
from dqlite_py.replica.apply.state_changes import CatalogChangeApplier
from dqlite_py.replica.consensus.cluster_time import ClusterTime
from dqlite_py.replica.consensus.commit_stamps import CommitStamper
from dqlite_py.replica.consensus.driver import RaftDriver
from dqlite_py.replica.consensus.log_preallocator import LogPreallocator
from dqlite_py.replica.consensus.raft_setup import ReplicaLogReader, raft_config
from dqlite_py.replica.consensus.ticker import RaftTicker
from dqlite_py.replica.contract import PrimaryStateMachine, StateMachine
from dqlite_py.replica.copy import page_reuse
from dqlite_py.replica.copy.export import DatabaseExporter
from dqlite_py.replica.copy.repair import FileRepairer, RepairSource
from dqlite_py.replica.copy.scrubber import PageScrubber
from dqlite_py.replica.copy.snapshot_format import SNAPSHOT_OFFER_CALL
from dqlite_py.replica.copy.snapshot_receiver import SnapshotInstaller, SnapshotReceiver
from dqlite_py.replica.copy.snapshot_sender import SnapshotSender
from dqlite_py.replica.copy.snapshot_space import SnapshotSpace
from dqlite_py.replica.core.catalog import PRIMARY_DATABASE, DatabaseRecord
from dqlite_py.replica.core.env import EventLogger, ReplicaEnv
from dqlite_py.replica.core.free_space import SPACE_REPORT_CALL, SpaceReport
from dqlite_py.replica.core.limits import ReplicaLimits
from dqlite_py.replica.core.owned_tasks import FileWorker
from dqlite_py.replica.core.read_index import AppliedIndex, ReadBarrier
from dqlite_py.replica.health.diagnosis import SelfDiagnosis
from dqlite_py.replica.health.handoff import SickLeaderHandoff
from dqlite_py.replica.health.readiness import Readiness
from dqlite_py.replica.journal.datadir import DataDir
from dqlite_py.replica.journal.log_writer import LogStorageLimits
from dqlite_py.replica.members.leader_priority import FITNESS_CALL, HOLD_CALL, PriorityHandoff
from dqlite_py.replica.members.member_calls import MemberIdFactory, MembershipCalls
from dqlite_py.replica.members.membership import MembershipChanger
from dqlite_py.replica.network.addresses import PeerUrlPublisher
from dqlite_py.replica.network.discovery import PeerAddressDiscovery
from dqlite_py.replica.network.links import LINK_PROBE_CALL
from dqlite_py.replica.network.peer_events import PeerEventHandler
from dqlite_py.replica.network.peer_latency import PeerLatencyMonitor
from dqlite_py.replica.network.reachability import PeerView, UnreachablePeers
from dqlite_py.replica.peers.contract import SUPPORTED_VERSIONS, PeerIdentity, TransportLimits, VersionRange
from dqlite_py.replica.peers.transport import PeerTransport
from dqlite_py.replica.sqlite.connections import SQLITE_VERSION
from dqlite_py.replica.sqlite.extensions import NO_EXTENSIONS, Extensions
from dqlite_py.replica.sqlite.supervised_query import StartDeadline, no_deadline
from dqlite_py.replica.startup import RecoveredState, recover_state
from dqlite_py.replica.storage.database_set import DatabaseSeams
from dqlite_py.replica.user_databases import UserDatabases
from dqlite_py.replica.write.leadership import Leadership
from dqlite_py.replica.write.routing import LeaderRouter
from dqlite_py.replica.write.space_ledger import SpaceLedger
from dqlite_py.vfs.files import open_real_file

_CONTEXT_PREFIX_BYTES = 8


def _ignore(_event: str, _fields: dict[str, Any]) -> None:
    """Discard a log event. This is the default logger."""


# Not covered: tested on real servers.
def _no_machine(record: DatabaseRecord) -> StateMachine:  # pragma: no cover
    """Raise InvariantBroken: the default when no state machine is configured for user databases."""
    raise InvariantBroken(detail=f"no state machine is registered for database {record.name}")


@dataclass(frozen=True, slots=True)
class ReplicaSeams:
    """The replaceable interfaces through which a replica uses the clock, threads, disk, network and randomness."""

    clock: Clock
    workers: WorkerFactory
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
    storage_limits: LogStorageLimits = field(default_factory=LogStorageLimits)
    transport_limits: TransportLimits = field(default_factory=TransportLimits)
    report: EventLogger = _ignore
    warn: EventLogger = _ignore  # logs events that need an operator's attention
    machine_for: Callable[[DatabaseRecord], StateMachine] = _no_machine  # for user databases
    product_version: str = ""  # this program's release, reported to peers
    peer_urls: tuple[str, ...] = ()  # the configured URLs; see ``PeerUrlPublisher``
    # Additional URLs at which to dial other members, by member name.
    extra_peer_urls: Mapping[str, Sequence[str]] = field(default_factory=dict)
    peer_versions: VersionRange = SUPPORTED_VERSIONS  # the supported versions of the peer protocol
    former_clusters: frozenset[int] = frozenset()  # see ``PeerIdentity``
    sql_extensions: Extensions = NO_EXTENSIONS
    start_deadline: StartDeadline = no_deadline  # limits the CPU time of integrity checks


async def assemble_replica(
    datadir: DataDir, machine: PrimaryStateMachine, world: ReplicaSeams, settings: ReplicaSettings
) -> ReplicaComponents:
    """Recover the data directory and build all components of a replica, without starting them.

    ``datadir`` must be locked and have an identity. Raises the errors of ``recover_state``.
    """

    def machine_for(record: DatabaseRecord) -> StateMachine:
        return machine if record.name == PRIMARY_DATABASE else settings.machine_for(record)

    log_worker = world.workers.create_worker("raft-log")
    files = FileWorker(world.workers.create_worker("files"), datadir.path)
    file_disk = world.file_disk or world.disk
    seams = DatabaseSeams(
        world.disk,
        file_disk,
        world.workers,
        world.clock,
        machine_for,
        settings.warn,
        world.open_main_file or partial(open_real_file, activity=file_disk.activity),
        settings.sql_extensions,
    )
    recovered = await recover_state(datadir, seams, log_worker, files, settings.limits, settings.storage_limits)
    if recovered.storage.torn_tail_bytes:  # pragma: no cover - torn log write
        # The dropped batch was never acknowledged, but an operator may still want to know.
        settings.report(
            "discarded an incomplete write at the end of the Raft log", {"bytes": recovered.storage.torn_tail_bytes}
        )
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
        file_worker=files,
        log_worker=log_worker,
        log_info=settings.report,
        log_warning=settings.warn,
        applied=AppliedIndex(recovered.manifest.index),
        history=recovered.history,
    )
    return ReplicaComponents(env, datadir, machine, world, settings, recovered)


class ReplicaComponents:
    """All components of one replica, built and connected. ``replica.Replica`` runs them."""

    def __init__(
        self,
        env: ReplicaEnv,
        datadir: DataDir,
        machine: PrimaryStateMachine,
        world: ReplicaSeams,
        settings: ReplicaSettings,
        recovered: RecoveredState,
    ) -> None:
        assert datadir.identity is not None
        self.member_id, self.cluster_id = env.member_id, datadir.identity.cluster_id
        self.env, self.seams, self.settings = env, world, settings
        self.storage, self.databases = recovered.storage, recovered.databases
        self.catalog_history, self.applied = env.history, env.applied
        self.tasks, self.counters = env.tasks, env.counters
        self._build_consensus()
        self._build_network()
        self._build_write_path(machine)
        self._build_apply_path(datadir, recovered.commit_index)
        self._build_copying()
        self._build_periodic_checks()
        self._register_calls()
        self._connect()

    def _build_consensus(self) -> None:
        env, limits = self.env, self.env.limits

        def snapshot(to: int) -> Snapshot:
            return self.snapshot_sender.snapshot_for(to)

        log = ReplicaLogReader(self.storage, snapshot)
        self._log_preallocator = LogPreallocator(env, self.storage)
        self.raft = RawNode(raft_config(env, log, self._log_preallocator))
        self.raft.needs_snapshot = self.databases.discarded_for is not None
        self.driver = RaftDriver(env, self.raft, self.storage)
        self.read_barrier = ReadBarrier(
            env.clock,
            prefix=env.random.randbytes(_CONTEXT_PREFIX_BYTES),
            timeout_s=limits.request_timeout_s,
            max_waiting=limits.max_waiting_reads,
            begin=self.driver.begin_read_round,
            when_applied=self.applied.call_when_applied,
        )

    def _build_network(self) -> None:
        env, settings, raft = self.env, self.settings, self.raft
        self.unreachable_peers = UnreachablePeers(env)
        self.peer_events = PeerEventHandler(env, self.driver, self.unreachable_peers, settings.extra_peer_urls)
        identity = PeerIdentity(
            self.cluster_id,
            self.member_id,
            settings.product_version,
            settings.peer_urls,
            settings.peer_versions,
            former_cluster_ids=settings.former_clusters,
            sqlite_version=SQLITE_VERSION,
            sql_extensions=settings.sql_extensions.versions,
            leader_priority=env.limits.leader_priority,
        )
        self.transport = transport = PeerTransport(
            self.seams.network,
            identity,
            settings.secret,
            env.clock,
            env.random,
            settings.transport_limits,
            self.peer_events,
            listen_addresses=settings.listen_addresses,
        )
        self.peer_latency = PeerLatencyMonitor(env, raft, transport)
        self.cluster_time = ClusterTime(env, transport)
        self.peer_view = PeerView(env, raft, transport, self.unreachable_peers)

    def _build_write_path(self, machine: PrimaryStateMachine) -> None:
        env, raft, driver, transport = self.env, self.raft, self.driver, self.transport
        self.space_ledger = SpaceLedger(partial(self._disks_full, machine), env.clock.now_s)
        self.stamper = driver.stamper = CommitStamper(self.cluster_time.read, self.catalog_history.latest)
        self.leadership = leadership = Leadership(env, driver, self.databases, self.read_barrier, self.space_ledger)
        self.router = LeaderRouter(env, leadership, driver, transport, machine, self.read_barrier)
        self.membership = MembershipChanger(env, raft, driver, leadership, transport)
        leadership.add_listener(self.membership)
        self._priority_handoff = PriorityHandoff(
            env, raft, transport, leadership, self.membership, self._why_unfit_to_lead
        )
        self.member_calls = MembershipCalls(
            env, self.router, self.membership, self._priority_handoff, self.settings.make_member_id
        )

    def _build_apply_path(self, datadir: DataDir, commit: int) -> None:
        env, raft, databases = self.env, self.raft, self.databases
        self.state_changes = CatalogChangeApplier(env, raft, databases, self.storage, datadir, commit)
        self.applier = EntryApplier(env, databases, self.state_changes, raft, self.storage)
        self.checkpointer = Checkpointer(env, databases, self.state_changes, self.leadership, self.driver)
        self.space_monitor = SpaceMonitor(
            env, raft, self.transport, self.space_ledger, self.measure_space, self.checkpointer, self._waits_for_space
        )

    def _build_copying(self) -> None:
        env, storage, databases = self.env, self.storage, self.databases
        driver, transport, membership = self.driver, self.transport, self.membership
        changes, checkpointer, leadership = self.state_changes, self.checkpointer, self.leadership
        self.exporter = DatabaseExporter(env, databases, storage, checkpointer)
        self.snapshot_sender = SnapshotSender(env, databases, checkpointer, driver, transport, membership)
        self._snapshot_space = SnapshotSpace(
            env, self.raft, transport, databases, checkpointer, leadership, self.settings.storage_limits
        )
        self.snapshot_receiver = SnapshotReceiver(env, databases, self._snapshot_space)
        self.installer = SnapshotInstaller(
            env, self.snapshot_receiver, databases, checkpointer, self.applier, changes, leadership
        )
        self.repairer = FileRepairer(
            env, databases, self.applier, checkpointer, membership, driver, transport, self._snapshot_space
        )
        self.repair_source = RepairSource(env, databases, self.exporter)
        self.scrubber = PageScrubber(env, databases, changes, checkpointer, self.settings.start_deadline)
        self.user_databases = UserDatabases(env, databases, leadership, driver, self.router, self.exporter)

    def _build_periodic_checks(self) -> None:
        env, membership, leadership = self.env, self.membership, self.leadership
        self.peer_url_publisher = PeerUrlPublisher(env, self.settings.peer_urls, self.peer_view, self.router)
        self.unreachable_peers.unpublished_urls = self.peer_url_publisher.unpublished_urls
        self.address_lookup = PeerAddressDiscovery(env, self.transport, self.router)
        self._applied_by_second = deque([0], maxlen=self.env.limits.entry_cache_age_s)
        self._second = -1  # of the last tick, on the monotonic clock
        self.diagnosis = diagnosis = SelfDiagnosis(env, self.driver, self.transport, self.measure_space)
        self.readiness = Readiness(env, self.driver, self.transport, self.databases, diagnosis)
        self._sick_leader_handoff = SickLeaderHandoff(
            env,
            self.driver,
            self.checkpointer,
            self.databases,
            membership,
            self.space_monitor,
            diagnosis,
            leadership,
            self.snapshot_sender,
        )
        interval_s = env.limits.tick_interval_s
        self.ticker = RaftTicker(self.driver, env.clock, interval_s, env.tasks, self._on_tick)

    def _register_calls(self) -> None:
        register = self.router.register
        register("log.held", self.membership.serve_match_indexes)
        register(SPACE_REPORT_CALL, self.space_monitor.serve_space_report)
        register(LINK_PROBE_CALL, self.diagnosis.serve_link_probe)
        register(FITNESS_CALL, self._priority_handoff.serve_fitness)
        register(HOLD_CALL, self._priority_handoff.serve_hold)
        register(SNAPSHOT_OFFER_CALL, self._snapshot_space.serve_offer)
        register("snapshot.begin", self.snapshot_receiver.serve_begin)
        register("snapshot.chunk", self.snapshot_receiver.serve_chunk)
        register(page_reuse.PAGE_DIGESTS_CALL, self.snapshot_receiver.serve_reuse_matching_pages)
        register("snapshot.finish", self.snapshot_receiver.serve_finish)
        register("copy.begin", self.repair_source.serve_begin)
        register("copy.piece", self.repair_source.serve_chunk)

    def _connect(self) -> None:
        """Finish wiring the components: pass each one the later-built components that it must notify."""
        self.databases.try_repair = self.tasks.try_repair = self.repairer.try_repair
        self.databases.fail = self.tasks.abort
        self.driver.set_components(
            self.transport, self.applier, self.leadership, self.read_barrier, self.snapshot_sender, self.installer
        )
        self.applier.set_components(self.driver, self.leadership, self.checkpointer)
        self.state_changes.set_components(
            self.leadership,
            self.membership,
            self.peer_events,
            on_dropped=self.checkpointer.on_database_dropped,
            snapshot_floor=lambda: self.snapshot_sender.retention_index,
            learner_floor=lambda: self.snapshot_sender.learner_retention_index,
            discard_snapshot=self.snapshot_receiver.discard_if_obsolete,
        )
        self.peer_events.set_components(
            self.transport, self.router, self.snapshot_receiver, self.state_changes.self_removed.set
        )
        self.peer_events.members_changed()

    def _on_tick(self, late: bool, postponed_s: float) -> None:
        if late and self.leadership.is_serving:  # pragma: no cover - stalled event loop
            self.counters.ticks_late += 1
        self.read_barrier.check_timeouts()
        self.router.forwarder.release_overdue()
        self.unreachable_peers.warn_if_overdue()
        self.peer_latency.adapt_if_due(postponed_s)
        if self.leadership.term:  # only a leader queues requests
            self.leadership.on_tick()
        self.space_monitor.poll_if_due()
        self._log_preallocator.allocate_if_needed()
        self.diagnosis.on_tick(postponed_s)
        self.readiness.on_tick()
        self._sick_leader_handoff.transfer_if_sick()
        if not late:  # otherwise responses may have arrived that are not read yet
            self.router.abandon_calls_to_former_leaders()
        self._priority_handoff.poll_if_due()
        if (second := int(self.env.clock.now_s())) != self._second:
            self._second = second
            self.stamper.read_cluster_time()
            self._applied_by_second.append(self.env.applied.index)
            self.storage.evict_cached(self._applied_by_second[0])

    def _why_unfit_to_lead(self) -> str:
        """Return the local problem that would make this member a poor leader, or an empty string."""
        space = self.measure_space()
        if self.driver.is_log_full or self.checkpointer.lacks_space or space.available_bytes < space.floors.sql_bytes:
            return "its disk is nearly full"
        if any(hosted.damage.page_numbers for hosted in self.databases.hosted):
            return "it has a damaged database file"
        if self.peer_latency.is_overloaded:
            return "it is overloaded"
        return "it is unhealthy" if self.diagnosis.reasons else ""

    def _waits_for_space(self) -> bool:
        """Return whether a full disk keeps this member from storing or applying entries."""
        are_wals_stuck = self.checkpointer.lacks_space and not self.databases.wal_capacity.is_set()
        return self.driver.is_log_full or are_wals_stuck or self.databases.operations_waiting_for_space > 0

    def measure_space(self) -> SpaceReport:
        """Return this member's free-space report. Raises DiskFailed."""
        env = self.env
        owed_bytes = self.storage.bytes_to_preallocate + sum(
            hosted.db.disk_bytes_for_checkpoint
            for hosted in self.databases.hosted
            if hosted.is_open and hosted.damage.unusable_file_error is None
        )
        return SpaceReport.measure(env.disk, env.directory, owed_bytes, env.applied.index)

    def _disks_full(self, machine: PrimaryStateMachine, member_ids: frozenset[int]) -> None:
        machine.set_disk_full_members(member_ids)
        self.space_monitor.broadcast_alarms()
