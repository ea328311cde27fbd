"""The servers' machines: each has a memory cap and a small disk, and is observed throughout."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from harness.cgroups import MemoryCgroup, NoCgroup
from harness.ledger import ResourceLedger
from harness.memory import take_peak_bytes
from jepsen.nodes.node_setup import fill_disk, free_bytes
from jepsen.nodes.process import NodeProcess
from jepsen.noisy.accounts import ROOT
from jepsen.noisy.sandbox import mount_disk

SAMPLE_INTERVAL_S = 0.2


@dataclass
class Usage:
    """The extremes of one machine over a period."""

    peak_memory_bytes: int
    min_free_bytes: int


class Machine:
    """Prepares a server before its first start. ``cap`` describes how memory is limited."""

    def __init__(self, node: NodeProcess, memory_bytes: int, disk_bytes: int, ledger: ResourceLedger) -> None:
        self.node = node
        self._memory_bytes = memory_bytes
        self.disk = node.address.directory / "disk"
        self.file_system = mount_disk(self.disk, disk_bytes, ledger)
        self.is_filling = False
        for name in ("data", "tmp"):
            (self.disk / name).mkdir(mode=0o700)
        node.address.data_dir.symlink_to(self.disk / "data")
        node.environment["TMPDIR"] = node.environment["SQLITE_TMPDIR"] = str(self.disk / "tmp")
        node.login = ROOT
        self.cgroup: MemoryCgroup | None = None
        try:
            if self.file_system == "tmpfs":
                raise NoCgroup("there is no loop device, and a cgroup would count files on tmpfs")
            self.cgroup = MemoryCgroup(f"jepsen-{os.getpid()}-{node.name}", memory_bytes, ledger)
        except NoCgroup as reason:
            self.cap = f"no cgroup, so only peak resident memory is checked ({reason})"
        else:
            node.launcher = self.cgroup.launcher
            self.cap = f"enforced by cgroup v{self.cgroup.version}, without swap"
        self._lock = threading.Lock()
        self._usage = Usage(0, disk_bytes)

    def sample(self) -> Usage:
        """Measure, and return the extremes since ``reset``. Fills the disk if ``is_filling``."""
        with self._lock:
            if self.is_filling:
                fill_disk(self.disk / "filler")
            memory_bytes = take_peak_bytes(self.node.pid) if self.node.running else 0
            if self.cgroup is None and memory_bytes > self._memory_bytes:
                os.kill(self.node.pid, signal.SIGKILL)  # as a cgroup would, to protect the host
            self._usage = Usage(
                max(self._usage.peak_memory_bytes, memory_bytes), min(self._usage.min_free_bytes, free_bytes(self.disk))
            )
            return self._usage

    def event_loop_times_s(self) -> tuple[float, float]:
        """Return for how long the server's main thread has run, and has waited for a CPU."""
        try:
            running_ns, waiting_ns, _ = Path(f"/proc/{self.node.pid}/schedstat").read_text().split()
        except (FileNotFoundError, ProcessLookupError):  # the server has exited
            return 0.0, 0.0
        return int(running_ns) / 1e9, int(waiting_ns) / 1e9

    def reset(self) -> None:
        """Start a new period."""
        with self._lock:
            self._usage = Usage(0, free_bytes(self.disk))

    def delete_filler(self) -> None:
        """Stop filling the disk, and give the space back."""
        with self._lock:
            self.is_filling = False
            (self.disk / "filler").unlink(missing_ok=True)


@contextmanager
def observed(machines: list[Machine]) -> Iterator[None]:
    """Sample the machines in a background thread."""
    stopping = threading.Event()

    def observe() -> None:
        while not stopping.wait(SAMPLE_INTERVAL_S):
            for machine in machines:
                machine.sample()

    thread = threading.Thread(target=observe, daemon=True)
    thread.start()
    try:
        yield
    finally:
        stopping.set()
        thread.join()
