"""A few seeds of the full simulator; ``python -m tests.simulation`` runs any number."""

from __future__ import annotations

from pathlib import Path

import pytest

from harness import released
from tests.simulation.runner import simulate


def run(
    seed: int, folder: Path, virtual_seconds: float, operations: int, aged: bool = True, *, mixed: bool = False
) -> tuple[object, ...]:
    outcome = simulate(seed, folder, virtual_seconds=virtual_seconds, operations=operations, aged=aged, mixed=mixed)
    print(f"seed {seed}: {dict(outcome.coverage)}")
    assert not outcome.failure, f"seed {seed}\n{outcome.failure}\n" + "\n".join(outcome.transcript)
    return (outcome.fingerprint, dict(outcome.coverage))


@pytest.mark.ci
@pytest.mark.parametrize("seed", [7, 12])
def test_no_invariant_breaks_in_an_aged_cluster(tmp_path: Path, seed: int) -> None:
    run(seed, tmp_path / "run", 20.0, 500)


@pytest.mark.parametrize("seed", [101, 102, 103])
def test_no_invariant_breaks(tmp_path: Path, seed: int) -> None:
    run(seed, tmp_path / "run", 20.0, 500, aged=False)


@pytest.mark.ci
def test_a_seed_reproduces_the_same_run(tmp_path: Path) -> None:
    assert run(7, tmp_path / "a", 8.0, 200) == run(7, tmp_path / "b", 8.0, 200)


@pytest.mark.long
@pytest.mark.parametrize("seed", range(200, 220))
@pytest.mark.parametrize("aged", [True, False], ids=["aged", "young"])
@pytest.mark.regression_seeds(201, 215)
def test_no_invariant_breaks_in_long_runs(tmp_path: Path, seed: int, aged: bool) -> None:
    run(seed, tmp_path / "run", 60.0, 2000, aged)


@pytest.mark.extended
@pytest.mark.parametrize("seed", [2, *(pytest.param(seed, marks=pytest.mark.long) for seed in range(300, 310))])
def test_no_invariant_breaks_with_servers_of_the_previous_release(tmp_path: Path, seed: int) -> None:
    released.source()  # skips the test in a shallow clone
    run(seed, tmp_path / "run", 20.0, 400, aged=seed % 2 == 1, mixed=True)
