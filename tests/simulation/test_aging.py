"""The aged starting state has every property that the simulations rely on."""

from __future__ import annotations

from pathlib import Path

import pytest

from dqlite_py.backup.restore.new_cluster import RESTORE_INDEX_GAP
from dqlite_py.raft import NO_LIMIT, EntryKind
from tests.kit.simulation.aging import MIN_ELECTIONS, AgedCluster
from tests.kit.simulation.cluster import SimCluster
from tests.kit.simulation.scenarios import assert_identical, run_scenario


@pytest.mark.parametrize("voters", [1, 3])
@pytest.mark.parametrize("seed", [1, 2])
def test_an_aged_cluster_has_a_trimmed_history_and_no_room_for_a_copy(tmp_path: Path, seed: int, voters: int) -> None:
    async def scene(cluster: SimCluster) -> None:
        assert [member.replica.is_read_replica for member in cluster.members] == [False] * voters + [True]
        for member in cluster.members:
            assert len(member.raw.conf_state.voters) == voters
            assert member.catalog.parent_cluster_id
            assert member.catalog.removed_member_ids
            assert member.replica.term > MIN_ELECTIONS
            assert member.first_index > RESTORE_INDEX_GAP
            entries = member.log.entries(member.first_index, member.log.last_index() + 1, NO_LIMIT)
            assert {entry.kind for entry in entries} == {EntryKind.NORMAL}
            disk = member.disk
            assert 0.6 <= disk.used_bytes() / disk.capacity <= 0.8
            database_bytes = sum(len(data) for path, data in disk.files().items() if path.endswith(".sqlite"))
            assert database_bytes > disk.free_bytes(member.path)
        await assert_identical(cluster)

    run_scenario(tmp_path, scene, seed=seed, size=voters, kind=AgedCluster)
