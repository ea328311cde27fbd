"""Command prefixes that give a server a slow CPU and a slow disk."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Final

from bench.failures import CannotMeasure
from bench.sql_peers import build_program
from harness.ledger import ResourceLedger
from jepsen.noisy.memory import CGROUP_ROOT, OWN_CGROUPS

# With the default of 100 ms, a server would run at full speed and then stall for 75 ms.
CFS_PERIOD_US: Final = 10_000


def cpu_limit_launcher(name: str, cores: float, ledger: ResourceLedger) -> list[str]:
    """Return the prefix that runs a command in a new cgroup with ``cores`` of CPU time.

    Existing cgroups are not changed, and the ledger removes the new one. Raises CannotMeasure.
    """
    quota_us = round(cores * CFS_PERIOD_US)
    try:
        version, parent = parent_cgroup(CGROUP_ROOT, OWN_CGROUPS.read_text())
        cgroup = parent / f"bench-{os.getpid()}-{name}"
        ledger.add("cgroups", str(cgroup))
        cgroup.mkdir()
        if version == 1:
            (cgroup / "cpu.cfs_period_us").write_text(str(CFS_PERIOD_US))
            (cgroup / "cpu.cfs_quota_us").write_text(str(quota_us))
        else:
            (cgroup / "cpu.max").write_text(f"{quota_us} {CFS_PERIOD_US}")
    except OSError as error:
        raise CannotMeasure(f"cannot limit the CPU time, which needs root and writable cgroups: {error}") from None
    return ["sh", "-c", 'echo $$ > "$0" && exec "$@"', str(cgroup / "cgroup.procs")]


def parent_cgroup(root: Path, memberships: str) -> tuple[int, Path]:
    """Return the cgroup version, and the nearest cgroup whose children can have a CPU limit.

    ``memberships`` is the text of /proc/self/cgroup. In version 2 the result is usually an ancestor,
    because a cgroup with processes cannot enable controllers for its children.
    """
    entries = [line.split(":", 2) for line in memberships.splitlines()]
    paths = {name: Path(path.lstrip("/")) for _, names, path in entries for name in names.split(",")}
    if "cpu" in paths:
        return 1, root / "cpu" / paths["cpu"]
    own = paths.get("", Path())
    for path in (own, *own.parents):
        if "cpu" in (root / path / "cgroup.subtree_control").read_text().split():
            return 2, root / path
    raise CannotMeasure(f"the cpu controller is not enabled; run `echo +cpu >{root}/cgroup.subtree_control`")


def slow_sync_launcher(delay_ms: float) -> list[str]:
    """Return the prefix that adds a delay to each sync of a command. Raises CannotMeasure without gcc."""
    program = build_program("slow_sync", ["gcc", "-O2", "-pthread", "-o", "program", "slow_sync.c"], "gcc libc6-dev")
    return [str(program), str(round(1000 * delay_ms))]
