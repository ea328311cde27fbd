"""A cluster's parent and branch point reach every member, also through released versions."""

from __future__ import annotations

import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest

from dqlite_py.replica.contract import Member
from dqlite_py.replica.core import catalog as catalogs
from dqlite_py.replica.core.catalog import Catalog, StampState
from dqlite_py.replica.journal import manifest as manifests
from harness import released
from harness.released import FIRST, SECOND, THIRD
from tests.kit.simulation.cluster import SimCluster, SimReplica
from tests.kit.simulation.join import join
from tests.kit.simulation.scenarios import leader_of, put_many, run_scenario, settle_follower

LINEAGE = 0xFEDC_BA98_7654_3210, 1 << 40
AUTO_RESTORE_INDEX = LINEAGE[1] + 7
MEMBERS = tuple(Member(number, f"n{number}", ("http://peer",), (), False) for number in (1, 2))
BRANCHED = Catalog((1 << 64) - 1, MEMBERS, (), (9,), *LINEAGE, StampState(1_700_000 << 30, True))
REMOVE_MEMBER_2 = """
import sys
from {package} import catalog
assert catalog.__file__.startswith(sys.argv[1])
sys.stdout.buffer.write(catalog.encode(catalog.decode(sys.stdin.buffer.read()).without_member(2)))
"""


@pytest.mark.parametrize("value", [0, 1, (1 << 32) - 1, 1 << 32, 1 << 63, (1 << 64) - 1])
def test_every_value_of_the_new_fields_is_stored(value: int) -> None:
    catalog = replace(BRANCHED, parent_cluster_id=value, branch_index=value, stamp_state=StampState(value))
    catalog = replace(catalog, auto_restore_index=value)
    assert catalogs.decode(catalogs.encode(catalog)) == catalog


@pytest.mark.parametrize(
    ("commit", "package"), [(FIRST, "dqlite_py.node"), (SECOND, "dqlite_py.replica"), (THIRD, "dqlite_py.replica.core")]
)
def test_a_release_reads_the_catalogue_and_preserves_the_lineage(commit: str, package: str) -> None:
    source = released.source(commit)
    command = [sys.executable, "-c", REMOVE_MEMBER_2.format(package=package), str(source)]
    encoded = catalogs.encode(BRANCHED)
    done = subprocess.run(command, input=encoded, cwd=source, capture_output=True, check=True)
    assert catalogs.decode(done.stdout) == BRANCHED.without_member(2)


def test_a_reset_by_a_release_does_not_inherit_the_lineage() -> None:
    old_id, new_id = (number.to_bytes(8, "big") for number in (BRANCHED.cluster_id, 1 << 63))
    after_reset = catalogs.decode(catalogs.encode(BRANCHED).replace(old_id, new_id, 1))
    assert after_reset == replace(BRANCHED, cluster_id=1 << 63, parent_cluster_id=0, branch_index=0)


class Branched(SimReplica):
    def prepare(self, members: tuple[Member, ...]) -> None:
        super().prepare(members)
        manifest = manifests.load(self.disk, self.path)
        assert manifest is not None
        catalog = replace(catalogs.decode(manifest.payload), auto_restore_index=AUTO_RESTORE_INDEX)
        payload = catalogs.encode(replace(catalog, parent_cluster_id=LINEAGE[0], branch_index=LINEAGE[1]))
        manifests.store(self.disk, self.path, replace(manifest, payload=payload))


class BranchedCluster(SimCluster):
    def make_member(self, number: int) -> SimReplica:
        return Branched(self, number)


def test_the_lineage_reaches_a_joiner_and_survives_trims_and_restarts(tmp_path: Path) -> None:
    async def scene(cluster: SimCluster) -> None:
        joiner = await join(cluster, leader_of(cluster))
        await settle_follower(cluster, joiner)
        await put_many(leader_of(cluster), "key", 30, 10)
        for member in cluster.members:
            await member.replica.checkpoint()
            await member.crash()
            await member.start()
            assert member.replica.branch_origin == LINEAGE
            assert member.replica.auto_restore_index == AUTO_RESTORE_INDEX

    run_scenario(tmp_path, scene, size=1, kind=BranchedCluster)
