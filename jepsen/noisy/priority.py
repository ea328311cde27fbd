"""The CPU weight of a server of the second cluster, set as systemd's ``CPUWeight=`` sets it."""

from __future__ import annotations

from harness import cgroups
from harness.ledger import ResourceLedger
from jepsen.run import CannotRun

IDLE = "idle"
DEFAULT_WEIGHT = 100
"""The weight of a service without ``CPUWeight=``."""
DEFAULT_SHARES = 1024
"""The same weight in cgroup v1."""


def parse_weight(text: str) -> str:
    """Return ``text`` if it is ``idle`` or a weight up to the default; raises ValueError."""
    if text == IDLE or (text.isdecimal() and 1 <= int(text) <= DEFAULT_WEIGHT):
        return text
    raise ValueError(f"the CPU weight must be '{IDLE}' or a number from 1 to {DEFAULT_WEIGHT}, not '{text}'")


def weighted_launcher(name: str, weight: str, memory: cgroups.Cgroup | None, ledger: ResourceLedger) -> list[str]:
    """Return the command prefix that runs a program with a CPU weight, and in ``memory`` if given.

    Raises CannotRun if the kernel cannot apply the weight.
    """
    try:
        version, parent = cgroups.parent_cgroup(cgroups.CGROUP_ROOT, cgroups.OWN_CGROUPS.read_text())
        if memory is not None and memory.version == version == 2:  # a process has only one cgroup v2
            _set_weight(memory, weight)
            return memory.launcher
        cpu = cgroups.Cgroup(version, parent, name, ledger)
        _set_weight(cpu, weight)
    except (OSError, cgroups.NoCgroup) as error:
        raise CannotRun(f"cannot give the second cluster the CPU weight {weight}: {error}") from error
    return [*(memory.launcher if memory else ()), *cpu.launcher]


def _set_weight(cgroup: cgroups.Cgroup, weight: str) -> None:
    if weight == IDLE:
        (cgroup.path / "cpu.idle").write_text("1")
    elif cgroup.version == 1:
        (cgroup.path / "cpu.shares").write_text(str(int(weight) * DEFAULT_SHARES // DEFAULT_WEIGHT))
    else:
        (cgroup.path / "cpu.weight").write_text(weight)
