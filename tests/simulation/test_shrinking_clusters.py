"""Some seeds of shrinking clusters; ``python -m tests.simulation.shrinking`` runs more."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.simulation.shrinking import run


# 1, 21 and 30 fail on version 0.3.0 with two, four and three voters. 11 has a witness. 13 fails if
# a leader commits its own removal, and 334 if a voter is not demoted first.
@pytest.mark.parametrize("seed", [1, 11, 13, 21, 30, 334])
def test_a_cluster_shrinks_to_one_voter_under_message_loss(tmp_path: Path, seed: int) -> None:
    assert run(seed, tmp_path)["messages lost"]


@pytest.mark.long
@pytest.mark.parametrize("seed", range(50, 250))
def test_many_clusters_shrink_to_one_voter_under_message_loss(tmp_path: Path, seed: int) -> None:
    run(seed, tmp_path)
