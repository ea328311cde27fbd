"""Resource use of processes, read from /proc, and functions that run the load generators."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from bench.failures import CannotMeasure
from harness.memory import peak_bytes
from harness.processes import Cluster, ServerProcess, run

PROGRAM = str(Path(sys.executable).with_name("dqlite-py"))
GRACE_S = 30.0
STEP_TIMEOUT_S = 1200.0
TICKS_PER_S = os.sysconf("SC_CLK_TCK")


def rss_mb(pid: int) -> float:
    """Return resident memory in MB of 10^6 bytes."""
    found = re.search(r"VmRSS:\s+(\d+) kB", Path(f"/proc/{pid}/status").read_text())
    assert found is not None
    return round(int(found[1]) * 1024 / 1e6, 1)


def wait_for_peak_mib(process: subprocess.Popen[bytes]) -> int:
    """Wait for a process and return its peak memory in MiB. A last-moment peak may be missed."""
    max_bytes, deadline_s = 0, time.monotonic() + STEP_TIMEOUT_S
    while process.poll() is None and time.monotonic() < deadline_s:
        with suppress(OSError, StopIteration):  # the process has just exited
            max_bytes = peak_bytes(process.pid)
        with suppress(subprocess.TimeoutExpired):
            process.wait(0.05)
    return max_bytes >> 20


def cpu_s(pid: int) -> float:
    """Return the CPU seconds, user and system, that a process has used so far."""
    fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
    return (int(fields[11]) + int(fields[12])) / TICKS_PER_S


def idle_cpu_percent(cluster: Cluster, seconds: float) -> list[float]:
    """Return each member's CPU use while idle, in percent of one core."""
    pids = list(cluster.pids().values())
    before = [cpu_s(pid) for pid in pids]
    time.sleep(seconds)
    return [round(100 * (cpu_s(pid) - old) / seconds, 2) for pid, old in zip(pids, before, strict=True)]


def spread_concurrency(members: Sequence[ServerProcess], concurrency: int) -> list[tuple[ServerProcess, int]]:
    """Divide ``concurrency`` among the members; the first members get the remainder.

    The leader is always listed first, so a single stream goes to the leader for every product.
    """
    share, rest = divmod(concurrency, len(members))
    widths = [(member, share + (number < rest)) for number, member in enumerate(members)]
    return [(member, width) for member, width in widths if width]


def run_generator(module: str, arguments: Sequence[str], timeout_s: float) -> dict[str, Any]:
    """Run a load generator as a subprocess and return the JSON that it prints.

    Raises CannotMeasure if it fails or times out.
    """
    try:
        done = run([sys.executable, "-m", module, *arguments], timeout_s)
    except subprocess.TimeoutExpired:
        raise CannotMeasure(f"{module} did not end within {timeout_s} s") from None
    if done.returncode:
        raise CannotMeasure(f"{module}: exit {done.returncode}: {done.stderr.strip()[-400:]}")
    found: dict[str, Any] = json.loads(done.stdout)
    return found


def run_load(members: Sequence[ServerProcess], kind: str, concurrency: int, seconds: float) -> dict[str, Any]:
    """Keep ``concurrency`` calls on rotating keys in flight on the members for ``seconds``."""
    endpoints = ",".join(member.address.client for member in members)
    return run_generator(
        "bench.load",
        [f"--endpoints={endpoints}", f"--kind={kind}", f"--concurrency={concurrency}", f"--seconds={seconds}"],
        seconds + GRACE_S,
    )
