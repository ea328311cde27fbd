"""What ``service install``, ``set``, ``upgrade`` and ``undo-migration`` do.

Each operation validates its input, computes a plan, and prints or applies it. All of them raise
StartRefused and InvalidSetting.
"""

from __future__ import annotations

import os
import re
import shlex
from collections.abc import Iterable
from contextlib import nullcontext
from dataclasses import replace
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from dqlite_py.cli.installer import k3s_migration, restore, units
from dqlite_py.cli.installer.arguments import Request
from dqlite_py.cli.installer.credentials import has_token_file, split_token
from dqlite_py.cli.installer.flags import CERTIFICATE_FLAGS, RESTORE_FLAGS, Flags, name_of, read_flags, read_text
from dqlite_py.cli.installer.k3s import read_k3s
from dqlite_py.cli.installer.k3s_setup import join_token, plan_k3s
from dqlite_py.cli.installer.layout import Layout, Program, exclusive, has_systemd
from dqlite_py.cli.installer.plan import Activation, Installation, plan
from dqlite_py.cli.installer.removal import is_systemd_running
from dqlite_py.cli.installer.settings import Settings, read_variables, resolve, validate
from dqlite_py.cli.installer.steps import Step, carry_out, remove, say, warn
from dqlite_py.cli.service_unit import find_unit_file, parse_exec_start
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.config.data_directory import has_member_data
from dqlite_py.config.loading import read_token
from dqlite_py.errors import DqliteError, StartRefused

PACKAGE_READY_TIMEOUT_S: Final = 60.0  # a package manager must not wait for a quorum
_ROLES: Final = "cluster-init|server|initial-cluster"
_JOINING: Final = "server|initial-cluster|config-file"
_DAILY_BACKUPS: Final = "--snapshot-schedule=@daily"
_K3S_SOURCE_VARIABLES: Final = ("INSTALL_K3S_SKIP_DOWNLOAD", "INSTALL_K3S_VERSION", "INSTALL_K3S_CHANNEL")
_UNFINISHED: Final = (
    "The migration of k3s is unfinished. Complete it with `dqlite-py service install`, or reverse it with "
    f"`{k3s_migration.UNDO_COMMAND}`"
)


def command_name() -> str:
    """Return the command that the operator typed, for use in messages."""
    return os.environ.get("INSTALL_DQLITE_PY_AS", "dqlite-py service install")


def check_install(request: Request) -> Settings:
    """Return the settings that ``service install`` would apply, after validating them. Changes nothing."""
    layout = Layout.of(request.instance)
    if layout.instance:
        _require_own_files(layout)
    saved = request.flags or _saved_flags(layout)
    settings = resolve(layout, saved)
    wants_backups = request.k3s and not settings.configured.only("snapshot-schedule")
    if wants_backups and not settings.config_file:
        settings = resolve(layout, saved.plus([_DAILY_BACKUPS]))
    if settings.config_file:
        _check_beside_config_file(settings, request)
    elif not saved.only(_ROLES):
        reason = "pass --cluster-init to create a cluster, or --server https://HOST:2379 --token TOKEN to join one"
        if layout.flags_file.exists():
            reason += f". To change single settings and keep the others, use `dqlite-py service set{layout.option}`"
        raise StartRefused(reason=reason)
    joins = settings.flags.only("server|initial-cluster") and not settings.flags.is_on("cluster-init")
    if joins and settings.uses_token_file and not (request.token or request.token_file or has_token_file(layout)):
        raise StartRefused(
            reason=f"--token is required to join a cluster; `dqlite-py service token{layout.option}` prints it on a "
            "running server"
        )
    restore.local_sources(settings)
    validate(settings)
    return settings


def _require_own_files(layout: Layout) -> None:
    """Refuse an instance whose name is in use, because ``uninstall --data`` would delete the other files."""
    foreign = [layout.unit_file] if layout.unit_file.exists() and not layout.record_file.exists() else []
    if not layout.settings.exists():  # every run creates it first
        foreign += [path for path in layout.state.glob("*") if path.name not in (layout.data.name, "lost+found")]
    for path in foreign:
        raise StartRefused(reason=f"{path} exists, but is not from this installer; choose another --instance")


def install(request: Request, program: Program, *, with_regexp: bool = True) -> None:
    """Install or upgrade a service, and print what to do next."""
    settings, activation = check_install(request), _activation(Activation.START)
    layout, k3s = settings.layout, None
    token, k3s_secret = split_token(read_token(request.token_file) if request.token_file else request.token)
    if token and not request.is_dry_run:
        ClusterToken.parse(token)
    if request.k3s or k3s_migration.unfinished_migration(layout):
        if activation is not Activation.START:
            raise StartRefused(
                reason="--k3s starts the service and k3s; unset INSTALL_DQLITE_PY_SKIP_START and _ENABLE"
            )
        k3s = plan_k3s(settings, program, request, k3s_secret)
    previous = _saved_flags(layout) if not request.flags else readable_flags(layout)
    installation = Installation(settings, program, activation, previous, token, not request.flags, k3s=k3s)
    is_asked_to_join = bool(request.flags.only(_JOINING))
    try:
        _apply(replace(installation, is_asked_to_join=is_asked_to_join, with_regexp=with_regexp), request.is_dry_run)
    except (DqliteError, KeyboardInterrupt):
        if k3s_migration.unfinished_migration(layout):
            warn(_UNFINISHED)
        raise
    _say_what_next(settings, program, request, has_k3s=k3s is not None)
    if k3s and k3s.migration and not request.is_dry_run:
        say(f"k3s's old data is kept in {k3s.migration.databases}. `{k3s_migration.UNDO_COMMAND}` returns to it.")


def change_settings(request: Request, program: Program) -> None:
    """Add, replace and remove single saved flags, and restart the service if it runs."""
    layout = _installed(request.instance)
    previous, names = _saved_flags(layout), [*map(name_of, request.flags), *request.unset]
    if not names:
        raise StartRefused(reason=f"name a flag to change, or --unset NAME. The saved flags are in {layout.flags_file}")
    for name in request.unset:
        if not previous.only(_either_form([name])):
            raise StartRefused(reason=f"--unset {name}: {layout.flags_file} has no such flag")
    installed_program, address = _read_installed_unit(layout)
    settings = resolve(layout, previous.without(_either_form(names)).plus(request.flags), address)
    if settings.config_file and (ignored := request.flags.without(f"{CERTIFICATE_FLAGS}|config-file")):
        raise StartRefused(
            reason=f"the server takes all of its settings from {settings.config_file}; set {name_of(ignored.words[0])} "
            f"there, and run `dqlite-py service install{layout.option}`"
        )
    if not settings.config_file and not settings.saved.only(_ROLES):
        raise StartRefused(reason="the service needs one of --cluster-init, --server and --initial-cluster")
    validate(settings)
    _require_finished_migration(layout)
    installation = Installation(settings, installed_program or program, _activation(Activation.KEEP), previous)
    _apply(replace(installation, is_asked_to_join=bool(request.flags.only(_JOINING))), request.is_dry_run)
    if not has_systemd():
        _say_how_to_start(settings, installation.program)


def upgrade(layout: Layout, program: Program, *, is_dry_run: bool) -> None:
    """Make a service run ``program`` with its saved settings and its address, and restart it if it runs."""
    layout = _installed(layout.instance)
    _require_finished_migration(layout)
    saved = _saved_flags(layout)
    settings = resolve(layout, saved, _read_installed_unit(layout)[1])
    validate(settings)
    activation = Activation.START if layout.reinstall_marker.exists() else Activation.KEEP
    if not is_systemd_running():
        activation = Activation.ENABLE if activation is Activation.START else Activation.NONE
    installation = Installation(settings, program, activation, saved, is_upgrade=True)
    _apply(replace(installation, ready_timeout_s=PACKAGE_READY_TIMEOUT_S), is_dry_run)


def is_installed(layout: Layout) -> bool:
    """Return whether a service exists, or has only been removed together with the package."""
    has_unit = layout.unit_file.exists() or find_unit_file(layout.unit) or not has_systemd()
    return layout.flags_file.exists() and bool(has_unit or layout.reinstall_marker.exists())


def undo_migration(layout: Layout, *, is_dry_run: bool) -> None:
    """Return k3s to the data that it had before ``--k3s`` migrated it."""
    migration = k3s_migration.load_migration(layout)
    if migration is None:
        raise StartRefused(reason=f"no k3s was migrated to {layout.unit} on this machine, so there is nothing to undo")
    settings = installed_settings(layout)
    carry_out_exclusively(layout, list(k3s_migration.undo_steps(migration, settings, read_k3s())), is_dry_run)
    if not is_dry_run:
        say(f"k3s uses {migration.source.value} again, in the state from before the migration.")
        say(f"Later changes are kept only in {settings.data_directory}/before-undo-*. Restart k3s's agents.")


def installed_settings(layout: Layout) -> Settings:
    """Return the settings of a service that has been installed."""
    if not layout.flags_file.exists():
        raise not_installed(layout)
    return resolve(layout, _saved_flags(layout), _read_installed_unit(layout)[1])


def not_installed(layout: Layout) -> StartRefused:
    """Return the error for a command that needs an installed service."""
    return StartRefused(reason=f"{layout.unit} is not installed; see `dqlite-py service install --help`")


def _installed(instance: str) -> Layout:
    layout = Layout.of(instance)
    if not is_installed(layout):
        raise not_installed(layout)
    return with_actual_unit(layout)


def with_actual_unit(layout: Layout) -> Layout:
    """Releases before 0.4.0 did not record INSTALL_DQLITE_PY_SYSTEMD_DIR."""
    actual = None if layout.unit_file.exists() else find_unit_file(layout.unit)
    return replace(layout, unit_directory=actual.parent) if actual else layout


def _require_finished_migration(layout: Layout) -> None:
    if k3s_migration.unfinished_migration(layout):
        raise StartRefused(reason=_UNFINISHED)


def _saved_flags(layout: Layout) -> Flags:
    """Return the saved flags. Those of a one-time restore are kept only until the member has data."""
    saved = read_flags(layout.flags_file)
    is_restored = has_member_data(str(layout.data)) and not saved.is_on("auto-restore")
    return saved.without(RESTORE_FLAGS) if is_restored else saved


def readable_flags(layout: Layout) -> Flags:
    """Return the saved flags for a run that does not depend on them, and so must accept a damaged file."""
    try:
        return _saved_flags(layout)
    except StartRefused as error:
        warn(error.reason)
        return Flags()


def _either_form(names: Iterable[str]) -> str:
    return "|".join(f"(no-)?{re.escape(name.removeprefix('no-'))}" for name in names)


def _read_installed_unit(layout: Layout) -> tuple[Program | None, str]:
    """Return the program and the address in the unit that the installer wrote, if there is one."""
    words = parse_exec_start(read_text(layout.unit_file), read_variables(layout), layout.unit)
    if not words:
        return None, ""
    flags = Flags(tuple(words[2:]))
    given = read_flags(layout.flags_file)
    names = [name for name in ("advertise-client-urls", "initial-advertise-peer-urls") if not given.only(name)]
    hosts = [urlsplit(url).hostname or "" for name in names for url in flags.items(name)]
    return Program(Path(words[0]).parent.parent), [*hosts, ""][0]


def _activation(usual: Activation) -> Activation:
    if os.environ.get("INSTALL_DQLITE_PY_SKIP_ENABLE") == "true":
        return Activation.NONE
    if os.environ.get("INSTALL_DQLITE_PY_SKIP_START") == "true":
        return Activation.ENABLE if usual is Activation.START else Activation.NONE
    return usual


def _check_beside_config_file(settings: Settings, request: Request) -> None:
    """The server ignores flags beside a configuration file. Refuse those whose purpose the file misses."""
    file, in_file = settings.config_file, settings.flags
    for name in map(name_of, request.flags.without(f"{CERTIFICATE_FLAGS}|config-file")):
        if not (in_file.only(name) or (name == "cluster-init" and not in_file.only("server"))):
            raise StartRefused(reason=f"--{name} has no effect together with --config-file; add it to {file}")
    if (request.token or request.token_file) and not settings.uses_token_file:
        raise StartRefused(
            reason=f"the token has no effect together with --config-file; add "
            f"'token-file: {settings.layout.token_file}' to {file}"
        )
    if request.k3s and not in_file.only("snapshot-schedule"):
        raise StartRefused(reason=f"--k3s takes daily backups; add 'snapshot-schedule: \"@daily\"' to {file}")


def _apply(installation: Installation, is_dry_run: bool) -> None:
    settings = installation.settings
    steps = plan(installation)
    for word in settings.saved.without(f"{CERTIFICATE_FLAGS}|config-file") if settings.config_file else ():
        warn(f"--{name_of(word)} has no effect: the server takes all of its settings from {settings.config_file}")
    for word in installation.previous:
        replacements = settings.saved.only(re.escape(name_of(word)))
        if not replacements:
            warn(f"the new flags remove the saved setting {shlex.quote(word)}")
        elif word not in replacements.words:
            say(f"The new flags replace the saved setting {shlex.quote(word)} by {shlex.join(replacements)}.")
    if settings.layout.reinstall_marker.exists():
        steps.append(remove(settings.layout.reinstall_marker))
    carry_out_exclusively(settings.layout, steps, is_dry_run)


def carry_out_exclusively(layout: Layout, steps: list[Step], is_dry_run: bool) -> None:
    """Apply the steps under the service's lock, or only print them."""
    with nullcontext() if is_dry_run else exclusive(layout):
        carry_out(steps, is_dry_run=is_dry_run)


def _say_how_to_start(settings: Settings, program: Program) -> None:
    if resume := units.resume_command(settings.layout, program):
        say(f"When another server is running, and before the first start, run this as root:\n{resume}")
    say(f"This machine has no systemd. Configure your service manager to run this as the user {settings.layout.name}:")
    say(units.command_line(settings, program))


def _k3s_join_command(settings: Settings, request: Request) -> str:
    """Return the command that sets up another machine like this one, with the same k3s and backup settings."""
    variables = [f"{name}={shlex.quote(os.environ[name])}" for name in _K3S_SOURCE_VARIABLES if os.environ.get(name)]
    words = ["--k3s", *(["--k3s-installer", request.k3s_installer] if request.k3s_installer else [])]
    words += [word for word in settings.saved.only("snapshot-[a-z-]+") if word != _DAILY_BACKUPS]
    words += ["--server", settings.client_url, "--token", "TOKEN" if request.is_dry_run else join_token(settings)]
    return " ".join([*variables, command_name(), shlex.join(words)])


def _say_what_next(settings: Settings, program: Program, request: Request, *, has_k3s: bool) -> None:
    layout, me = settings.layout, f"{command_name()}{settings.layout.option}"
    if not has_systemd():
        _say_how_to_start(settings, program)
    if settings.is_witness:
        say(f"This witness serves no clients. Check its health at http://localhost:{settings.port + 2}/health.")
    elif has_k3s:
        say("k3s runs on this datastore. High availability needs three servers. To add one, run this on its machine:")
        say(f"  {_k3s_join_command(settings, request)}")
    elif settings.config_file:
        say(f"The server's settings are in {settings.config_file}. After changing a path there, run '{me}' again.")
    else:
        files = f" with ca.crt, client.crt and client.key in {layout.settings}" if settings.signs_certificates else ""
        say(f"Clients connect to {settings.client_url}{files}.")
        if files:
            say("That key has full access. To give an application limited access, see docs/multi-tenancy.md.")
        if settings.flags.is_on("cluster-init"):
            say(f"To add a server, run this on its machine, with the TOKEN that `{layout.name} service token` prints:")
            say(f"  {me} --server {settings.client_url} --token TOKEN")
