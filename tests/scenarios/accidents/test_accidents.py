"""A sample of the accidents, and proof that their rules find the defects of a release."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.scenarios.accidents.seeds import broken_rules, run_seeds

pytestmark = [pytest.mark.process, pytest.mark.long, pytest.mark.timeout(3600)]


def series(seed: int) -> range:
    """Return the seeds for one control plane. Four consecutive series contain every accident."""
    return range(3 * seed, 3 * seed + 3)


@pytest.mark.parametrize("seed", range(9))
def test_a_restore_undoes_the_accident_and_nothing_else(seed: int, tmp_path: Path) -> None:
    assert run_seeds(series(seed), tmp_path) == {one: [] for one in series(seed)}


@pytest.mark.parametrize("seed", range(9, 12))
def test_an_upgraded_cluster_recovers_applications_from_before_the_upgrade(seed: int, tmp_path: Path) -> None:
    assert run_seeds(series(seed), tmp_path, upgraded=True) == {one: [] for one in series(seed)}


def test_a_late_server_with_a_slow_clock_refers_to_another_and_repeats_no_job(tmp_path: Path) -> None:
    assert run_seeds([1010], tmp_path) == {1010: []}


@pytest.mark.parametrize("accident", [74, 166], ids=["unreachable archive", "claim deleted twice"])
def test_the_rules_find_the_wrong_versions_that_release_0_7_0_writes(accident: int, tmp_path: Path) -> None:
    assert "wrong version written" in broken_rules(run_seeds([accident], tmp_path, release="0.7.0")[accident])
