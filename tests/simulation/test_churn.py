"""A few seeds of database churn; ``python -m tests.simulation.churn`` runs more."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.simulation.churn import run


@pytest.mark.ci
@pytest.mark.parametrize("seed", [5, 8])
def test_databases_are_created_and_dropped_under_power_cuts(tmp_path: Path, seed: int) -> None:
    did = run(seed, tmp_path, 10.0)
    assert did["create"]
    assert did["drop"]


@pytest.mark.long
@pytest.mark.parametrize("seed", range(100, 130))
def test_databases_are_created_and_dropped_in_long_runs(tmp_path: Path, seed: int) -> None:
    assert run(seed, tmp_path)["write"]
