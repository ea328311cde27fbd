"""The peak memory use of a process, as Linux reports it (proc(5))."""

from __future__ import annotations

from pathlib import Path


def peak_bytes(pid: int) -> int:
    """Return the peak resident memory of a process since its start or the last reset."""
    status = Path(f"/proc/{pid}/status").read_text(encoding="ascii")
    return next(int(line.split()[1]) for line in status.splitlines() if "VmHWM" in line) << 10


def reset_peak(pid: int) -> None:
    """Reset the peak resident memory of a process."""
    Path(f"/proc/{pid}/clear_refs").write_text("5", encoding="ascii")
