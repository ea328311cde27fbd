"""A few seeds of damaged pages; ``python -m tests.simulation.damaged_pages`` runs more."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.simulation.damaged_pages import run


@pytest.mark.ci
@pytest.mark.parametrize("seed", [1, 2, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(100, 160))])
def test_every_path_returns_correct_data_or_an_error(tmp_path: Path, seed: int) -> None:
    assert run(seed, tmp_path)["databases damaged"]
