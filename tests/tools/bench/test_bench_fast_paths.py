"""The fast-path benchmark has a workload for every switch, and each workload reaches its switch."""

from __future__ import annotations

import pytest

from bench import fast_paths
from bench.fast_path_switch import PATCHES, Switch
from bench.report import Result


def empty_results() -> Result:
    return {"when": "", "command": "", "machine": "", "settings": "", "failed": []}


def test_a_switch_restores_the_previous_fast_path() -> None:
    switch = Switch()
    try:
        for name in PATCHES:
            switch.disable(name)
            patched = [
                each
                for each, (owner, function, _) in PATCHES.items()
                if getattr(owner, function.__name__) is not function
            ]
            assert patched == [name]
    finally:
        switch.disable(None)


def test_the_report_marks_a_gain_below_the_minimum() -> None:
    rows = [
        {"fast_path": "good", "workload": "w", "on_us": [10, 20, 10], "off_us": [15, 30, 90]},
        {"fast_path": "poor", "workload": "w", "on_us": [100], "off_us": [105]},
    ]
    report = fast_paths.markdown(empty_results() | {"fast_paths": rows})
    assert "| `good` | w | 10 | 30 | 50% |" in report
    assert "| `poor` | w | 100 | 105 | **5%** |" in report


@pytest.mark.process
def test_every_fast_path_is_measured_on_and_off(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(fast_paths, "SCRIPT_ROWS", 100)
    results = empty_results()
    fast_paths.measure(list(PATCHES), 1, 0.01, results, print)
    assert results["failed"] == []
    assert {row["fast_path"] for row in results["fast_paths"]} == set(PATCHES)
    assert all(len(row["on_us"]) == len(row["off_us"]) == 1 for row in results["fast_paths"])
