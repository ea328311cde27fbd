"""A few seeds of restored disks; ``python -m tests.simulation.restored_disks`` runs more."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.simulation import restored_disks


# Aged, seed 100 restores a sole voter that has a read replica, and in seed 7 voters need snapshots.
@pytest.mark.sampled
@pytest.mark.parametrize("seed", [100, 7])
@pytest.mark.parametrize("aged", [True, False], ids=["aged", "young"])
def test_the_remaining_members_continue_with_one_history(tmp_path: Path, seed: int, aged: bool) -> None:
    did = restored_disks.run(seed, tmp_path, aged=aged)
    print(f"seed {seed}: {dict(did)}")
    assert did["old disks put back"]
    assert did["reads"]


def test_the_scenario_ends_if_a_sole_voter_serves_reads_before_it_accepts_writes(tmp_path: Path) -> None:
    assert restored_disks.run(2027052, tmp_path)["removed"] == 2


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1000, 1040))
@pytest.mark.parametrize("aged", [True, False], ids=["aged", "young"])
def test_the_remaining_members_continue_with_one_history_with_many_seeds(tmp_path: Path, seed: int, aged: bool) -> None:
    print(f"seed {seed}: {dict(restored_disks.run(seed, tmp_path, aged=aged))}")
