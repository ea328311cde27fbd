"""The soak test itself, with a small cluster and compressed intervals."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from harness import REPOSITORY
from tests.docs import control_plane
from tests.interop.kubernetes.datastore import newest_etcd
from tests.interop.kubernetes.soak.records import OURS, SIDES, read_records
from tests.interop.kubernetes.soak.verdict import SideResults


@pytest.mark.long
@pytest.mark.process
def test_both_datastores_pass_all_checks(tmp_path: Path) -> None:
    """Growth is only measured, not judged, because the run is too short for the warm-up."""
    control_plane.programs(build=True)
    newest_etcd(build=True)
    size = ["--nodes=20", "--pods=100", "--churn=1", "--minutes=4"]
    command = [sys.executable, "-m", "tests.interop.kubernetes.soak", *size, f"--directory={tmp_path / 'soak'}"]
    code = subprocess.run(command, cwd=REPOSITORY, check=False).returncode
    records = read_records(tmp_path / "soak" / "samples.jsonl")
    assert code == (0 if SideResults(records[OURS]).passed() else 1)
    for name in SIDES:
        results = SideResults(records[name])
        assert [check for check in results.checks() if not check.passed] == [], name
        assert [growth.series.title for growth in results.growth() if growth.last is None] == [], name
