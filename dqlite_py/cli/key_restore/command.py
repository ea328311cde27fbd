"""The restore of keys as a command: its connections, its report and its exit code."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Sequence
from contextlib import ExitStack, closing
from functools import partial
from pathlib import Path
from typing import Final

import click

from dqlite_py.backup.restore import RestoreSource
from dqlite_py.cli.endpoints import CallRefused, ServerTarget
from dqlite_py.cli.installer.flags import read_text
from dqlite_py.cli.installer.k3s import read_k3s, secret_of
from dqlite_py.cli.key_restore.connection import ClusterConnection
from dqlite_py.cli.key_restore.encryption import Keyring
from dqlite_py.cli.key_restore.keyspace import Keyspace, RestoreRefused
from dqlite_py.cli.key_restore.options import KeyRestoreOptions
from dqlite_py.cli.key_restore.restorer import Restorer
from dqlite_py.cli.key_restore.selection import Selection
from dqlite_py.cli.key_restore.sources import SourceFinder
from dqlite_py.cli.key_restore.steps import Action, Step
from dqlite_py.cli.key_restore.volumes import volume_warnings
from dqlite_py.cli.service_backups import find_all_backups
from dqlite_py.errors import DqliteError
from dqlite_py.kubernetes import CLAIMS, VOLUMES, prefix_of
from dqlite_py.pb import rpc_pb2
from dqlite_py.status.formatting import format_count
from dqlite_py.system.escaping import printable

_VOLUME_PREFIXES: Final = (prefix_of(CLAIMS), prefix_of(VOLUMES))
_EVENTS_PREFIX: Final = prefix_of("events")


def restore_keys(
    options: KeyRestoreOptions, backup: RestoreSource, directory: str, targets: Sequence[ServerTarget]
) -> None:
    """Restore keys, and print a line for each. ``backup`` has no path if the user named no source.

    Raises SnapshotRefused, CallRefused or RestoreRefused, also if only some keys were refused.
    """
    selection, tokens = Selection.from_options(options), _k3s_tokens(options.token_files)
    with closing(ClusterConnection(targets)) as connection, ExitStack() as files:
        cluster_id = connection.call(rpc_pb2.StatusRequest()).header.cluster_id
        cluster = Keyspace(connection.call, "the cluster's history")
        cluster.status()  # an old server or a missing role is reported before any backup is read
        for warning in volume_warnings([selection], Keyring(cluster, tokens)):
            _say(warning)
        finder = SourceFinder(selection, cluster, cluster_id, tokens, files, _say)
        source = finder.find(backup, partial(find_all_backups, directory))
        click.echo(printable(f"Source: {source}, {source.describe_age()}"))
        if source.earlier_revision:
            _say(f"For the state before an earlier deletion, pass --revision {source.earlier_revision}.")
        # Without a target, any further deletion would make a repeated command choose a half-restored state.
        has_target = backup.target and (backup.target.unix_s is not None or backup.target.revision)
        repetition = "the command" if has_target else f"the command with --revision {source.keyspace.revision}"
        old = Keyring(source.keyspace, tokens)
        restorer = Restorer(
            selection, old, cluster, connection.call, tokens, options, source_name=str(source), repetition=repetition
        )
        _report(restorer.run(), options, repetition)


def _k3s_tokens(files: Iterable[str]) -> list[str]:
    tokens = [secret_of(read_text(Path(file))) for file in files]
    try:
        tokens.append(read_k3s().stored_secret())
    except (OSError, DqliteError) as error:
        _say(f"Cannot read the token of this machine's k3s, which is needed to re-encrypt Secrets: {error}")
    return [token for token in tokens if token and token.isprintable()]


def _report(commits: Iterable[list[Step]], options: KeyRestoreOptions, repetition: str) -> None:
    counts, has_volumes, events = Counter[Action](), options.prefix is None, 0
    try:
        for steps in commits:
            counts.update(step.action for step in steps)
            has_volumes |= any(step.key.startswith(_VOLUME_PREFIXES) for step in steps)
            listed = [one for one in steps if one.action is not Action.SKIP or not one.key.startswith(_EVENTS_PREFIX)]
            events += len(steps) - len(listed)
            click.echo("".join(_line(step, options) for step in listed), nl=False)
            if not options.dry_run and any(step.writes for step in steps):
                _say(f"Committed keys: {format_count(counts[Action.RESTORE] + counts[Action.REPLACE])}")
    except (DqliteError, CallRefused, KeyboardInterrupt):
        if counts and not options.dry_run:
            _say(f"The restore is incomplete. Repeat {repetition} to finish it.")
        raise
    if events:
        click.echo(_line(Step(b"", f"events ({events})", Action.SKIP, ["they are temporary"]), options), nl=False)
    actions = [one for one in Action if one is not Action.VANISH or counts[one]]
    totals = ", ".join(f"{action.value[options.dry_run]} {format_count(counts[action])}" for action in actions)
    click.echo(f"Nothing was changed. The command would {totals}." if options.dry_run else f"{totals.capitalize()}.")
    if has_volumes:
        click.echo("The content of volumes is not restored.")
    if counts[Action.REFUSE]:
        raise RestoreRefused(reason="some keys cannot be restored; the list above gives the reason for each")


def _line(step: Step, options: KeyRestoreOptions) -> str:
    notes = f": {'; '.join(step.notes)}" if step.notes else ""
    return printable(f"{step.action.value[options.dry_run]:9}{step.label}{notes}") + "\n"


def _say(text: str) -> None:
    click.echo(printable(text), err=True)
