"""Periods of the history: as the user gives them, and as they are printed."""

from __future__ import annotations

from typing import Final

from dqlite_py.backup.past.merged_history import Span
from dqlite_py.backup.past.revision_times import Bound, RevisionTimes, TimeBounds
from dqlite_py.server.status.formatting import format_timestamp

ALWAYS: Final = Span(0, 1 << 62)
MAX_PAUSE_S: Final = 10.0  # between two deletions of one group
_MAX_PAUSE_REVISIONS: Final = 100  # if their times are unknown


def period_between(since: Bound | None, before: Bound | None, times: RevisionTimes) -> Span:
    """Return the revisions that may have been committed in a period."""
    first = times.first_revision(since) if since else 0
    if not before:
        return Span(first, ALWAYS.last)
    end = before.revision if before.unix_s is None else times.first_certainly_since(before.unix_s) or ALWAYS.last
    return Span(first, end - 1)


def period_options(period: Span, gap: Span) -> list[str]:
    """Return the words that select exactly these revisions, and that name their versions if ``gap`` may hide any."""
    versions = ["--revision", str(gap.first - 1)] * (period.first <= gap.last)
    return ["--since", str(period.first), "--before", str(period.last + 1), *versions]


def time_of(period: Span, times: RevisionTimes) -> TimeBounds:
    """Return the times between which some revisions were committed."""
    first = times.of(period.first)
    return first if period.first == period.last else first._replace(latest_unix_s=times.of(period.last).latest_unix_s)


def describe_time(bounds: TimeBounds) -> str:
    """Return a phrase such as ``at TIME`` or ``between TIME and TIME``."""
    earliest, latest = (format_timestamp(one) if one else "" for one in bounds)
    if earliest and latest:
        return f"at {latest}" if earliest == latest else f"between {earliest} and {latest}"
    return f"before {latest}" if latest else f"after {earliest}" if earliest else "at an unknown time"


def are_close(one: Span, other: Span, times: RevisionTimes) -> bool:
    """Return whether two deletions belong to one group."""
    earlier, later = sorted((one, other))
    if later.first <= earlier.last:
        return True
    (began_min_s, began_max_s), (ended_min_s, ended_max_s) = times.of(earlier.first), times.of(later.last)
    if began_min_s and ended_max_s and abs(ended_max_s - began_min_s) <= MAX_PAUSE_S:
        return True
    if earlier.first < earlier.last or later.first < later.last:  # a gap may be hours long
        return False
    is_apart = began_max_s and ended_min_s and ended_min_s - began_max_s > MAX_PAUSE_S
    return not is_apart and later.first - earlier.last <= _MAX_PAUSE_REVISIONS
