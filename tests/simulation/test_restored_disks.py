"""A few seeds of restored disks; ``python -m tests.simulation.restored_disks`` runs more."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.simulation import restored_disks


@pytest.mark.parametrize("seed", [3, 4])
def test_the_remaining_members_continue_with_one_history(tmp_path: Path, seed: int) -> None:
    did = restored_disks.run(seed, tmp_path, aged=False)
    print(f"seed {seed}: {dict(did)}")
    assert did["old disks put back"]
    assert did["reads"]


@pytest.mark.long
@pytest.mark.parametrize("seed", range(1000, 1040))
def test_the_remaining_members_continue_with_one_history_with_many_seeds(tmp_path: Path, seed: int) -> None:
    print(f"seed {seed}: {dict(restored_disks.run(seed, tmp_path, aged=False))}")
