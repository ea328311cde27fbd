"""Page deltas (invariant "exact delta base"): when they are logged, and a damaged base page."""

from __future__ import annotations

from pathlib import Path

import pytest

from dqlite_py.errors import Fatal
from tests.kit.simulation.cluster import SimCluster
from tests.kit.simulation.disk import PowerCut
from tests.kit.simulation.scenarios import (
    assert_identical,
    get,
    leader_of,
    others_than,
    put,
    put_many,
    run_scenario,
    settle_follower,
)
from tests.replica.delta_scenes import deltas_in
from tests.replica.repair_scenes import damage, wait_until_repaired


def test_the_entry_of_a_put_is_about_as_large_as_its_data(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await put_many(leader, "k", 40, 100)
        follower = others_than(cluster, leader)[0]
        await settle_follower(cluster, follower)
        found = deltas_in(follower)
        assert len(found) > 20
        assert sorted(found)[len(found) // 2] < 600
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)


@pytest.mark.parametrize("cut", range(1, 12, 2))
@pytest.mark.usefixtures("one_page_per_write")
def test_a_torn_checkpoint_preserves_the_base_pages_of_deltas(tmp_path: Path, cut: int) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await put_many(leader, "a", 20)
        await leader.replica.checkpoint()
        await put_many(leader, "b", 20, 300)
        written = 0

        def cut_power(operation: str, path: str) -> OSError | None:
            nonlocal written
            written += operation == "pwrite" and path.endswith(".sqlite")
            if written == cut:
                raise PowerCut
            return None

        leader.disk.fault = cut_power
        with pytest.raises((PowerCut, Fatal)):
            await leader.replica.checkpoint()
        leader.disk.fault = None
        await leader.crash()
        await leader.start()
        assert any(one.undo_file.had_pages for one in leader.hosted)
        await cluster.wait_for(lambda: cluster.leader, "a leader on the data as it is")
        assert await get(leader_of(cluster), b"b19")
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, size=1)


def test_a_follower_with_a_damaged_base_page_repairs_its_file(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        leader = leader_of(cluster)
        await put_many(leader, "k", 60, 900)
        await cluster.settle()
        for member in cluster.members:
            await member.replica.checkpoint()
        victim = others_than(cluster, leader_of(cluster))[0]
        for page in range(2, 40):
            damage(victim, page=page)
        await put_many(leader_of(cluster), "k", 60, 900)
        await cluster.wait_for(lambda: wait_until_repaired(victim), "the damaged file to be replaced")
        await put(leader_of(cluster), b"after", b"1")
        assert victim.stopped_by is None
        await assert_identical(cluster)

    run_scenario(tmp_path, scene)
