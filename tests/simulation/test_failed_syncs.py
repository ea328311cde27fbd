"""A few seeds of failed syncs; ``python -m tests.simulation.failed_syncs`` runs more."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.simulation.failed_syncs import run


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize("seed", [1, 2, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(100, 160))])
@pytest.mark.parametrize("aged", [True, False], ids=["aged", "young"])
def test_nothing_acknowledged_is_lost_after_failed_syncs(tmp_path: Path, seed: int, aged: bool) -> None:
    assert run(seed, tmp_path, aged=aged)["sectors dropped"]
