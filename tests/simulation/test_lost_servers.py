"""A few seeds of lost servers; ``python -m tests.simulation.lost_servers`` runs more."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.simulation.lost_servers import run


@pytest.mark.long
@pytest.mark.parametrize("seed", range(10))
@pytest.mark.parametrize("aged", [True, False], ids=["aged", "young"])
def test_the_other_server_recovers_all_writes_whenever_the_witness_covers_it(
    tmp_path: Path, seed: int, aged: bool
) -> None:
    assert run(seed, tmp_path, aged=aged)["lost for good"]
