"""The record of k3s's runs, through which the default service knows the health of its machine's k3s.

The member has no privileges, and asking systemd would cost it a process each time. k3s's unit
therefore updates the record when k3s is ready and when it exits (admin/installer/k3s_record.py).
"""

from __future__ import annotations

import json
import os
import time
from collections.abc import Sequence
from typing import Final, NamedTuple

RUNS_FILE: Final = "/run/dqlite-py.k3s-runs"
STABLE_S: Final = 300.0  # a shorter run is a short one
_SETTLE_S: Final = 10.0  # k3s reports its readiness before its components have read their flags
_TOLERATED_SHORT_RUNS: Final = 1


class K3sRuns(NamedTuple):
    """The state of k3s since the boot. Times are on the monotonic clock."""

    unit_files: Sequence[str] = ()  # k3s uses the service as long as all of them exist
    invocation: str = ""
    restarts: int = 0  # systemd's count of automatic ones
    ready_since_s: float | None = None  # None while k3s starts or is stopped
    short_runs: int = 0  # in a row, since the last start by a command or with changed files

    def fault(self, now_s: float) -> str:
        """Return why k3s is unhealthy, or "". "It" is the member."""
        up_s = -1.0 if self.ready_since_s is None else now_s - self.ready_since_s
        if self.short_runs > _TOLERATED_SHORT_RUNS and up_s < STABLE_S:
            return f"its k3s has exited {self.short_runs} times, and has not stayed up for {STABLE_S / 60:.0f} minutes"
        return "its k3s is stopped or still starting" if up_s < _SETTLE_S else ""


def is_default_service(data_directory: str) -> bool:
    """Return whether a server has the data directory of the only service that k3s can use."""
    return os.path.realpath(data_directory) == os.path.realpath("/var/lib/dqlite-py/data")


def read_runs() -> K3sRuns | None:
    """Return the record; None if k3s does not use this machine's service."""
    try:
        with open(RUNS_FILE, "rb") as file:
            runs = K3sRuns(*json.load(file)[: len(K3sRuns._fields)])
    except (OSError, TypeError, ValueError):  # the next start or exit of k3s replaces a damaged record
        return None
    # The files are on a disk, which a running k3s saves the member from touching.
    return runs if runs.ready_since_s is not None or all(map(os.path.exists, runs.unit_files)) else None


def read_fault() -> str | None:
    """Return why this machine's k3s is unhealthy, or ""; None if it has none."""
    runs = read_runs()
    return runs.fault(time.monotonic()) if runs else None
