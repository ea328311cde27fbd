"""``service uninstall``, which leaves the cluster as ``departure`` decides, and removes the service."""

from __future__ import annotations

import os
import shlex
import time
from contextlib import nullcontext
from typing import TYPE_CHECKING, Final

from dqlite_py.admin.installer.data_removal import data_removal_steps, describe_remains, find_backups
from dqlite_py.admin.installer.departure import Departure, Member, Membership, decide
from dqlite_py.admin.installer.flags import Flags
from dqlite_py.admin.installer.installed import (
    installed_settings,
    is_installed,
    not_installed,
    readable_flags,
    with_actual_unit,
)
from dqlite_py.admin.installer.k3s.configuration import K3S_UNIT, unit_drop_in
from dqlite_py.admin.installer.layout import Layout, Program, exclusive
from dqlite_py.admin.installer.paths import resolved
from dqlite_py.admin.installer.removal import removal_steps
from dqlite_py.admin.installer.service_unit import find_unit_file
from dqlite_py.admin.installer.settings import Settings
from dqlite_py.admin.installer.steps import Step, carry_out, execute, remove, say, warn, write
from dqlite_py.errors import DqliteError, StartRefused
from dqlite_py.lib.system.escaping import printable
from dqlite_py.lib.text_files import read_text

if TYPE_CHECKING:
    from dqlite_py.admin.installer.own_cluster import OwnCluster

LEAVE_TIMEOUT_S: Final = 30.0  # for a start, an election, or another member that leaves at the same time
_RETRY_INTERVAL_S: Final = 0.5


def runs_program(layout: Layout, program: Program) -> bool:
    """Return whether a service, or what an interrupted removal left of it, belongs to ``program``."""
    return shlex.quote(program.command) in read_text(layout.uninstaller)


def uninstall(
    layout: Layout, program: Program, *, with_data: bool, may_return: bool, is_dry_run: bool, is_forced: bool = False
) -> None:
    """Remove a service. With ``may_return``, the next ``service upgrade`` installs it again."""
    if not (layout.uninstaller.exists() or layout.flags_file.exists() or layout.record_file.exists()):
        raise not_installed(layout)
    layout = with_actual_unit(layout)
    name = readable_flags(layout).value("name") or os.uname().nodename
    will_return = may_return and is_installed(layout)  # `undo-migration` leaves settings without a service
    marker = write(layout.reinstall_marker, "") if will_return else remove(layout.reinstall_marker)
    serves_k3s = not layout.instance and unit_drop_in(layout).exists()
    has_k3s = serves_k3s and bool(find_unit_file(K3S_UNIT))
    leftovers = [remove(unit_drop_in(layout))] if serves_k3s and with_data and not has_k3s else []
    with nullcontext() if is_dry_run else exclusive(layout):
        if not (is_forced or is_dry_run):
            from dqlite_py.admin.installer.stop_guard import guard_removal  # it needs installed packages

            guard_removal(layout, with_data=with_data)
        departure = _depart(layout, with_data=with_data, is_dry_run=is_dry_run)
        if departure.takes_needed_vote and not (is_forced or is_dry_run):
            raise StartRefused(reason=f"{departure.warning}. To delete its data all the same, add --force")
        if departure.warning:
            warn(departure.warning)
        _remove(layout, program, [marker, *leftovers], with_data=with_data, is_dry_run=is_dry_run)
    if has_k3s:
        say("k3s is still configured for this datastore, and does not work on this machine without it.")
        if with_data:
            say("`k3s-uninstall.sh` removes k3s with its containers and local volumes.")
    if departure.stays_member:
        say("If this server is still a member of a cluster, it counts toward the quorum.")
        say(f"To remove it, run '{layout.name} member remove {shlex.quote(name)}' on another server.")
    if is_dry_run:
        say("This dry run changed nothing.")


def _remove(layout: Layout, program: Program, first: list[Step], *, with_data: bool, is_dry_run: bool) -> None:
    """Remove the service, and print what stays."""
    if not with_data:
        carry_out([*first, *removal_steps(layout, program, ())], is_dry_run=is_dry_run)
        say(f"The data stays in {layout.state}, and the token and certificates in {layout.settings_directory}.")
        return
    try:
        settings = installed_settings(layout)
    except (DqliteError, OSError, ValueError):  # ``_depart`` has reported it; backups are also known by their names
        settings = Settings(layout, Flags(), Flags((f"--data-dir={layout.data}",)), {})
    backups, data = find_backups(settings), resolved(settings.data_directory)
    carry_out([*first, *removal_steps(layout, program, data_removal_steps(settings))], is_dry_run=is_dry_run)
    for text in describe_remains(layout, backups, data, is_dry_run=is_dry_run):
        say(printable(text))


def _depart(layout: Layout, *, with_data: bool, is_dry_run: bool) -> Departure:
    """Leave the cluster if that is decided, and return the last decision. A damaged service causes only a warning."""
    from click import ClickException

    from dqlite_py.admin.installer.own_cluster import own_cluster

    try:
        settings = installed_settings(layout)
        if not settings.has_data:
            return Departure(stays_member=True)  # it may have lost its disk
        with own_cluster(settings) as cluster:
            departure = decide(cluster.read(), with_data=with_data)
            if departure.removals and not is_dry_run:
                return leave(cluster, departure, layout)
    except (DqliteError, OSError, ValueError, ClickException) as error:
        warn(str(error))
        return decide(Membership(0, ()), with_data=with_data)
    if departure.must_start:
        say(f"+ run systemctl start {layout.unit}")
    for member in departure.removals:
        say(f"+ remove the {member.role} {member.name} from the cluster")
    return departure


def leave(cluster: OwnCluster, departure: Departure, layout: Layout) -> Departure:
    """Carry out the removals, and return the decision for the state that results.

    A failed call may have taken effect, so the member list is read before each attempt.
    """
    from dqlite_py.admin.remote.endpoints import CallRefused

    if departure.must_start:
        say(f"Starting {layout.unit}, because the other members need its vote to remove it.")
        execute(["systemctl", "start", "--no-block", layout.unit])
    deadline_s = time.monotonic() + LEAVE_TIMEOUT_S
    for member in departure.removals:
        say(f"Removing the {member.role} {member.name} from the cluster.")
        while not _is_settled(member, facts := cluster.read()):
            try:
                cluster.remove(member)
                break
            except CallRefused as error:
                if time.monotonic() > deadline_s:
                    warn(f"cannot remove {member.name}: {error}")
                    return decide(facts, with_data=True, may_remove=False)
                time.sleep(_RETRY_INTERVAL_S)
        if member.id == facts.own_id and facts.can_start:  # with --auto-rejoin, its next start would join again
            execute(["systemctl", "stop", layout.unit])
    return Departure()


def _is_settled(member: Member, facts: Membership) -> bool:
    """Return whether ``member`` has been removed, or has become the last one because the others have left."""
    ids = [one.id for one in facts.members]
    return ids == [member.id] or (bool(ids) and member.id not in ids)
