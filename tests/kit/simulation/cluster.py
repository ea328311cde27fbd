"""A cluster of complete replicas in one process, on virtual time, network and disk, from one seed.

The code that runs is the server's own: the Raft core, storage, real SQLite and the key-value store.
"""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable, Coroutine
from contextlib import suppress
from pathlib import Path
from typing import Any

from dqlite_py.cluster import ids
from dqlite_py.errors import Fatal, ReadersBusy, ServerStopped
from dqlite_py.etcd.kv.compactor import Compactor
from dqlite_py.etcd.kv.machine import EtcdStateMachine
from dqlite_py.etcd.kv.service import KvService
from dqlite_py.pb import rpc_pb2
from dqlite_py.raft import ConfState
from dqlite_py.replica.assembly import ReplicaSeams, ReplicaSettings, assemble_replica
from dqlite_py.replica.contract import Member
from dqlite_py.replica.core import catalog as catalogs
from dqlite_py.replica.core.catalog import Catalog
from dqlite_py.replica.core.limits import ReplicaLimits
from dqlite_py.replica.journal import manifest as manifests
from dqlite_py.replica.journal.datadir import DataDir, MemberIdentity
from dqlite_py.replica.journal.log_writer import LogStorageLimits
from dqlite_py.replica.journal.manifest import LogManifest
from dqlite_py.replica.journal.raft_storage import RaftStorage
from dqlite_py.replica.replica import Replica
from dqlite_py.replica.startup import joining_manifest
from tests.kit.simulation import previous_release
from tests.kit.simulation.dbfile import SimulatedMainFiles
from tests.kit.simulation.disk import PowerCut, SimulatedDisk
from tests.kit.simulation.interleaving import InterleavedWorkers, Interleaver
from tests.kit.simulation.loop import SimClock, SimWorkers
from tests.kit.simulation.network import SimNetwork
from tests.kit.simulation.probe import Probe
from tests.kit.simulation.statement_machine import StatementMachine
from tests.kit.simulation.switch_points import InterleavedDisk

CLUSTER_ID = 0xC0FFEE
SECRET = b"the simulated cluster's secret"

SMALL_LIMITS = ReplicaLimits(
    wal_soft_limit_bytes=256 << 10,
    wal_hard_limit_bytes=2 << 20,
    checkpoint_interval_entries=60,
    catch_up_entries=20,
    snapshot_chunk_bytes=16 << 10,
    page_size=1024,
    scrub_pause_s=5.0,
    use_page_deltas=True,
)
SMALL_STORAGE = LogStorageLimits(
    segment_bytes=256 << 10, first_segment_bytes=64 << 10, zeroing_step_bytes=64 << 10, reserve_bytes=0
)


class SimReplica(Probe):
    """One simulated member, which may crash and restart on the same disk."""

    def __init__(self, cluster: SimCluster, number: int) -> None:
        self.cluster = cluster
        self.number = number
        self.name = f"n{number}"
        self.disk = SimulatedDisk(random.Random(f"{cluster.seed}/disk/{number}"))
        self.disk.capacity = cluster.disk_capacity_bytes
        self.path = f"/{self.name}"
        self.lives = 0
        self.warnings: list[str] = []
        self.runs_previous_release = False  # takes effect at the next start
        self.up = False
        self.stopped_by: BaseException | None = None
        self.stopped = asyncio.Event()
        self.replica: Replica
        self.kv: KvService
        self.machine: EtcdStateMachine
        self._workers: SimWorkers
        self._tasks: list[asyncio.Task[Any]] = []

    def prepare(self, members: tuple[Member, ...]) -> None:
        """Initialize the disk as that of a founding member."""
        catalog = Catalog(cluster_id=CLUSTER_ID, members=members)
        conf_state = ConfState(voters=tuple(m.id for m in members))
        self.initialize(LogManifest(1, 1, 1, conf_state, catalogs.encode(catalog)))

    def prepare_to_join(self, members: tuple[Member, ...]) -> None:
        """Initialize the disk for a member that has been added but has never run."""
        self.initialize(joining_manifest(CLUSTER_ID, members))

    def initialize(self, manifest: LogManifest) -> None:
        """Initialize the disk as that of a member whose log starts at ``manifest``."""
        datadir = DataDir.open(self.disk, self.path)
        self.disk.mkdir(datadir.generation_path(1))
        manifests.store(self.disk, self.path, manifest)
        RaftStorage.open(self.disk, datadir.raft_path, manifest, SMALL_STORAGE).close()
        datadir.store_identity(MemberIdentity(CLUSTER_ID, self.number, self.name))
        datadir.close()

    async def start(self) -> None:
        """Start the replica from its disk. Errors of its assembly propagate."""
        self.lives += 1
        life = f"{self.cluster.seed}/{self.name}/{self.lives}"
        scratch = self.cluster.folder / f"{self.name}-{self.lives}"
        scratch.mkdir()
        loop = asyncio.get_running_loop()
        disk: Any = self.disk
        if self.cluster.interleaver is None:
            self._workers = self.make_workers(loop, life)
        else:
            if self.lives > 1:
                self._workers.stop()  # a failed start may have left jobs behind
            self._workers = InterleavedWorkers(self.cluster.interleaver, life, self._trace)
            disk = InterleavedDisk(self.disk, self._workers)
        world = ReplicaSeams(
            self.clock(loop),
            self._workers,
            disk,
            self.cluster.network.node(self.name),
            random.Random(life),
            open_main_file=SimulatedMainFiles(disk, str(scratch)),
        )
        self.machine = EtcdStateMachine()
        await self._assemble(world)
        self.kv = KvService(self.replica, self.machine)
        self._tasks = [loop.create_task(self._live(work)) for work in self.services()]
        self.up = True

    async def _assemble(self, world: ReplicaSeams) -> None:
        directory, assemble, replica, settings = DataDir, assemble_replica, Replica, self.settings()
        if self.runs_previous_release:
            self._trace("starts as the previous release")
            directory, assemble, replica = map(previous_release.counterpart, (directory, assemble, replica))
            settings = previous_release.converted(settings)
        datadir = directory.open(world.disk, self.path)
        try:
            self.parts = await assemble(datadir, self.machine, world, settings)
        except BaseException:
            datadir.close()
            raise
        self.datadir, self.replica = datadir, replica(self.parts)

    def make_workers(self, loop: asyncio.AbstractEventLoop, life: str) -> SimWorkers:
        """Return the threads for this start of the member."""
        return SimWorkers(loop, life, trace=self._trace)

    def clock(self, loop: asyncio.AbstractEventLoop) -> SimClock:
        """Return the clock for this start of the member."""
        return SimClock(loop)

    def settings(self) -> ReplicaSettings:
        """Return this replica's settings."""
        return ReplicaSettings(
            secret=SECRET,
            listen_addresses=(f"{self.name}:2380",),
            make_member_id=ids.derive_added_member_id,
            limits=self.cluster.limits,
            storage_limits=SMALL_STORAGE,
            machine_for=lambda record: StatementMachine(),
            report=lambda event, fields: self._trace(f"{event} {fields}"),
            warn=lambda event, fields: self.warnings.append(f"{event} {fields}"),
        )

    def services(self) -> list[Coroutine[Any, Any, None]]:
        """Build the replica's services; return the coroutines that run until it stops."""
        return [self.replica.run(), Compactor(self.replica, self.machine).run()]

    async def _live(self, work: Awaitable[None]) -> None:
        try:
            await work
        except Exception as raised:
            error = raised
            while isinstance(error, ExceptionGroup):
                error = error.exceptions[0]
            if isinstance(error, PowerCut | Fatal):
                self.stopped_by = error
                self.stopped.set()
            elif not (isinstance(error, ServerStopped) and self._workers.stopped):
                raise  # ignored only from a task that ran between the crash and its cancellation

    def _trace(self, text: str) -> None:
        self.cluster.trace(f"{self.name}.{self.lives} {text}")

    async def crash(self, *, killed: bool = False) -> None:
        """Simulate a power cut, or with ``killed`` a SIGKILL. Later actions have no effect."""
        self.up = False
        self._trace("crash")
        self._workers.stop()
        self.cluster.network.crash(self.name)
        for task in self._tasks:
            task.cancel()
        await asyncio.wait(self._tasks)
        for task in self._tasks:
            if not task.cancelled():
                task.result()
        self.stopped_by = None  # only now, because a task may have hit the power cut meanwhile
        self.stopped = asyncio.Event()
        for hosted in (*self.hosted, *self.dropped):
            for _ in range(3):
                with suppress(ReadersBusy, PowerCut):  # SQLite may read as it closes
                    hosted.db.close()
                    break
        self.hosted.clear()  # a failed restart leaves the old components in place
        if killed:
            self.disk.kill()
        else:
            self.disk.crash()

    async def stop(self) -> None:
        """Shut the member down cleanly."""
        for task in self._tasks:
            task.cancel()
        for task in self._tasks:
            with suppress(asyncio.CancelledError):
                await task
        await self.replica.close()
        self.up = False


class SimCluster:
    """A simulated cluster with the members ``1..size``."""

    disk_capacity_bytes = 0  # of new members' disks; 0 means that they never fill up
    interleaver: Interleaver | None = None  # without one, each job of a member's threads is atomic

    def __init__(self, seed: int, folder: Path, size: int = 3, limits: ReplicaLimits = SMALL_LIMITS) -> None:
        self.seed = seed
        self.folder = folder
        self.limits = limits
        self.events: list[str] = []
        loop = asyncio.get_running_loop()
        self.network = SimNetwork(loop, seed, trace=self.trace)
        self.members = [self.make_member(number) for number in range(1, size + 1)]
        records = tuple(
            Member(m.number, m.name, (f"http://{m.name}:2380",), (f"http://{m.name}:2379",), False)
            for m in self.members
        )
        for member in self.members:
            member.prepare(records)

    def make_member(self, number: int) -> SimReplica:
        return SimReplica(self, number)

    def trace(self, text: str) -> None:
        self.events.append(f"{asyncio.get_running_loop().time():.9f} {text}")

    async def start(self) -> None:
        for member in self.members:
            await member.start()

    async def stop(self) -> None:
        for member in self.members:
            if member.up:
                await member.stop()

    @property
    def leader(self) -> SimReplica | None:
        """The member that executes writes, if there is one; the newest term wins."""
        leaders = [m for m in self.members if m.up and m.replica.is_leader]
        return max(leaders, key=lambda m: m.replica.term, default=None)

    async def wait_for(self, condition: Callable[[], Any], what: str, limit_s: float = 60.0) -> Any:
        """Let virtual time pass until ``condition`` holds and return its value."""
        deadline_s = asyncio.get_running_loop().time() + limit_s
        while not (value := condition()):
            assert asyncio.get_running_loop().time() < deadline_s, f"never: {what}"
            await asyncio.sleep(0.01)
        return value

    async def settle(self) -> None:
        """Heal the network, start all members, and wait until they have converged."""
        self.network.heal()
        for member in self.members:
            if member.stopped_by is not None:
                await member.crash()
            if not member.up:
                await member.start()
        leader = await self.wait_for(lambda: self.leader, "a leader after healing")
        await leader.kv.put(rpc_pb2.PutRequest(key=b"settled", value=b"x"))

        def level() -> bool:
            indexes = {m.replica.applied_index for m in self.members}
            return len(indexes) == 1 and all(m.primary for m in self.members)

        await self.wait_for(level, "the same applied index everywhere")
