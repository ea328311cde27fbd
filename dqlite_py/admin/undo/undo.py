"""The choice of the versions to restore: one state, or the versions that undo the changes of a period."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import takewhile

from dqlite_py.admin.undo.change_log import ChangeLog
from dqlite_py.admin.undo.changes import Change
from dqlite_py.admin.undo.choice import Choice, unserved
from dqlite_py.admin.undo.kubernetes.encryption import Keyring
from dqlite_py.admin.undo.past import Past
from dqlite_py.admin.undo.periods import ALWAYS, are_close, period_between, period_options
from dqlite_py.admin.undo.selection import Selection
from dqlite_py.backup.past.merged_history import Span
from dqlite_py.backup.past.paged_history import RestoreRefused


@dataclass(frozen=True, slots=True)
class Undo:
    """The versions that undo the changes of one selection."""

    selection: Selection
    versions: Keyring
    period: Span  # selects the same versions again
    first: Change
    last: Change
    ended: int  # the revision at which the last of the deletions was complete


def choose(past: Past) -> Choice:
    """Return the versions to restore. A snapshot may be from after the accident, so its history has what it lacks."""
    state, log = past.state, past.log
    if state and (past.request.has_target or not state.absent):
        period = period_between(past.since, None, log.times) if log else ALWAYS
        return replace(state, asked=period, period=period)
    assert log is not None
    choice = _choose_undo(past, log, state.absent if state else past.selections)
    if not state:
        return choice
    return replace(choice, parts=[*state.parts, *choice.parts], context=(choice if choice.parts else state).context)


def _choose_undo(past: Past, log: ChangeLog, selections: Sequence[Selection]) -> Choice:
    """Choose the versions that undo a period."""
    options = past.request.options
    asked = period_between(options.since, options.before, log.times)
    given, selections = asked if options.has_period else None, list(map(log.resolve, selections))
    undos = [undo for one in selections if (undo := find_undo(log, one, given, replace=options.replace))]
    absent = unserved(selections, [one.selection for one in undos])
    # Without a period, any further deletion would make a repeated command choose another one.
    whole = Span(min(one.period.first for one in undos), undos[0].period.last) if undos else asked
    log.require_readable_backups(asked if absent or given else whole)
    past.explain_gap(log, asked)
    if not undos:
        return Choice([], absent, log.context(asked), asked, asked, log.name, {})
    periods: dict[Span, list[Selection]] = {}
    for undo in undos:
        _require_dates(past, log, undo)
        periods.setdefault(whole if given else undo.period, []).append(undo.selection)
    past.output.print_line(f"Source: {log.name}")
    for undo in undos:
        what = "the changes" if given else "the latest deletions"
        when, words = log.when(Span(undo.first.first, undo.last.last)), " ".join(period_options(undo.period, log.gap))
        past.output.print_line(f"Period: {what} of {undo.selection}, {when} ({words})")
    repetition = f"the command with {' '.join(period_options(whole, log.gap))}"
    if len(periods) > 1:
        repetition = "the command for each selection, with the options in its line 'Period'"
    name = f"the versions before revisions {whole.first} to {whole.last} in {log.name}"
    # A finalizer may delete other objects long after a deletion has begun.
    period = Span((given or whole).first, max(whole.last, *(one.ended for one in undos)))
    parts = [(one.selection, one.versions) for one in undos]
    return Choice(parts, absent, log.context(_context_of(log, undos)), asked, period, name, periods, repetition)


def _require_dates(past: Past, log: ChangeLog, undo: Undo) -> None:
    """Refuse a change that may be outside a period of times. A gap belongs to every period that overlaps it."""
    since_s, before_s = (bound and bound.unix_s for bound in (past.request.options.since, past.request.options.before))
    for one in (end for end in (undo.first, undo.last) if end.first == end.last):
        earliest_s, latest_s = log.times.of(one.first)
        if (since_s and (earliest_s or 0) < since_s) or (before_s and (latest_s or before_s) >= before_s):
            raise RestoreRefused(
                reason=f"cannot tell whether the change of {log.label(one.key)} {log.when(one.span)} is in the period. "
                f"Pass revisions instead of times; `{past.command_lines(log).history(past.selections)}` lists them"
            )


def find_undo(log: ChangeLog, selection: Selection, period: Span | None, *, replace: bool) -> Undo | None:
    """Return the versions for a period, by default for the latest group of deletions; None if nothing has changed."""
    # A user who names a pod or a Lease means it, although it was deleted as a matter of routine.
    for with_routine in (False,) if selection.is_namespace else (False, True):
        ends: tuple[Change, Change] | None = None
        ended = 0
        for one in _changes_to_undo(log, selection, period, with_routine=with_routine, replace=replace):
            ends = (min(ends[0], one), max(ends[1], one, key=lambda each: each.last)) if ends else (one, one)
            ended = max(ended, one.ended)
        if ends:
            taken = Span(ends[0].first, min((period or ALWAYS).last, log.known.last))
            versions = log.undoing(taken, with_routine=with_routine, revives=replace and selection.is_object)
            return Undo(selection, versions, taken, *ends, ended)
    return None


def _changes_to_undo(
    log: ChangeLog, selection: Selection, period: Span | None, *, with_routine: bool, replace: bool
) -> Iterator[Change]:
    deletions = log.selected_deletions([selection], period or ALWAYS)
    selected = (one for one in deletions if with_routine or not one.is_routine)
    yield from selected if period else _latest_group(log, selected)
    if period and replace:
        overwrites = (one for one in log.changes(period) if not one.is_deletion and selection.matches(one.key))
        yield from (one for one in overwrites if selection.is_object or not one.is_missing)


def _latest_group(log: ChangeLog, newest_first: Iterable[Change]) -> Iterator[Change]:
    """Yield deletions back to a pause, or to a time at which somebody was still writing one of their keys."""
    later, edited = None, 0
    for one in newest_first:
        if later and (one.last < edited or not are_close(one.span, later, log.times)):
            return
        later, edited = one.span, max(edited, 0 if one.is_minor or one.edited > one.first else one.edited)
        yield one


def _context_of(log: ChangeLog, undos: Sequence[Undo]) -> Span:
    """Return the period from which dependencies may return. A named object's may have been deleted just before it."""
    first, last = min(one.first for one in undos), max(one.last.last for one in undos)
    earlier = log.deletions(Span(0, first.first)) if any(one.selection.is_object for one in undos) else ()
    close = takewhile(lambda one: are_close(one.span, first.span, log.times), earlier)
    return Span(min((one.first for one in close), default=first.first), last)
