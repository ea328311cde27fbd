"""Options that the ``dqlite-py snapshot`` commands share."""

from __future__ import annotations

import os
from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import wraps
from typing import Any

import click

from dqlite_py.backup.restore.targets import RecoveryTarget
from dqlite_py.backup.restore.time_input import describe_moment, parse_time, unquoted_time_advice
from dqlite_py.backup.storage.encryption import (
    PLAINTEXT,
    AgeIdentities,
    AgeRecipients,
    load_identities,
    parse_recipients,
)
from dqlite_py.lib.config.declaration import ENV_PREFIX
from dqlite_py.lib.config.misspellings import Misspelling, misspelled_variables
from dqlite_py.lib.system.escaping import printable

IDENTITY_FILES_KEY = "dqlite_py.identity_files"  # in the metadata of click's context
DIRECTORY_OPTION = click.option(
    "--dir",
    "directory",
    default=".",
    show_default=True,
    envvar="DQLITE_PY_SNAPSHOT_DIR",
    metavar="DIR",
    callback=lambda _context, _parameter, directory: _directory(directory),
    help="Backup directory, or s3://BUCKET/PREFIX. Commands that read backups also find the installed service's.",
)
OUTPUT_OPTION = click.option(
    "-o",
    "--output",
    "-w",  # etcdutl's name for it
    "--write-out",
    "output",
    type=click.Choice(["table", "json"]),
    default="table",
    show_default=True,
    help="Output format.",
)
IDENTITY_OPTION = click.option(
    "--identity",
    "identities",
    multiple=True,
    envvar="DQLITE_PY_SNAPSHOT_IDENTITY",
    type=click.Path(),
    metavar="FILE",
    callback=lambda context, _parameter, paths: _identities(context, paths),
    help="File with the age private key for encrypted backups. Can be repeated.",
)
RECIPIENT_OPTION = click.option(
    "--recipient",
    "recipients",
    multiple=True,
    envvar="DQLITE_PY_SNAPSHOT_RECIPIENTS",
    metavar="KEY|FILE",
    is_eager=True,  # a refused variable must not get a warning first
    callback=lambda _context, _parameter, values: _recipients(values),
    help="Encrypt the snapshot to this age public key, or to the keys in this file. Can be repeated. "
    f"`{PLAINTEXT}` asks for plaintext.",
)
_UNTIL_OPTION = click.option(
    "--until",
    metavar="TIME",
    callback=lambda _context, _parameter, text: _time(text),
    help="Recover the state at this time, such as 14:02 or '2026-06-01 14:02 UTC'. It is local by default.",
)
_REVISION_OPTION = click.option("--revision", type=click.IntRange(1), help="Recover the state at this etcd revision.")
TIMELINE_OPTION = click.option(
    "--timeline",
    metavar="ID",
    callback=lambda _context, _parameter, text: parse_timeline(text),
    help="Cluster id to use, if the directory has backups of several clusters.",
)


class SourceCommand(click.Command):
    """A command with an optional SOURCE, which would otherwise take the second word of an unquoted time."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Parse the command line. Raises click.UsageError."""
        if (advice := unquoted_time_advice(args)) and not self._names_snapshot(args):
            raise click.UsageError(advice, ctx)
        return super().parse_args(ctx, args)

    def _names_snapshot(self, args: list[str]) -> bool:
        """Return whether the only argument is a snapshot that exists. Parsing all options would print their times."""
        from dqlite_py.admin.service_backups import find_snapshot
        from dqlite_py.backup.storage import files as storage

        with suppress(click.UsageError, storage.SnapshotRefused), click.Context(self) as trial:
            values, further, _ = self.make_parser(trial).parse_args(list(args))
            for parameter in self.params:
                if parameter.name in ("path", "directory"):
                    parameter.handle_parse_result(trial, values, [])
            if "directory" in trial.params and not further:
                return storage.exists(find_snapshot(trial.params["path"], trial.params["directory"]))
        return False


def recovery_target_options(function: Callable[..., None]) -> Callable[..., None]:
    """Add the options for point-in-time recovery to a click command.

    The options are ``--until``, ``--revision`` and ``--timeline``. The command receives them as one
    ``RecoveryTarget``, in its argument ``point``.
    """

    @wraps(function)
    def with_point(until: float | None, revision: int | None, timeline: int | None, **others: Any) -> None:
        function(point=RecoveryTarget(until, revision, timeline), **others)

    return _UNTIL_OPTION(_REVISION_OPTION(TIMELINE_OPTION(with_point)))


def _identities(context: click.Context, paths: Sequence[str]) -> AgeIdentities:
    context.meta[IDENTITY_FILES_KEY] = paths
    return load_identities(paths)


def _directory(directory: str) -> str:
    """Return the value of ``--dir``. Every command that reads backup settings from variables has it."""
    for variable in _misspelled_variables():
        warn(f"{variable.error.setting} has no effect: {variable.error.reason}")
    return directory


def _misspelled_variables() -> list[Misspelling]:
    # Only the server reads ETCD_*. Backup scripts have variables of their own, such as ETCD_SNAPSHOT.
    return [one for one in misspelled_variables(os.environ) if one.error.setting.upper().startswith(ENV_PREFIX)]


def _recipients(values: Sequence[str]) -> AgeRecipients | None:
    """Parse ``--recipient``; None if it is absent. Raises InvalidSetting if its variable is misspelled."""
    for variable in _misspelled_variables():
        if variable.meant == "snapshot-recipients" and not values and not variable.asks_for_nothing():
            raise variable.error
    return AgeRecipients(key for value in values for key in parse_recipients(value)) if any(values) else None


def _time(text: str | None) -> float | None:
    try:
        return None if text is None else announce_time("--until", parse_time(text))
    except ValueError as error:
        raise click.UsageError(f"--until: {error}") from None


def announce_time(flag: str, unix_s: float) -> float:
    """Print on standard error how the time in an option was understood, and return it."""
    click.echo(f"{flag} means {describe_moment(unix_s)}.", err=True)
    return unix_s


def parse_timeline(text: str | None) -> int | None:
    """Parse the value of ``--timeline``. Raises click.UsageError."""
    try:
        return None if text is None else int(text, 16)
    except ValueError:
        raise click.UsageError(
            f"--timeline: '{printable(str(text))}' is not a cluster id; run `dqlite-py snapshot list` to see the ids"
        ) from None


def warn(message: str) -> None:
    """Print a warning on standard error."""
    click.echo(f"dqlite-py: {printable(message)}", err=True)
