"""What ``service uninstall`` does."""

from __future__ import annotations

import os
import shlex

from dqlite_py.cli.installer.flags import read_text
from dqlite_py.cli.installer.k3s import unit_drop_in
from dqlite_py.cli.installer.layout import Layout, Program
from dqlite_py.cli.installer.operations import (
    carry_out_exclusively,
    is_installed,
    not_installed,
    readable_flags,
    with_actual_unit,
)
from dqlite_py.cli.installer.removal import removal_steps
from dqlite_py.cli.installer.steps import remove, say, write


def runs_program(layout: Layout, program: Program) -> bool:
    """Return whether a service, or what an interrupted removal left of it, belongs to ``program``."""
    return shlex.quote(program.command) in read_text(layout.uninstaller)


def uninstall(layout: Layout, program: Program, *, with_data: bool, may_return: bool, is_dry_run: bool) -> None:
    """Remove a service. With ``may_return``, the next ``service upgrade`` installs it again."""
    if not (layout.uninstaller.exists() or layout.flags_file.exists() or layout.record_file.exists()):
        raise not_installed(layout)
    layout = with_actual_unit(layout)
    name = readable_flags(layout).value("name") or os.uname().nodename
    will_return = may_return and is_installed(layout)  # `undo-migration` leaves settings without a service
    marker = write(layout.reinstall_marker, "") if will_return else remove(layout.reinstall_marker)
    carry_out_exclusively(layout, [marker, *removal_steps(layout, program, with_data=with_data)], is_dry_run)
    if not with_data:
        say(f"Kept the data in {layout.state}, and the token and certificates in {layout.settings}.")
    if not layout.instance and unit_drop_in(layout).exists():
        say("k3s is still configured for this datastore, and does not work on this machine without it.")
    say("If this server is still a member of a cluster, it counts toward the quorum.")
    say(f"To remove it, run '{layout.name} member remove {shlex.quote(name)}' on another server.")
