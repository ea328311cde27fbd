"""A scenario that creates and drops databases while members lose power at any disk operation.

``python -m tests.simulation.churn FIRST COUNT`` runs that many seeds.
"""

from __future__ import annotations

import asyncio
import errno
import random
import sys
import tempfile
from collections import Counter
from collections.abc import Awaitable, Callable
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from dqlite_py.errors import DiskFailed, DqliteError, Fatal
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.disk import PowerCut
from tests.kit.simulation.loop import quick_jobs, run_virtual
from tests.kit.simulation.scenarios import assert_identical, put
from tests.simulation.random_limits import TIGHT_LIMITS, limits_of

NAMES = ("app", "app-1.2", "x.y")
CLIENTS = 6
MAKE = "CREATE TABLE IF NOT EXISTS t(a INTEGER PRIMARY KEY, b)"
READING = ("pread", "read", "exists", "listdir", "size", "lock")
_EXPECTED = (PowerCut, DiskFailed)


class UnexpectedStop(Exception):
    """A member stopped although no injected fault explains it, or lost acknowledged data."""


class Churn:
    """The clients and the faults of one seed."""

    patience_s = (0.01, 0.05, 10.0, 10.0)  # client timeouts, one drawn for each request

    def __init__(self, cluster: SimCluster, seed: int, duration_s: float) -> None:
        self._cluster = cluster
        self._seed = seed
        self._loop = asyncio.get_running_loop()
        self._end_s = self._loop.time() + duration_s
        self._rng = random.Random(f"{seed}/churn")
        self.did: Counter[str] = Counter()

    async def run(self) -> None:
        """Run clients and faults concurrently, then check that all members are identical."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._judge())
            tasks.create_task(self._disturb())
            for number in range(CLIENTS):
                tasks.create_task(self._send_requests(random.Random(f"{self._seed}/client/{number}")))
        await self._calm_down()
        await assert_identical(self._cluster)
        self._check()

    async def _calm_down(self) -> None:
        """End all faults, and give the members time to recover."""
        for member in self._cluster.members:
            member._workers.latency_s = quick_jobs
            member.disk.cut_power_at = None
        await asyncio.sleep(10.0)

    @property
    def _goes_on(self) -> bool:
        return self._loop.time() < self._end_s

    def _check(self) -> None:
        for member in self._cluster.members:
            if member.stopped_by is not None and not isinstance(member.stopped_by, _EXPECTED):
                raise UnexpectedStop(member.name) from member.stopped_by

    async def _judge(self) -> None:
        while self._goes_on:
            await asyncio.sleep(0.05)
            self._check()

    # --- clients ---------------------------------------------------------------------------------
    def _actions(self) -> dict[Callable[..., Awaitable[Any]], int]:
        """Return the client operations with their relative frequencies."""
        return {
            self._create: 3,
            self._drop: 2,
            self._write: 20,
            self._put: 10,
            self._copy: 1,
            self._set_quota: 1,
            self._read: 2,
        }

    async def _send_requests(self, rng: random.Random) -> None:
        """Send random requests to random members, some with short timeouts."""
        actions = self._actions()
        while self._goes_on:
            await asyncio.sleep(rng.uniform(0, 0.05))
            ready = [m for m in self._cluster.members if m.up and m.stopped_by is None]
            if not ready:
                continue
            (action,) = rng.choices(list(actions), list(actions.values()))
            await self._attempt(action, rng.choice(ready), rng)

    async def _attempt(self, action: Callable[..., Awaitable[Any]], member: SimReplica, rng: random.Random) -> None:
        """Send one request, tolerating a timeout or a crash of the member."""
        try:
            async with asyncio.timeout(rng.choice(self.patience_s)):
                await action(member, rng.choice(NAMES), rng)
            self.did[action.__name__.strip("_")] += 1
        except (DqliteError, TimeoutError, PowerCut) as error:
            was_up = member.stopped_by is None  # a stopped member's state may be inconsistent
            if was_up and isinstance(error, Fatal) and not isinstance(error, DiskFailed):
                raise
        except AssertionError as error:
            if "before the crash" not in str(error):  # the test kit's error for a stopped worker
                raise

    async def _create(self, member: SimReplica, name: str, _rng: random.Random) -> None:
        await member.replica.databases.create(name)

    async def _drop(self, member: SimReplica, name: str, _rng: random.Random) -> None:
        await member.replica.databases.drop(name)

    async def _set_quota(self, member: SimReplica, name: str, _rng: random.Random) -> None:
        await member.replica.databases.set_quota(name, 1 << 30)

    async def _copy(self, member: SimReplica, name: str, _rng: random.Random) -> None:
        (await member.replica.databases.copy(name)).close()

    async def _read(self, member: SimReplica, name: str, _rng: random.Random) -> None:
        await member.replica.databases.read(name, lambda s: list(s.execute("SELECT 1")))

    async def _put(self, member: SimReplica, _name: str, rng: random.Random) -> None:
        await put(member, b"k%d" % rng.randrange(50), rng.randbytes(300))

    async def _write(self, _member: SimReplica, name: str, rng: random.Random) -> None:
        leader = self._cluster.leader
        if leader is not None and leader.stopped_by is None:
            add = f"INSERT INTO t(b) VALUES(randomblob({rng.randrange(3000)}))"
            for text in (MAKE, add):
                await leader.replica.databases.submit(name, text, len(text))

    # --- faults ----------------------------------------------------------------------------------
    async def _disturb(self) -> None:
        rng, cluster = self._rng, self._cluster
        while self._goes_on:
            await asyncio.sleep(rng.uniform(0, 2))
            victim = rng.choice(cluster.members)
            if rng.random() < 0.2:
                others = [m.name for m in cluster.members if m is not victim]
                cluster.network.partition([victim.name], others)
                await asyncio.sleep(rng.uniform(0, 4))
                cluster.network.heal()
                continue
            kind = rng.choice(("crash", "cut", "cut", "long", "error"))
            if kind == "error":
                victim.disk.fault = self._one_error(rng.randrange(60))
            elif kind == "cut":
                victim.disk.cut_power_at = victim.disk.changes + rng.randrange(1, 200)
            if kind in ("error", "cut"):
                with suppress(TimeoutError):
                    async with asyncio.timeout(4.0):
                        await victim.stopped.wait()
                victim.disk.fault = None
            self._check()
            await victim.crash(killed=rng.random() < 0.5)
            await asyncio.sleep(rng.uniform(3, 8) if kind == "long" else rng.uniform(0, 1))
            await self._start(victim)
            self.did[kind] += 1

    def _one_error(self, left: int) -> Callable[[str, str], OSError | None]:
        error = OSError(self._rng.choice((errno.ENOSPC, errno.EIO)), "once")

        def fault(operation: str, _path: str) -> OSError | None:
            nonlocal left
            left -= operation not in READING
            return error if left == 0 and operation not in READING else None

        return fault

    async def _start(self, victim: SimReplica) -> None:
        """Start a member, retrying after each power cut, and slow down some of its threads."""
        rng = self._rng
        while True:
            if rng.random() < 0.5:
                victim.disk.cut_power_at = victim.disk.changes + rng.randrange(40)
            try:
                await victim.start()
                break
            except PowerCut:
                self.did["cut at the start"] += 1
                victim._workers.stop()
                rng.choice((victim.disk.crash, victim.disk.kill))()
        slow = rng.choice(("none", "none", "files", "-checkpoint", "-writer", "raft-log"))
        slow_s = rng.choice((0.05, 0.3, 1.0))
        victim._workers.latency_s = lambda draws, name: (
            draws.uniform(0, slow_s) if slow in name else quick_jobs(draws, name)
        )


def run(seed: int, folder: Path, duration_s: float = 30.0) -> Counter[str]:
    """Run one seed on three members and return its event counts. Raises on a violation."""
    limits = replace(TIGHT_LIMITS if seed % 2 else limits_of(seed), apply_delay_s=0.002)

    async def main() -> Counter[str]:
        cluster = SimCluster(seed, folder, 3, limits)
        await cluster.start()
        await cluster.wait_for(lambda: cluster.leader, "a first leader")
        churn = Churn(cluster, seed, duration_s)
        try:
            await churn.run()
        finally:
            for member in cluster.members:
                if member.up:
                    await member.crash()
        return churn.did

    return run_virtual(main, limit_s=900.0)


def main() -> None:
    first, seeds = int(sys.argv[1]), int(sys.argv[2])
    for seed in range(first, first + seeds):
        with tempfile.TemporaryDirectory() as folder:
            print(f"seed {seed}: {dict(run(seed, Path(folder)))}", flush=True)


if __name__ == "__main__":
    main()
