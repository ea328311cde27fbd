"""Admission by free space under random load; see ``filling.py``."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.simulation.filling import FULL, fill


@pytest.mark.ci
@pytest.mark.parametrize("seed", [1, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(2, 41))])
def test_clients_that_fill_the_disks_are_refused_and_lose_nothing(seed: int, tmp_path: Path) -> None:
    seen = fill(tmp_path, seed, steps=25 if seed == 1 else 60)
    assert seen["inserted"], seen
    assert seen[FULL], seen
    assert seen["NoSpace"], seen
    assert seen["leader change"], seen
