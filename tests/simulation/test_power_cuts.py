"""A few seeds of power cuts in a row; ``python -m tests.simulation.power_cuts`` runs more."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.simulation.power_cuts import run

pytestmark = pytest.mark.ci


@pytest.mark.parametrize("aged", [True, pytest.param(False, marks=pytest.mark.extended)], ids=["aged", "young"])
def test_no_acknowledged_write_is_lost_after_consecutive_power_cuts(tmp_path: Path, aged: bool) -> None:
    assert run(5, tmp_path, aged=aged)["pages put back"]


@pytest.mark.long
@pytest.mark.parametrize("aged", [True, False], ids=["aged", "young"])
@pytest.mark.parametrize("seed", range(100, 160))
def test_no_acknowledged_write_is_lost_after_many_power_cuts(tmp_path: Path, seed: int, aged: bool) -> None:
    assert run(seed, tmp_path, aged=aged)["cut at the start"]
