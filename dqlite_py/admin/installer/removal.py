"""The steps that uninstall a service."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from pathlib import Path

from dqlite_py.admin.installer.help_files import remove_help
from dqlite_py.admin.installer.layout import PRODUCT, SCRIPT_PREFIX, Layout, Program, has_systemd, known_services
from dqlite_py.admin.installer.start_record import RECORD_DIRECTORY
from dqlite_py.admin.installer.steps import Step, remove, run
from dqlite_py.lib.system.k3s_runs import RUNS_FILE


def remove_units(layout: Layout) -> Iterator[Step]:
    """Yield the steps that stop a service and remove its units. Path units go first, because they start others."""
    companions = () if layout.instance else (f"{PRODUCT}.*.path", f"{PRODUCT}.*.service")
    return remove_unit_files(layout, *companions, layout.unit)


def remove_unit_files(layout: Layout, *patterns: str) -> Iterator[Step]:
    """Yield the steps that disable, stop and delete the existing units that match ``patterns``, in that order."""
    if not has_systemd():
        return
    for pattern in patterns:
        for path in sorted(layout.unit_directory.glob(pattern)):
            yield run("systemctl", "disable", "--quiet", path.name)
            if is_systemd_running():
                yield run("systemctl", "stop", path.name)
            yield remove(path)
    if is_systemd_running():
        yield run("systemctl", "daemon-reload")


def is_systemd_running() -> bool:
    """Return whether systemd runs, which it does not in a chroot or while an image is built."""
    return Path("/run/systemd/system").is_dir()


def removal_steps(layout: Layout, program: Program, data_steps: Iterable[Step]) -> Iterator[Step]:
    """Yield the steps that remove a service, and with the last one also a program that install.sh installed.

    ``data_steps`` follow the stop, and precede the removal of the commands that can repeat an interrupted run.
    """
    yield from remove_units(layout)
    yield remove(RECORD_DIRECTORY / layout.unit, layout.failures_file, *([] if layout.instance else [Path(RUNS_FILE)]))
    yield from data_steps
    last = [layout.wrapper, layout.defaults_file, layout.uninstaller]
    if not any(other.uninstaller.exists() for other in known_services() if other.instance != layout.instance):
        yield remove_help(layout)
        yield remove(RECORD_DIRECTORY)
        last += [SCRIPT_PREFIX] if program.prefix == SCRIPT_PREFIX else []
    yield remove(*last)
