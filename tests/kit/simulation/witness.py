"""A simulated witness that runs alongside the servers of a `SimCluster`."""

from __future__ import annotations

import asyncio
import random
from typing import TYPE_CHECKING, Any

from dqlite_py.errors import Fatal, ServerStopped
from dqlite_py.raft import ConfState
from dqlite_py.replica.contract import Member
from dqlite_py.replica.core import catalog as catalogs
from dqlite_py.replica.core.catalog import Catalog
from dqlite_py.replica.journal import manifest as manifests
from dqlite_py.replica.journal.datadir import DataDir, MemberIdentity
from dqlite_py.replica.journal.manifest import LogManifest
from dqlite_py.replica.journal.raft_storage import RaftStorage
from dqlite_py.replica.witness import Witness, WitnessLogLimits, WitnessSeams, WitnessSettings, open_witness_log
from tests.kit.simulation.cluster import CLUSTER_ID, SECRET, SMALL_STORAGE, SimCluster
from tests.kit.simulation.disk import PowerCut, SimulatedDisk
from tests.kit.simulation.loop import SimClock, SimWorkers

if TYPE_CHECKING:
    from dqlite_py.replica.core.limits import ReplicaLimits


class SimWitness:
    """A simulated witness, which may crash and restart on the same disk."""

    def __init__(self, cluster: SimCluster, number: int, tail: WitnessLogLimits) -> None:
        self.cluster, self.number, self.name = cluster, number, f"n{number}"
        self.tail = tail
        self.disk = SimulatedDisk(random.Random(f"{cluster.seed}/disk/{number}"))
        self.path = f"/{self.name}"
        self.lives = 0
        self.up = False
        self.stopped_by: BaseException | None = None
        self.witness: Witness
        self.log: list[tuple[str, dict[str, Any]]] = []
        self._tasks: list[asyncio.Task[None]] = []

    @property
    def record(self) -> Member:
        return Member(self.number, self.name, (f"http://{self.name}:2380",), (), False, is_witness=True)

    def prepare(self, manifest: LogManifest) -> None:
        """Initialize the disk as that of a member whose log starts at ``manifest``."""
        datadir = DataDir.open(self.disk, self.path)
        manifests.store(self.disk, self.path, manifest)
        RaftStorage.open(self.disk, datadir.raft_path, manifest, SMALL_STORAGE).close()
        datadir.store_identity(MemberIdentity(CLUSTER_ID, self.number, self.name))
        datadir.close()

    def limits(self) -> ReplicaLimits:
        return self.cluster.limits

    def make_workers(self, loop: asyncio.AbstractEventLoop, life: str) -> SimWorkers:
        """Return the threads for this start of the member."""
        return SimWorkers(loop, life, trace=self._trace)

    def clock(self, loop: asyncio.AbstractEventLoop) -> SimClock:
        """Return the clock for this start of the member."""
        return SimClock(loop)

    def observe(self) -> None:
        """A hook for subclasses, to install checkers after each start of the witness."""

    async def start(self) -> None:
        self.lives += 1
        life = f"{self.cluster.seed}/{self.name}/{self.lives}"
        loop = asyncio.get_running_loop()
        self._workers = self.make_workers(loop, life)
        outside = WitnessSeams(
            self.clock(loop), self._workers, self.disk, self.cluster.network.node(self.name), random.Random(life)
        )
        settings = WitnessSettings(
            secret=SECRET,
            listen_addresses=(f"{self.name}:2380",),
            report=self._record_event,
            warn=self._record_event,
            limits=self.limits(),
            log_limits=self.tail,
            storage_limits=SMALL_STORAGE,
        )
        datadir = DataDir.open(self.disk, self.path)
        worker = self._workers.create_worker("raft-log")
        try:
            manifest, storage = await open_witness_log(datadir, outside, SMALL_STORAGE, worker)
            self.witness = Witness(datadir, outside, settings, worker, manifest, storage)
        except BaseException:
            datadir.close()
            raise
        self.observe()
        self._tasks = [loop.create_task(self._live())]
        self.up = True

    async def _live(self) -> None:
        try:
            await self.witness.run()
        except (PowerCut, Fatal) as error:
            self.stopped_by = error
            self.stopped(error)
        except ServerStopped:  # from a task that ran between the crash and its cancellation
            if not self._workers.stopped:
                raise

    def stopped(self, error: BaseException) -> None:
        """A hook for subclasses, called with the error that stopped the witness."""

    def _record_event(self, event: str, fields: dict[str, Any]) -> None:
        self.log.append((event, fields))
        self._trace(f"{event} {fields}")

    def _trace(self, text: str) -> None:
        self.cluster.trace(f"{self.name}.{self.lives} {text}")

    async def crash(self) -> None:
        """Simulate a power cut."""
        self.up, self.stopped_by = False, None
        self._trace("crash")
        self._workers.stop()
        self.cluster.network.crash(self.name)
        for task in self._tasks:
            task.cancel()
        await asyncio.wait(self._tasks)
        for task in self._tasks:
            if not task.cancelled():
                task.result()
        self.disk.crash()

    async def stop(self) -> None:
        """Shut the witness down cleanly."""
        for task in self._tasks:
            task.cancel()
        await asyncio.wait(self._tasks)
        await self.witness.close()
        self.up = False


def prepare_witness_cluster(cluster: SimCluster, witness: SimWitness) -> None:
    """Initialize the disks as those of a cluster that had the witness from the start."""
    records = [
        Member(m.number, m.name, (f"http://{m.name}:2380",), (f"http://{m.name}:2379",), False) for m in cluster.members
    ]
    catalog = Catalog(cluster_id=CLUSTER_ID, members=(*records, witness.record))
    voters = (*(m.number for m in cluster.members), witness.number)
    manifest = LogManifest(1, 1, 1, ConfState(voters=voters), catalogs.encode(catalog))
    for member in cluster.members:
        manifests.store(member.disk, member.path, manifest)
    witness.prepare(manifest)


class SimWitnessCluster(SimCluster):
    """A simulated cluster of two servers, members 1 and 2, and a founding witness, member 3."""

    def __init__(self, *arguments: Any, tail: WitnessLogLimits | None = None, **settings: Any) -> None:
        super().__init__(*arguments, size=2, **settings)
        self.witness = SimWitness(self, 3, tail or WitnessLogLimits())
        prepare_witness_cluster(self, self.witness)

    async def start(self) -> None:
        await self.witness.start()
        await super().start()

    async def stop(self) -> None:
        await super().stop()
        if self.witness.up:
            await self.witness.stop()
