"""``dqlite-py service``: installation, settings and recovery of the server as a systemd service."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path

import click

from dqlite_py.admin.installer import leaving, operations
from dqlite_py.admin.installer.arguments import (
    FORCE_VARIABLE,
    INSTANCE_VARIABLE,
    USAGE,
    Request,
    command_name,
    parse_install,
    parse_set,
)
from dqlite_py.admin.installer.installed import installed_settings, is_installed
from dqlite_py.admin.installer.k3s_token import join_token
from dqlite_py.admin.installer.layout import Layout, Program, known_services, require_root
from dqlite_py.admin.installer.program import program_to_install, program_to_upgrade_to
from dqlite_py.admin.installer.steps import warn
from dqlite_py.admin.recovery.unfinished import unfinished_recoveries
from dqlite_py.backup.restore.targets import RecoveryTarget
from dqlite_py.cli.snapshot_options import SourceCommand, recovery_target_options
from dqlite_py.cli.suggestions import SuggestingCommand, SuggestingGroup
from dqlite_py.errors import DqliteError, InvalidSetting
from dqlite_py.lib.config import parsing
from dqlite_py.lib.go_flags import WrongFlag
from dqlite_py.lib.system.escaping import printable
from dqlite_py.lib.text_files import read_text
from dqlite_py.server.failures import EXIT_FAILURE, describe_failure, print_error

# Subcommands that users may expect here, and the commands that provide them.
_EXTERNAL_COMMANDS = {
    "remove": "dqlite-py service uninstall",
    "logs": "journalctl -u dqlite-py",
    **{word: f"systemctl {word} dqlite-py" for word in ("restart", "start", "status", "stop")},
}


class _RestoreCommand(SourceCommand, SuggestingCommand):
    """Refuses an unquoted time, and an option that would take the next one, such as --dry-run, for its value."""


class _Service(SuggestingGroup):
    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        if args[0] in _EXTERNAL_COMMANDS:
            raise click.UsageError(f"No such command '{args[0]}'. Run `{_EXTERNAL_COMMANDS[args[0]]}` instead.", ctx)
        return super().resolve_command(ctx, args)


@click.group(cls=_Service)
@click.pass_context
def command(ctx: click.Context) -> None:
    """Install, configure or recover the systemd service on this machine.

    Every command takes --instance NAME, which selects a further service beside the default one.
    """
    if ctx.invoked_subcommand not in ("reset", "restore", "rejoin"):  # these continue it
        for finding in unfinished_recoveries():
            warn(finding.text)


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
_FORCE = click.option(
    "--force",
    "is_forced",
    is_flag=True,
    envvar=FORCE_VARIABLE,
    help="Go on even if the other machines lose their quorum or their last running k3s.",
)
_WORDS = click.argument("words", metavar="[FLAGS]...", nargs=-1, type=click.UNPROCESSED)


@command.command(add_help_option=False, context_settings={"ignore_unknown_options": True})
@_WORDS
def install(words: tuple[str, ...]) -> None:
    """Install or upgrade the service, and optionally k3s.

    Run as root. Pass --cluster-init to create a cluster, or --server and --token to join one. With
    --k3s, a k3s server is set up on this datastore too. Accepts the flags of `dqlite-py server`;
    --help lists the other options. --dry-run prints the changes without making them.
    """
    request = _parse(parse_install, words)
    if request.wants_help:
        click.echo(USAGE.format(me=command_name(os.environ)))
    else:
        try:
            operations.install(request, program_to_install(request, words))
        except InvalidSetting as error:  # this command exits with 1 for an invalid value, as install.sh does
            raise click.ClickException(describe_failure(error)) from None


@command.command("set", add_help_option=False, context_settings={"ignore_unknown_options": True})
@_WORDS
@click.pass_context
def set_command(ctx: click.Context, words: tuple[str, ...]) -> None:
    """Change single settings, and keep the others.

    Run as root, on one server at a time. Takes the flags of `dqlite-py server`, --address and
    --tls-san. Each replaces the saved flags of the same name, and --unset NAME removes one. The
    service is restarted if it runs with other settings. Also takes --instance NAME, --force, --dry-run and -o json.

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
@_FORCE
@_DRY_RUN
def upgrade(layout: Layout, every: bool, **options: bool) -> int:
    """Make installed services run this program.

    Run as root. The settings and data are kept, and a service is restarted only if it runs. The
    packages run this command with --all after their installation.
    """
    layouts = list(filter(is_installed, _all_services(layout))) if every else [layout]
    if not layouts:
        return 0
    program = program_to_upgrade_to()
    return _for_each(layouts, lambda one: operations.upgrade(one, program, **options))


@command.command()
@_INSTANCE
@click.option("--data", "with_data", is_flag=True, help="Also delete the data, token and certificates. Backups stay.")
@click.option("--all", "every", is_flag=True, help="Remove all services that run this program, until the next upgrade.")
@_FORCE
@_DRY_RUN
def uninstall(layout: Layout, with_data: bool, every: bool, **options: bool) -> int:
    """Stop and remove the service.

    Run as root. With --data, the member first leaves its cluster. Without it, the member still
    counts toward the quorum, and `service install` resumes it.
    The packages run this command with --all before their removal.
    """
    if every and with_data:
        raise click.UsageError("--data cannot be combined with --all. Delete the data of one service at a time.")
    program = Program(Path(os.path.abspath(sys.prefix)))
    layouts = [one for one in _all_services(layout) if leaving.runs_program(one, program)] if every else [layout]
    options |= {"with_data": with_data, "may_return": every}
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
    help="Names or IDs of lost members that this machine cannot ask, or whose peer address another program uses.",
)
_REPLACE = click.option(
    "--replace",
    "--cluster-reset-replace",
    "cluster_reset_replace",
    metavar="CLUSTERS",
    help="IDs of clusters that have taken this member's place. They stop, and their newer writes are given up.",
)
_TIMEOUT = click.option(
    "--timeout",
    "timeout_s",
    default="10m",
    show_default=True,
    metavar="DURATION",
    callback=lambda _context, _parameter, text: parsing.duration_parser()("timeout", text),
    help="Give up after waiting this long for another machine.",
)


@command.command()
@_IGNORE
@_REPLACE
@_INSTANCE
def reset(layout: Layout, **options: str | None) -> None:
    """Recover from quorum loss with this server's data.

    Run as root, on one surviving server only. The server becomes the only member of a new cluster,
    and k3s is restarted on it. The command first contacts the other members, and refuses if their
    state makes a reset unsafe. It prints the command for the other machines.
    """
    from dqlite_py.admin.recovery import commands  # it imports the whole server

    commands.reset_service(layout, _as_flags(options))


@command.command(cls=_RestoreCommand)
@click.argument("path", required=False)
@recovery_target_options
@click.option("--identity", metavar="FILE", help="File with the age private key that decrypts the backup.")
@click.option(
    "--k3s-token",
    default="",
    metavar="TOKEN",
    envvar="K3S_TOKEN",
    help="The token that k3s had at the time of the backup, if it was rotated since.",
)
@click.option(
    "--k3s-token-file",
    "token_files",
    multiple=True,
    type=click.Path(exists=True, dir_okay=False),
    metavar="FILE",
    help="Read such a token from a file. Can be repeated.",
)
@click.option("--dry-run", "is_dry_run", is_flag=True, help="Only check the backup, and stop nothing.")
@click.option(
    "--bump-revision",
    metavar="N",
    help="Raise the revision by N instead of about 1000000000. 0 keeps the backup's revision and history.",
)
@click.option(
    "--restore-auth",
    flag_value="true",
    default=None,
    help="Take the users, roles, tokens and authentication setting of the backup, instead of keeping the present ones.",
)
@_IGNORE
@_REPLACE
@_TIMEOUT
@_INSTANCE
def restore(
    layout: Layout,
    path: str | None,
    point: RecoveryTarget,
    *,
    token_files: Sequence[str],
    is_dry_run: bool,
    timeout_s: float,
    **options: str | None,
) -> None:
    """Roll the cluster back to a backup.

    Run as root, on one server only. The command checks the backup, prints the command for the other
    machines, and waits until they have stopped. It then restores the backup and restarts k3s. The
    current data is moved to a before-... directory inside the data directory.

    PATH is the name of one of the service's snapshots, a file, a backup directory or
    s3://BUCKET/PREFIX. With --until or --revision, it defaults to the service's backups.

    \b
    Examples:
      dqlite-py service restore scheduled-n1-1798093440.zip
      dqlite-py service restore --until '2026-06-01 14:02'
    """
    from dqlite_py.admin.recovery import commands, rollback  # they import the whole server

    if path is None and point.unix_s is None and point.revision is None:
        raise click.UsageError("Pass PATH, --until or --revision. `dqlite-py snapshot list` shows the backups.")
    if path is not None and "://" not in path and (not path or os.path.dirname(path) or os.path.exists(path)):
        path = _existing(path)
    identity = options.pop("identity")
    options["restore_identity"] = identity and _existing(identity)
    tokens = (options.pop("k3s_token") or "", *(printable(read_text(Path(file)).strip()) for file in token_files))
    request = rollback.RollbackRequest(path or "", point, options["restore_identity"] or "", tokens)
    if is_dry_run:
        commands.check_restore(layout, _as_flags(options), request)
    else:
        commands.restore_service(layout, _as_flags(options), request, timeout_s)


@command.command()
@click.option(
    "--server",
    metavar="URL",
    default="",
    help="Client URL of the recovered server. [default: the service's own --server]",
)
@_TIMEOUT
@_INSTANCE
def rejoin(layout: Layout, server: str, timeout_s: float) -> None:
    """Join as a new member after a recovery, removal or cloning.

    Run as root, when `status`, or a recovery on another machine, has printed this command.
    It stops k3s and this member, waits for the recovered cluster, joins it as a new member, and starts
    k3s. The current data is moved to a before-... directory inside the data directory.
    """
    from dqlite_py.admin.recovery import commands  # it imports the whole server

    commands.rejoin_service(layout, server, timeout_s)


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
