"""Three simulated replicas lose no write under crashes, partitions and torn checkpoints."""

from __future__ import annotations

import asyncio
import random
from contextlib import suppress
from dataclasses import dataclass, field
from pathlib import Path

import pytest

from dqlite_py.errors import DqliteError
from dqlite_py.pb import rpc_pb2
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.disk import PowerCut
from tests.kit.simulation.loop import run_virtual


@dataclass
class RunResults:
    """The results and event counts of one run."""

    acknowledged: dict[bytes, bytes] = field(default_factory=dict)
    operations: int = 0
    failures: int = 0
    reads: int = 0
    torn_checkpoints: int = 0
    crashes: int = 0
    partitions: int = 0


async def _write(cluster: SimCluster, course: RunResults, client: int, until_s: float) -> None:
    """Put new keys, each once, through random members."""
    rng = random.Random(f"{cluster.seed}/client/{client}")
    loop = asyncio.get_running_loop()
    number = 0
    while loop.time() < until_s:
        number += 1
        member = rng.choice(cluster.members)
        key, value = f"{client}/{number}".encode(), rng.randbytes(rng.choice((10, 300, 3000)))
        if not member.up or member.stopped_by is not None:
            await asyncio.sleep(0.05)
            continue
        course.operations += 1
        try:
            async with asyncio.timeout(8):
                await member.kv.put(rpc_pb2.PutRequest(key=key, value=value))
        except (DqliteError, TimeoutError, PowerCut):
            course.failures += 1
        else:
            course.acknowledged[key] = value
        await asyncio.sleep(rng.uniform(0, 0.02))


async def _count(cluster: SimCluster, course: RunResults, until_s: float) -> None:
    """Increment a counter, and check that reads on random members are never stale.

    A put with an unknown outcome may take effect after later puts. It then has a newer revision.
    """
    rng = random.Random(f"{cluster.seed}/counter")
    loop = asyncio.get_running_loop()
    written = revision = 0
    unacknowledged: list[int] = []
    while loop.time() < until_s:
        writer, reader = rng.choice(cluster.members), rng.choice(cluster.members)
        try:
            async with asyncio.timeout(8):
                if writer.up:
                    unacknowledged.append(written + 1)
                    response = await writer.kv.put(rpc_pb2.PutRequest(key=b"counter", value=b"%d" % (written + 1)))
                    assert response.header.revision > revision
                    written, revision = unacknowledged.pop(), response.header.revision
                if reader.up and written:
                    (found,) = (await reader.kv.range(rpc_pb2.RangeRequest(key=b"counter"))).kvs
                    assert found.mod_revision >= revision, f"stale: read {found} after revision {revision}"
                    assert int(found.value) in ([written] if found.mod_revision == revision else unacknowledged)
                    course.reads += 1
        except (DqliteError, TimeoutError, PowerCut):
            await asyncio.sleep(0.1)
            continue
        await asyncio.sleep(rng.uniform(0, 0.05))


async def _nemesis(cluster: SimCluster, course: RunResults, until_s: float) -> None:
    rng = random.Random(f"{cluster.seed}/nemesis")
    loop = asyncio.get_running_loop()
    while loop.time() < until_s:
        await asyncio.sleep(rng.uniform(0.5, 3.0))
        action = rng.choice(("crash", "crash leader", "torn", "partition", "one way", "transfer"))
        victim = rng.choice(cluster.members)
        if action == "crash leader":
            victim = cluster.leader or victim
        if action in ("crash", "crash leader"):
            await _crash_and_restart(cluster, course, victim, rng)
        elif action == "torn":
            await _tear_checkpoint(cluster, course, victim, rng)
        elif action == "partition":
            course.partitions += 1
            others = [m.name for m in cluster.members if m is not victim]
            cluster.network.partition([victim.name], others)
            await asyncio.sleep(rng.uniform(0.5, 6.0))
            cluster.network.heal()
        elif action == "one way":
            course.partitions += 1
            other = rng.choice([m for m in cluster.members if m is not victim])
            cluster.network.cut(victim.name, other.name)
            await asyncio.sleep(rng.uniform(0.5, 6.0))
            cluster.network.heal()
        elif (leader := cluster.leader) is not None:
            try:
                await leader.replica.transfer_leadership(0)
            except DqliteError:
                course.failures += 1


async def _crash_and_restart(cluster: SimCluster, course: RunResults, victim: SimReplica, rng: random.Random) -> None:
    if not victim.up:
        return
    course.crashes += 1
    await victim.crash()
    await asyncio.sleep(rng.uniform(0.1, 4.0))
    await victim.start()


async def _tear_checkpoint(cluster: SimCluster, course: RunResults, victim: SimReplica, rng: random.Random) -> None:
    """Cut the power after some pages of a checkpoint have been written."""
    if not victim.up or victim.primary is None:
        return
    left = rng.randrange(1, 12)

    def fault(operation: str, path: str) -> OSError | None:
        nonlocal left
        if operation == "pwrite" and path.endswith(".sqlite"):
            left -= 1
            if left == 0:
                victim.disk.fault = None
                victim.disk.cut_power_at = victim.disk.changes
        return None

    victim.disk.fault = fault
    with suppress(TimeoutError):
        async with asyncio.timeout(5.0):
            await victim.stopped.wait()
    victim.disk.fault = None
    if victim.stopped_by is not None:
        course.torn_checkpoints += 1
    await _crash_and_restart(cluster, course, victim, rng)


async def _run(seed: int, folder: Path, duration_s: float) -> tuple[RunResults, list[str]]:
    cluster = SimCluster(seed, folder)
    course = RunResults()
    await cluster.start()
    await cluster.wait_for(lambda: cluster.leader, "a first leader")
    until_s = asyncio.get_running_loop().time() + duration_s
    async with asyncio.TaskGroup() as tasks:
        for client in range(4):
            tasks.create_task(_write(cluster, course, client, until_s))
        tasks.create_task(_count(cluster, course, until_s))
        tasks.create_task(_nemesis(cluster, course, until_s))
    await cluster.settle()
    await _verify(cluster, course)
    await cluster.stop()
    return course, cluster.events


async def _verify(cluster: SimCluster, course: RunResults) -> None:
    hashes = []
    images = []
    for member in cluster.members:
        for key, value in course.acknowledged.items():
            request = rpc_pb2.RangeRequest(key=key, serializable=True)
            found = await member.kv.range(request)
            assert [kv.value for kv in found.kvs] == [value], (member.name, key)
        hashes.append((await member.kv.hash_kv(rpc_pb2.HashKVRequest())).hash)
        await member.replica.checkpoint()
        checks = await member.replica.check_databases()
        assert [check.problems for check in checks] == [[]]
        images.append(checks[0].sha256)
    assert len(set(hashes)) == 1, hashes
    assert len(set(images)) == 1, images


def simulate(seed: int, folder: Path, duration_s: float) -> tuple[RunResults, list[str]]:
    folder.mkdir()
    return run_virtual(lambda: _run(seed, folder, duration_s), limit_s=duration_s * 4 + 300)


@pytest.mark.extended
@pytest.mark.parametrize("seed", [pytest.param(1, marks=pytest.mark.long), 2, pytest.param(3, marks=pytest.mark.long)])
def test_nothing_acknowledged_is_lost_and_no_read_is_stale(tmp_path: Path, seed: int) -> None:
    course, _ = simulate(seed, tmp_path / "run", 30.0)
    print(f"seed {seed}: {course.operations} operations, {course}"[:400])
    assert course.acknowledged
    assert course.reads


@pytest.mark.extended
def test_a_seed_reproduces_the_same_trace(tmp_path: Path) -> None:
    first, first_events = simulate(11, tmp_path / "first", 12.0)
    second, second_events = simulate(11, tmp_path / "second", 12.0)
    for number, (one, other) in enumerate(zip(first_events, second_events, strict=False)):
        assert one == other, f"traces differ at event {number}"
    assert len(first_events) == len(second_events)
    assert first == second
    assert first.torn_checkpoints, "no member lost power amid a checkpoint: choose another seed"


@pytest.mark.long
@pytest.mark.parametrize("seed", range(100, 140))
@pytest.mark.regression_seeds(122)
def test_long_simulation(tmp_path: Path, seed: int) -> None:
    course, _ = simulate(seed, tmp_path / "run", 120.0)
    print(f"seed {seed}: {course.operations} operations")
    assert course.acknowledged
