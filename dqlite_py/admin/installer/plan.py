"""The steps of an installation. Computing them is a pure function of the facts."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial
from typing import Final

from dqlite_py.admin.installer import credentials, k3s_script, k3s_setup, restore, unit_steps, units
from dqlite_py.admin.installer.as_service import check_settings, hand_over_sidecars, store_proxy
from dqlite_py.admin.installer.choices import Activation, Choices, choose
from dqlite_py.admin.installer.dependencies import install_extra, missing_extras
from dqlite_py.admin.installer.facts import Command, Contact, Facts
from dqlite_py.admin.installer.flags import FOLLOWING_FLAGS, RESTORE_FLAGS, SOURCE_FLAGS, name_of
from dqlite_py.admin.installer.help_files import write_help
from dqlite_py.admin.installer.k3s import migration as k3s_migration
from dqlite_py.admin.installer.k3s.etcd_settings import s3_ca_file
from dqlite_py.admin.installer.k3s_choices import K3sChoices, migration_of, own_k3s_names
from dqlite_py.admin.installer.layout import PROXY_UNIT, Layout
from dqlite_py.admin.installer.paths import expect_mounts, prepare_paths, server_inputs, server_paths
from dqlite_py.admin.installer.report import current_report
from dqlite_py.admin.installer.service_unit import read_command, systemctl
from dqlite_py.admin.installer.settings import Settings
from dqlite_py.admin.installer.start_record import reason_to_restart
from dqlite_py.admin.installer.steps import (
    Step,
    delete,
    execute,
    is_skipped_by_policy,
    remove,
    say,
    warn,
    write,
)
from dqlite_py.errors import StartRefused
from dqlite_py.lib.system.notify import FAILED_STATUS_PREFIX

PACKAGE_READY_TIMEOUT_S: Final = 60.0  # a package manager must not wait for a quorum


@dataclass(frozen=True, slots=True)
class Plan:
    """The steps up to the start of the member."""

    prerequisites: list[Step]  # the part of the preparation that no inherited setting affects
    preparation: list[Step]  # they end with the checks that need the service's user, and are reverted if one fails
    activation: list[Step]
    is_join: bool  # the member is withdrawn if the activation or the completion fails


def plan(facts: Facts, choices: Choices) -> Plan:
    """Return the plan for facts that have passed the checks."""
    settings, copy_steps = restore.use_copies(choices.settings, facts.host.directories)
    choices = replace(choices, settings=settings)
    starts = facts.command is Command.INSTALL and choices.activation is Activation.START and facts.host.has_systemd
    # If no server responds, the service keeps trying, so that machines can be installed in any order.
    has_server = bool(settings.values.join_urls) and facts.cluster.contact is not Contact.UNREACHABLE
    is_join = _is_new(facts) and starts and has_server
    marker = [write(settings.layout.join_marker, "")] if is_join else []
    prerequisites, preparation = [*_prerequisites(facts, settings)], [*_preparation(facts, choices, copy_steps)]
    return Plan(prerequisites, preparation, [*marker, *_activation(facts, choices)], is_join)


def _is_new(facts: Facts) -> bool:
    """Return whether a failure may remove the service. One that has lost its data still serves k3s by its proxy."""
    service = facts.service
    if service.has_data:
        return service.is_joining and facts.is_asked_to_join
    is_upgrade = not (facts.is_asked_to_join or facts.sets_up_k3s)
    return service.is_joining or not (service.has_unit and (service.has_k3s or is_upgrade))


def completion(facts: Facts, choices: Choices, k3s_choices: K3sChoices | None) -> list[Step]:
    """Return the steps after the start of the member. ``facts`` now include what only a running member can tell."""
    settings, layout, k3s = choices.settings, choices.settings.layout, facts.k3s.config if facts.k3s else None
    steps: list[Step] = []
    if k3s and k3s_choices:
        if (final := choose(facts).settings).flags.only("exclude-addresses") != settings.flags.only(
            "exclude-addresses"
        ):
            if not final.values.restores_automatically:
                final = replace(final, flags=final.flags.without(*RESTORE_FLAGS))
            steps += _service_steps(facts, final, choices.activation)  # the virtual IP came from restored data
        steps += k3s_setup.start(facts, k3s, settings, k3s_choices)
    elif k3s and k3s.program and k3s.uses(layout, [settings.client_url]):
        steps += k3s_setup.update(
            facts, k3s, settings, may_run=choices.activation in (Activation.START, Activation.KEEP)
        )
    steps.append(remove(layout.join_marker, layout.reinstall_marker))
    return [*steps, *write_help(layout, facts.program, facts.host.shells)]


def _prerequisites(facts: Facts, settings: Settings) -> Iterator[Step]:
    program, service = facts.program, facts.service
    layout, token = settings.layout, credentials.split_token(facts.request.token)[0]
    if facts.k3s and facts.k3s.must_install and facts.sets_up_k3s:
        yield k3s_script.fetch_installer(facts)
    yield from credentials.user_steps(layout, program)
    if service.has_data and service.token and (token or not service.has_token_file):
        token = service.first_token if token == service.first_token != "" else service.token
    yield from credentials.credential_steps(
        settings, token, service.saved.items("tls-san"), has_token=service.has_token_file
    )


def _preparation(facts: Facts, choices: Choices, copy_steps: list[Step]) -> Iterator[Step]:
    settings, layout, program, host = choices.settings, choices.settings.layout, facts.program, facts.host
    with_regexp = facts.command is Command.INSTALL and not host.is_bundle
    for extra in missing_extras(settings, host.optional_modules, with_regexp=with_regexp):
        yield install_extra(program, extra, host.environment)
    yield from copy_steps
    if choices.translation.s3_ca:
        yield write(s3_ca_file(layout), choices.translation.s3_ca)
    yield from credentials.environment_steps(settings, choices.variables)
    if host.has_systemd:
        is_upgrade = facts.command is not Command.SET and not facts.request.flags
        yield Step(
            f"check that {layout.name} can use all paths, and create any missing directory",
            lambda: prepare_paths(server_paths(settings), layout.name, is_upgrade=is_upgrade),
            is_change=False,
        )
    if facts.service.has_data:
        yield hand_over_sidecars(settings)
    if choices.proxy:
        yield store_proxy(choices, program)
    yield Step(
        "check the settings with `dqlite-py server --check-config`",
        partial(check_settings, settings, program),
        is_needed=partial(_is_untested, facts, settings),
        is_change=False,
    )
    if facts.k3s and (migration := migration_of(facts)) and migration.imports and not facts.service.has_data:
        yield from k3s_migration.import_steps(migration, settings, facts.k3s.config)


def _is_untested(facts: Facts, settings: Settings) -> bool:
    """A server that runs with the same flags and files has passed the check, which takes a third of a repetition."""
    if settings.command_line != facts.service.unit_flags or current_report().changes:
        return True
    return bool(reason_to_restart(settings.layout.unit, server_inputs(settings, facts.program), {}))


def _activation(facts: Facts, choices: Choices) -> Iterator[Step]:
    settings, layout, program = choices.settings, choices.settings.layout, facts.program
    following_flags = settings.command_line.only(*FOLLOWING_FLAGS)
    restored = facts.service.restored if facts.service.has_data else settings.saved.only(*SOURCE_FLAGS)
    lists = {"restored": restored, "k3s_settings": own_k3s_names(facts)}
    yield write(layout.record_file, layout.record(settings.port, settings.address, following_flags, **lists))
    yield write(layout.flags_file, settings.saved.as_text())
    yield write(layout.defaults_file, units.defaults_script(settings))
    yield write(layout.wrapper, units.wrapper_script(layout, program), 0o755)
    yield write(layout.uninstaller, units.uninstaller_script(layout, program), 0o755)
    if facts.k3s and facts.k3s.must_install and facts.sets_up_k3s:
        yield from k3s_script.run_installer(facts)
    if urls := facts.cluster.old_peer_urls:
        from dqlite_py.admin.installer.rebuild import remember_old_servers  # it needs installed packages

        yield Step("record the addresses of the backup's servers", partial(remember_old_servers, settings, urls))
    if points := facts.cluster.missing_mounts:
        yield Step("record the mount points of the cluster's backups", partial(expect_mounts, settings, points))
    if facts.k3s and (migration := migration_of(facts)):
        if migration.imports and not facts.service.has_data:
            settings = k3s_migration.with_imported_data(settings, migration)
        yield from k3s_setup.switch(facts, facts.k3s.config, settings, migration)
    if facts.host.has_systemd:
        yield from _service_steps(facts, settings, choices.activation)


def _service_steps(facts: Facts, settings: Settings, activation: Activation) -> Iterator[Step]:
    layout, may_run = settings.layout, activation in (Activation.START, Activation.KEEP)
    yield write(layout.unit_file, partial(units.server_unit, settings, facts.program))
    if has_k3s := facts.sets_up_k3s or facts.service.has_k3s:
        yield from (write(layout.unit_directory / name, text) for name, text in units.address_units(settings).items())
        proxy = partial(units.proxy_unit, settings, facts.program)  # k3s needs it while the server restarts
        yield from unit_steps.update_unit(layout.unit_directory / PROXY_UNIT, proxy, may_restart=may_run)
    yield unit_steps.reload_units(layout.unit)
    if facts.service.has_unit and facts.request.flags and facts.host.is_systemd_running:
        yield Step("check that no drop-in replaces the flags", partial(_warn_of_override, settings), is_change=False)
    if activation in (Activation.ENABLE, Activation.START):
        yield unit_steps.enable(layout.unit)
    if not may_run:
        return
    if has_k3s and activation is Activation.START:
        yield unit_steps.start(PROXY_UNIT)
    verb = "restart" if activation is Activation.START else "try-restart"
    timeout_s = PACKAGE_READY_TIMEOUT_S if facts.command is Command.UPGRADE else None
    apply, inputs = partial(_restart, layout, verb, timeout_s), partial(server_inputs, settings, facts.program)
    is_forced = facts.command is Command.UPGRADE or not facts.service.has_data
    yield unit_steps.restart(layout.unit, apply, inputs, verb=verb, is_forced=is_forced)
    yield Step(
        "remove the copies of a backup that the server has restored",
        partial(delete, *restore.copies(layout)),
        is_needed=lambda: settings.has_data and any(map(os.path.lexists, restore.copies(layout))),
    )


def _warn_of_override(settings: Settings) -> None:
    unit = settings.layout.unit
    used = read_command(unit)[0]
    if names := [f"--{name_of(word)}" for word in settings.saved if word in settings.command_line and word not in used]:
        warn(
            f"a drop-in replaces ExecStart=, and does not have the saved {', '.join(names)}; see `systemctl cat {unit}`"
        )


def _restart(layout: Layout, verb: str, timeout_s: float | None) -> None:
    if is_skipped_by_policy(verb, layout.unit):
        warn(
            f"if {layout.unit} is running, restart it soon: its program files were replaced, so features that "
            "it has not used since its start can fail, such as SQL over HTTP or backups"
        )
        return
    journal = f"journalctl -u {layout.name}"
    action = f"Starting {layout.unit}" if verb == "restart" else f"Restarting {layout.unit} if it runs,"
    say(f"{action} and waiting until it is ready (follow its log with '{journal} -f')")
    try:
        execute(["systemctl", verb, layout.unit], timeout_s=timeout_s)
    except subprocess.TimeoutExpired:
        warn(f"{layout.unit} is not ready after {timeout_s:.0f} s, and keeps starting; it may be waiting for a quorum")
    except StartRefused:
        status = systemctl("show", "--property=StatusText", "--value", layout.unit).strip()
        cause = f"; see '{journal}' for the cause"
        if status.startswith(FAILED_STATUS_PREFIX):
            cause = f": {status.removeprefix(FAILED_STATUS_PREFIX).rstrip('.')}. '{journal}' shows its log"
        outlook = "While the unit is installed, systemd keeps retrying"
        if layout.join_marker.exists():  # the join is withdrawn, which removes the unit
            outlook = "Fix the cause, and repeat the command"
        raise StartRefused(reason=f"{layout.unit} failed to start{cause}. {outlook}") from None
