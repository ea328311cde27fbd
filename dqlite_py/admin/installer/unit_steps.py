"""The steps that change the state of a systemd unit. Each is skipped if the unit already has that state."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from dataclasses import replace
from pathlib import Path

from dqlite_py.admin.installer.report import current_report
from dqlite_py.admin.installer.service_unit import is_service_running, systemctl
from dqlite_py.admin.installer.start_record import reason_to_restart
from dqlite_py.admin.installer.steps import Step, execute, run, write, write_file
from dqlite_py.lib.text_files import read_text


def unit_property(unit: str, name: str) -> str:
    """Return one property of a unit. Raises StartRefused."""
    return systemctl("show", f"--property={name}", "--value", unit).strip()


def reload_units(unit: str) -> Step:
    """Return the step that makes systemd read its files, if this run or another program has changed any of ``unit``."""

    def is_needed() -> bool:
        return bool(current_report().changes) or unit_property(unit, "NeedDaemonReload") != "no"

    return replace(run("systemctl", "daemon-reload"), is_needed=is_needed, is_change=False)


def enable(unit: str) -> Step:
    """Return the step that makes a unit start at boot."""
    step = run("systemctl", "enable", "--quiet", unit)

    def is_needed() -> bool:
        is_linked = Path("/etc/systemd/system/multi-user.target.wants", unit).exists()
        return not is_linked and systemctl("is-enabled", unit).strip() != "enabled"  # another target may want it

    return replace(step, is_needed=is_needed)


def start(unit: str, apply: Callable[[], object] | None = None) -> Step:
    """Return the step that starts a unit, by default with systemctl alone."""
    step = run("systemctl", "start", unit)
    return Step(step.description, apply or step.apply, is_needed=lambda: not is_service_running(unit), unit=unit)


def restart(
    unit: str, apply: Callable[[], object], inputs: Callable[[], Iterable[Path]], *, verb: str, is_forced: bool
) -> Step:
    """Return the step that restarts a unit, unless it is ready and has started with its current files and inputs."""

    def is_needed() -> bool | str:
        if verb == "try-restart" and not is_service_running(unit):
            return False
        return is_forced or reason_to_restart(unit, inputs(), current_report().planned_files)

    return Step(f"run systemctl {verb} {unit}", apply, is_needed=is_needed, unit=unit)


def update_unit(path: Path, render: Callable[[], str], *, may_restart: bool) -> Iterator[Step]:
    """Yield the steps that write an auxiliary unit, and restart it only if it runs and its text has changed."""

    def is_outdated() -> bool:
        return read_text(path) not in ("", render()) and is_service_running(path.name)

    def apply() -> None:
        write_file(path, render())
        execute(["systemctl", "daemon-reload"])
        execute(["systemctl", "try-restart", path.name])

    if may_restart:
        yield Step(f"restart {path.name} with its new settings", apply, is_needed=is_outdated, unit=path.name)
    yield write(path, render)
