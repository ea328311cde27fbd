"""A scenario that repeatedly destroys and replaces one of two servers that have a witness.

A server is destroyed at any moment at which the witness reports that it covers the other one. That
server must then become leader with every acknowledged write, whatever faults came before.

``python -m tests.simulation.lost_servers FIRST COUNT [--young]`` runs that many seeds.
"""

from __future__ import annotations

import asyncio
import random
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from dqlite_py.errors import DqliteError
from dqlite_py.replica.witness import WitnessLogLimits
from tests.kit.simulation.aging import start_aged
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.join import join
from tests.kit.simulation.loop import run_virtual
from tests.kit.simulation.scenarios import get, put
from tests.kit.simulation.witness import SimWitness, prepare_witness_cluster
from tests.simulation.checkpoints import run_aged_seeds

_WITNESS = 1000  # higher than any server's number
_LOSSES = 4
_CLIENTS = 2
_SIZES = (10, 400, 2000)
_COVERS_WITHIN_S = 10.0  # after this, the round destroys no server
_TRIES = 300


class LostServers:
    """One seeded run of the lost-servers scenario."""

    def __init__(self, cluster: SimCluster, witness: SimWitness, rng: random.Random) -> None:
        self._cluster, self._witness, self._rng = cluster, witness, rng
        self._servers = cluster.members[:2]
        self._acknowledged: list[bytes] = []
        self.did: Counter[str] = Counter()

    async def run(self) -> None:
        """Write continuously, while servers are destroyed and replaced."""
        writers = [asyncio.ensure_future(self._write(number)) for number in range(_CLIENTS)]
        for _ in range(_LOSSES):
            for _ in range(self._rng.randrange(4)):
                await self._disturb()
            await self._lose_one()
        for writer in writers:
            writer.cancel()
        await asyncio.wait(writers)
        await self._cluster.stop()
        await self._witness.stop()

    async def _write(self, client: int) -> None:
        number = 0
        while True:
            await asyncio.sleep(self._rng.uniform(0, 0.3))
            leader, number = self._cluster.leader, number + 1
            if leader is None:
                continue
            key = b"%d/%d" % (client, number)
            try:
                async with asyncio.timeout(5.0):
                    await put(leader, key, self._rng.randbytes(self._rng.choice(_SIZES)))
            except (DqliteError, TimeoutError, AssertionError):  # the last from a stopped worker
                continue
            self._acknowledged.append(key)

    async def _disturb(self) -> None:
        """Cut the power of one or two members for a while, or the link between two."""
        rng, network = self._rng, self._cluster.network
        all_three: list[SimReplica | SimWitness] = [*self._servers, self._witness]
        some = rng.sample(all_three, 2)
        kind = rng.choice(("one without power", "two without power", "two apart"))
        self.did[kind] += 1
        if kind == "two apart":
            network.cut(some[0].name, some[1].name)
            network.cut(some[1].name, some[0].name)
            await asyncio.sleep(rng.uniform(0.5, 8.0))
            network.heal()
            return
        without = some if kind == "two without power" else some[:1]
        await asyncio.gather(*(self._restart(each) for each in without))

    async def _restart(self, member: SimReplica | SimWitness) -> None:
        await member.crash()
        await asyncio.sleep(self._rng.choice((0.1, 1.0, 4.0, 10.0)))
        await member.start()

    async def _lose_one(self) -> None:
        rng, cluster = self._rng, self._cluster
        lost, heir = rng.sample(self._servers, 2)
        if rng.random() < 0.5:
            await heir.crash()
            await asyncio.sleep(rng.uniform(0, 6.0))
        covers = await self._is_covered()
        self.did["lost for good" if covers else "not covered"] += 1
        if covers:
            await lost.crash()
            self._servers.remove(lost)
        if not heir.up:
            await heir.start()
        if covers:
            await cluster.wait_for(lambda: cluster.leader is heir, "the other server leads")
            for key in list(self._acknowledged):
                assert await get(heir, key) is not None, f"{key!r} was acknowledged, and is lost"
            await self._replace(lost, heir)

    async def _is_covered(self) -> bool:
        witness, loop = self._witness.witness, asyncio.get_running_loop()
        end_s = loop.time() + _COVERS_WITHIN_S
        while not (witness.retention.has_match_indexes and witness.covers_servers):
            if loop.time() > end_s:
                return False
            await asyncio.sleep(0.1)
        return True

    async def _replace(self, lost: SimReplica, heir: SimReplica) -> None:
        await _retry(lambda: heir.replica.remove_member(lost.number))
        joiner = await _retry(lambda: join(self._cluster, heir))
        if self._rng.random() < 0.3:
            await self._restart(self._witness)
        await _retry(lambda: heir.replica.promote_member(joiner.number))
        # A promotion takes effect when it is applied. Until then, the cluster still depends on its only server.
        await self._cluster.wait_for(lambda: not joiner.replica.is_learner, "the new server learns of its promotion")
        self._servers.append(joiner)


async def _retry(change: Callable[[], Awaitable[Any]]) -> Any:
    """Retry a membership change until it succeeds, as an operator would."""
    for _ in range(_TRIES - 1):
        try:
            return await change()
        except DqliteError:
            await asyncio.sleep(0.2)
    return await change()


def run(seed: int, folder: Path, *, aged: bool = True) -> Counter[str]:
    """Run one seed and return its event counts. Raises if an invariant is violated."""
    rng = random.Random(f"{seed}/lost servers")

    async def main() -> Counter[str]:
        cluster = SimCluster(seed, folder, 2)
        witness = SimWitness(cluster, _WITNESS, WitnessLogLimits(max_bytes=rng.choice((1 << 16, 1 << 20))))
        if aged:
            await start_aged(cluster, witness)
        else:
            prepare_witness_cluster(cluster, witness)
            await witness.start()
            await cluster.start()
        await cluster.wait_for(lambda: cluster.leader, "a leader")
        scene = LostServers(cluster, witness, rng)
        await scene.run()
        return scene.did

    return run_virtual(main, limit_s=3600.0)


if __name__ == "__main__":
    sys.exit(run_aged_seeds(run))
