"""The changes of the history that a restore does not undo. One rule finds them, whatever the kind of object."""

from __future__ import annotations

from bisect import bisect_right
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from functools import cached_property
from itertools import groupby, islice
from typing import Final, NamedTuple

from dqlite_py.admin.undo.change_log import ChangeLog
from dqlite_py.admin.undo.changes import Change
from dqlite_py.admin.undo.choice import Choice
from dqlite_py.admin.undo.kubernetes.steps import Action, Step
from dqlite_py.admin.undo.periods import ALWAYS, are_close
from dqlite_py.backup.past.merged_history import Span
from dqlite_py.pb.kv_pb2 import KeyValue

_MAX_OVERWRITES_PER_KEY: Final = 5  # a controller may rewrite a ConfigMap every few seconds
_MAX_HELD: Final = 30_000  # a queue may have deleted millions of keys


class Difference(NamedTuple):
    """A change whose lost version the key will not hold after the restore."""

    change: Change
    is_missing: bool  # this is the last deletion of a key that stays absent
    is_restored: bool  # the restore writes another version of the key
    room: Span  # a command returns this version if its period has the change, and lies within these revisions
    further: int  # the number of the key's overwrites that are left out; set on only one of its differences


class DifferenceFinder:
    """Compares a choice, and the planned steps for its objects, with the history."""

    def __init__(self, log: ChangeLog, choice: Choice, steps: Mapping[bytes, Step], *, replace: bool) -> None:
        self.log, self.choice, self._steps, self._replace = log, choice, steps, replace
        self.differences: list[Difference] = []
        self.dropped = Counter[str]()  # the changes that do not fit in ``differences``, by place
        self.key_counts = Counter(missing=0, different=0)
        self.late_overwrites: list[Change] = []  # these changed a chosen version after its deletion had begun
        for key, own in groupby(log.changes_by_key(), lambda one: one.key):
            step, changes = steps.get(key), [one for one in own if one.is_deletion or self._is_related(one)]
            if changes and not (step and step.is_left_to_controller):
                self._add(list(self._of_key(changes, step)))

    def _add(self, of_key: list[Difference]) -> None:
        if of_key:
            self.key_counts["missing" if of_key[-1].is_missing else "different"] += 1
        self.differences += of_key
        if len(self.differences) > 2 * _MAX_HELD:
            self.differences.sort(key=self.rank)
            while len(self.differences) > _MAX_HELD:
                one = self.differences.pop()
                self.dropped[self.log.place(one.change.key)] += 1 + one.further

    def rank(self, one: Difference) -> tuple[bool, bool, int]:
        """Return a sort key that puts deletions first, and of those, the ones that are closest to the restore."""
        return not one.change.is_deletion, not one.is_restored, self._distance(one.change)

    def _distance(self, change: Change) -> int:
        return abs(change.first - (self.choice.period.first if self.choice.parts else self.log.known.last))

    def _of_key(self, changes: Sequence[Change], step: Step | None) -> Iterator[Difference]:
        key, is_absent = changes[0].key, changes[0].is_missing
        chosen = step.old if step else self.choice.plain_version(key)
        # The line of a skipped or refused object explains its chosen version, so only its other versions are reported.
        is_written = step.action is not Action.KEEP if step else chosen is not None and (is_absent or self._replace)
        is_wanted = chosen is not None or (is_absent and self.choice.selects(key))
        deletions = [one for one in changes if one.is_deletion]
        related = [one for one in changes if is_wanted or not one.is_deletion or self._is_related(one)]
        if not related or (is_absent and not (is_written or deletions)):
            return
        missing = deletions[-1] if is_absent and not is_written else None
        final = chosen if is_written else self.log.version(key, missing.version if missing else ALWAYS.last)
        late = {one: each for one in related if (each := _next_deletion(one, deletions)) and _is_during(one, each)}
        in_chosen = (one for one, each in late.items() if chosen and each.version == chosen.mod_revision)
        self.late_overwrites += (one for one in islice(in_chosen, 1) if not self.log.ended_data_of(one, final))
        lost, further = self._not_undone([one for one in related if one is not missing and one not in late], final)
        previous = 0
        for one in [*lost, missing] if missing else lost:
            following = each.first if (each := _next_deletion(one, deletions)) else ALWAYS.last
            room = Span(max(previous, 0 if one.is_deletion else one.edited) + 1, following - 1)
            yield Difference(one, one is missing, is_written, room, further)
            previous, further = one.last, 0

    def _not_undone(self, changes: Sequence[Change], final: KeyValue | None) -> tuple[list[Change], int]:
        """Return the changes that ended other data than a key's final version has, and the number of omitted ones."""
        overwrites = sorted((one for one in changes if not one.is_deletion), key=self._distance)
        omitted, lost, further = set(overwrites[_MAX_OVERWRITES_PER_KEY:]), [], 0
        for one in changes:
            if one in omitted:
                further += 1
            elif not self.log.ended_data_of(one, final):
                lost.append(one)
            elif self.choice.parts and one.overlaps(self.choice.period):
                break  # the key returns to the time before this change, which also undoes the later ones
        return lost, further

    def _is_in_period(self, change: Change) -> bool:
        """The accident may have begun with other changes, just before the first one that is selected."""
        period, times = self.choice.period, self.log.times
        is_just_before = change.last < period.first and are_close(change.span, Span(period.first, period.first), times)
        return bool(self.choice.parts) and (change.overlaps(period) or is_just_before)

    def _is_related(self, change: Change) -> bool:
        if change.is_deletion:
            return self._is_in_period(change) or change.first in self._companions
        is_unserved = any(one.matches(change.key) for one in self.choice.absent)
        return change.overlaps(self.choice.asked) if is_unserved else self._is_in_period(change)

    @cached_property
    def _companions(self) -> set[int]:
        """The revisions of each group of deletions, over all namespaces, in which a selected object was lost."""
        groups: list[list[Change]] = []
        for one in self.log.changes(ALWAYS) if self.log.has_objects else ():
            if one.is_deletion:
                if not (groups and are_close(groups[-1][-1].span, one.span, self.log.times)):
                    groups.append([])
                groups[-1].append(one)
        lost = (group for group in groups if any(one.is_missing and self.choice.selects(one.key) for one in group))
        return {one.first for group in lost for one in group}


def _next_deletion(change: Change, deletions: Sequence[Change]) -> Change | None:
    position = bisect_right(deletions, change.version, key=lambda one: one.version)
    return deletions[position] if position < len(deletions) else None


def _is_during(change: Change, deletion: Change) -> bool:
    return not change.is_deletion and deletion.last < change.first
