"""Updates the record of k3s's runs from systemd's state. Units run this module, with k3s's drop-in as its argument."""

from __future__ import annotations

import json
import os
import time
from collections.abc import Mapping
from pathlib import Path

from dqlite_py.admin.installer import start_record
from dqlite_py.admin.installer.k3s.health import read_properties
from dqlite_py.lib.system.k3s_runs import RUNS_FILE, STABLE_S, K3sRuns, read_runs

_UNIT = "k3s.service"
_PROPERTIES = ("SubState", "NRestarts", "InvocationID", "FragmentPath", "ActiveEnterTimestampMonotonic")


def updated(
    old: K3sRuns, unit: Mapping[str, str], drop_in: str, now_s: float, *, has_new_files: bool = False
) -> K3sRuns:
    """Return the record after an observation of the unit's properties. Repeating an observation changes nothing."""
    invocation, restarts, state = unit.get("InvocationID", ""), int(unit.get("NRestarts") or 0), unit.get("SubState")
    is_same_run, short_runs = invocation == old.invocation, old.short_runs
    ready_since_s = old.ready_since_s if is_same_run else None
    if not is_same_run and (has_new_files or restarts <= old.restarts):  # the operator may have repaired it
        short_runs = 0
    if state not in ("start-post", "running"):
        if ready_since_s is not None:
            short_runs = short_runs + 1 if now_s - ready_since_s < STABLE_S else 0
        ready_since_s = None
    elif ready_since_s is None:
        ready_since_s = int(unit["ActiveEnterTimestampMonotonic"]) / 1e6 if state == "running" else now_s
    return K3sRuns((unit.get("FragmentPath", ""), drop_in), invocation, restarts, ready_since_s, short_runs)


def main(drop_in: str) -> None:
    """Update the record. Raises OSError."""
    unit, has_new_files = read_properties(_UNIT, _PROPERTIES), start_record.has_new_files(_UNIT)
    runs = updated(read_runs() or K3sRuns(), unit, drop_in, time.monotonic(), has_new_files=has_new_files)
    temporary = Path(f"{RUNS_FILE}.{os.getpid()}")
    temporary.write_text(json.dumps(runs))
    temporary.chmod(0o644)
    temporary.replace(RUNS_FILE)
