"""The report of an unfinished recovery, for ``status`` and the other ``service`` commands."""

from __future__ import annotations

from contextlib import suppress

from dqlite_py.admin.installer.layout import Layout, known_services
from dqlite_py.errors import DqliteError
from dqlite_py.server.status.problem import Finding


def unfinished_recoveries() -> list[Finding]:
    """Return a finding for each service whose restore, reset or rejoin keeps a unit stopped."""
    try:
        return list(filter(None, map(unfinished_recovery, known_services())))
    except PermissionError:  # only root may be able to read the settings
        return []


def unfinished_recovery(layout: Layout) -> Finding | None:
    """Return the finding for one service, if there is one. Raises OSError."""
    if not layout.recovery_file.exists():
        return None
    from dqlite_py.admin.recovery.holds import Holds  # other commands do not need this module

    holds, command = Holds(layout), "a recovery"
    if not (units := holds.held_units()):
        return None
    with suppress(DqliteError, OSError):  # the repeated command reports a damaged record
        if progress := holds.load():
            command = f"`dqlite-py service {progress.operation}{layout.option}`"
    return Finding(
        f"{command} is unfinished, and keeps {' and '.join(units)} stopped",
        'unless that command still runs, repeat it with the same arguments. See "Interrupted commands" in '
        "docs/disaster-recovery.md",
    )
