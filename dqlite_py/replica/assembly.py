"""From a data directory to the parts of a replica, each with what it needs.

A write goes from `Router` to `Leadership` with its pipelines, to `Driver` and `Applier`. What comes
back (answers, news of what is applied) goes the other way, so those two are connected at the end.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import field
from functools import partial
from typing import Any

from dqlite_py.errors import InvariantBroken
from dqlite_py.journal.datadir import (
    EXPORT_DIRECTORY,
    REPAIR_DIRECTORY,
    STAGING_DIRECTORY,
    DataDir,
)
from dqlite_py.journal.log_writer import StorageLimits
from dqlite_py.peers.contract import SPOKEN, PeerIdentity, TransportLimits, Versions
from dqlite_py.peers.transport import PeerTransport
from dqlite_py.raft import RawNode, Snapshot
from dqlite_py.records import dataclass
from dqlite_py.replica.applier import Applier
from dqlite_py.replica.catalog import (
    PRIMARY,
    DatabaseRecord,
)
from dqlite_py.replica.catch_up import CatchUps
from dqlite_py.replica.checkpoints import Checkpointer
from dqlite_py.replica.cluster_time import ClusterTime, Reading
from dqlite_py.replica.contract import Machine, RoutedMachine
from dqlite_py.replica.counters import ReplicaCounters
from dqlite_py.replica.databases import DatabaseSeams
from dqlite_py.replica.distances import Distances
from dqlite_py.replica.driver import Driver
from dqlite_py.replica.export import Exporter
from dqlite_py.replica.healing import CopiesForMembers, Healer
from dqlite_py.replica.leadership import Leadership
from dqlite_py.replica.limits import ReplicaLimits
from dqlite_py.replica.membership import Membership
from dqlite_py.replica.owned_tasks import FileWorker, OwnedTasks
from dqlite_py.replica.page_checks import PageChecks
from dqlite_py.replica.peer_port import PeerPort
from dqlite_py.replica.raft_setup import LogView, core_config
from dqlite_py.replica.reachability import Absences, Neighbours
from dqlite_py.replica.read_index import AppliedIndex, ReadBarrier
from dqlite_py.replica.routing import Router
from dqlite_py.replica.snapshot_receiver import Installer, SnapshotSink
from dqlite_py.replica.snapshots import SnapshotSource
from dqlite_py.replica.space import SpaceReport
from dqlite_py.replica.space_ledger import SpaceLedger
from dqlite_py.replica.space_monitor import SpaceMonitor
from dqlite_py.replica.stamps import Stamper
from dqlite_py.replica.startup import Started, start
from dqlite_py.replica.state_changes import StateChanges
from dqlite_py.seams import Clock, Disk, Network, Random, Worker, Workers
from dqlite_py.sqlite.connections import SQLITE_VERSION

_CONTEXT_PREFIX_BYTES = 8


def _ignore(_event: str, _fields: dict[str, Any]) -> None:
    """Report of a replica that nobody listens to."""


def _no_machine(record: DatabaseRecord) -> Machine:
    """Machine of a database beside the primary, where nobody has said what they are for."""
    raise InvariantBroken(detail=f"nothing here knows what to do with database {record.name}")


@dataclass(frozen=True, slots=True)
class World:
    """Everything outside that a replica touches."""

    clock: Clock
    workers: Workers
    disk: Disk
    network: Network
    random: Random
    file_disk: Disk | None = None  # where SQLite's files lie, if not on ``disk``
    open_main_file: Callable[..., Any] | None = None


@dataclass(frozen=True, slots=True)
class ReplicaSettings:
    """What distinguishes one replica from another."""

    secret: bytes
    listen_addresses: tuple[str, ...]
    make_member_id: Callable[[Sequence[str], float, Iterable[int]], int]
    limits: ReplicaLimits = field(default_factory=ReplicaLimits)
    storage_limits: StorageLimits = field(default_factory=StorageLimits)
    transport_limits: TransportLimits = field(default_factory=TransportLimits)
    report: Callable[[str, dict[str, Any]], None] = _ignore
    warn: Callable[[str, dict[str, Any]], None] = _ignore  # of what an operator should look at
    machine_for: Callable[[DatabaseRecord], Machine] = _no_machine  # of databases but the primary
    product: str = ""  # the version of this program, for the others to know
    peer_urls: tuple[str, ...] = ()  # where this member was told to be reached; see OwnAddresses
    found_at: Mapping[str, Sequence[str]] = field(default_factory=dict)  # more URLs, by name
    peer_versions: Versions = SPOKEN  # of the peer protocol
    former_clusters: frozenset[int] = frozenset()  # see ``PeerIdentity``


async def assemble(
    datadir: DataDir, machine: RoutedMachine, world: World, settings: ReplicaSettings
) -> Parts:
    """Open what is on disk and connect the parts; nothing runs yet.

    ``datadir`` is locked and has an identity. Raises what ``start`` raises.
    """

    def machine_for(record: DatabaseRecord) -> Machine:
        return machine if record.name == PRIMARY else settings.machine_for(record)

    log_worker = world.workers.serial("raft-log")
    files = FileWorker(world.workers.serial("files"), datadir.path)
    file_disk = world.file_disk or world.disk
    started = await start(
        datadir,
        world.disk,
        DatabaseSeams(
            world.disk,
            file_disk,
            world.workers,
            world.clock,
            machine_for,
            settings.warn,
            world.open_main_file,
        ),
        log_worker,
        files,
        settings.limits,
        settings.storage_limits,
    )
    if started.storage.torn_bytes:
        # Of a batch that no one was told is durable; an operator may want to know all the same.
        settings.report("torn tail of the log dropped", {"bytes": started.storage.torn_bytes})
    return Parts(datadir, machine, world, settings, log_worker, files, started)


class Parts:
    """The parts of one replica, owned by ``replica.Replica``."""

    def __init__(
        self,
        datadir: DataDir,
        machine: RoutedMachine,
        world: World,
        settings: ReplicaSettings,
        log_worker: Worker,
        files: Worker,
        started: Started,
    ) -> None:
        assert datadir.identity is not None
        self.member_id = datadir.identity.member_id
        self.cluster_id = datadir.identity.cluster_id
        self.folder = datadir.path
        self.world, self.settings = world, settings
        self.log_worker, self.files = log_worker, files
        self.storage, self.databases = started.storage, started.databases
        self.history = started.history
        self.applied = AppliedIndex(started.manifest.index)
        self.tasks = OwnedTasks()
        self.counters = ReplicaCounters()
        self._core(machine)
        self._leading()
        self._others()
        self._asking(machine)
        self._state(datadir, started)
        self._disk_space()
        self._files()
        self._damaged()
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

    def _core(self, machine: RoutedMachine) -> None:
        """The Raft core, and the account of the members' disks."""
        self.ledger = SpaceLedger(partial(self._disks_full, machine), self.world.clock.now_s)
        world, limits = self.world, self.settings.limits

        def snapshot(to: int) -> Snapshot:
            return self.snapshots.current(to)

        log = LogView(self.storage, snapshot)
        config = core_config(self.member_id, log, world.random, limits, self.applied.index)
        self.raw = RawNode(config)

    def _leading(self) -> None:
        """What drives the core, and what follows its role."""
        world, limits = self.world, self.settings.limits
        self.driver = Driver(
            self.member_id,
            self.raw,
            self.storage,
            self.log_worker,
            self.applied,
            world.clock,
            limits,
            self.tasks,
        )
        self.stamper = self.driver.stamper = Stamper(
            self._read_cluster_time, limits.deltas_after_s, self.history.latest
        )
        self.barrier = ReadBarrier(
            world.clock,
            prefix=world.random.randbytes(_CONTEXT_PREFIX_BYTES),
            timeout_s=limits.request_timeout_s,
            most_waiting=limits.reads_waiting_max,
            begin=self.driver.begin_read_round,
            when_applied=self.applied.when,
        )
        self.leadership = Leadership(
            self.raw,
            self.driver,
            self.databases,
            self.applied,
            self.barrier,
            self.tasks,
            world.clock,
            limits,
            self.settings.report,
            lambda: self.neighbours,
            self.ledger,
        )

    def _read_cluster_time(self) -> Reading:
        return self.cluster_time.read()  # which is built later, with the transport

    def _others(self) -> None:
        """The other members: what goes to them, and what comes."""
        world, settings = self.world, self.settings
        self.absences = Absences(world.clock, self.history, settings.warn)
        self.peers = PeerPort(
            self.raw,
            self.driver,
            self.history,
            self.absences,
            self.tasks,
            world.clock,
            settings.limits,
            settings.report,
            settings.found_at,
        )
        self.transport = PeerTransport(
            world.network,
            PeerIdentity(
                self.cluster_id,
                self.member_id,
                settings.product,
                settings.peer_urls,
                settings.peer_versions,
                former_clusters=settings.former_clusters,
                sqlite=SQLITE_VERSION,
            ),
            settings.secret,
            world.clock,
            world.random,
            settings.transport_limits,
            self.peers,
            listen_addresses=settings.listen_addresses,
        )
        self.distances = Distances(
            self.raw, self.transport, settings.limits, world.clock, settings.warn
        )
        self.cluster_time = ClusterTime(
            self.member_id, world.clock, self.history, self.transport, settings.warn
        )
        self.neighbours = Neighbours(
            self.member_id,
            self.raw,
            self.history,
            self.transport,
            self.absences,
            settings.peer_versions,
        )

    def _asking(self, machine: RoutedMachine) -> None:
        """What asks the leader, and what it does when it is asked."""
        world, settings = self.world, self.settings
        self.router = Router(
            self.member_id,
            self.raw,
            self.leadership,
            self.driver,
            self.transport,
            machine,
            self.applied,
            self.barrier,
            world.clock,
            settings.limits,
        )
        self.membership = Membership(
            self.member_id,
            self.raw,
            self.driver,
            self.leadership,
            self.history,
            self.transport,
            world.clock,
            settings.limits,
            world.random,
            self.counters,
        )
        self.leadership.add_listener(self.membership)

    def _state(self, datadir: DataDir, started: Started) -> None:
        """From committed entries to state, and from the virtual WALs into the files."""
        world, limits = self.world, self.settings.limits
        self.changes = StateChanges(
            self.member_id,
            self.raw,
            self.databases,
            self.history,
            self.applied,
            self.storage,
            datadir,
            self.log_worker,
            self.files,
            limits,
            started.commit,
        )
        self.applier = Applier(
            self.databases,
            self.applied,
            self.changes,
            self.raw,
            self.storage,
            world.clock,
            self.counters,
            limits,
            self.settings.warn,
        )
        self.checkpointer = Checkpointer(
            self.databases,
            self.applied,
            self.changes,
            self.leadership,
            self.driver,
            world.clock,
            limits,
            self.tasks,
            self.counters,
        )

    def _disk_space(self) -> None:
        """The exchange of free-space reports."""
        self.space = SpaceMonitor(
            self.raw,
            self.history,
            self.transport,
            self.ledger,
            self.measure_space,
            self.checkpointer,
            self.settings.limits.catch_up_bytes,
            self.world.clock,
            self.tasks,
            self.settings.warn,
            self.settings.report,
        )

    def measure_space(self) -> SpaceReport:
        """Return this member's free-space report. Raises DiskFailed."""
        owed_bytes = self.storage.unallocated_bytes + sum(
            hosted.db.checkpoint_bytes for hosted in self.databases.hosted if hosted.sql_open
        )
        return SpaceReport.measure(self.world.disk, self.folder, owed_bytes, self.applied.index)

    def _disks_full(self, machine: RoutedMachine, member_ids: frozenset[int]) -> None:
        machine.disks_full(member_ids)
        self.space.announce()

    def _files(self) -> None:
        """From file to file between members, and from file to client."""
        world = self.world
        self.exporter = Exporter(
            self.databases,
            self.history,
            self.storage,
            self.checkpointer,
            world.disk,
            self.files,
            f"{self.folder}/{EXPORT_DIRECTORY}",
            self.tasks.spawn,
        )
        self.snapshots = SnapshotSource(
            self.databases,
            self.checkpointer,
            self.history,
            self.storage,
            self.driver,
            self.transport,
            self.membership,
            CatchUps(self.raw, self.transport, world.clock),
            world.disk,
            self.files,
            world.clock,
            self.settings.limits,
            f"{self.folder}/{STAGING_DIRECTORY}",
            self.tasks,
            self.counters,
        )
        self.sink = SnapshotSink(
            self.databases,
            world.disk,
            world.file_disk or world.disk,
            self.files,
            world.clock,
            self.counters,
        )
        self.installer = Installer(
            self.sink,
            self.databases,
            self.checkpointer,
            self.applier,
            self.applied,
            self.changes,
            self.leadership,
            self.counters,
        )

    def _damaged(self) -> None:
        """What finds damaged pages, and another member's in their place."""
        world = self.world
        self.healer = Healer(
            self.raw,
            self.storage,
            self.databases,
            self.applied,
            self.applier,
            self.changes,
            self.checkpointer,
            self.leadership,
            self.membership,
            self.driver,
            self.transport,
            world.file_disk or world.disk,
            self.files,
            world.clock,
            self.tasks,
            self.counters,
            self.settings.warn,
            f"{self.folder}/{REPAIR_DIRECTORY}",
        )
        self.databases.heals = self.tasks.heals = self.healer.found
        self.copies = CopiesForMembers(
            self.databases, self.applied, self.exporter, world.clock, self.tasks
        )
        self.page_checks = PageChecks(
            self.databases,
            self.changes,
            self.checkpointer,
            world.clock,
            self.settings.limits,
            self.counters,
        )
