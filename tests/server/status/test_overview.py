"""The cluster overview, on the status page and in the terminal."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dqlite_py.cli.top import render_overview, sparkline
from dqlite_py.pb import admin_pb2, rpc_pb2
from dqlite_py.server.status.findings import ClusterView, UnreachableServer, diagnose_cluster
from dqlite_py.server.status.formatting import PEER_UNREACHABLE_REASON, format_measurement
from dqlite_py.server.status.overview import build_overview
from dqlite_py.server.status.samples import RETAINED_SAMPLES
from tests.server.status import fake_reports


def of_one(hour: dict[str, fake_reports.Line], now: dict[str, float], **status: int) -> dict[str, str]:
    """Return the findings of a single-member cluster, as a map from problem to remedy."""
    one = fake_reports.report(["n1"], 1, hour, now, **status)
    sight = ClusterView(0.0, (one.server,), ())
    found = build_overview(sight, sight, {1: one}, 1, fake_reports.NOW_S)["findings"]
    return {each["what"]: each["remedy"] for each in found}


def test_a_lost_witness_is_reported_with_its_consequence() -> None:
    one = fake_reports.report(["n1", "n2"], 1).server
    witness = rpc_pb2.Member(ID=3, name="w", peerURLs=["http://10.0.0.3:2380"], isWitness=True)
    one.description.others.append(admin_pb2.SeenMember(id=3, connected=False))
    sight = ClusterView(0.0, (replace(one, members=(*one.members, witness)),), ())
    (finding,) = diagnose_cluster(sight, sight, fake_reports.NOW_S)
    assert "witness w (" in finding.problem
    assert "loss of a server" in finding.problem
    assert "dqlite-py member remove 3" in finding.remedy


def test_a_healthy_cluster_has_no_findings_and_an_hour_of_history_per_tile() -> None:
    now = fake_reports.cluster_overview()
    assert now["findings"] == []
    assert {one["name"]: one["value"] for one in now["figures"]} == {
        "Commits": "23/s",
        "etcd keyspace": "440 MiB",
        "Available disk space": "41.0 GiB",
        "Slow requests": "5",
        "Watchers": "1,078",
        "Leases": "100",
        "SQL databases": "91.0 MiB",
        "Alarms": "None",
        "Authentication": "Enabled",
        "Certificate expiry": "161 days",
        "Last snapshot": "30 min ago",
    }
    lines_of_hours = [one["hour"] for one in now["figures"] if one["hour"]]
    assert {len(hour) for hour in lines_of_hours} == {RETAINED_SAMPLES}


def test_the_slow_call_tile_names_the_period_that_it_covers() -> None:
    def slow_requests_tile(**counted: int) -> tuple[str, str]:
        """Return the tile's value and note, given each member's number of samples."""
        reports = {}
        for member_id, (name, count) in enumerate(counted.items(), 1):
            line: fake_reports.Line = [None] * (RETAINED_SAMPLES - count) + [float(at) for at in range(count)]
            reports[member_id] = fake_reports.report([*counted], member_id, {"slow_calls": line})
            assert reports[member_id].server.member_id == member_id, name
        sight = ClusterView(0.0, tuple(one.server for one in reports.values()), ())
        figures = build_overview(sight, sight, reports, 1, fake_reports.NOW_S)["figures"]
        ((value, note),) = [(one["value"], one["note"]) for one in figures if one["name"] == "Slow requests"]
        return value, note

    assert slow_requests_tile(n1=RETAINED_SAMPLES, n2=RETAINED_SAMPLES) == ("478", "in the last hour")
    assert slow_requests_tile(n1=RETAINED_SAMPLES, n2=21) == ("259", "in the last hour, or since the start of n2")
    assert slow_requests_tile(n1=21, n2=21) == ("40", "in the last 5 min")
    assert slow_requests_tile(n1=0) == slow_requests_tile(n1=1) == ("-", "collecting samples")


def test_each_plot_ends_at_the_current_value() -> None:
    hour: dict[str, fake_reports.Line] = {"sql_bytes": [348.0] * RETAINED_SAMPLES, "watchers": [1.0] * RETAINED_SAMPLES}
    one = fake_reports.report(["n1"], 1, hour, {"sql_bytes": 356, "watchers": 3, "databases": 1})
    sight = ClusterView(0.0, (one.server,), ())
    figures = build_overview(sight, sight, {1: one}, 1, fake_reports.NOW_S)["figures"]
    lines = {each["name"]: (each["value"], each["note"], *each["hour"][-1:]) for each in figures}
    assert lines["SQL databases"] == ("356 B", "1 database", 356)
    assert lines["Watchers"][::2] == ("3", 3)


def test_lag_appears_only_in_the_history_of_the_lagging_member() -> None:
    lag = {one["name"]: one["figures"][0]["hour"] for one in fake_reports.cluster_overview()["members"]}
    assert {name for name, hour in lag.items() if any(hour)} == {"shop-3"}
    assert [at for at, value in enumerate(lag["shop-3"]) if value] == list(range(120, 135))


@pytest.mark.parametrize(
    ("hour", "now", "status", "what", "remedy"),
    [
        ({}, {}, {"dbSize": 90, "dbSizeQuota": 100}, "90%", "dqlite-py reclaim"),
        ({}, {"files": 90, "files_most": 100}, {}, "90 of 100", "LimitNOFILE"),
        ({"syncing_s": [0.0, 4.0], "syncs": [0.0, 10.0]}, {}, {}, "400 ms", "disk"),
    ],
)
def test_warnings_come_with_a_remedy(
    hour: dict[str, fake_reports.Line], now: dict[str, float], status: dict[str, int], what: str, remedy: str
) -> None:
    whole = {name: [None] * (RETAINED_SAMPLES - len(line)) + line for name, line in hour.items()}
    ((said, advice),) = of_one(whole, now, **status).items()
    assert what in said
    assert remedy in advice


def test_the_most_serious_finding_comes_first() -> None:
    one = fake_reports.report(["n1", "n2", "n3"], 1, leader=0, errors=["memberID:1 alarm:NOSPACE "])
    one.server.description.databases_near_quota.add(name="shop", size_bytes=2, quota_bytes=1)
    down = tuple(UnreachableServer(f"10.0.0.{number}:2379", PEER_UNREACHABLE_REASON) for number in (2, 3))
    sight = ClusterView(0.0, (one.server,), down)
    findings = build_overview(sight, sight, {1: one}, 1, fake_reports.NOW_S)["findings"]
    assert [finding["severity"] for finding in findings] == ["critical"] * 4 + ["warning"]
    for finding, subject in zip(findings, ("leader", "NOSPACE", "n2", "n3", "shop"), strict=True):
        assert subject in finding["what"]


def test_a_leader_that_sends_no_report_is_still_the_leader() -> None:
    follower = fake_reports.report(["n1", "n2"], 2)
    follower.server.description.others.add(id=1, connected=True)
    sight = ClusterView(0.0, (follower.server,), ())
    members = build_overview(sight, sight, {2: follower}, 2, fake_reports.NOW_S)["members"]
    assert [(member["role"], bool(member["note"])) for member in members] == [("leader", True), ("follower", False)]


def test_a_cleared_alarm_is_shown_with_its_age() -> None:
    one = fake_reports.report(["n1"], 1, {"alarms": [1.0] + [0.0] * (RETAINED_SAMPLES - 1)})
    sight = ClusterView(0.0, (one.server,), ())
    figures = build_overview(sight, sight, {1: one}, 1, fake_reports.NOW_S)["figures"]
    assert ["60 min" in figure["note"] for figure in figures if figure["name"] == "Alarms"] == [True]


def test_a_measurement_never_has_an_exponent() -> None:
    assert [format_measurement(value) for value in (0.067, 9.96, 99.7, 1234)] == ["0.067", "10", "100", "1,234"]


def test_the_terminal_view_fits_eighty_columns() -> None:
    text = [text for _, text in render_overview(fake_reports.cluster_overview(trouble=True), 80)]
    assert text[0].startswith("3 problems")
    assert ["shop-3", "Unreachable"] in [line.split() for line in text]
    assert any(line.startswith("Watchers") and "717" in line for line in text)
    assert max(map(len, text)) <= 80


def test_each_bar_shows_the_maximum_of_its_samples() -> None:
    assert sparkline([0, 0, 7, 0, None, None, 3.5, 3.5], 4, 1) == "▁█ ▅"
    assert sparkline([1, 1], 2, 10) == "▂▂"
