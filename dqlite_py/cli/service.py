"""``dqlite-py service``: installation, settings and recovery of the server as a systemd service."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping, Sequence
from datetime import UTC, datetime
from pathlib import Path

import click

import dqlite_py
from dqlite_py.backup.targets import RecoveryTarget
from dqlite_py.cli.failures import EXIT_FAILURE, describe_failure, print_error
from dqlite_py.cli.go_flags import WrongFlag
from dqlite_py.cli.installer import leaving, operations
from dqlite_py.cli.installer.arguments import INSTANCE_VARIABLE, USAGE, Request, command_name, parse_install, parse_set
from dqlite_py.cli.installer.installed import installed_settings, is_installed, join_token
from dqlite_py.cli.installer.layout import SCRIPT_PREFIX, Layout, Program, known_services, require_root
from dqlite_py.cli.snapshot_options import recovery_target_options
from dqlite_py.cli.suggestions import SuggestingGroup
from dqlite_py.errors import DqliteError, InvalidSetting
from dqlite_py.system.escaping import printable

# install.sh is at the root of a checkout, or inside the installed package.
_PACKAGE = Path(dqlite_py.__file__).parent
_CHECKOUT_SCRIPT = _PACKAGE.parent / "install.sh"
_INSTALLED_SCRIPT = _PACKAGE / "install.sh"

# Subcommands that users may expect here, and the commands that provide them.
_EXTERNAL_COMMANDS = {
    "remove": "dqlite-py service uninstall",
    "logs": "journalctl -u dqlite-py",
    **{word: f"systemctl {word} dqlite-py" for word in ("restart", "start", "status", "stop")},
}


class _Service(SuggestingGroup):
    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if args[0] in _EXTERNAL_COMMANDS:
            raise click.UsageError(f"No such command '{args[0]}'. Run `{_EXTERNAL_COMMANDS[args[0]]}` instead.", ctx)
        return super().resolve_command(ctx, args)


@click.group(cls=_Service)
def command() -> None:
    """Install, configure or recover the systemd service on this machine.

    Every command takes --instance NAME, which selects a further service beside the default one.
    """


def _instance(_ctx: click.Context, _option: click.Parameter, name: str | None) -> Layout:
    if name == "":  # such as an unset shell variable: it must not select the default service
        raise click.UsageError("--instance needs a value.")
    return Layout.of(name or "")


_INSTANCE = click.option(
    "--instance",
    "layout",
    metavar="NAME",
    envvar=INSTANCE_VARIABLE,
    callback=_instance,
    help="Use the service of this instance instead of the default one.",
)
_DRY_RUN = click.option("--dry-run", "is_dry_run", is_flag=True, help="Print every step without changing anything.")
_WORDS = click.argument("words", metavar="[FLAGS]...", nargs=-1, type=click.UNPROCESSED)


@command.command(add_help_option=False, context_settings={"ignore_unknown_options": True})
@_WORDS
def install(words: tuple[str, ...]) -> None:
    """Install or upgrade the systemd service, and optionally k3s.

    Run as root. Pass --cluster-init to create a cluster, or --server and --token to join one. With
    --k3s, a k3s server is set up on this datastore too. Accepts the flags of `dqlite-py server`;
    --help lists the other options. --dry-run prints every step without changing anything.
    """
    request = _parse(parse_install, words)
    if request.wants_help:
        click.echo(USAGE.format(me=command_name(os.environ)))
    elif not os.environ.get("INSTALL_DQLITE_PY_PROGRAM") and (request.source or _is_development_checkout()):
        script = _CHECKOUT_SCRIPT if _CHECKOUT_SCRIPT.exists() else _INSTALLED_SCRIPT
        environment = {"INSTALL_DQLITE_PY_AS": command_name(os.environ), **os.environ}
        os.execvpe("sh", ["sh", str(script), *words], environment)  # noqa: S606, S607
    else:
        try:
            operations.install(request, _own_program())
        except InvalidSetting as error:  # this command exits with 1 for an invalid value, as install.sh does
            raise click.ClickException(describe_failure(error)) from None


@command.command("set", add_help_option=False, context_settings={"ignore_unknown_options": True})
@_WORDS
@click.pass_context
def set_command(ctx: click.Context, words: tuple[str, ...]) -> None:
    """Change single settings, and keep the others.

    Run as root, on one server at a time. Takes the flags of `dqlite-py server`, --address and
    --tls-san. Each replaces the saved flags of the same name, and --unset NAME removes one. The
    service is restarted if it runs. Also takes --instance NAME and --dry-run.

    \b
    Examples:
      dqlite-py service set --snapshot-dir /mnt/backup --snapshot-changes 1m
      dqlite-py service set --unset snapshot-changes
    """
    request = _parse(parse_set, words)
    if request.wants_help:
        click.echo(ctx.get_help())
    else:
        operations.change_settings(request, Program(Path(sys.prefix)))


@command.command()
@_INSTANCE
@click.option("--all", "every", is_flag=True, help="Upgrade the default service and all instances, if there are any.")
@_DRY_RUN
def upgrade(layout: Layout, every: bool, is_dry_run: bool) -> int:
    """Make installed services run this program.

    Run as root. The settings and data are kept, and a service is restarted only if it runs. The
    packages run this command with --all after their installation.
    """
    layouts = list(filter(is_installed, _all_services(layout))) if every else [layout]
    is_temporary = Program(Path(sys.prefix)).is_bundle and bool(os.environ.get("INSTALL_DQLITE_PY_SOURCE"))
    if layouts and (is_temporary or _is_development_checkout()):
        raise click.ClickException("this program is not installed yet; run `service install` without flags instead")
    return _for_each(layouts, lambda one: operations.upgrade(one, _own_program(), is_dry_run=is_dry_run))


@command.command()
@_INSTANCE
@click.option("--data", "with_data", is_flag=True, help="Also delete the data, backups, token, certificates and user.")
@click.option("--all", "every", is_flag=True, help="Remove all services that run this program, until the next upgrade.")
@_DRY_RUN
def uninstall(layout: Layout, with_data: bool, every: bool, is_dry_run: bool) -> int:
    """Stop and remove the service.

    Run as root. With --data, the member first leaves its cluster. Without it, the member still
    counts toward the quorum, and `service install` resumes it.
    The packages run this command with --all before their removal.
    """
    if every and with_data:
        raise click.UsageError("--data cannot be combined with --all. Delete the data of one service at a time.")
    program = Program(Path(os.path.abspath(sys.prefix)))
    layouts = [one for one in _all_services(layout) if leaving.runs_program(one, program)] if every else [layout]
    options = {"with_data": with_data, "may_return": every, "is_dry_run": is_dry_run}
    return _for_each(layouts, lambda one: leaving.uninstall(one, program, **options))


@command.command()
@_INSTANCE
def token(layout: Layout) -> None:
    """Print the token with which another machine joins.

    Run as root. If k3s uses this datastore, the token is valid for both.
    """
    require_root()
    if not (text := join_token(installed_settings(layout))):
        raise click.ClickException(f"{layout.unit} has no token yet; start it first")
    click.echo(text)


@command.command("undo-migration")
@_INSTANCE
@_DRY_RUN
def undo_migration(layout: Layout, is_dry_run: bool) -> None:
    """Return k3s to its data from before the migration.

    Run as root, on every server that `service install --k3s` has migrated. k3s loses the changes
    that were made since then. The service is removed, and its data is moved to a before-...
    directory inside the data directory.
    """
    operations.undo_migration(layout, is_dry_run=is_dry_run)


def _parse(parse: Callable[[Sequence[str], Mapping[str, str]], Request], words: Sequence[str]) -> Request:
    try:
        return parse(words, os.environ)
    except WrongFlag as error:
        raise click.UsageError(str(error)) from None


def _is_development_checkout() -> bool:
    return _CHECKOUT_SCRIPT.exists() and Path(sys.prefix) != SCRIPT_PREFIX


def _own_program() -> Program:
    program = Program(Path(os.path.abspath(os.environ.get("INSTALL_DQLITE_PY_PROGRAM") or sys.prefix)))
    if str(program.prefix) == sys.base_prefix and not program.is_bundle:
        raise click.ClickException(
            "the service needs its own virtual environment; create one with `python3 -m venv "
            "/opt/dqlite-py`, and install dqlite_py with /opt/dqlite-py/bin/pip"
        )
    return program


def _all_services(layout: Layout) -> list[Layout]:
    if layout.instance:
        raise click.UsageError("--all cannot be combined with --instance.")
    return known_services()


def _for_each(layouts: Sequence[Layout], operation: Callable[[Layout], None]) -> int:
    """Apply an operation to each service, even if it fails for one, and return the exit code."""
    code = 0
    for layout in layouts:
        try:
            operation(layout)
        except DqliteError as error:
            print_error(f"{layout.unit}: {describe_failure(error)}" if len(layouts) > 1 else describe_failure(error))
            code = EXIT_FAILURE
    return code


_IGNORE = click.option(
    "--ignore",
    "--cluster-reset-ignore",
    "cluster_reset_ignore",
    metavar="MEMBERS",
    help="Names or IDs of lost members to skip in the safety check, because another program uses their peer address.",
)


@command.command()
@_IGNORE
@_INSTANCE
def reset(layout: Layout, **options: str | None) -> None:
    """Recover from quorum loss with this server's data.

    Run as root, on one surviving server only. The server becomes the only member of a new cluster.
    The command first contacts the other members, and refuses if their state makes a reset unsafe.
    Afterwards, run `dqlite-py service rejoin` on each other server.
    """
    from dqlite_py.cli import service_recovery  # it imports the whole server

    service_recovery.reset_service(layout, _as_flags(options))


@command.command()
@click.argument("path")
@recovery_target_options
@click.option("--identity", metavar="FILE", help="File with the age private key that decrypts the backup.")
@click.option(
    "--bump-revision",
    metavar="N",
    help="Add N to the revision and compact the history, so that Kubernetes' watchers relist.",
)
@_IGNORE
@_INSTANCE
def restore(layout: Layout, path: str, point: RecoveryTarget, identity: str | None, **options: str | None) -> None:
    """Roll the cluster back to a backup.

    PATH is a snapshot file, a backup directory or s3://BUCKET/PREFIX. Stop the other servers, and
    run this as root on one server. Its current data is moved to a before-... directory inside the
    data directory. Afterwards, run `dqlite-py service rejoin` on each other server.
    """
    from dqlite_py.cli import service_recovery  # it imports the whole server

    is_local = "://" not in path
    if point.unix_s is not None:  # with an offset, because the service may have another time zone
        options["restore_until"] = datetime.fromtimestamp(point.unix_s, UTC).isoformat()
    if point.revision is not None:
        options["restore_revision"] = str(point.revision)
    if point.timeline is not None:
        options["restore_timeline"] = f"{point.timeline:x}"
    options["restore_identity"] = identity and _existing(identity)
    options["mark_compacted"] = options["bump_revision"] and "true"
    source = _existing(path) if is_local else path
    service_recovery.reset_service(layout, _as_flags(options), source, reads_any_file=is_local or bool(identity))


@command.command()
@click.option(
    "--server",
    metavar="URL",
    default="",
    help="Client URL of the recovered server. [default: the service's own --server]",
)
@_INSTANCE
def rejoin(layout: Layout, server: str) -> None:
    """Rejoin a cluster that was reset or restored.

    Run as root. This member's current data is moved to a before-... directory inside the data
    directory, and the member joins the recovered cluster as a new member.
    """
    from dqlite_py.cli import service_recovery  # it imports the whole server

    service_recovery.rejoin_service(layout, server)


def _as_flags(options: Mapping[str, str | None]) -> list[str]:
    given = {name: value for name, value in options.items() if value is not None}
    if "" in given.values():  # such as an unset shell variable: it must not mean "the newest"
        raise click.UsageError("An option has an empty value. Check for an unset shell variable.")
    return [f"--{name.replace('_', '-')}={value}" for name, value in given.items()]


def _existing(path: str) -> str:
    """Return ``path`` as an absolute path. Raises UsageError if it does not exist.

    A relative path would not work, because the systemd service has a different working directory.
    """
    if not os.path.exists(path):
        raise click.UsageError(f"'{printable(path)}' does not exist.")
    return os.path.abspath(path)
