"""The result of ``dqlite-py snapshot history``: the selected changes, and the commands that undo them."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from functools import cache, partial

from dqlite_py.admin.undo.change_log import ChangeLog
from dqlite_py.admin.undo.changes import Change
from dqlite_py.admin.undo.past import Past, open_past
from dqlite_py.admin.undo.periods import period_between
from dqlite_py.admin.undo.questions import brings_others, may_ask, may_ask_in_cascade
from dqlite_py.admin.undo.request import Output, Request
from dqlite_py.admin.undo.selection import Selection
from dqlite_py.backup.past.merged_history import Span


def list_history(request: Request, output: Output, show: Callable[[Listing], None], *, with_routine: bool) -> None:
    """Pass the selected changes to ``show``. Raises SnapshotRefused afterwards if a backup could not be read."""
    with open_past(request, output, wants_state=False, keeps_all=with_routine) as past:
        log = past.log
        assert log is not None
        period = period_between(request.options.since, request.options.before, log.times)
        listing = Listing(past, log, period, with_routine=with_routine)
        output.say(f"Source: {log.name}")
        past.explain_gap(log, period)
        show(listing)
        log.require_readable_backups(period)


class Listing:
    """The changes of the selected keys in a period. They are streamed from the log."""

    def __init__(self, past: Past, log: ChangeLog, period: Span, *, with_routine: bool) -> None:
        self.log = log
        self.selections = [log.resolve(one) for one in past.selections]
        self.with_routine = with_routine
        self._period = period
        self._lines = past.command_lines(log)
        self._dependents = set(self._find_dependents())
        self._cascade_asks = cache(partial(may_ask_in_cascade, log))  # the log never changes
        self._asks = may_ask(log, self.changes())

    def changes(self) -> Iterator[Change]:
        """Yield the rows. The deletion of an object that the user has named is never hidden."""
        named = [one for one in self.selections if one.is_object]
        for one in self.log.changes(self._period, with_minor=self.with_routine or bool(named)):
            is_shown = self.with_routine or not one.is_minor
            selections = self.selections if is_shown else named * one.is_deletion
            is_dependent = is_shown and one.is_deletion and (one.first, one.key) in self._dependents
            if is_dependent or any(each.matches(one.key) for each in selections):
                yield one

    def _find_dependents(self) -> Iterator[tuple[int, bytes]]:
        """Yield the revision and the key of each object that was deleted with a named one, and returns with it."""
        for selection in (one for one in self.selections if one.is_object):
            for root in self.log.selected_deletions([selection], self._period):
                cascade = self.log.undoing(root.span, with_routine=root.is_routine, revives=False)
                yield from ((root.first, one.key) for one in selection.read(cascade))

    def command_for(self, change: Change) -> str | None:
        """Return the command that undoes one change, if there is any."""
        log, exactly = self.log, self.log.selection_of(change.key)
        if not _can_return(change, exactly):
            return None
        is_linked = log.object_key(change.key) and change.is_deletion and brings_others(log, change)
        asks = self._cascade_asks(change.first) if is_linked else may_ask(log, [change])
        return self._lines.restore([exactly], change.span, replace=not change.is_deletion, asks=asks)

    def commands(self) -> Iterator[tuple[str, str]]:
        """Yield the commands that undo all changes, each after its purpose."""
        deleted = self._command((one for one in self.changes() if one.is_deletion), replace=False)
        if deleted:
            yield f"To {'see what must be decided before you ' * self._asks}bring back what was deleted:", deleted
        if self._command((one for one in self.changes() if not (one.is_deletion and one.is_missing)), replace=True):
            purpose = f"To {'also ' * bool(deleted)}overwrite existing keys (try it with --dry-run first):"
            yield purpose, self._command(self.changes(), replace=True)

    def _command(self, changes: Iterable[Change], *, replace: bool) -> str:
        first = last = 0
        used: set[Selection] = set()
        for one in changes:
            if matching := [each for each in self.selections if _can_return(one, each) and each.matches(one.key)]:
                first, last = first or one.first, max(last, one.last)
                used.update(matching)
        selections = [one for one in self.selections if one in used]
        return self._lines.restore(selections, Span(first, last), replace=replace, asks=self._asks) if used else ""


def _can_return(change: Change, selection: Selection) -> bool:
    if change.is_deletion:
        return not change.is_leased and (selection.is_object or not change.is_routine)
    return not change.is_routine and (selection.is_object or not change.is_missing)
