"""The report of the changes that a restore does not undo, in groups that one command undoes."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable, Sequence
from dataclasses import dataclass, field
from functools import partial
from typing import Final

from dqlite_py.admin.undo.change_log import ChangeLog
from dqlite_py.admin.undo.command_lines import CommandLines
from dqlite_py.admin.undo.difference import Difference, DifferenceFinder
from dqlite_py.admin.undo.kubernetes.objects import NEVER_REPLACED
from dqlite_py.admin.undo.periods import are_close
from dqlite_py.admin.undo.questions import may_ask
from dqlite_py.admin.undo.request import Output
from dqlite_py.admin.undo.selection import Selection
from dqlite_py.backup.past.merged_history import Span
from dqlite_py.etcd.kubernetes import CLAIMS, prefix_of
from dqlite_py.server.status.formatting import format_count, format_quantity

_MAX_LINES: Final = 60  # for each of "missing" and "differs"; more are summarized
_SUMMARY_GROUPS: Final = 15
_SUMMARY_LINES_PER_GROUP: Final = 5
_MAX_NAMED: Final = 20  # a command for more keys selects their namespace, kind or prefix
_MAX_OMITTED_PLACES: Final = 10


@dataclass(slots=True)
class _Group:
    span: Span
    room: Span
    members: list[Difference] = field(default_factory=list)


def report_differences(
    finder: DifferenceFinder, returned: Collection[bytes], lines: CommandLines, output: Output
) -> None:
    """Report the groups, the newest first, so that their commands lead back in time. None has a value.

    The commands can rely on the keys ``returned``, which the running command is about to write.
    """
    log, omitted, print_line = finder.log, finder.dropped.copy(), output.print_line
    totals, counts = Counter(one.is_missing for one in finder.differences), Counter[bool]()
    shown: list[tuple[_Group, int]] = []
    for group in sorted(_grouped(finder), key=lambda group: min(map(finder.rank, group.members))):
        first = group.members[0]
        counts[first.is_missing] += 1
        is_summary = totals[first.is_missing] > _MAX_LINES
        is_omitted = is_summary and counts[first.is_missing] > _SUMMARY_GROUPS
        omitted[log.place(first.change.key)] += sum(one.further + is_omitted for one in group.members)
        if not is_omitted:
            shown.append((group, _SUMMARY_LINES_PER_GROUP if is_summary else _MAX_LINES))
    if shown:
        print_line("This command does not undo the following changes. To undo a group, run the command below it:")
    for group, limit in sorted(shown, key=lambda pair: pair[0].span, reverse=True):
        for one in group.members[:limit]:
            print_line(_line(log, one))
        if rest := group.members[limit:]:
            print_line(f"         and {format_count(len(rest))} more")
        selections = _selections(finder, group)
        asks = may_ask(log, log.selected_deletions(selections, group.span), returned)
        print_line(f"  {lines.restore(selections, group.span, replace=not group.members[0].is_missing, asks=asks)}")
    _report_omitted(+omitted, finder, lines, output)
    for change in finder.late_overwrites:  # before the restore, this command would bring the owner back too early
        command = lines.restore([log.selection_of(change.key)], change.span, replace=True)
        output.say(
            f"{log.label(change.key)} was overwritten during its deletion, and returns with that change. To undo it "
            f"after this restore, run `{command}`"
        )


def _grouped(finder: DifferenceFinder) -> Iterable[_Group]:
    """No group crosses an end of the period, which the user may have chosen to exclude a change."""
    log, period = finder.log, finder.choice.period
    latest: dict[tuple[str, bool, int], _Group] = {}
    for one in sorted(finder.differences):
        change = one.change
        kind = log.place(change.key), one.is_missing, (change.first > period.last) - (change.last < period.first)
        group = latest.get(kind)
        fits = group and one.room.first <= group.span.first and change.last <= group.room.last
        if not (group and fits and are_close(group.members[-1].change.span, change.span, log.times)):
            yield (group := _Group(change.span, one.room))
        group.span = Span(group.span.first, max(group.span.last, change.last))
        group.room = Span(0, min(group.room.last, one.room.last))
        group.members.append(one)
        latest[kind] = group


def _line(log: ChangeLog, one: Difference) -> str:
    change, name = one.change, log.object_key(one.change.key)
    text = f"{log.label(change.key)}: it was {change.verb} {log.when(change.span)} (revision {change.first})"
    caveat = "; its history is incomplete, so the known version may be outdated" * change.is_uncertain
    if one.is_missing:
        return f"missing  {text}{caveat}"
    volume = log.volume_name(change) if name and name.qualified_kind == CLAIMS else ""
    text += " with other data" * change.is_deletion + f", bound to the volume {volume}" * bool(volume)
    text += "; a restore never replaces this kind" * bool(name and name.qualified_kind in NEVER_REPLACED)
    return f"differs  {text}{caveat}"


def _selections(finder: DifferenceFinder, group: _Group) -> list[Selection]:
    select = finder.log.selection_of if len(group.members) <= _MAX_NAMED else partial(_container, finder)
    return list(dict.fromkeys(select(one.change.key) for one in group.members))


def _container(finder: DifferenceFinder, key: bytes) -> Selection:
    if not (name := finder.log.object_key(key)):
        return next((one for one in finder.choice.selections if one.matches(key)), finder.log.selection_of(key))
    if name.namespace or name.qualified_kind == "namespaces":
        return Selection.of_object(f"namespace/{name.namespace or name.name}")
    return Selection(prefix_of(name.qualified_kind))


def _report_omitted(counts: Counter[str], finder: DifferenceFinder, lines: CommandLines, output: Output) -> None:
    if not counts:
        return
    places: Sequence[tuple[str, int]] = counts.most_common(_MAX_OMITTED_PLACES)
    for place, count in (*places, ("elsewhere", counts.total() - sum(count for _, count in places))):
        if count:
            output.print_line(f"omitted  {place}: {format_quantity(count, 'change', 'changes')}")
    selections = [] if finder.log.has_objects else finder.choice.selections
    since = min(one.change.first for one in finder.differences) if finder.choice.parts and not finder.dropped else 0
    output.print_line(f"  {lines.history(selections, '--since', str(since))}")
