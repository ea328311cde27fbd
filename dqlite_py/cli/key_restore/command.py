"""The restore of keys as a command: load the history, select, plan, report the difference, write and verify."""

from __future__ import annotations

import sys
from collections.abc import Sequence
from dataclasses import replace

import click

from dqlite_py.backup.merged_history import Span
from dqlite_py.backup.rewind import require_only_damage
from dqlite_py.cli.key_restore import report
from dqlite_py.cli.key_restore.change_log import ChangeLog
from dqlite_py.cli.key_restore.command_lines import CommandLines
from dqlite_py.cli.key_restore.difference import Difference, DifferenceFinder
from dqlite_py.cli.key_restore.difference_report import print_differences
from dqlite_py.cli.key_restore.past import Past
from dqlite_py.cli.key_restore.periods import ALWAYS, Bound, period_between, period_options
from dqlite_py.cli.key_restore.restorer import Restorer
from dqlite_py.cli.key_restore.selection import Selection
from dqlite_py.cli.key_restore.sources import find_state
from dqlite_py.cli.key_restore.undo import Choice, Undo, context_of, find_undo
from dqlite_py.kubernetes import DEFINITIONS, prefix_of
from dqlite_py.kubernetes.restore.encryption import Keyring
from dqlite_py.kubernetes.restore.keyspace import RestoreRefused


def restore_keys(past: Past) -> None:
    """Restore keys, and print a line for each.

    Raises SnapshotRefused, CallRefused or RestoreRefused, also if only some keys were refused.
    """
    options = past.options
    has_state = _has_target(past) or (past.snapshot and not options.has_period)
    choice, log = _select_state(past) if has_state else _select_undo(past, past.selections)
    restorer = Restorer(choice, past.cluster, past.connection.call, past.tokens, options)
    plan = restorer.plan()
    finder = log and DifferenceFinder(log, choice, plan.steps, replace=options.replace)
    if finder:
        print_differences(finder)
    if choice.parts:
        if _confirm(past, finder.warnings() if finder else []):
            plan = restorer.plan()  # the user may have run other commands meanwhile
        results = report.Report(options)
        results.list_steps(restorer.run(plan), choice.repetition)
        results.finish(finder.key_counts if finder else {})
    if choice.absent:
        raise _nothing_found(past, choice, finder.differences if finder else [])


def _select_state(past: Past) -> tuple[Choice, ChangeLog | None]:
    """Choose one state. A snapshot may be from after the accident, so its history is searched for what it lacks."""
    source, target = find_state(past), past.target
    state = Keyring(source.keyspace, past.tokens)
    definitions = [(one.key, one.value) for one in source.keyspace.scan(prefix_of(DEFINITIONS))]
    selections = [one.with_aliases(definitions) for one in past.selections]
    parts = [(one, state) for one in selections if one.exists(state)]
    absent = _unserved(selections, [one for one, _ in parts])
    since, log, has_target = Bound(target.unix_s, source.keyspace.revision + 1), None, _has_target(past)
    if parts:
        report.print_line(f"Source: {source}, {source.age}")
    elif has_target:
        raise _missing_in_state(absent[0], str(source))
    if absent and not has_target:
        choice, log = _select_undo(past, absent)
        return replace(choice, parts=[*parts, *choice.parts], context=choice.context if choice.parts else state), log
    if not has_target:
        log = past.read_changes()[0]
    elif past.selections[0].kind and not past.backup.path and target.timeline is None:
        log = replace(past, options=past.options._replace(since=since)).read_changes()[0]
    period = period_between(since, None, log.times) if log else ALWAYS
    return Choice(parts, absent, state, period, period, str(source), "the command"), log


def _select_undo(past: Past, selections: Sequence[Selection]) -> tuple[Choice, ChangeLog]:
    """Choose the versions that undo a period, and refuse if the history is not good enough for that."""
    options = past.options
    log, loader = past.read_changes()
    asked = period_between(options.since, options.before, log.times)
    given, selections = asked if options.has_period else None, list(map(log.resolve, selections))
    undos = [undo for one in selections if (undo := find_undo(log, one, given, replace=options.replace))]
    absent = _unserved(selections, [one.selection for one in undos])
    # Without a period, any further deletion would make a repeated command choose another one.
    whole = Span(min(one.period.first for one in undos), undos[0].period.last) if undos else asked
    is_uncertain = any(one.is_uncertain for one in undos)
    if absent or is_uncertain or (given and given.first <= log.known.first):
        require_only_damage(loader.failures)
    report.warn_of_unread_backups(loader)
    report.warn_of_start(log, asked)
    report.warn_of_gaps(log, given or whole, is_dated=bool(undos) and not (given or is_uncertain))
    if not undos:
        return Choice([], absent, log.context(asked), asked, asked, log.name, "the command"), log
    for undo in undos:
        if undo.is_uncertain:  # otherwise, the history has the very versions that the changes ended
            loader.others.require_none_better(Span(undo.period.first, min(undo.period.last, undo.ended)))
        _require_dates(past, log, undo)
    report.print_periods(log, undos, is_default=not given)
    repetition = f"the command with {' '.join(period_options(whole))}"
    if not given and undos[1:]:
        repetition = "the command for each selection, with the options in its line 'Period'"
    name = f"the versions before revisions {whole.first} to {whole.last} in {log.name}"
    # A finalizer may delete other objects long after a deletion has begun.
    period = Span((given or whole).first, max(whole.last, *(one.ended for one in undos)))
    parts = [(one.selection, one.versions) for one in undos]
    return Choice(parts, absent, log.context(context_of(log, undos)), asked, period, name, repetition), log


def _has_target(past: Past) -> bool:
    return past.target.unix_s is not None or bool(past.target.revision)


def _unserved(selections: Sequence[Selection], served: Sequence[Selection]) -> list[Selection]:
    """Return the selections that had no effect. With several namespaces, an object need not be in each."""
    names = {(one.prefix, one.kind, one.name) for one in served}
    return [one for one in selections if (one.prefix, one.kind, one.name) not in names]


def _require_dates(past: Past, log: ChangeLog, undo: Undo) -> None:
    """Refuse a change that may be outside a period of times. A gap has had its warning."""
    since_s, before_s = (bound and bound.unix_s for bound in (past.options.since, past.options.before))
    for one in (end for end in (undo.first, undo.last) if not end.is_uncertain):
        earliest_s, latest_s = log.times.of(one.first)
        if (since_s and (earliest_s or 0) < since_s) or (before_s and (latest_s or before_s) >= before_s):
            raise RestoreRefused(
                reason=f"cannot tell whether the change of {log.label(one.key)} {log.when(one.span)} is in the period. "
                f"Pass revisions instead of times; `{CommandLines().history(past.selections)}` lists them"
            )


def _confirm(past: Past, warnings: list[str]) -> bool:
    """Print the warnings, and return whether the user was asked. Raises RestoreRefused if the user declines."""
    if past.options.before and not past.options.since:
        report.say(  # no question, because the option has its documented effect
            "Warning: --before without --since undoes every earlier deletion in the history. To return to the state "
            "at one moment, use --until or --revision instead."
        )
    for warning in warnings:
        report.say(f"Warning: {warning}")
    must_ask = bool(warnings and not past.options.dry_run and sys.stdin and sys.stdin.isatty() and sys.stdout.isatty())
    if must_ask and not click.confirm("Restore anyway?"):
        raise RestoreRefused(reason="nothing was restored")
    return must_ask


def _missing_in_state(selection: Selection, source_name: str) -> RestoreRefused:
    problem = "is missing or already terminating" if selection.kind else "has no keys"
    return RestoreRefused(reason=f"{selection} {problem} at {source_name}. Check the name, or use another source")


def _nothing_found(past: Past, choice: Choice, differences: Sequence[Difference]) -> RestoreRefused:
    if _has_target(past):
        return _missing_in_state(choice.absent[0], choice.source_name)
    problem = f"found no deletion of {' or '.join(map(str, choice.absent))}"
    where = " that began in that period" * past.options.has_period
    if all(any(one.matches(each.change.key) for each in differences) for one in choice.absent):
        return RestoreRefused(reason=f"{problem}{where}. To undo another change, run one of the commands above")
    is_unscoped = any(one.is_object and not one.namespace for one in choice.absent)
    hint = "pass --namespace if the object was not in 'default', " * is_unscoped
    return RestoreRefused(
        reason=f"{problem} in {choice.context.keyspace.name}{where}. Check the "
        f"name with `dqlite-py snapshot history`, {hint}name other backups with --dir or --timeline, or select a state "
        "with a snapshot file, --until or --revision"
    )
