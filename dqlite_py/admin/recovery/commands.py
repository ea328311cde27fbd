"""The recovery commands: each takes the service's lock, runs its procedure, and prints what to do next.

All raise StartRefused and InvalidSetting, or click's Exit after the server has printed a refusal.
"""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager

from dqlite_py.admin.installer.installed import backup_destinations, lasting_flags, server_config, unit_settings
from dqlite_py.admin.installer.k3s.configuration import unit_drop_in
from dqlite_py.admin.installer.layout import Layout, exclusive, require_root
from dqlite_py.admin.installer.role import has_generated_command
from dqlite_py.admin.installer.service_unit import SystemdUnit, read_unit
from dqlite_py.admin.installer.steps import say, warn
from dqlite_py.admin.recovery import decisions, member_files, procedures
from dqlite_py.admin.recovery.holds import Holds
from dqlite_py.admin.recovery.machine import InstalledMachine
from dqlite_py.admin.recovery.rejoin import RecoveredCluster, joining_config
from dqlite_py.admin.recovery.reset import Reset
from dqlite_py.admin.recovery.rollback import Rollback, RollbackRequest
from dqlite_py.admin.recovery.server_command import ServerCommand
from dqlite_py.admin.recovery.terminal import outlive_terminal
from dqlite_py.backup.formats import scratch
from dqlite_py.cluster.token_rotation import load_current_token
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import StartRefused
from dqlite_py.lib.system.disk import OsDisk
from dqlite_py.lib.system.escaping import printable
from dqlite_py.replica.journal.datadir import DataDir


def reset_service(layout: Layout, flags: list[str]) -> None:
    """Turn the service into a new single-member cluster with its own data. ``flags`` are for the server."""
    with _locked_unit(layout) as (unit, lock):
        machine = _first_machine(layout, unit, flags, 0.0)
        procedures.recover(machine, Reset(machine, ServerCommand(unit, lock), flags))
    _say_how_to_add_members(machine)


def restore_service(layout: Layout, flags: Sequence[str], request: RollbackRequest, timeout_s: float) -> None:
    """Turn the service into a new single-member cluster with a backup's data, once the other members have stopped."""
    with _locked_unit(layout) as (unit, lock):
        machine = _first_machine(layout, unit, flags, timeout_s)
        with closing(_rollback(machine, unit, lock, flags, request)) as rollback:
            procedures.recover(machine, rollback)
    _say_how_to_add_members(machine)


def check_restore(layout: Layout, flags: Sequence[str], request: RollbackRequest) -> None:
    """Run the checks with which ``restore_service`` begins. No unit stops, and only temporary files are written."""
    with _locked_unit(layout) as (unit, lock):
        machine = _first_machine(layout, unit, flags, 0.0)
        with closing(_rollback(machine, unit, lock, flags, request)) as rollback:
            rollback.check(decisions.begin(machine.state(), rollback.operation, rollback.request))
    say("This dry run changed nothing, and did not check the other machines.")
    say(f"A real run stops this server, and waits until each other member runs: {machine.rejoin_command()}")


def rejoin_service(layout: Layout, server: str, timeout_s: float) -> None:
    """Make the service join the recovered cluster at the client URLs ``server``, by default at its own ``--server``."""
    with _locked_unit(layout) as (unit, _):
        config = joining_config(layout, unit, server)
        if not config.join.token:
            raise StartRefused(
                reason="cannot rejoin without the cluster's join token: set `token-file` in the service's settings"
            )
        machine = InstalledMachine(layout, config, ClusterToken.parse(config.join.token), timeout_s)
        is_outdated = server and has_generated_command(layout, unit)
        old_cluster_id = member_files.cluster_id(machine.directory)
        procedures.rejoin(machine, RecoveredCluster(machine, unit if is_outdated else None))
    is_recovered = member_files.cluster_id(machine.directory) != old_cluster_id
    _say_members(machine, is_recovered=is_recovered)
    if is_recovered:
        say(f"On each machine that has not rejoined, run: {machine.rejoin_command(','.join(config.join.server))}")
    else:
        say(f"If this was a clone, give it its own certificates with: dqlite-py service install{layout.option}")


@contextmanager
def _locked_unit(layout: Layout) -> Iterator[tuple[SystemdUnit, int]]:
    """Yield the installed unit and the descriptor of the service's lock. Afterwards, report units that are held."""
    require_root()
    read_unit(layout.unit)  # taking the lock would create the directory of a service that does not exist
    os.umask(0o022)
    outlive_terminal()
    with exclusive(layout) as lock:
        try:
            yield read_unit(layout.unit), lock
        finally:
            if units := Holds(layout).held_units():
                warn(
                    f"the recovery is unfinished, and {' and '.join(units)} cannot start until a repeated command "
                    'completes it. See "Interrupted commands" in docs/disaster-recovery.md'
                )


def _first_machine(layout: Layout, unit: SystemdUnit, flags: Sequence[str], timeout_s: float) -> InstalledMachine:
    config = server_config(unit, lasting_flags(unit))
    if config.join.witness:
        raise StartRefused(
            reason="a witness stores no databases. Run this command on a server, and then `service rejoin` here"
        )
    directory = config.member.data_dir
    token = load_current_token(directory)
    if token is None or not DataDir.has_identity(OsDisk(), directory):
        raise StartRefused(
            reason=f"{directory} contains no complete member. Run this command on another server, or start a new "
            f"cluster from a backup with `dqlite-py service install{layout.option} --cluster-init --restore PATH`"
        )
    scratch.remove_abandoned(directory)  # a killed command leaves its copy of the backup
    return InstalledMachine(layout, config, token, timeout_s, flags)


def _rollback(
    machine: InstalledMachine, unit: SystemdUnit, lock: int, flags: Sequence[str], request: RollbackRequest
) -> Rollback:
    destinations = backup_destinations(unit_settings(machine.layout, unit))
    return Rollback(machine, ServerCommand(unit, lock), flags, request, destinations)


def _say_members(machine: InstalledMachine, *, is_recovered: bool = True) -> None:
    names = ", ".join(sorted(printable(member.name) for member in machine.running_members()))
    members = f" Members so far: {names}." if names else ""
    kind = "recovered cluster" if is_recovered else "cluster"
    say(f"This machine is a member of the {kind} {member_files.cluster_id(machine.directory):x}.{members}")


def _say_how_to_add_members(machine: InstalledMachine) -> None:
    _say_members(machine)
    layout, url = machine.layout, shlex.quote(machine.current_url(machine.config.member.advertise_client_urls))
    option = " --k3s" if not layout.instance and unit_drop_in(layout).exists() else layout.option
    say(f"On each old server and witness that is not rejoining yet, run: {machine.rejoin_command()}")
    say("If one of them is off, boot it only while it can reach this server.")
    say(f"On a new machine, with the TOKEN that `{layout.name} service token` prints here, run:")
    say(f"  dqlite-py service install{option} --server {url} --token TOKEN")
