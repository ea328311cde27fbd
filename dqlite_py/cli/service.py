"""``dqlite-py service``: installation and recovery of the server as a systemd service."""

from __future__ import annotations

import os
import sys
from collections.abc import Mapping
from datetime import UTC, datetime
from pathlib import Path

import click

import dqlite_py
from dqlite_py.backup.targets import RecoveryTarget
from dqlite_py.cli.go_flags import is_boolean_by_setting_flag
from dqlite_py.cli.snapshot_options import recovery_target_options
from dqlite_py.cli.suggestions import SuggestingGroup, closest_match
from dqlite_py.system.escaping import printable

# install.sh is at the root of a checkout, or inside the installed package.
_PACKAGE = Path(dqlite_py.__file__).parent
_CHECKOUT_SCRIPT = _PACKAGE.parent / "install.sh"
_INSTALLED_SCRIPT = _PACKAGE / "install.sh"
_DEFAULT_PREFIX = "/opt/dqlite-py"  # where install.sh puts the program

# Flags of install.sh, and flags of the server that are not settings.
_OWN_FLAGS = ("--address", "--config-file", "--dry-run", "--help", "--source", "--tls-san")
# Subcommands that users may expect here, and the programs that provide them.
_EXTERNAL_COMMANDS = {
    "remove": "dqlite-py-uninstall.sh",
    "uninstall": "dqlite-py-uninstall.sh",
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
    """Install or recover the systemd service on this machine."""


@command.command(add_help_option=False, context_settings={"ignore_unknown_options": True})
@click.argument("words", metavar="[FLAGS]...", nargs=-1, type=click.UNPROCESSED)
def install(words: tuple[str, ...]) -> None:
    """Install or upgrade the systemd service.

    Run as root. Accepts the flags of install.sh and `dqlite-py server`. Pass --cluster-init to
    create a cluster, or --server and --token to join one. --dry-run prints every step without
    changing anything.
    """
    _require_known(words)
    environment = {"INSTALL_DQLITE_PY_AS": "dqlite-py service install", **os.environ}
    script = _CHECKOUT_SCRIPT
    if not script.exists():
        script = _INSTALLED_SCRIPT
        if not environment.get("INSTALL_DQLITE_PY_SOURCE"):  # the single-file build sets this
            if sys.prefix == sys.base_prefix != _DEFAULT_PREFIX:
                raise click.ClickException(
                    "the service needs its own virtual environment; create one with `python3 -m venv "
                    "/opt/dqlite-py`, and install dqlite_py with /opt/dqlite-py/bin/pip"
                )
            environment["INSTALL_DQLITE_PY_PROGRAM"] = sys.prefix
    os.execvpe("sh", ["sh", str(script), *words], environment)  # noqa: S606, S607


_IGNORE = click.option(
    "--ignore",
    "--cluster-reset-ignore",
    "cluster_reset_ignore",
    metavar="MEMBERS",
    help="Names or IDs of lost members to skip in the safety check, because another program uses their peer address.",
)


@command.command()
@_IGNORE
def reset(**options: str | None) -> None:
    """Recover from quorum loss with this server's data.

    Run as root, on one surviving server only. The server becomes the only member of a new cluster.
    The command first contacts the other members, and refuses if their state makes a reset unsafe.
    Afterwards, run `dqlite-py service rejoin` on each other server.
    """
    from dqlite_py.cli import service_recovery  # it imports the whole server

    service_recovery.reset_service(_as_flags(options))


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
def restore(path: str, point: RecoveryTarget, identity: str | None, **options: str | None) -> None:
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
    service_recovery.reset_service(_as_flags(options), source, reads_any_file=is_local or bool(identity))


@command.command()
@click.option(
    "--server",
    metavar="URL",
    default="",
    help="Client URL of the recovered server. [default: the service's own --server]",
)
def rejoin(server: str) -> None:
    """Rejoin a cluster that was reset or restored.

    Run as root. This member's current data is moved to a before-... directory inside the data
    directory, and the member joins the recovered cluster as a new member.
    """
    from dqlite_py.cli import service_recovery  # it imports the whole server

    service_recovery.rejoin_service(server)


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


def _require_known(words: tuple[str, ...]) -> None:
    """Raise UsageError if the arguments of ``service install`` contain an unknown flag.

    Without this check, a mistyped flag would be noticed only at the end of the installation, when
    the server starts.
    """
    known = [*_OWN_FLAGS, *(f"--{name}" for name in is_boolean_by_setting_flag())]
    for word in words:
        name = word.partition("=")[0].replace("--no-", "--")
        if name.startswith("--") and name not in known:
            suggestion = closest_match(name, known, {})
            remedy = f" Did you mean {suggestion}?" if suggestion else ""
            raise click.UsageError(f"No such option {name}.{remedy}")
