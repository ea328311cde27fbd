"""A scenario in which a sole voter loses power repeatedly, so each start builds on the last cut.

A checkpoint is interrupted at any operation on any kind of file, sometimes after a cancelled one,
and so is the following start. All acknowledged data is compared, row by row, after each start.
Pages are logged as deltas, and no file may need a repair (invariant "exact delta base").

``python -m tests.simulation.power_cuts FIRST COUNT [--young]`` runs that many seeds.
"""

from __future__ import annotations

import asyncio
import random
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from dqlite_py.errors import Fatal
from dqlite_py.pb import rpc_pb2 as rpc
from tests.kit.simulation.aging import start_aged
from tests.kit.simulation.cluster import SMALL_LIMITS
from tests.kit.simulation.disk import PowerCut
from tests.kit.simulation.loop import run_virtual
from tests.kit.simulation.scenarios import assert_identical, put
from tests.simulation.checkpoints import RepairFreeCluster, RepairFreeMember, run_aged_seeds
from tests.simulation.churn import MAKE, READING, UnexpectedStop
from tests.simulation.random_limits import KIB

_ROUNDS = 20
_NAME = "app"
Point = tuple[str, str, int]
# Points in a checkpoint: an operation, a kind of file, and a bound on the occurrence to pick.
_EARLY = (("pwrite", ".undo", 2), ("fdatasync", ".undo", 3), ("fdatasync", ".undo", 2), ("pwrite", ".sqlite", 12))
_LATE = (
    ("fdatasync", ".sqlite", 3),
    ("pwrite", ".sums", 4),
    ("fdatasync", ".sums", 4),
    ("pwrite", ".base", 3),
    ("rename", ".base", 3),
    ("sync_dir", "", 4),
    ("truncate", ".undo", 3),
)
ANY = (*_EARLY, *_LATE, ("", "", 40))
_MAX_STARTS = 4  # consecutive starts that are interrupted
# Far more pages than one change touches, so that each undo file differs from the previous one.
_KEYS = 80
_FILL = (
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 80) "
    "INSERT INTO t(b) SELECT randomblob(400) FROM n"
)
_CHANGES = (
    "INSERT INTO t(b) VALUES(randomblob({size}))",
    "UPDATE t SET b = randomblob({size}) WHERE a = {row}",
    "UPDATE t SET b = randomblob({size}) WHERE a = {row}",
    "DELETE FROM t WHERE a BETWEEN {row} AND {row} + 2",
)


class PowerCuts:
    """One seeded run of the power-cuts scenario."""

    def __init__(self, cluster: RepairFreeCluster, seed: int) -> None:
        self._cluster = cluster
        member = cluster.members[0]
        assert isinstance(member, RepairFreeMember)
        self._member = member
        self._rng = random.Random(f"{seed}/power cuts")
        self.did: Counter[str] = Counter()

    async def run(self) -> None:
        """Repeatedly change data, checkpoint, lose power, restart and compare."""
        member, rng = self._member, self._rng
        await self._ready()
        await member.replica.databases.create(_NAME)
        await self._submit(MAKE)
        await self._submit(_FILL)
        for number in range(_KEYS):
            await put(member, b"k%d" % number, rng.randbytes(300))
        for _ in range(_ROUNDS):
            await self._round()
        await assert_identical(self._cluster)

    async def _round(self) -> None:
        rng = self._rng
        await self._change()
        if rng.random() < 0.5:
            await self._member.replica.checkpoint()
            await self._change()
        # The second cut hits while the undo pages that the first made necessary are rewritten.
        await rng.choice((self._cut, self._cut, self._give_up))(self._mostly(_LATE))
        await self._change()
        await self._cut(self._mostly(_EARLY))

    def _mostly(self, points: Sequence[Point]) -> Sequence[Point]:
        return points if self._rng.random() < 0.8 else ANY

    async def _ready(self) -> None:
        member = self._member
        await self._cluster.wait_for(lambda: member.stopped_by or self._cluster.leader, "a leader on the data as it is")
        if member.stopped_by is not None or member.healed_without_need:
            raise UnexpectedStop(member.healed_without_need) from member.stopped_by

    async def _change(self) -> None:
        """Put a few keys and change a few rows, most of which already exist."""
        rng = self._rng
        for _ in range(rng.randrange(1, 5)):
            size = rng.choice((9, 300, 300, 900))
            if rng.random() < 0.5:
                key = b"k%d" % rng.randrange(_KEYS)
                await put(self._member, key, rng.randbytes(size))
            else:
                text = rng.choice(_CHANGES)
                await self._submit(text.format(size=size, row=rng.randrange(100)))

    async def _submit(self, text: str) -> None:
        await self._member.replica.databases.submit(_NAME, text, len(text))

    async def _content(self) -> Any:
        """Return everything that clients can read."""
        member, everything = self._member, rpc.RangeRequest(key=b"\0", range_end=b"\0")
        keys = [(kv.key, kv.value, kv.version) for kv in (await member.kv.range(everything)).kvs]
        rows, _ = await member.replica.databases.read(
            _NAME, lambda session: list(session.execute("SELECT a, b FROM t"))
        )
        return keys, rows

    def _at_one_of(self, points: Sequence[Point], then: Callable[[], None]) -> None:
        """Schedule ``then`` to run right before a disk operation chosen from ``points``."""
        operation, kind, times = self._rng.choice(points)
        left = self._rng.randrange(1, times)

        def fault(found: str, path: str) -> None:
            nonlocal left
            if kind in path and found not in READING and operation in ("", found):
                left -= 1
                if left == 0:
                    self.did[f"{then.__name__.lstrip('_')} at {found} {kind}"] += 1
                    then()

        self._member.disk.fault = fault

    async def _give_up(self, points: Sequence[Point]) -> None:
        work = asyncio.ensure_future(self._member.replica.checkpoint())

        def given_up() -> None:
            work.cancel()

        self._at_one_of(points, given_up)
        await asyncio.wait([work])
        self._member.disk.fault = None
        if not work.cancelled():
            work.result()

    def _lose_power(self) -> None:
        self._member.disk.cut_power_at = self._member.disk.changes

    async def _cut(self, points: Sequence[Point]) -> None:
        """Cut the power during or right after a checkpoint, then restart and check the data."""
        disk, expected = self._member.disk, await self._content()
        self._at_one_of(points, self._lose_power)
        with suppress(PowerCut, Fatal):
            await self._member.replica.checkpoint()
        disk.fault = None
        await self._member.crash(killed=self._rng.random() < 0.3)
        await self._restart()
        if await self._content() != expected:
            raise UnexpectedStop("what was acknowledged is not there")

    async def _restart(self) -> None:
        member, rng = self._member, self._rng
        for _ in range(rng.choice((0, 0, 1, _MAX_STARTS))):
            member.disk.cut_power_at = member.disk.changes + rng.randrange(rng.choice((5, 40)))
            try:
                await member.start()
            except PowerCut:
                self.did["cut at the start"] += 1
                member._workers.stop()
                rng.choice((member.disk.kill, member.disk.crash))()
            else:
                await asyncio.sleep(rng.choice((0.1, 1.0)))  # the test kit cannot stop tasks that have not started
                await member.crash()
        await member.start()
        self.did["pages put back"] += any(one.undo_file.had_pages for one in member.hosted)
        await self._ready()


def run(seed: int, folder: Path, course: type[PowerCuts] = PowerCuts, *, aged: bool = True) -> Counter[str]:
    """Run one seed and return its event counts. Raises if an invariant is violated."""
    rng = random.Random(f"{seed}/limits of power cuts")
    limits = replace(
        SMALL_LIMITS,
        wal_soft_limit_bytes=1 << 21,
        checkpoint_interval_entries=rng.choice((20, 10_000, 10_000)),  # mostly only on request
        catch_up_entries=rng.choice((0, 20)),
        multi_part_threshold_bytes=rng.choice((6 * KIB, 48 << 20)),
        page_size=rng.choice((512, 1024, 4096)),
    )

    async def main() -> Counter[str]:
        cluster = RepairFreeCluster(seed, folder, 1, limits)
        await (start_aged(cluster) if aged else cluster.start())
        scene = course(cluster, seed)
        try:
            await scene.run()
        finally:
            for member in cluster.members:
                if member.up:
                    await member.crash()
        return scene.did

    return run_virtual(main, limit_s=3600.0)


if __name__ == "__main__":
    sys.exit(run_aged_seeds(run))
