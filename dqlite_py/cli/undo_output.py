"""The output of a restore of keys and of ``dqlite-py snapshot history``. It is streamed, and never has a value."""

from __future__ import annotations

import json
import sys
from collections import Counter
from collections.abc import Iterable, Mapping
from typing import Any, Final

import click

from dqlite_py.admin.remote.endpoints import CallRefused
from dqlite_py.admin.undo.changes import Change
from dqlite_py.admin.undo.kubernetes.steps import Action, Step
from dqlite_py.admin.undo.listing import Listing
from dqlite_py.admin.undo.periods import time_of
from dqlite_py.admin.undo.request import KeyRestoreOptions
from dqlite_py.backup.formats.inventory import format_time
from dqlite_py.backup.formats.segments import to_ms
from dqlite_py.cli.output import format_cell, format_line
from dqlite_py.errors import DqliteError
from dqlite_py.etcd.kubernetes import CLAIMS, VOLUMES, prefix_of
from dqlite_py.lib.system.escaping import printable
from dqlite_py.server.status.formatting import format_count, format_timestamp

_HEADINGS: Final = ("time", "revision", "change", "exists", "object or key")
_VOLUME_PREFIXES: Final = (prefix_of(CLAIMS), prefix_of(VOLUMES))
_EVENTS: Final = prefix_of("events")


class Terminal:
    """The ``Output`` of one command, on the standard streams."""

    def __init__(self, options: KeyRestoreOptions) -> None:
        self._is_dry = options.dry_run
        self._has_volumes = not options.prefixes
        self._counts = Counter[Action]()

    def print_line(self, text: str) -> None:
        """Print a line on standard output."""
        click.echo(printable(text))

    def say(self, text: str) -> None:
        """Print a line on standard error."""
        click.echo(printable(text), err=True)

    def confirm(self, steps: Iterable[Step]) -> bool:
        """Print the refused steps, and ask. Without a terminal, the answer is no."""
        click.echo("".join(self._line(one) for one in steps if one.action is Action.REFUSE), nl=False)
        return bool(sys.stdin and sys.stdin.isatty() and sys.stdout.isatty() and click.confirm("Restore anyway?"))

    def print_results(self, commits: Iterable[list[Step]], repetition: str, left_keys: Mapping[str, int]) -> bool:
        """See ``Output.print_results``."""
        self._print_steps(commits, repetition)
        counts = self._counts
        actions = [one for one in Action if one is not Action.VANISH or counts[one]]
        totals = ", ".join(f"{one.value[self._is_dry]} {format_count(counts[one])}" for one in actions)
        click.echo(f"Nothing was changed. The command would {totals}." if self._is_dry else f"{totals.capitalize()}.")
        for word, count in left_keys.items():
            if count:
                click.echo(f"Still {word}: {format_count(count)}. The commands are at the start of this output.")
        if self._has_volumes:
            click.echo("The content of volumes is not restored.")
        return not (counts[Action.REFUSE] or counts[Action.VANISH])

    def _print_steps(self, commits: Iterable[list[Step]], repetition: str) -> None:
        counts, events = self._counts, 0
        try:
            for steps in commits:
                counts.update(step.action for step in steps)
                self._has_volumes |= any(step.key.startswith(_VOLUME_PREFIXES) for step in steps)
                listed = [one for one in steps if not (one.action is Action.SKIP and one.key.startswith(_EVENTS))]
                events += len(steps) - len(listed)
                click.echo("".join(map(self._line, listed)), nl=False)
                if not self._is_dry and any(step.writes for step in steps):
                    self.say(f"Committed keys: {format_count(counts[Action.RESTORE] + counts[Action.REPLACE])}")
        except (DqliteError, CallRefused, KeyboardInterrupt, BrokenPipeError):
            if counts and not self._is_dry:
                self.say(f"The restore is incomplete. Repeat {repetition} to finish it.")
            raise
        if events:
            click.echo(self._line(Step(b"", f"events ({events})", Action.SKIP, ["they are temporary"])), nl=False)

    def _line(self, step: Step) -> str:
        notes = f": {'; '.join(step.notes)}" if step.notes else ""
        return printable(f"{step.action.value[self._is_dry]:9}{step.label}{notes}") + "\n"


def print_history_table(listing: Listing) -> None:
    """Print the changes, and then the commands that undo them."""
    log, is_empty = listing.log, True
    widths = (21, max(len("revision"), len(str(log.known.last))), len("overwritten"), len("exists"), 0)
    for one in listing.changes():
        if is_empty:
            click.echo(format_line(_HEADINGS, widths))
        is_empty = False
        earliest, latest = (format_timestamp(each) if each else "" for each in time_of(one.span, log.times))
        when = "unknown" if not latest else latest if earliest == latest else f"<{latest}"
        cells = (when, one.first, one.verb, not one.is_missing, log.label(one.key))
        click.echo(format_line(list(map(format_cell, cells)), widths))
    if is_empty:
        hints = " --all also lists routine changes." * (not listing.with_routine)
        if any(one.is_object and not one.namespace for one in listing.selections):
            hints += " Pass --namespace if the object was not in 'default'."
        click.echo(f"Found nothing that was deleted or overwritten.{hints}")
    for purpose, command in listing.commands():
        caveat = "The history is incomplete, so --revision accepts versions that may be outdated. "
        click.echo(f"\n{caveat * (' --revision ' in command)}{purpose}\n  {command}")


def print_history_json(listing: Listing) -> None:
    """Print the changes and the commands as one JSON object."""
    click.echo('{\n  "changes": [', nl=False)
    for number, one in enumerate(listing.changes()):
        click.echo(f"{',' * bool(number)}\n    {json.dumps(_row(listing, one))}", nl=False)
    click.echo(f'\n  ],\n  "commands": {json.dumps([command for _, command in listing.commands()])}\n}}')


def _row(listing: Listing, change: Change) -> dict[str, Any]:
    earliest, latest = (format_time(to_ms(one)) if one else None for one in time_of(change.span, listing.log.times))
    name = listing.log.object_key(change.key)
    return {
        "change": change.verb,
        "key": change.key.decode(errors="backslashreplace"),
        "object": name and str(name),
        "revision": change.first,
        "previous_revision": change.version,
        "time": latest,
        "earliest_time": earliest,
        "exists": not change.is_missing,
        "routine": bool(change.is_minor),
        "command": listing.command_for(change),
    }
