"""The simulated cluster of two servers and a witness, with additional faults for the witness."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Coroutine, Sequence
from pathlib import Path
from typing import Any

from dqlite_py.raft import Entry, Message, Role
from dqlite_py.replica.contract import Member
from dqlite_py.replica.witness import WitnessLogLimits
from tests.kit.simulation.disk import PowerCut
from tests.kit.simulation.loop import quick_jobs
from tests.kit.simulation.witness import SimWitness, prepare_witness_cluster
from tests.simulation.world import World

_NUMBER = 1000  # higher than any server's number
_FORGOTTEN = "this witness has discarded entries that a server needs"


class CheckedWitness(SimWitness):
    """A witness whose messages and entries are checked like a server's."""

    cluster: World

    def observe(self) -> None:
        cluster, witness = self.cluster, self.witness
        log = witness.storage
        state, last = log.initial_state()[0], log.last_index()
        cluster.consensus.on_restart(self.number, state, log.term(last), last)
        check, submit, pass_on = witness.react_to_role_change, witness.submit, witness.transport.send

        def checked() -> None:
            check()
            if witness.raft.role is Role.LEADER:
                cluster.guarded(lambda: cluster.consensus.on_leading(self.number, witness.raft))

        def send(message: Message, *, soon: bool = True) -> None:
            cluster.guarded(lambda: cluster.consensus.on_sent(self.number, message, witness.raft))
            pass_on(message, soon=soon)

        def apply(entries: Sequence[Entry]) -> None:
            cluster.guarded(lambda: cluster.consensus.on_apply(self.number, entries))
            submit(entries)

        witness.react_to_role_change = checked  # type: ignore[method-assign]
        witness.submit = apply  # type: ignore[method-assign]
        witness.transport.send = send  # type: ignore[method-assign]

    def stopped(self, error: BaseException) -> None:
        if not isinstance(error, PowerCut):
            self.cluster.report_violation(f"the witness stopped by itself: {error!r}", error)

    def _record_event(self, event: str, fields: dict[str, Any]) -> None:
        super()._record_event(event, fields)
        if event.startswith("this witness is the leader"):
            self.cluster.coverage.hit("witness led")
        elif event == _FORGOTTEN:
            self.cluster.coverage.hit("witness forgot what a server lacks")


class WitnessWorld(World):
    """A cluster whose servers are added and removed while its one witness stays."""

    sizes = (2,)

    def __init__(self, seed: int, folder: Path) -> None:
        super().__init__(seed, folder)
        self._rng = random.Random(f"{seed}/witness")
        log_bytes = self._rng.choice((8 << 10, 64 << 10, 256 << 20))
        self.witness = CheckedWitness(self, _NUMBER, WitnessLogLimits(max_bytes=log_bytes))
        prepare_witness_cluster(self, self.witness)

    async def start(self) -> None:
        await self.witness.start()
        await super().start()

    async def start_aged(self, witness: SimWitness | None = None) -> None:
        await super().start_aged(witness or self.witness)

    def newest_view(self) -> list[Member]:
        return [member for member in super().newest_view() if not member.is_witness]

    def extra_faults(self) -> list[Coroutine[Any, Any, None]]:
        return [self._hurt_witness()]

    async def _hurt_witness(self) -> None:
        rng, witness = self._rng, self.witness
        faults = (self._crash, self._cut_power, self._isolate, self._slow_down)
        while self.active:
            await asyncio.sleep(rng.uniform(0.5, 8.0))
            fault = rng.choice(faults)
            self.trace(f"nemesis {fault.__name__} {witness.name}")
            await fault()

    async def _crash(self) -> None:
        self.coverage.hit("witness lost power")
        await self.witness.crash()
        await asyncio.sleep(self._rng.choice((0.1, 1.0, 10.0)))
        await self.witness.start()

    async def _cut_power(self) -> None:
        """Cut the witness's power before a random disk operation."""
        disk = self.witness.disk
        disk.cut_power_at = disk.changes + self._rng.randrange(1, 200)
        await asyncio.sleep(self._rng.uniform(0.5, 5.0))
        await self._crash()

    async def _isolate(self) -> None:
        for member in self.members:
            if self._rng.random() < 0.7:
                self.network.cut(self.witness.name, member.name)
                self.network.cut(member.name, self.witness.name)
        await asyncio.sleep(self._rng.uniform(0.5, 7.0))
        self.network.heal()

    async def _slow_down(self) -> None:
        workers, slow_s = self.witness._workers, self._rng.choice((0.02, 0.3))

        def latency(rng: random.Random, name: str) -> float:
            return rng.uniform(0, slow_s) if name == "raft-log" else quick_jobs(rng, name)

        workers.latency_s = latency
        await asyncio.sleep(self._rng.uniform(1.0, 6.0))
        workers.latency_s = quick_jobs

    async def settle(self) -> None:
        self.network.heal()
        self.witness.disk.cut_power_at = None
        if self.witness.stopped_by is not None:
            await self.witness.crash()
        if not self.witness.up:
            await self.witness.start()
        await super().settle()
