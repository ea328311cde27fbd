"""The benchmark of puts over slow links: one short measurement, and its report."""

from __future__ import annotations

from typing import Any

import pytest

from bench.links import markdown, measure
from tests.kit.requirements import NETWORK_NAMESPACES, TUN_DEVICE


def point(members: int, round_trip_ms: float, min_ms: float, per_s: float) -> dict[str, Any]:
    load = {"min_ms": min_ms, "per_s": per_s}
    return {"members": members, "round_trip_ms": round_trip_ms, "1": load, "64": load}


def test_the_report_shows_the_best_round_and_the_model() -> None:
    points = [point(3, 0, 2.0, 400), point(3, 0, 1.5, 500), point(3, 50, 53.0, 18)]
    known = {"when": "today", "command": "c", "machine": "m", "settings": "s", "failed": []}
    text = markdown(known | {"links": points})
    assert "| 3 | 0 | 1.5 | 1.5 | 500 | 500 |" in text
    assert "| 3 | 50 | 53.0 | 51.5 | 18 | 18 |" in text


@pytest.mark.process
@pytest.mark.long
@pytest.mark.requires(NETWORK_NAMESPACES, TUN_DEVICE)
def test_a_put_waits_for_one_round_trip() -> None:
    results: dict[str, Any] = {"links": []}
    measure([3], [100], 1, 1.0, results, lambda _: None)
    near, far = results["links"]
    assert (near["round_trip_ms"], far["round_trip_ms"]) == (0, 100)
    assert far["1"]["min_ms"] >= 100
