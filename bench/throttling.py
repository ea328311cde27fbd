"""Command prefixes that give a server a slow CPU and a slow disk."""

from __future__ import annotations

import os

from bench.failures import CannotMeasure
from harness.cgroups import CpuCgroup, NoCgroup
from harness.faults.syncs import slow_sync_program
from harness.ledger import ResourceLedger
from harness.preload import NoCompiler


def cpu_limit_launcher(name: str, cores: float, ledger: ResourceLedger) -> list[str]:
    """Return the prefix that runs a command in a new cgroup with ``cores`` of CPU time.

    Existing cgroups are not changed, and the ledger removes the new one. Raises CannotMeasure.
    """
    try:
        return CpuCgroup(f"bench-{os.getpid()}-{name}", cores, ledger).launcher
    except NoCgroup as reason:
        raise CannotMeasure(str(reason)) from None


def slow_sync_launcher(delay_ms: float) -> list[str]:
    """Return the prefix that adds a delay to each sync of a command. Raises CannotMeasure without gcc."""
    try:
        return [slow_sync_program(), str(round(1000 * delay_ms))]
    except NoCompiler as reason:
        raise CannotMeasure(f"{reason}; install the Debian packages gcc and libc6-dev") from None
