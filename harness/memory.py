"""The peak memory use of a process, as Linux reports it (proc(5))."""

from __future__ import annotations

import re
from contextlib import suppress
from pathlib import Path


def peak_bytes(pid: int) -> int:
    """Return the peak resident memory of a process since its start or the last reset."""
    status = Path(f"/proc/{pid}/status").read_text(encoding="ascii")
    return next(int(line.split()[1]) for line in status.splitlines() if "VmHWM" in line) << 10


def reset_peak(pid: int) -> None:
    """Reset the peak resident memory of a process."""
    Path(f"/proc/{pid}/clear_refs").write_text("5", encoding="ascii")


def take_peak_bytes(pid: int) -> int:
    """Return the peak resident memory of a process and its descendants since the last call.

    The kernel tracks the peak, so a spike between two calls is not missed.
    """
    process = Path(f"/proc/{pid}")
    total = 0
    with suppress(FileNotFoundError, ProcessLookupError):  # the process has ended
        if peak := re.search(r"VmHWM:\s+(\d+) kB", (process / "status").read_text()):
            total = int(peak[1]) * 1024
            reset_peak(pid)
        for children in process.glob("task/*/children"):
            with suppress(FileNotFoundError, ProcessLookupError):  # the thread has ended
                total += sum(take_peak_bytes(int(child)) for child in children.read_text().split())
    return total
