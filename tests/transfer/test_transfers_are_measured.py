"""``python -m bench transfers`` with little data: every step works, and no client call fails."""

from __future__ import annotations

from typing import Any

import pytest

from bench import transfers

pytestmark = pytest.mark.process


def test_transfers_run_while_other_clients_write_and_read() -> None:
    results: dict[str, Any] = {"when": "now", "command": "", "machine": "", "settings": ""}
    transfers.measure(2 << 20, results, print)
    assert results["failed"] == []
    steps = {row["step"]: row for row in results["steps"]}
    assert len(steps) == 11
    beside = [row for row in results["steps"] if "put" in row]
    assert len(beside) == 9
    assert all(row[kind]["slowest"] > 0 for row in beside for kind in ("put", "read"))
    assert max(max(row["server_mb"], default=0) for row in results["steps"]) < 200
    text = transfers.markdown(results)
    assert all(f"| {name} |" in text for name in steps)
