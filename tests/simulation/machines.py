"""A simulated cluster with default timing, in which each member has a process, a disk and links that can be sick."""

from __future__ import annotations

import asyncio
import random
from dataclasses import replace
from pathlib import Path
from typing import Any

from dqlite_py.replica.assembly import ReplicaSettings
from dqlite_py.replica.core.limits import ReplicaLimits
from dqlite_py.replica.journal.log_writer import LogStorageLimits
from dqlite_py.replica.witness import WitnessLogLimits
from tests.kit.simulation.cluster import SMALL_STORAGE
from tests.kit.simulation.loop import SimClock, SimWorkers
from tests.kit.simulation.packet_network import PacketNetwork
from tests.kit.simulation.process import ProcessWorkers, SimProcess
from tests.kit.simulation.witness import prepare_witness_cluster
from tests.simulation.member import SimServer, SyncedClock
from tests.simulation.random_limits import KIB
from tests.simulation.witness_cluster import CheckedWitness
from tests.simulation.world import World

SHAPES = {"3": (3, False), "5": (5, False), "2+witness": (2, True), "4+witness": (4, True)}
# Only sizes differ from the defaults, so that a few megabytes exhaust the reserve, the WAL and the retained log.
LIMITS = ReplicaLimits(wal_soft_limit_bytes=256 * KIB, wal_hard_limit_bytes=1024 * KIB, catch_up_bytes=1024 * KIB)
_STORAGE = replace(SMALL_STORAGE, reserve_bytes=512 * KIB)
DEFAULT_LIMITS = ReplicaLimits()  # for runs in which the duration of a transfer matters; the log has default sizes too


class _ProcessClock(SyncedClock):
    def __init__(self, process: SimProcess) -> None:
        super().__init__(asyncio.get_running_loop())
        self._process = process

    def now_s(self) -> float:
        return self.offset_s + self._process.time_s()


class _RemoteService:
    """Runs the calls of a service in its member's process, as if they came over a socket."""

    def __init__(self, service: object, process: SimProcess) -> None:
        self._service, self._process = service, process

    def __getattr__(self, name: str) -> Any:
        attribute = getattr(self._service, name)

        async def call(request: object) -> Any:
            return await attribute(request)

        return (lambda request: self._process.spawn(call(request))) if callable(attribute) else attribute


class ServerMachine(SimServer):
    """A server in a process of its own."""

    cluster: MachineWorld

    def __init__(self, cluster: MachineWorld, number: int) -> None:
        super().__init__(cluster, number)
        self.process = SimProcess()
        self.machine_clock = _ProcessClock(self.process)
        self.machine_clock.offset_s += self.rng.random()  # so that the members do not tick in step
        self.disk.on_change = self.process.wait_for_disk

    def settings(self) -> ReplicaSettings:
        limits = self.cluster.limits
        if self.number == self.cluster.preferred_leader:
            limits = replace(limits, leader_priority=limits.leader_priority + 1)
        storage = LogStorageLimits() if self.cluster.limits is DEFAULT_LIMITS else _STORAGE
        return replace(super().settings(), limits=limits, storage_limits=storage, warn=self._warn)

    def _warn(self, event: str, fields: dict[str, Any]) -> None:
        self.warnings.append(f"{event} {fields}")
        self._trace(f"warning: {event} {fields}")

    def make_workers(self, loop: asyncio.AbstractEventLoop, life: str) -> SimWorkers:
        return ProcessWorkers(loop, life, self.process, self.disk.activity)

    async def start(self) -> None:
        await self.process.spawn(self._start_in_process())

    async def _start_in_process(self) -> None:
        await super().start()
        self.expected_to_stop = self.disk.fault is not None
        self.kv = _RemoteService(self.kv, self.process)  # type: ignore[assignment]

    async def crash(self, *, killed: bool = False) -> None:
        self.process.resume()
        await super().crash(killed=killed)


class WitnessMachine(CheckedWitness):
    """A witness in a process of its own."""

    def __init__(self, cluster: MachineWorld, number: int) -> None:
        super().__init__(cluster, number, WitnessLogLimits())
        self.process = SimProcess()
        self.expected_to_stop = False
        self.disk.capacity = cluster.disk_capacity_bytes
        self.disk.on_change = self.process.wait_for_disk

    def clock(self, loop: asyncio.AbstractEventLoop) -> SimClock:
        return _ProcessClock(self.process)

    def make_workers(self, loop: asyncio.AbstractEventLoop, life: str) -> SimWorkers:
        return ProcessWorkers(loop, life, self.process, self.disk.activity)

    def stopped(self, error: BaseException) -> None:
        if not self.expected_to_stop:
            super().stopped(error)

    async def start(self) -> None:
        self.expected_to_stop = self.disk.fault is not None
        await self.process.spawn(super().start())

    async def crash(self) -> None:
        self.process.resume()
        await super().crash()


Machine = ServerMachine | WitnessMachine


class MachineWorld(World):
    """A cluster of fixed members on a LAN. ``shape`` is a key of ``SHAPES``; by default the seed chooses it."""

    members: list[ServerMachine]  # type: ignore[assignment]
    network: PacketNetwork
    disk_capacity_bytes = 1 << 30

    def __init__(self, seed: int, folder: Path, shape: str = "", limits: ReplicaLimits = LIMITS) -> None:
        rng = random.Random(f"{seed}/machines")
        self.shape = shape or rng.choices(list(SHAPES), (5, 2, 2, 1))[0]
        servers, has_witness = SHAPES[self.shape]
        self.sizes = (servers,)
        super().__init__(seed, folder)
        self.limits, self.mangled = limits, 0.0
        self.preferred_leader = 1 if seed % 4 == 0 else None
        self.machines: list[Machine] = [*self.members]
        if has_witness:
            witness = WitnessMachine(self, servers + 1)
            prepare_witness_cluster(self, witness)
            self.machines.append(witness)
        processes = {machine.name: machine.process for machine in self.machines}
        self.network = PacketNetwork(asyncio.get_running_loop(), seed, processes)

    def make_member(self, number: int) -> SimServer:
        return ServerMachine(self, number)

    def trace(self, text: str) -> None:
        super().trace(text)
        self.events.append(f"{asyncio.get_running_loop().time():10.4f} {text}")

    async def start(self) -> None:
        for machine in self.machines:
            await machine.start()
        await self.wait_for(lambda: self.leader, "a first leader")
