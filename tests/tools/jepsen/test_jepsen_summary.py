"""The summary page of a matrix counts correctly and omits no failure."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from jepsen.history import FAIL, INFO, OK, HistoryWriter
from jepsen.summary import NOT_RUN, read_outcomes, summary_page

SECOND_NS = 1_000_000_000


def history(path: Path) -> str:
    """Write a history with a fault from 1 s to 3 s and a recovery time of 0.5 s.

    During the fault, one request succeeds, one is refused and one is lost.
    """
    now_ns = [0]
    with HistoryWriter(str(path), clock_ns=lambda: now_ns[0]) as out:

        def at(second: float) -> None:
            now_ns[0] = round(second * SECOND_NS)

        def record_read(start_s: float, end_s: float, kind: str, error: str | None = None) -> None:
            at(start_s)
            invocation = out.invoke(0, "read", key="x")
            at(end_s)
            out.complete(invocation, kind, 1 if kind == OK else None, error=error)

        record_read(0.5, 0.6, OK)
        at(1)
        out.nemesis("start", "kill-one")
        record_read(1.5, 1.6, OK)
        record_read(1.7, 1.8, FAIL, "NOT_FOUND: no such lease")
        record_read(1.9, 2.9, INFO, "UNAVAILABLE: gone")
        at(3)
        out.nemesis("stop", "kill-one")
        record_read(3.1, 3.2, FAIL, "UNAVAILABLE: no leader")
        record_read(3.3, 3.5, OK)
    return str(path)


def outcome(folder: Path, workload: str, nemesis: str, verdict: str, **more: Any) -> None:
    fields = {
        "workload": workload,
        "nemesis": nemesis,
        "verdict": verdict,
        "operations": {"total": 6, "ok": 3, "fail": 2, "info": 1},
        "results": [],
        "commit": "c1",
        "tester_commit": "t1",
        "date": "2026-11-25",
        "time_limit_s": 60.0,
        "clients": 12,
        "rate_per_s": 120.0,
        "network": "namespaces",
        "load_average": 2.5,
        "history": history(folder / f"{workload}.{nemesis}.jsonl"),
    }
    (folder / f"{workload}.{nemesis}.json").write_text(json.dumps(fields | more))


def test_shares_and_recovery_come_from_the_histories(tmp_path: Path) -> None:
    outcome(tmp_path, "kv", "kill-one", "valid")
    outcome(tmp_path, "set", "kill-one", "valid")
    text = summary_page(read_outcomes(tmp_path))
    assert "| `kill-one` | 2 | 12 | 2 | 33.3 % | 66.7 % | 66.7 % | 0.50 | 0.50 | 0.50 |" in text
    assert "**2 cells** of 60 seconds, **12 operations**" in text
    assert "median 2.5, maximum 2.5" in text
    assert "| `kill-one` | 6 / 3 | 6 / 3 | 12 |" in text


def test_invalid_and_retried_cells_are_listed(tmp_path: Path) -> None:
    outcome(tmp_path, "kv", "pause", "unknown")
    outcome(tmp_path, "kv", "slow", "valid", earlier=[{"verdict": "failed"}])
    before = {"verdict": "unknown", "undecided": ["no time"], "violations": 0}
    outcome(tmp_path, "set", "slow", "valid", checked_before=[before])
    text = summary_page(read_outcomes(tmp_path))
    assert "| `pause` | **unknown** 6 / 3 |" in text
    assert "- kv under pause: unknown" in text
    assert "first failed, run again" in text
    assert "first unknown (no time), the same history checked again" in text


def test_pairs_that_did_not_run_say_why(tmp_path: Path) -> None:
    outcome(tmp_path, "kv", "none", "valid")
    outcomes = read_outcomes(tmp_path)
    assert any(each.get("skipped") == NOT_RUN for each in outcomes)
    text = summary_page(outcomes)
    assert "`membership` under `corrupt`: a damaged member is replaced" in text
    assert "under `pause`; everything under `pause-leader`" in text
    assert "`membership` under `member`: the nemesis changes the member list" in text
