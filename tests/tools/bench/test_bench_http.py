"""The report of the benchmark of SQL over HTTP."""

from __future__ import annotations

from typing import Any

from bench.over_http import LOADS, PEER, markdown


def test_a_load_is_compared_with_etcd_puts_or_shown_as_failed() -> None:
    inserts = next(title for title, load in LOADS.items() if load.path == "/db/execute")
    puts = [{"per_s": 1000.0, "cpu_us": 100.0, "mb_per_s": 0.5}] * 2
    half = [{"per_s": 500.0, "cpu_us": 250.0, "mb_per_s": 0.1}, {}]
    results: dict[str, Any] = {
        "when": "today",
        "command": "python -m bench http",
        "machine": "one",
        "settings": "two",
        "etcd_version": "3.7.3",
        "over_http": {PEER: puts, inserts: half},
        "others_percent": 7,
        "failed": [f"{inserts}, round 1: no response"],
    }
    text = markdown(results)
    assert f"| {PEER} | 1,000 | 1.00 | 100 | 1.00 | 0.5 |" in text
    assert f"| {inserts} | 500 (1 of 2 failed) | 0.50 | 250 (1 of 2 failed) | 2.50 |" in text
    assert "took 7 %" in text
    assert text.endswith(f"- {inserts}, round 1: no response\n")
