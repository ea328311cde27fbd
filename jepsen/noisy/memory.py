"""The memory cap of one server, and the measurement of its resident memory."""

from __future__ import annotations

import os
import re
from contextlib import suppress
from pathlib import Path

from harness.ledger import ResourceLedger

CGROUP_ROOT = Path("/sys/fs/cgroup")
OWN_CGROUPS = Path("/proc/self/cgroup")
RESET_PEAK = "5"  # see /proc/pid/clear_refs in proc(5)


class NoCgroup(Exception):
    """No memory cgroup can be created; the text says why."""


class MemoryCgroup:
    """A new cgroup beneath that of this process, limited to ``limit_bytes`` without swap.

    Existing cgroups are never changed. The ledger removes the new one. Raises NoCgroup.
    """

    def __init__(self, name: str, limit_bytes: int, ledger: ResourceLedger) -> None:
        try:
            self.version, parent = _own_memory_cgroup()
            self.path = parent / f"jepsen-{os.getpid()}-{name}"
            ledger.add("cgroups", str(self.path))
            self.path.mkdir()
            self._limit(limit_bytes)
        except OSError as error:
            raise NoCgroup(f"cannot create a memory cgroup: {error}") from error

    def _limit(self, limit_bytes: int) -> None:
        if self.version == 1:
            (self.path / "memory.limit_in_bytes").write_text(str(limit_bytes))
            swap_file, swap_limit = self.path / "memory.memsw.limit_in_bytes", limit_bytes
        else:
            (self.path / "memory.max").write_text(str(limit_bytes))
            swap_file, swap_limit = self.path / "memory.swap.max", 0
        if swap_file.exists():
            swap_file.write_text(str(swap_limit))
        elif _has_swap():
            raise NoCgroup("the machine has swap, and its kernel does not account for it")

    @property
    def launcher(self) -> list[str]:
        """The command prefix that runs a program in this cgroup."""
        return ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(self.path / "cgroup.procs")]

    def oom_kills(self) -> int:
        """Return how many processes of this cgroup the kernel has killed for lack of memory."""
        events = self.path / ("memory.oom_control" if self.version == 1 else "memory.events")
        return int(dict(line.split() for line in events.read_text().splitlines())["oom_kill"])


def _own_memory_cgroup() -> tuple[int, Path]:
    entries = [line.split(":", 2) for line in OWN_CGROUPS.read_text().splitlines()]
    paths = {name: path.lstrip("/") for _, names, path in entries for name in names.split(",")}
    if "memory" in paths:
        return 1, CGROUP_ROOT / "memory" / paths["memory"]
    own = CGROUP_ROOT / paths.get("", "")
    if "memory" not in (own / "cgroup.subtree_control").read_text().split():
        raise NoCgroup(f"{own} does not enable the memory controller for its children")
    return 2, own


def _has_swap() -> bool:
    return re.search(r"^SwapTotal:\s+0 ", Path("/proc/meminfo").read_text(), re.MULTILINE) is None


def take_peak_bytes(pid: int) -> int:
    """Return the peak resident memory of a process and its descendants since the last call.

    The kernel tracks the peak, so a spike between two calls is not missed.
    """
    process = Path(f"/proc/{pid}")
    total = 0
    with suppress(FileNotFoundError, ProcessLookupError):  # the process has ended
        if peak := re.search(r"VmHWM:\s+(\d+) kB", (process / "status").read_text()):
            total = int(peak[1]) * 1024
            (process / "clear_refs").write_text(RESET_PEAK)
        for children in process.glob("task/*/children"):
            with suppress(FileNotFoundError, ProcessLookupError):  # the thread has ended
                total += sum(take_peak_bytes(int(child)) for child in children.read_text().split())
    return total
