"""Control groups for the test machines, on hosts with only cgroup v2 and on those with controllers of v1."""

from __future__ import annotations

import os
import shlex
import tempfile
from pathlib import Path

from harness.cgroups import CGROUP_ROOT, OWN_CGROUPS, NoCgroup, v2_parent_cgroup

KUBELET_CONTROLLERS = ("cpu", "cpuset", "memory", "pids")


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


def why_no_controllers() -> str:
    """Return why a machine cannot have the controllers that containers need, or "" if it can."""
    try:
        _parent(with_controllers=True)
    except (NoCgroup, OSError) as reason:
        return str(reason)
    return ""


def make_cgroups(*, with_controllers: bool) -> list[Path]:
    """Return a machine's new, empty cgroups, of which the first is of version 2. Raises NoCgroup."""
    group = _make_below(_parent(with_controllers=with_controllers))
    return [group, *(_make_v1_cgroups() if with_controllers else ())]


def namespace_launcher(groups: list[Path]) -> list[str]:
    """Return the command prefix that runs a program in a cgroup namespace whose roots are from ``make_cgroups``.

    A cgroup of version 2 can pass controllers on only if it has no processes. The program therefore
    starts in the child init.scope, where systemd would put itself.
    """
    leaf = groups[0] / "init.scope"
    leaf.mkdir()
    return [*_launcher(groups), "unshare", "--cgroup", *_launcher([leaf])]


def _launcher(groups: list[Path]) -> list[str]:
    moves = "".join(f"echo $$ >{shlex.quote(str(group))}/cgroup.procs && " for group in groups)
    return ["sh", "-c", f'{moves}exec "$@"', "sh"]


def _parent(*, with_controllers: bool) -> Path:
    own = own_cgroup()
    if own is None:
        raise NoCgroup("there is no writable cgroup v2 hierarchy")
    if with_controllers and "memory" not in own_v1_cgroups():
        return v2_parent_cgroup(CGROUP_ROOT, OWN_CGROUPS.read_text(), KUBELET_CONTROLLERS)
    return own


def _make_v1_cgroups() -> list[Path]:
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
