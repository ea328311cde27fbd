"""The machines: each has a small disk, and a server of each cluster with a memory cap of its own."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Any

from harness.cgroups import MemoryCgroup, NoCgroup
from harness.ledger import ResourceLedger
from harness.memory import take_peak_bytes
from jepsen.nodes.node_setup import fill_disk, free_bytes
from jepsen.nodes.process import NodeProcess
from jepsen.noisy.accounts import ROOT
from jepsen.noisy.priority import weighted_launcher
from jepsen.noisy.sandbox import mount_disk

SAMPLE_INTERVAL_S = 0.2


@dataclass
class Usage:
    """The extremes of one server and its disk over a period."""

    peak_memory_bytes: int
    min_free_bytes: int


class Disk:
    """The file system of one machine, which its servers share with a program that can fill it."""

    def __init__(self, path: Path, size_bytes: int, ledger: ResourceLedger) -> None:
        self.path = path
        self.file_system = mount_disk(path, size_bytes, ledger)
        self.is_filling = False
        self._lock = threading.Lock()

    def sample_free_bytes(self) -> int:
        """Fill the disk if ``is_filling``, and return its free space."""
        with self._lock:
            if self.is_filling:
                fill_disk(self.path / "filler")
            return free_bytes(self.path)

    def delete_filler(self) -> None:
        """Stop filling the disk, and give the space back."""
        with self._lock:
            self.is_filling = False
            (self.path / "filler").unlink(missing_ok=True)


class Server:
    """Prepares a server before its first start, and observes it. ``cap`` describes how memory is limited.

    Raises CannotRun if ``cpu_weight`` is given and cannot be applied.
    """

    def __init__(
        self, node: NodeProcess, disk: Disk, memory_bytes: int, cpu_weight: str | None, ledger: ResourceLedger
    ) -> None:
        self.node = node
        self._disk = disk
        self._memory_bytes = memory_bytes
        home = disk.path / node.name
        for name in ("data", "tmp"):
            (home / name).mkdir(mode=0o700, parents=True)
        node.address.data_dir.symlink_to(home / "data")
        node.environment["TMPDIR"] = node.environment["SQLITE_TMPDIR"] = str(home / "tmp")
        node.login = ROOT
        cgroup_name = f"jepsen-{os.getpid()}-{node.name}"
        self._cgroup: MemoryCgroup | None = None
        try:
            if disk.file_system == "tmpfs":
                raise NoCgroup("there is no loop device, and a cgroup would count files on tmpfs")
            self._cgroup = MemoryCgroup(cgroup_name, memory_bytes, ledger)
        except NoCgroup as reason:
            self.cap = f"no cgroup, so only peak resident memory is checked ({reason})"
        else:
            node.launcher = self._cgroup.launcher
            self.cap = f"enforced by cgroup v{self._cgroup.version}, without swap"
        if cpu_weight is not None:
            node.launcher = weighted_launcher(f"{cgroup_name}-cpu", cpu_weight, self._cgroup, ledger)
        self._lock = threading.Lock()
        self._usage = Usage(0, free_bytes(disk.path))

    def sample(self) -> Usage:
        """Measure, and return the extremes of the current period."""
        with self._lock:
            free = self._disk.sample_free_bytes()
            memory_bytes = take_peak_bytes(self.node.pid) if self.node.running else 0
            if self._cgroup is None and memory_bytes > self._memory_bytes:
                os.kill(self.node.pid, signal.SIGKILL)  # as a cgroup would, to protect the host
            self._usage = Usage(max(self._usage.peak_memory_bytes, memory_bytes), min(self._usage.min_free_bytes, free))
            return self._usage

    def end_period(self) -> dict[str, Any]:
        """Return what happened since the last call."""
        usage, node = self.sample(), self.node
        with self._lock:
            self._usage = Usage(0, free_bytes(self._disk.path))
        last_line = node.log_tail().strip().rpartition("\n")[2]
        return {
            **asdict(usage),
            "is_capped": self._cgroup is not None,
            "oom_kills": self._cgroup.oom_kills() if self._cgroup else 0,
            "exit": None if node.running else f"ended with {node.exit_code}; last log line: {last_line}",
        }


@contextmanager
def observed(servers: Sequence[Server]) -> Iterator[None]:
    """Sample the servers in a background thread."""
    stopping = threading.Event()

    def observe() -> None:
        while not stopping.wait(SAMPLE_INTERVAL_S):
            for server in servers:
                server.sample()

    thread = threading.Thread(target=observe, daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopping.set()
        thread.join()
