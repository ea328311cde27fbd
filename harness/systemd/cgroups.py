"""Control groups for the test machines, below the cgroup of the test itself."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path


def own_cgroup() -> Path | None:
    """Return this process's directory in the cgroup v2 hierarchy, if it is writable."""
    mounts = (line.split() for line in Path("/proc/self/mounts").read_text().splitlines())
    mount_point = next((fields[1] for fields in mounts if fields[2] == "cgroup2"), None)
    groups = Path("/proc/self/cgroup").read_text().splitlines()
    group = next((line[3:] for line in groups if line.startswith("0::")), None)
    if mount_point is None or group is None or not os.access(mount_point + group, os.W_OK):
        return None
    return Path(mount_point + group)


def own_v1_cgroups() -> dict[str, Path]:
    """Return this process's directory for each controller of cgroup v1, if it is writable."""
    lines = (line.split(":", 2) for line in Path("/proc/self/cgroup").read_text().splitlines())
    groups = {name: Path(f"/sys/fs/cgroup/{name}{path}") for _, names, path in lines for name in names.split(",")}
    return {name: group for name, group in groups.items() if name.isidentifier() and os.access(group, os.W_OK)}


def make_cgroup() -> Path:
    """Return a new, empty cgroup."""
    parent = own_cgroup()
    assert parent is not None
    return _make_below(parent)


def make_v1_cgroups() -> list[Path]:
    """Return a new, empty cgroup in each hierarchy of cgroup v1."""
    groups = [_make_below(parent) for parent in {*own_v1_cgroups().values()}]
    for group in groups:
        for name in ("cpuset.cpus", "cpuset.mems"):  # they are empty in a new cgroup
            if (group / name).exists():
                (group / name).write_text((group.parent / name).read_text())
    return groups


def _make_below(parent: Path) -> Path:
    group = Path(tempfile.mkdtemp(prefix="dqlite-py-test-", dir=parent))
    group.chmod(0o755)
    return group


def is_empty(group: Path) -> bool:
    return "populated 0" in (group / "cgroup.events").read_text()


def remove_cgroup(group: Path) -> None:
    """Remove a cgroup without processes, and those below it."""
    for directory, _, _ in os.walk(group, topdown=False):
        os.rmdir(directory)
