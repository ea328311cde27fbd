"""The times at which the revisions of one cluster were committed, as far as its log and backups show."""

from __future__ import annotations

import math
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from dqlite_py.replica.contract import SqlConnection

_FIRST_ROW = "SELECT last, first, unix_s FROM times WHERE {} LIMIT 1"
_INSERT = "INSERT OR IGNORE INTO times VALUES (?, ?, ?)"


class TimeBounds(NamedTuple):
    """The earliest and the latest possible time of an event. Each is None if it is unknown."""

    earliest_unix_s: float | None
    latest_unix_s: float | None


class Bound(NamedTuple):
    """The start or the end of a period: a time, or else a revision."""

    unix_s: float | None = None
    revision: int = 0


class RevisionTimes:
    """A table in a scratch database. A row says that ``first`` to ``last`` were committed at a time.

    If ``first`` is greater, the row says only that ``last`` was the current revision then.
    """

    def __init__(self, session: SqlConnection) -> None:
        self._session = session
        self.present_unix_s = math.inf  # a later time in the table comes from a clock that has been set back since
        session.execute("CREATE TABLE times(last, first, unix_s, PRIMARY KEY(last, first, unix_s)) WITHOUT ROWID")

    def add_commits(self, commits: Iterable[tuple[int, float | None]]) -> None:
        """Add consecutive commits, each as the revision after it and its time, if known. Revision 0 marks a break."""

        def rows() -> Iterator[tuple[int, int, float]]:
            previous = 0
            for revision, unix_s in commits:
                if unix_s and revision > previous:
                    yield revision, (previous or revision) + 1, unix_s
                previous = revision

        self._session.executemany(_INSERT, rows())

    def add_sighting(self, revision: int, unix_s: float) -> None:
        """Record that a revision was the current one at a time."""
        self._session.execute(_INSERT, (revision, revision + 1, unix_s))

    def of(self, revision: int) -> TimeBounds:
        """Return when a revision was committed."""
        _, first, latest = self._row("last >= ? ORDER BY last, first, unix_s", revision)
        if 0 < first <= revision:
            return TimeBounds(latest, latest)
        return TimeBounds(self._row("last < ? ORDER BY last DESC, first DESC, unix_s DESC", revision)[2], latest)

    def first_revision(self, since: Bound) -> int:
        """Return the first revision of a period that begins at a bound."""
        return since.revision if since.unix_s is None else self.first_possibly_since(since.unix_s)

    def first_possibly_since(self, unix_s: float) -> int:
        """Return the lowest revision that may have been committed at or after a time.

        A clock may go back, so the first commit with such a time counts. For a time that has passed, a commit
        that is dated in the future does not, if a commit before that time follows it.
        """
        latest_s = self.present_unix_s if unix_s <= self.present_unix_s else math.inf
        following = self._row("unix_s BETWEEN ? AND ? ORDER BY last, first", unix_s, latest_s)[1] or math.inf
        return self._row("last < ? AND unix_s < ? ORDER BY last DESC", following, unix_s)[0] + 1

    def first_certainly_since(self, unix_s: float) -> int | None:
        """Return the lowest revision from which on none was committed before a time, if one is known."""
        last_before = self._row("unix_s < ? ORDER BY last DESC", unix_s)[0]
        return self._row("last >= ? AND unix_s >= ? ORDER BY last, first", last_before, unix_s)[1] or None

    def current_at(self, unix_s: float) -> int | None:
        """Return the revision that was current at a time; None if that is unknown, or the time occurred twice."""
        following = self.first_possibly_since(unix_s)
        return following - 1 if following == self.first_certainly_since(unix_s) else None

    def _row(self, clause: str, *values: float) -> tuple[int, int, float | None]:
        rows = list(self._session.execute(_FIRST_ROW.format(clause), values))
        return rows[0] if rows else (0, 0, None)
