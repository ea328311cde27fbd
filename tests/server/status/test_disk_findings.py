"""Findings and tiles about low disk space, in `status` and on the status page."""

from __future__ import annotations

from typing import Any

import pytest

from dqlite_py.pb.admin_pb2 import DiskSpace
from dqlite_py.server.status.findings import ClusterView
from dqlite_py.server.status.overview import build_overview
from tests.server.status import fake_reports

MIB = fake_reports.MIB


def shown(available_mib: int, *errors: str) -> dict[str, Any]:
    """Return the overview of n1, which has a second-hand report about the disk of n2."""
    report = fake_reports.report(["n1", "n2"], 1, errors=errors)
    for member_id, mib in ((1, 900), (2, available_mib)):
        disk = DiskSpace(member_id=member_id, available_bytes=mib * MIB, capacity_bytes=1000 * MIB)
        disk.sql_floor_bytes, disk.keys_floor_bytes = 64 * MIB, 32 * MIB
        report.server.description.disks.append(disk)
    sight = ClusterView(0.0, (report.server,), ())
    return build_overview(sight, sight, {1: report}, 1, fake_reports.NOW_S)


@pytest.mark.parametrize(
    ("available_mib", "state"),
    [
        (200, None),
        (100, "(100 MiB available) is nearly full; SQL writes stop at 64.0 MiB"),
        (65, "(65.0 MiB available) is full, so SQL databases cannot grow"),
        (-3, "(0 B available) is full, so SQL writes and puts are refused"),
    ],
)
def test_the_fullest_disk_has_a_tile_and_a_finding_when_it_is_low(available_mib: int, state: str | None) -> None:
    page = shown(available_mib)
    expected = [] if state is None else [f"The disk of n2 {state}"]
    assert [finding["what"] for finding in page["findings"]] == expected
    (tile,) = [figure for figure in page["figures"] if figure["name"] == "Available disk space"]
    assert all(part in tile["note"] for part in ("n2", "1000 MiB"))
    assert tile["troubled"] == bool(expected)


@pytest.mark.parametrize(("available_mib", "advises_disarming"), [(10, False), (500, True)])
def test_disarming_is_advised_only_for_a_quota_alarm(available_mib: int, advises_disarming: bool) -> None:
    (finding,) = shown(available_mib, "memberID:2 alarm:NOSPACE ")["findings"]
    assert ("dqlite-py reclaim" in finding["remedy"]) == advises_disarming
