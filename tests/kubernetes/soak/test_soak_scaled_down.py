"""The soak test itself, with a small cluster and compressed intervals."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.kubernetes.soak.__main__ import run_sides
from tests.kubernetes.soak.plan import Plan
from tests.kubernetes.soak.records import SIDES, read_records
from tests.kubernetes.soak.verdict import SideResults


@pytest.mark.long
@pytest.mark.process
def test_both_datastores_pass_all_checks(tmp_path: Path) -> None:
    """Growth is only measured, not judged, because the run is too short for the warm-up."""
    samples = tmp_path / "soak" / "samples.jsonl"
    run_sides(SIDES, Plan(nodes=20, pods=100, replaced_pods_per_s=1, window_s=40), 0, samples)
    records = read_records(samples)
    for name in SIDES:
        results = SideResults(records[name])
        assert [check for check in results.checks() if not check.passed] == [], name
        assert [growth.series.title for growth in results.growth() if growth.last is None] == [], name
