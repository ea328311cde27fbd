"""Automatic defragmentation releases unneeded pages, and leaves a file under steady churn alone."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from dqlite_py import errors
from dqlite_py.etcd.kv.commands import KvCommand, KvCommandKind
from dqlite_py.etcd.kv.shrinker import AutoShrinker, ShrinkLimits, UsagePeak
from dqlite_py.pb import rpc_pb2 as rpc
from tests.kit.fakes.single_etcd import SingleEtcd
from tests.kit.simulation.loop import run_virtual

LIMITS = ShrinkLimits(sample_interval_s=60.0, min_gain_bytes=1 << 20)
WINDOW_S = LIMITS.min_window_s
VALUE = bytes(100_000)


class ShrinkingStore(SingleEtcd):
    """A store that is used inside the event loop on which its shrinker runs."""

    async def fill(self, prefix: bytes, keys: int) -> None:
        for number in range(keys):
            await self.kv.put(rpc.PutRequest(key=b"%s/%d" % (prefix, number), value=VALUE))

    async def purge(self, prefix: bytes) -> None:
        """Delete the keys with a prefix, and compact the history."""
        await self.kv.delete_range(rpc.DeleteRangeRequest(key=prefix + b"/", range_end=prefix + b"0"))
        request = rpc.CompactionRequest(revision=self.machine.revision)
        await self.kv.compact(request)
        while self.machine.finished_compact_revision < request.revision:
            await self.replica.write(KvCommand(KvCommandKind.COMPACT_STEP, request))

    @property
    def steps(self) -> int:
        return sum(command.kind is KvCommandKind.DEFRAGMENT_STEP for command in self.replica.written)


def run_beside_shrinker(scene: Callable[[ShrinkingStore], Awaitable[None]]) -> None:
    etcd = ShrinkingStore()

    async def main() -> None:
        shrinker = AutoShrinker(etcd.replica, etcd.machine, asyncio.get_running_loop().time, LIMITS)
        async with asyncio.TaskGroup() as group:
            task = group.create_task(shrinker.run())
            await scene(etcd)
            task.cancel()

    run_virtual(main, limit_s=10 * LIMITS.max_window_s)


def test_the_file_shrinks_to_the_peak_plus_headroom_after_a_window() -> None:
    async def scene(etcd: ShrinkingStore) -> None:
        await etcd.fill(b"gone", 60)
        await etcd.fill(b"kept", 40)
        await asyncio.sleep(2 * WINDOW_S)
        await etcd.purge(b"gone")
        await asyncio.sleep(0.9 * WINDOW_S)
        assert etcd.steps == 0
        await asyncio.sleep(0.2 * WINDOW_S)
        status, steps = etcd.replica.status(), etcd.steps
        assert 1.1 < status.db_size_bytes / status.db_size_in_use_bytes <= 1.25
        await asyncio.sleep(2 * WINDOW_S)
        assert etcd.steps == steps
        assert etcd.replica.session.execute("PRAGMA integrity_check").fetchall() == [("ok",)]

    run_beside_shrinker(scene)


@pytest.mark.parametrize(("interval_s", "warm_up_rounds"), [(300.0, 0), (3600.0, 2), (4 * 3600.0, 2)])
def test_a_steady_churn_does_not_shrink_the_file(interval_s: float, warm_up_rounds: int) -> None:
    async def scene(etcd: ShrinkingStore) -> None:
        for number in range(2 + max(2, int(2 * WINDOW_S / interval_s))):
            if number == warm_up_rounds:  # two compactions have revealed their interval
                etcd.replica.written.clear()
            await asyncio.sleep(interval_s - 90.0)
            await etcd.fill(b"churn", 20)
            await asyncio.sleep(90.0)
            await etcd.purge(b"churn")
        assert etcd.steps == 0

    run_beside_shrinker(scene)


@pytest.mark.parametrize(("gone", "kept"), [(8, 0), (40, 80)], ids=["few bytes", "small share"])
def test_a_small_gain_is_not_worth_shrinking(gone: int, kept: int) -> None:
    async def scene(etcd: ShrinkingStore) -> None:
        await etcd.fill(b"gone", gone)
        await etcd.fill(b"kept", kept)
        await etcd.purge(b"gone")
        await asyncio.sleep(2 * WINDOW_S)
        assert etcd.steps == 0

    run_beside_shrinker(scene)


@pytest.mark.parametrize("obstacle", ["follower", "alarm", "failing writes"])
def test_shrinking_starts_as_soon_as_an_obstacle_is_gone(obstacle: str) -> None:
    async def scene(etcd: ShrinkingStore) -> None:
        def block(*, blocked: bool) -> None:
            etcd.replica.is_leader = not (blocked and obstacle == "follower")
            etcd.machine.set_disk_full_members(frozenset({1} if blocked and obstacle == "alarm" else ()))
            etcd.replica.fail_writes = errors.RequestTimeout() if blocked and obstacle == "failing writes" else None

        await etcd.fill(b"gone", 30)
        await etcd.purge(b"gone")
        size_bytes = etcd.replica.db_size_bytes
        block(blocked=True)
        await asyncio.sleep(2 * WINDOW_S)
        assert etcd.replica.db_size_bytes == size_bytes
        block(blocked=False)
        await asyncio.sleep(2 * LIMITS.sample_interval_s)
        assert etcd.replica.db_size_bytes < size_bytes // 10

    run_beside_shrinker(scene)


def test_the_window_has_an_upper_limit() -> None:
    usage, longest_s = UsagePeak(LIMITS, 0.0, 0), LIMITS.max_window_s
    usage.record(1.0, 900, 1)
    assert usage.peak_bytes() is None
    usage.record(10 * longest_s, 500, 2)
    usage.record(10.9 * longest_s, 100, 2)
    assert usage.peak_bytes() == 500
    usage.record(11.1 * longest_s, 100, 2)
    assert usage.peak_bytes() == 100
