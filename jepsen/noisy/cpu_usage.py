"""How much CPU time a group of processes gets, and for how long their event loops wait for it."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple


class CpuTimes(NamedTuple):
    """The times of one process since its start. A server's event loop is its main thread."""

    process_s: float = 0.0
    loop_running_s: float = 0.0
    loop_starved_s: float = 0.0


class CpuMeter:
    """Measures processes from its creation on. A process that has exited counts as unused."""

    def __init__(self, pids: Sequence[int]) -> None:
        self._began_s = time.monotonic()
        self._before = {pid: _read_times(pid) for pid in pids}

    def percentages(self) -> dict[str, int]:
        """Return the processes' total use of one core, and the highest shares of any event loop."""
        used = [
            CpuTimes(*(max(0.0, new - old) for old, new in zip(before, _read_times(pid), strict=True)))
            for pid, before in self._before.items()
        ]
        seconds = {
            "cpu_percent": sum(times.process_s for times in used),
            "loop_running_percent": max((times.loop_running_s for times in used), default=0.0),
            "loop_starved_percent": max((times.loop_starved_s for times in used), default=0.0),
        }
        elapsed_s = time.monotonic() - self._began_s
        return {name: round(100 * value / elapsed_s) for name, value in seconds.items()}


def _read_times(pid: int) -> CpuTimes:
    try:
        user_ticks, system_ticks = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[11:13]
        running_ns, waiting_ns, _ = Path(f"/proc/{pid}/schedstat").read_text().split()
    except (FileNotFoundError, ProcessLookupError):  # the process has exited, which the checkers report
        return CpuTimes()
    process_s = (int(user_ticks) + int(system_ticks)) / os.sysconf("SC_CLK_TCK")
    return CpuTimes(process_s, int(running_ns) / 1e9, int(waiting_ns) / 1e9)
