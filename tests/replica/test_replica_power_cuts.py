"""A joiner and a snapshot recipient survive a power cut at each of their disk operations."""

from __future__ import annotations

import asyncio
from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import pytest

from tests.kit.simulation.cluster import SMALL_LIMITS, SimCluster, SimReplica
from tests.kit.simulation.disk import PowerCut
from tests.kit.simulation.join import JoiningReplica, peer_url
from tests.kit.simulation.scenarios import assert_identical, others_than, put_many, run_scenario
from tests.replica.user_databases import create_database, write
from tests.simulation.random_limits import TIGHT_LIMITS

LAST = 300  # disk operations in a join


async def start(member: SimReplica, cut: int) -> None:
    """Start a member with a power cut at operation ``cut``, halving that until a start succeeds."""
    while True:
        member.disk.cut_power_at = member.disk.changes + cut if cut else None
        try:
            await member.start()
            return
        except PowerCut:
            member._workers.stop()
            member.disk.crash()
            cut //= 2


async def survive(member: SimReplica, cut: int) -> None:
    """Bring a member up, with one power cut during its start and another during its restart."""
    for operations in (cut, cut // 3):
        await start(member, operations)
        with suppress(TimeoutError):
            async with asyncio.timeout(6.0):
                await member.stopped.wait()
        member.disk.cut_power_at = None
        if member.stopped_by is None:
            return
        assert isinstance(member.stopped_by, PowerCut)
        await member.crash()
    await member.start()


def play_cut(folder: Path, cut: int) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = await create_database(cluster)
        behind = others_than(cluster, leader)[0]
        await cluster.settle()
        await behind.crash()
        await leader.replica.databases.drop("app")
        await create_database(cluster, "next-1.5")
        await write(leader, "next-1.5", "INSERT INTO t(b) VALUES(randomblob(5000))")
        await put_many(leader, "k", 60)
        record = await leader.replica.add_member([peer_url(4)], is_learner=True, name="n4", token_id="token")
        joiner = JoiningReplica(cluster, record, tuple(leader.replica.members()))
        cluster.members.append(joiner)
        working = asyncio.ensure_future(put_many(leader, "during", 300, 200))
        await asyncio.gather(survive(joiner, cut), survive(behind, cut))
        await working
        await assert_identical(cluster)

    limits = TIGHT_LIMITS if cut % 2 else replace(SMALL_LIMITS, catch_up_entries=3)
    run_scenario(folder, scene, seed=cut, limits=limits)


@pytest.mark.sampled
@pytest.mark.parametrize("cut", range(1, LAST, 60))
def test_a_member_recovers_from_a_power_cut_while_joining(tmp_path: Path, cut: int) -> None:
    play_cut(tmp_path, cut)


@pytest.mark.long
@pytest.mark.parametrize("cut", range(LAST))
def test_a_member_recovers_from_a_power_cut_at_every_operation(tmp_path: Path, cut: int) -> None:
    play_cut(tmp_path, cut)
