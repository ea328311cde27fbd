"""Building blocks of scripted scenarios on simulated replicas: requests, faults and checks."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from pathlib import Path
from typing import Any

from dqlite_py.lib.seams import Worker
from dqlite_py.pb import rpc_pb2
from dqlite_py.replica.core import entries
from dqlite_py.replica.core.entries import FramesEntry
from dqlite_py.replica.core.limits import ReplicaLimits
from tests.kit.simulation.cluster import SMALL_LIMITS, SimCluster, SimReplica
from tests.kit.simulation.loop import call_when_done, quick_jobs, run_virtual

SCENARIO_LIMIT_S = 600.0


def run_scenario(
    folder: Path,
    scene: Callable[[SimCluster], Awaitable[None]],
    *,
    seed: int = 1,
    size: int = 3,
    limits: ReplicaLimits = SMALL_LIMITS,
    kind: type[SimCluster] = SimCluster,
) -> SimCluster:
    """Start a cluster, wait for its leader, run the scenario, and shut down cleanly."""

    async def main() -> SimCluster:
        cluster = kind(seed, folder, size, limits)
        await cluster.start()
        await cluster.wait_for(lambda: cluster.leader, "a first leader")
        await scene(cluster)
        await cluster.stop()
        return cluster

    return run_virtual(main, limit_s=SCENARIO_LIMIT_S)


# --- finding members ------------------------------------------------------------------------------
def leader_of(cluster: SimCluster) -> SimReplica:
    leader = cluster.leader
    assert leader is not None
    return leader


def others_than(cluster: SimCluster, member: SimReplica) -> list[SimReplica]:
    return [m for m in cluster.members if m is not member]


# --- requests -------------------------------------------------------------------------------------
async def put(member: SimReplica, key: bytes, value: bytes = b"x") -> Any:
    return await member.kv.put(rpc_pb2.PutRequest(key=key, value=value))


async def get(member: SimReplica, key: bytes, *, serializable: bool = False) -> bytes | None:
    request = rpc_pb2.RangeRequest(key=key, serializable=serializable)
    found = (await member.kv.range(request)).kvs
    return found[0].value if found else None


async def version_of(member: SimReplica, key: bytes) -> int:
    """Return the version of a key: how often it has been put."""
    found = (await member.kv.range(rpc_pb2.RangeRequest(key=key))).kvs
    return found[0].version if found else 0


async def put_many(member: SimReplica, prefix: str, count: int, size_bytes: int = 600) -> None:
    """Put ``count`` keys one after the other, each an entry of its own."""
    for number in range(count):
        await put(member, f"{prefix}{number}".encode(), random.Random(number).randbytes(size_bytes))


# --- faults ---------------------------------------------------------------------------------------
def isolate(cluster: SimCluster, member: SimReplica) -> None:
    """Let ``member`` neither send nor receive."""
    cluster.network.partition([member.name], [m.name for m in others_than(cluster, member)])


def block_inbound(cluster: SimCluster, member: SimReplica) -> None:
    """Let ``member`` send but not receive."""
    for other in others_than(cluster, member):
        cluster.network.cut(other.name, member.name)


def slow_down(member: SimReplica, worker: str, latency_s: float) -> Callable[[], None]:
    """Set the job latency of the workers with ``worker`` in their name; return an undo function.

    A job that is already scheduled keeps its time. The log's thread spends that time in a sync.
    """

    def latency(rng: random.Random, name: str) -> float:
        usual_s = quick_jobs(rng, name)
        if worker in name and name == "raft-log":
            _sync_for(member, latency_s)
        return latency_s if worker in name else usual_s

    workers = member._workers
    workers.latency_s = latency

    def undo() -> None:
        workers.latency_s = quick_jobs

    return undo


def _sync_for(member: SimReplica, duration_s: float) -> None:
    activity = member.disk.activity
    asyncio.get_running_loop().call_later(duration_s, activity.end, activity.begin(0))


class LateResultWorker:
    """A worker whose results reach the event loop late."""

    def __init__(self, worker: Worker, delay_s: float) -> None:
        self._worker = worker
        self._delay_s = delay_s

    @property
    def is_idle(self) -> bool:
        return self._worker.is_idle

    def run(self, job: Callable[[], Any]) -> asyncio.Future[Any]:
        async def late() -> Any:
            result = await self._worker.run(job)
            await asyncio.sleep(self._delay_s)
            return result

        return asyncio.ensure_future(late())

    def start(self, job: Callable[[], Any], done: Callable[..., None]) -> None:
        call_when_done(self.run(job), done)

    may_run_inline = False

    def run_inline_if_idle(self, job: Callable[[], Any]) -> asyncio.Future[Any]:
        return self.run(job)  # for the previous release

    def expedite(self) -> None:
        self._worker.expedite()

    def close(self) -> None:
        self._worker.close()


class LateStartWorker(LateResultWorker):
    """A worker whose jobs start late."""

    def run(self, job: Callable[[], Any]) -> asyncio.Future[Any]:
        async def late() -> Any:
            await asyncio.sleep(self._delay_s)
            return await self._worker.run(job)

        return asyncio.ensure_future(late())


class LoseAllUnsynced(random.Random):
    """A ``Random`` with which a simulated disk loses all unsynced data at a power cut."""

    def random(self) -> float:
        return 1.0

    def choice(self, seq: Any) -> Any:
        return seq[0]


# --- inspection -----------------------------------------------------------------------------------
def frames_entry(member: SimReplica, index: int) -> FramesEntry:
    """Return the frames entry at ``index`` of the member's log."""
    (entry,) = member.log.entries(index, index + 1, 1 << 30)
    content = entries.decode(entry.data)
    assert isinstance(content, FramesEntry)
    return content


def diagnoses(member: SimReplica) -> set[tuple[int, str]]:
    """Return the member id and the cause of each fault or delay that ``member`` knows of."""
    return {(one.member_id, one.cause) for one in member.replica.stats.catch_up_delays()}


def rows_seen_by_sqlite(member: SimReplica, key: bytes) -> int:
    """Count the rows of a key as SQLite shows them now, speculation included."""
    query = "SELECT count(*) FROM revisions WHERE key = ?"
    ((count,),) = member.replica.read_inline(lambda session: list(session.execute(query, (key,))))
    return int(count)


async def settle_follower(cluster: SimCluster, member: SimReplica) -> None:
    leader = leader_of(cluster)
    await cluster.wait_for(
        lambda: member.replica.applied_index == leader.replica.applied_index, "the follower caught up"
    )


async def assert_identical(cluster: SimCluster) -> None:
    """Heal, wait until all have applied the same, and compare files and hashes."""
    await cluster.settle()
    images, hashes = set(), set()
    for member in cluster.members:
        await member.replica.checkpoint()
        checks = await member.replica.check_databases()
        assert all(check.problems == [] for check in checks)
        images.add(tuple((check.name, check.sha256) for check in checks))
        hashes.add((await member.kv.hash_kv(rpc_pb2.HashKVRequest())).hash)
    assert len(images) == 1
    assert len(hashes) == 1


async def outcome_of(work: Awaitable[Any]) -> Any:
    """Return the result of ``work``, or the exception it ended with."""
    (found,) = await asyncio.gather(work, return_exceptions=True)
    return found
