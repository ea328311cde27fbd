"""The resources that whole machines use, read from the host so that reading costs them nothing."""

from __future__ import annotations

import os
import re
import time
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path
from statistics import mean
from typing import Final, NamedTuple

from bench.counters import disk_bytes_written, machine_cpu_s
from bench.failures import CannotMeasure
from bench.k3s.cluster import run_on_host
from harness.systemd.machine import SystemdMachine

DAY_S: Final = 86_400


class Counters(NamedTuple):
    """Totals of all machines since their boot. ``host_cpu_s`` includes every process of the host."""

    time_s: float
    cpu_s: float
    k3s_cpu_s: float
    host_cpu_s: float
    disk_bytes: int
    sent_bytes: int


def read_counters(machines: Sequence[SystemdMachine]) -> Counters:
    """Flush the machines' file systems, and read their counters. Raises CannotMeasure."""
    return Counters(
        disk_bytes=sum(map(_disk_bytes, machines)),
        time_s=time.monotonic(),
        cpu_s=sum(cpu_s(machine.cgroup) for machine in machines),
        k3s_cpu_s=sum(cpu_s(k3s_cgroup(machine)) for machine in machines),
        host_cpu_s=machine_cpu_s(),
        sent_bytes=sum(int(one.check_output("cat /sys/class/net/eth0/statistics/tx_bytes")) for one in machines),
    )


def rates(before: Counters, after: Counters, machine_count: int) -> dict[str, float]:
    """Return the use of an average machine between two readings, and the host's CPU use outside the machines."""
    used = Counters(*(new - old for new, old in zip(after, before, strict=True)))
    machine_s = used.time_s * machine_count
    return {
        "cpu_percent": 100 * used.cpu_s / machine_s,
        "k3s_cpu_percent": 100 * used.k3s_cpu_s / machine_s,
        "disk_gb_per_day": used.disk_bytes / machine_s * DAY_S / 1e9,
        "network_kb_per_s": used.sent_bytes / machine_s / 1e3,
        "others_percent": max(0, 100 * (used.host_cpu_s - used.cpu_s) / used.time_s / (os.cpu_count() or 1)),
    }


def memory(machines: Sequence[SystemdMachine]) -> dict[str, float]:
    """Return the anonymous memory of an average machine, and of its k3s."""
    return {
        "memory_mb": mean(anonymous_mb(machine.cgroup) for machine in machines),
        "k3s_memory_mb": mean(anonymous_mb(k3s_cgroup(machine)) for machine in machines),
    }


def k3s_cgroup(machine: SystemdMachine) -> Path:
    """Return the cgroup of a machine's k3s. Raises CannotMeasure if k3s does not run."""
    for group in machine.cgroup.rglob("k3s.service"):
        return group
    raise CannotMeasure(f"k3s does not run on {machine.name}")


def cpu_s(group: Path) -> float:
    """Return the CPU time of a cgroup and those below it, including processes that have ended."""
    return int(dict(line.split() for line in (group / "cpu.stat").read_text().splitlines())["usage_usec"]) / 1e6


def anonymous_mb(group: Path) -> float:
    """Return the resident anonymous memory of the processes in a cgroup and below it."""
    total_kib = 0
    for pid in [pid for path in group.rglob("cgroup.procs") for pid in path.read_text().split()]:
        with suppress(FileNotFoundError, ProcessLookupError):  # it has ended meanwhile
            total_kib += sum(map(int, re.findall(r"RssAnon:\s+(\d+)", Path(f"/proc/{pid}/status").read_text())))
    return total_kib * 1024 / 1e6


def _disk_bytes(machine: SystemdMachine) -> int:
    run_on_host("sync", "--file-system", machine.path)
    written = disk_bytes_written(Path("/proc/diskstats").read_text(), machine.path.stat().st_dev)
    if not written:
        raise CannotMeasure(f"/proc/diskstats does not count the writes of {machine.name}")
    return written
