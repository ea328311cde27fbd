from __future__ import annotations

import json
from functools import partial
from pathlib import Path

import pytest

from bench import __main__ as command
from bench import sql


@pytest.mark.process
def test_every_load_runs_on_every_target(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    sides = {
        sql.PEER: sql.sqlite3_file,
        "embedded": partial(sql.embedded_cluster, size=2),
        "served": partial(sql.server_cluster, size=1),
    }
    monkeypatch.setattr(sql, "TARGETS", sides)
    monkeypatch.setattr(sql, "REPETITIONS", 10)
    flags = ["sql", "--rounds=1", "--seconds=0.001", f"--out={tmp_path}"]
    arguments = command.build_parser().parse_args(flags)
    assert arguments.command(arguments) == 0
    (path,) = tmp_path.glob("*-sql.json")
    results = json.loads(path.read_text())
    assert min(results["floor_us"].values()) > 0
    assert "one process answers" in path.with_suffix(".md").read_text()
    found = results["rows_per_s"]
    assert list(found) == [load.title for load in sql.LOADS]
    for figures in found.values():
        assert all(figures[side][0] > 0 for side in sides), figures


def test_a_ratio_is_the_median_of_the_per_round_ratios(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sql, "TARGETS", {sql.PEER: None, "ours": None})
    results = {
        "when": "now",
        "command": "bench",
        "machine": "one",
        "settings": "none",
        "failed": ["ours, round 2: reads: Error()"],
        "rows_per_s": {"reads": {sql.PEER: [100.0, 1000.0, 10.0], "ours": [10.0, 500.0, None]}},
    }
    text = sql.markdown(results)
    assert "| reads | 100 | 255 (1 of 3 failed) | 0.3 |" in text
    assert "- ours, round 2: reads: Error()" in text
