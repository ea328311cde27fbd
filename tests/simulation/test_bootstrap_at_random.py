"""A few seeds of cluster bootstrap; ``python -m tests.simulation.bootstrap`` runs more."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.simulation.bootstrap import run


@pytest.mark.parametrize("seed", [1, 2, 3, 4])
def test_a_bootstrap_under_faults_ends_in_one_cluster_with_all_writes(tmp_path: Path, seed: int) -> None:
    assert run(seed, tmp_path)["writes"]


@pytest.mark.long
@pytest.mark.parametrize("seed", range(100, 200))
def test_bootstraps_under_faults_with_many_seeds(tmp_path: Path, seed: int) -> None:
    run(seed, tmp_path)
