"""A few seeds of torn checkpoints; ``python -m tests.simulation.checkpoints`` runs more."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.simulation.checkpoints import run


@pytest.mark.parametrize("seed", [4])
def test_each_start_recovers_the_base_pages_of_deltas(tmp_path: Path, seed: int) -> None:
    did = run(seed, tmp_path, 10.0)
    assert did["given up"]
    assert did["pages put back"]


@pytest.mark.long
@pytest.mark.parametrize("seed", range(100, 140))
def test_each_start_recovers_the_base_pages_of_deltas_in_long_runs(tmp_path: Path, seed: int) -> None:
    assert run(seed, tmp_path)["given up"]
