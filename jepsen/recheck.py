"""Checks a recorded history again, with an improved checker or a higher time limit."""

from __future__ import annotations

import json
from pathlib import Path
from random import Random
from typing import Any

from jepsen.history import pair_events, read_history
from jepsen.run import last_commit, verdict
from jepsen.workloads import find_workload
from jepsen.workloads.workload import RunSize


def recheck(file: Path, check_limit_s: float) -> dict[str, Any]:
    """Check the history of an outcome file again, and write the new verdict into that file.

    The run is not repeated, so the history, errors and crashes stay the same. The previous verdict
    is kept under ``checked_before``. Results that only the run itself can produce, such as watchers
    that did not converge, are kept too.
    """
    outcome: dict[str, Any] = json.loads(file.read_text())
    events = read_history(outcome["history"])
    scale = RunSize(outcome["clients"], outcome["rate_per_s"], outcome["time_limit_s"], check_limit_s)
    workload = find_workload(outcome["workload"])(Random(0), scale)
    results = [result.to_json() for result in workload.check(pair_events(events), events)]
    checkers = {result["checker"] for result in results}
    results += [each for each in outcome["results"] if each["checker"] not in checkers]
    before = {
        "verdict": outcome["verdict"],
        "tester_commit": outcome["tester_commit"],
        "undecided": [each["undecided"] for each in outcome["results"] if each["undecided"]],
        "violations": sum(each["violation_count"] for each in outcome["results"]),
    }
    outcome |= {
        "results": results,
        "verdict": verdict(results, outcome["errors"], outcome["crashes"]),
        "tester_commit": last_commit("jepsen"),
        "checked_before": [*outcome.get("checked_before", []), before],
    }
    fresh = file.with_suffix(".new")
    fresh.write_text(json.dumps(outcome, indent=1) + "\n")
    fresh.replace(file)
    return outcome
