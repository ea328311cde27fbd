"""The messages that the installer prints before and after its steps."""

from __future__ import annotations

import os
import shlex
from collections.abc import Iterator
from typing import Final

from dqlite_py.admin.installer import units
from dqlite_py.admin.installer.arguments import command_name
from dqlite_py.admin.installer.choices import AWS_VARIABLES, DEFAULT_HISTORY, Choices
from dqlite_py.admin.installer.facts import Command, Contact, Facts, K3sFacts
from dqlite_py.admin.installer.flags import CERTIFICATE_FLAGS, config_line, name_of
from dqlite_py.admin.installer.inheritance import omission_warnings
from dqlite_py.admin.installer.k3s.configuration import Datastore
from dqlite_py.admin.installer.k3s.etcd_settings import etcd_setting_names
from dqlite_py.admin.installer.k3s.migration import UNDO_COMMAND
from dqlite_py.admin.installer.k3s.shared_settings import own_settings
from dqlite_py.admin.installer.k3s_choices import OLD_DATA_ADVICE, K3sChoices, choose_virtual_ip, migration_of
from dqlite_py.admin.installer.k3s_script import SKIP_DOWNLOAD, release_warnings, variable_warnings
from dqlite_py.admin.installer.k3s_token import join_token
from dqlite_py.admin.installer.layout import FALLBACK_COMMAND_DIRECTORY, Program
from dqlite_py.admin.installer.report import current_report
from dqlite_py.admin.installer.settings import Settings
from dqlite_py.admin.installer.steps import say, warn
from dqlite_py.lib.config.inheritance import s3_variables
from dqlite_py.lib.system.escaping import printable

_FULL_CLUSTER: Final = 3  # the number of members that survives a failure


def announce(facts: Facts, choices: Choices) -> None:
    """Print the consequences that the operator may not expect."""
    settings, servers = choices.settings, ",".join(choices.settings.values.join_urls)
    for word in settings.saved.without(*CERTIFICATE_FLAGS, "config-file") if settings.config_file else ():
        warn(f"--{name_of(word)} has no effect: the server takes all of its settings from {settings.config_file}")
    for word in facts.service.saved:
        replacements = settings.saved.only(name_of(word))
        if not replacements:
            say(f"The saved setting {shlex.quote(word)} is removed.")
        elif word not in replacements:
            say(f"The new flags replace the saved setting {shlex.quote(word)} by {shlex.join(replacements)}.")
    kept = [word for word in facts.service.saved if word in settings.saved and word not in facts.request.flags]
    if kept and facts.command is Command.INSTALL and facts.request.flags:
        say(f"These saved settings stay, unless --unset NAME removes them: {shlex.join(kept)}")
    if idle := facts.idle_restore_flags:
        warn(f"nothing is restored, because this member has data; it ignores {shlex.join(idle)}")
    if facts.request.flags.only("tls-san") and not settings.signs_certificates:
        warn("--tls-san has no effect, because the service does not use the installer's certificates")
    if facts.service.has_data and facts.request.flags.is_on("replica") and not facts.service.saved.is_on("replica"):
        warn("--replica has no effect on a voter; remove the member, and join it again without its data")
    if facts.service.has_data and facts.settings.address not in ("", settings.address):
        say(f"This member moves from {facts.settings.address} to {settings.address}.")
    may_have_moved = facts.command is Command.UPGRADE  # it keeps the installed address, whichever the member has now
    if (
        settings.values.follows_address
        and not may_have_moved
        and not facts.host.network.interface_with(settings.address)
    ):
        change = f"dqlite-py service set{settings.layout.option}"
        warn(
            f"this machine does not have the member's address {settings.address} now. If it has moved for good and "
            f"the member does not follow, run `{change} --address ADDRESS`, and then `{change} --unset address`"
        )
    if facts.service.has_data and facts.cluster.contact is Contact.UNREACHABLE and facts.request.flags.only("server"):
        warn(f"cannot reach {servers}, so this server's membership was not verified")
    for text in (*choices.translation.notes, *_history_notes(facts, settings)):
        say(printable(text))
    k3s_warnings = _k3s_warnings(facts, facts.k3s, choices) if facts.k3s and facts.sets_up_k3s else ()
    ignored = variable_warnings(facts) if facts.command is Command.INSTALL else ()
    for text in (*choices.translation.warnings, *k3s_warnings, *release_warnings(facts), *ignored):
        warn(printable(text))
    if facts.command is not Command.UPGRADE and not facts.takes_variables:
        _warn_of_shell(facts, settings)


def _warn_of_shell(facts: Facts, settings: Settings) -> None:
    given = s3_variables(facts.host.environment, AWS_VARIABLES)
    names = sorted(name for name, value in given.items() if settings.variables.get(name) != value)
    if names and settings.values.buckets:
        words = settings.saved.only("config-file") or settings.values.buckets
        warn(
            f"the service does not take {', '.join(names)} from this shell. To store them, name the bucket: "
            f"`dqlite-py service set{settings.layout.option} {shlex.join(words)}`"
        )


def announce_inheritance(facts: Facts) -> None:
    """Print the settings that a joining server takes from the cluster, and those that it cannot take."""
    if taken := [*facts.inheritance.flags, *facts.inheritance.variables]:
        say(printable(f"This server inherits these settings from the cluster: {shlex.join(taken)}"))
    elif facts.may_inherit and facts.cluster.offer is None:
        say(
            "This server inherits no backup or tuning settings, which needs a running server with "
            f"the installer's certificates. Compare {facts.settings.layout.flags_file} with that of another server."
        )
    for text in omission_warnings(facts):
        warn(printable(text))


def summarize(facts: Facts) -> None:
    """Print what a run has changed on an existing service. A dry run has already printed its steps."""
    changes = dict.fromkeys(current_report().changes)
    if not changes:
        say("The service is up to date: it needs no change and no restart.")
    elif facts.request.is_dry_run and facts.command is not Command.INSTALL:
        say("This dry run changed nothing.")
    elif facts.service.has_data and not facts.request.is_dry_run and facts.command is not Command.UPGRADE:
        say("\n  ".join(["These changes were made:", *map(printable, changes)]))


def _history_notes(facts: Facts, settings: Settings) -> Iterator[str]:
    """Yield a note for an existing k3s server without an archive. An upgrade changes no setting."""
    values = settings.values
    if facts.service.has_k3s and values.schedule and values.lacks_archive and facts.command is not Command.SET:
        step = f"run `dqlite-py service set {DEFAULT_HISTORY}`"
        if settings.config_file:
            step = f"add {config_line(DEFAULT_HISTORY)} to {settings.config_file}"
        yield (
            "This server archives no changes, so after ten minutes a deleted object can return only from a snapshot. "
            f"To keep the changes of two days, {step} on each server."
        )


def _k3s_warnings(facts: Facts, local: K3sFacts, choices: Choices) -> Iterator[str]:
    k3s, network, address = local.config, facts.host.network, choices.settings.address
    if local.must_install and (names := [one for one in own_settings(k3s) if k3s.origin(one) == "INSTALL_K3S_EXEC"]):
        yield (
            f"k3s's script drops {', '.join(names)} if an upgrade runs it without INSTALL_K3S_EXEC. Such settings are "
            f"safer in {k3s.drop_in.parent.with_suffix('')}"
        )
    is_translated = local.migration or choices.translation.notes or choices.translation.warnings
    if not is_translated and (names := etcd_setting_names(k3s)):
        yield f"k3s ignores these settings without embedded etcd: {', '.join(names)}. For backups, see docs/backup.md"
    link, defaults = network.interface_with(address), [one for one in network.routes if one.destination.endswith("/0")]
    first = min(defaults, key=lambda route: (":" in route.destination, route.metric), default=None)
    if link and first and first.interface != link.name and not (k3s.value("node-ip") or k3s.value("flannel-iface")):
        yield (
            f"the datastore uses {address}, but k3s takes the address of {first.interface}, which has the default "
            f"route. If the other machines cannot reach that, add 'flannel-iface: {link.name}' to "
            f"{k3s.drop_in.parent.with_suffix('')} and restart k3s"
        )


def announce_k3s(facts: Facts, choices: K3sChoices) -> None:
    """Print the settings that k3s inherits, and those in which it differs from the cluster."""
    if facts.request.is_dry_run and not facts.cluster.k3s:
        say("A dry run contacts no other machine, so the next steps omit the settings that k3s would inherit.")
    if choices.inherited:
        listed = ", ".join(f"{name}={value}" for name, value in choices.inherited.items())
        say(printable(f"k3s inherits these settings from the cluster: {listed}"))
    for text in (*choices.warnings, *new_k3s_warnings(facts)):
        warn(text)
    if (state := facts.cluster.k3s) and state.bootstrap_keys and state.record not in (None, choices.record):
        if removed := ", ".join(sorted({*(state.record or ())} - {*(choices.record or ())})):
            say(printable(f"These settings are removed from the cluster's record: {removed}"))
        say("The shared settings change. Afterwards, run `dqlite-py service install --k3s` on each other server.")


def new_k3s_warnings(facts: Facts) -> Iterator[str]:
    """Yield the warnings for a k3s that meets an existing cluster for the first time."""
    if facts.has_new_k3s_on_old_data:
        yield OLD_DATA_ADVICE
    if (wanted := facts.cluster.k3s_release) and facts.k3s and facts.k3s.release not in ("", wanted):
        yield (
            f"this machine has k3s {facts.k3s.release}, but the cluster runs {wanted}. Servers may differ by one "
            "minor version at most; see docs/upgrading.md"
        )


def say_how_to_start(settings: Settings, program: Program) -> None:
    """Print the commands for a machine without systemd."""
    if resume := units.resume_command(settings.layout, program):
        say(f"When another server is running, and before the first start, run this as root:\n{resume}")
    say(f"This machine has no systemd. Configure your service manager to run this as the user {settings.layout.name}:")
    say(units.command_line(settings, program))


def _say_how_to_join_k3s(facts: Facts, settings: Settings) -> None:
    """Print the token only after the setup of one of the first two servers, because output ends up in logs."""
    request, migration, service = facts.request, migration_of(facts), facts.service
    is_known = service.has_k3s and service.has_data and not (service.is_joining or migration)
    is_known &= not (facts.has_new_k3s or (facts.k3s and facts.k3s.is_untried))
    if is_known or len({*facts.cluster.member_addresses, settings.address}) >= _FULL_CLUSTER:
        say("k3s runs on this datastore. `dqlite-py service token` prints the token for a further server.")
        return
    # The command names nothing that is inherited, and so does not age.
    variables = [f"{SKIP_DOWNLOAD}={shlex.quote(value)}"] if (value := os.environ.get(SKIP_DOWNLOAD)) else []
    words = ["--k3s", *(["--k3s-installer", request.k3s_installer] if request.k3s_installer else [])]
    words += ["--server", settings.client_url, "--token", "TOKEN" if request.is_dry_run else join_token(settings)]
    words += ["--migrate"] if migration and migration.source is Datastore.ETCD else []
    say("k3s runs on this datastore. A cluster needs three servers to survive a failure. Run this on the next one:")
    say(" ".join([" ", *variables, command_name(os.environ), shlex.join(words)]))


def say_what_next(facts: Facts, settings: Settings) -> None:
    """Print the result of ``service install``, and the next step."""
    layout, me = settings.layout, f"{command_name(os.environ)}{settings.layout.option}"
    if facts.request.is_dry_run:
        say("This dry run changed nothing, and checked nothing against other machines. A real run would end with:")
    if layout.command_directory == FALLBACK_COMMAND_DIRECTORY:
        say(f"The command is {layout.wrapper}. Add its directory to PATH if your shell does not find it.")
    if (migration := migration_of(facts)) and not facts.request.is_dry_run:
        say(f"k3s's old data is kept in {migration.databases}. `{UNDO_COMMAND}` returns to it.")
    if settings.is_witness:
        say(f"This witness serves no clients. Check its health at http://localhost:{settings.port + 2}/health.")
    elif facts.sets_up_k3s:
        if virtual_ip := choose_virtual_ip(facts):
            say(f"kubectl and agents reach the Kubernetes API at the virtual IP {virtual_ip}.")
        _say_how_to_join_k3s(facts, settings)
    elif settings.config_file:
        say(f"The server's settings are in {settings.config_file}. After changing a path there, run '{me}' again.")
    else:
        files = (
            f" with ca.crt, client.crt and client.key in {layout.settings_directory}"
            if settings.signs_certificates
            else ""
        )
        say(f"Clients connect to {settings.client_url}{files}.")
        if files:
            say("That key has full access. To give an application limited access, see docs/multi-tenancy.md.")
        if settings.values.creates_cluster and not facts.service.has_k3s:
            say(f"To add a server, run this on its machine, with the TOKEN that `{layout.name} service token` prints:")
            say(f"  {me} --server {settings.client_url} --token TOKEN")
