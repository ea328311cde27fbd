"""The soak test's verdict accepts a sawtooth, and fails on growth and on missing evidence."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path

import pytest

from tests.interop.kubernetes.soak.__main__ import report
from tests.interop.kubernetes.soak.plan import Plan
from tests.interop.kubernetes.soak.records import OURS, Record, Recorder, of_kind, read_records
from tests.interop.kubernetes.soak.report import format_report
from tests.interop.kubernetes.soak.sampling import apiserver_calls
from tests.interop.kubernetes.soak.verdict import TOO_FEW, SideResults

PLAN = Plan(window_s=60)
HEADER = {"plan": asdict(PLAN), "version": "1", "kubernetes": "1", "cores": 2, "date": "2026-01-01-1200"}
OPERATIONS = ("create", "update", "delete", "get")


def sample(at_s: int) -> Record:
    """Return a sample of a run that grows during its warm-up, and then follows a sawtooth."""
    level = min(at_s, 120) + at_s % 30
    usage = {"rss_mb": level, "disk_mb": 4 * level, "fds": 90, "threads": 8, "cpu_s": at_s / 10}
    return {
        "kind": "sample",
        "members": {f"n{pid}": {**usage, "pid": pid} for pid in (1, 2, 3)},
        "others": {},
        "backups": [f"{at_s // 60}.zip"],
        "backups_mb": 50,
        "load": 1.0,
        "latencies_ms": {
            f"{name} {verb}": [5.0] * count
            for name in ("key", "api", "sql")
            for verb, count in (("read", 30), ("write", 15))
        },
        "failures": {},
    }


def scrape(at_s: int) -> Record:
    metrics = {"compact_revision": at_s // 30, "database_bytes": 1e8, "database_used_bytes": 9e7}
    calls = {operation: {"count": 100 * at_s, "sum": at_s / 2} for operation in OPERATIONS}
    totals = {"lease_renewals": 100 * at_s, "pods_created": 2 * at_s}
    return {"kind": "scrape", "members": {"n3": metrics}, "calls": calls, **totals}


def good_run() -> list[Record]:
    events = [
        {"kind": "plan", "side": OURS, **HEADER},
        {"kind": "ready", "survivor": "n3", "seconds": 1},
        *({"kind": "kill", "leader": kill.as_leader} for kill in PLAN.kills()),
        *({"kind": "restart", "seconds": 1} for _ in range(PLAN.windows)),
        {"kind": "watch", "events": 9, "streams": 7},
        {"kind": "hashes", "hashes": [7, 7, 7]},
        {"kind": "population", "nodes": PLAN.nodes, "pods": PLAN.pods, "pod_bytes": 3000},
        {"kind": "backups verified"},
        {"kind": "end"},
    ]
    return [
        *({**event, "t": None} for event in events),
        *({**sample(at_s), "t": at_s} for at_s in range(0, PLAN.duration_s, 3)),
        *({**scrape(at_s), "t": at_s} for at_s in range(0, PLAN.duration_s, 12)),
    ]


def failures(records: list[Record]) -> str:
    results = SideResults(records)
    titles = [check.title for check in results.checks() if not check.passed]
    titles += [growth.series.title for growth in results.growth() if not growth.flat]
    assert results.passed() == (not titles)
    return "; ".join(titles)


def test_warm_up_and_a_sawtooth_are_not_growth() -> None:
    assert failures(good_run()) == ""
    assert "**No**" not in format_report({OURS: SideResults(good_run())})


@pytest.mark.parametrize(
    ("field", "per_window", "title"),
    [
        ("rss_mb", 6, "never killed"),
        ("disk_mb", 25, "Data directory"),
        ("fds", 4, "descriptors"),
        ("threads", 1, "Threads"),
    ],
)
def test_a_slow_leak_in_one_member_is_growth(field: str, per_window: float, title: str) -> None:
    records = good_run()
    for record in of_kind(records, "sample"):
        record["members"]["n3"][field] += per_window * record["t"] / PLAN.window_s
    assert title in failures(records)


@pytest.mark.parametrize(("growing_until_s", "flat"), [(180, True), (PLAN.duration_s, False)])
def test_retained_backups_may_grow_only_while_they_date_from_the_warm_up(growing_until_s: int, flat: bool) -> None:
    records = good_run()
    for record in of_kind(records, "sample"):
        record["backups_mb"] = 50 + 2.5 * min(record["t"], growing_until_s) / PLAN.window_s
    assert ("Retained backups" not in failures(records)) == flat


def test_a_shorter_run_does_not_shorten_the_comparison_of_backups() -> None:
    records = good_run()
    records[0]["plan"] = asdict(PLAN) | {"windows": 6}
    for record in of_kind(records, "sample"):
        record["backups_mb"] = 50 + 2.5 * record["t"] / PLAN.window_s
    assert "Retained backups" in failures(records)


@pytest.mark.parametrize("plan", [{"window_s": 60}, asdict(PLAN) | {"windows": 4}])
def test_samples_with_an_incomplete_or_too_short_plan_are_refused(plan: Record, tmp_path: Path) -> None:
    Recorder(tmp_path / "samples.jsonl", OURS).add("plan", **HEADER | {"plan": plan})
    assert report([tmp_path / "samples.jsonl"], write=False) == 2


def each(kind: str, change: Callable[[Record], object]) -> Callable[[list[Record]], object]:
    return lambda records: [change(record) for record in of_kind(records, kind)]


@pytest.mark.parametrize(
    ("damage", "title"),
    [
        (each("sample", lambda r: r["latencies_ms"].update({"key write": [r["t"] / 10] * 15})), "put, median"),
        (each("sample", lambda r: r["latencies_ms"]["key write"].append(r["t"] * 2)), "put, p99"),
        (each("sample", lambda r: r["latencies_ms"].pop("sql write")), "is lost"),
        (each("sample", lambda r: r["latencies_ms"].update({"api read": [5.0] * 15})), "is stale"),
        (each("sample", lambda r: r.update(backups=["0.zip"])), "Backups"),
        (each("scrape", lambda r: r["calls"]["update"].update(sum=r["t"] ** 2)), "update calls"),
        (each("scrape", lambda r: r["calls"].pop("get")), "get calls"),
        (each("scrape", lambda r: r["members"]["n3"].update(compact_revision=1)), "compacted"),
        (each("scrape", lambda r: r.update(lease_renewals=80 * r["t"])), "load"),
        (each("scrape", lambda r: r.update(pods_created=r["t"])), "load"),
        (each("hashes", lambda r: r.update(hashes=[7, 8, 7])), "HashKV"),
        (each("population", lambda r: r.update(pods=PLAN.pods - 1)), "pods are ready"),
        (each("kill", lambda r: r.update(leader=False)), "recover"),
    ],
)
def test_a_bad_run_fails(damage: Callable[[list[Record]], object], title: str) -> None:
    records = good_run()
    damage(records)
    assert title in failures(records)


@pytest.mark.parametrize(
    "check",
    [
        "lost write",
        "stale read",
        "watch",
        "hash",
        "member exit",
        "component exit",
        "kills",
        "backups",
        "population",
        "harness",
    ],
)
def test_each_violation_fails_the_run(check: str) -> None:
    assert failures([*good_run(), {"kind": "violation", "t": 1, "check": check, "detail": ""}])


@pytest.mark.parametrize("kind", sorted({record["kind"] for record in good_run()} - {"plan"}))
def test_missing_evidence_fails_the_run(kind: str) -> None:
    assert failures([record for record in good_run() if record["kind"] != kind])


def test_the_report_distinguishes_too_few_writes_from_a_lost_write() -> None:
    overloaded = good_run()
    each("sample", lambda r: r["latencies_ms"].pop("sql write"))(overloaded)
    lost = [*good_run(), {"kind": "violation", "t": 1, "check": "lost write", "detail": ""}]
    assert f"{TOO_FEW}sql" in format_report({OURS: SideResults(overloaded)})
    assert TOO_FEW not in format_report({OURS: SideResults(lost)})


def test_a_run_that_crashed_while_writing_is_reported(tmp_path: Path) -> None:
    path = tmp_path / "samples.jsonl"
    Recorder(path, OURS).add("plan", **HEADER)
    path.write_text(path.read_text() + '{"side":"dql')
    assert "| The run is complete | **No**" in format_report({OURS: SideResults(read_records(path)[OURS])})


def test_separate_runs_are_combined_only_if_they_are_comparable(tmp_path: Path) -> None:
    ours, etcd, smaller = (tmp_path / name for name in ("ours", "etcd", "smaller"))
    Recorder(ours, OURS).add("plan", **HEADER)
    Recorder(etcd, "etcd").add("plan", **HEADER | {"date": "2026-01-01-1330", "plan": asdict(PLAN) | {"windows": 6}})
    Recorder(smaller, "etcd").add("plan", **HEADER | {"plan": asdict(Plan(nodes=5))})
    sides = {name: SideResults(records) for name, records in read_records(etcd, ours).items()}
    assert list(sides) == [OURS, "etcd"]
    text = format_report(sides)
    assert "90 minutes apart" in text
    assert "| dqlite_py, 6–7 min | etcd, 2–3 min | etcd, 5–6 min |" in text
    for other in (ours, smaller):
        with pytest.raises(ValueError, match="one run per datastore"):
            read_records(ours, other)


def test_the_api_servers_totals_are_summed_over_resources() -> None:
    lines = [
        'etcd_request_duration_seconds_count{group="coordination.k8s.io",operation="update",resource="leases"} 1e+06',
        'etcd_request_duration_seconds_count{group="",operation="update",resource="pods"} 5',
        'etcd_request_duration_seconds_sum{group="",operation="update",resource="pods"} 0.5',
        'etcd_request_duration_seconds_count{group="",operation="create",resource="pods"} 3',
    ]
    totals = apiserver_calls("\n".join(lines))
    assert totals["calls"]["update"] == {"count": 1_000_005, "sum": 0.5}
    assert (totals["lease_renewals"], totals["pods_created"]) == (1_000_000, 3)


@pytest.mark.parametrize("content", [None, "", "text\n", "{}\n", "[]\n"])
def test_an_unreadable_samples_file_is_reported_in_one_line(content, tmp_path, capsys) -> None:
    path = tmp_path / "samples.jsonl"
    if content is not None:
        path.write_text(content)
    assert report([path], write=False) == 2
    (line,) = capsys.readouterr().err.splitlines()
    assert str(path) in line


def test_a_datastore_that_never_started_fails_the_run(tmp_path, capsys) -> None:
    path = tmp_path / "samples.jsonl"
    Recorder(path, "etcd").add("plan", **HEADER)
    assert report([path], write=False, expected=[OURS, "etcd"]) == 1
    assert capsys.readouterr().err == "the run on dqlite_py did not start\n"
