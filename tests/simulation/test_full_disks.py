"""A few seeds of full disks; ``python -m tests.simulation.full_disks`` runs more."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.simulation.full_disks import run


def test_members_survive_disks_that_fill_and_empty(tmp_path_factory: pytest.TempPathFactory) -> None:
    """Every run checks the invariants. Seeds are added until a checkpoint has lacked space."""
    runs = (run(seed, tmp_path_factory.mktemp("disks"), duration_s=5.0) for seed in range(1, 9))
    assert any(events["checkpoints stuck"] for events in runs)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(100, 140))
def test_members_survive_full_disks_for_longer(tmp_path: Path, seed: int) -> None:
    assert run(seed, tmp_path)["keep_row"]
