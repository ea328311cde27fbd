"""The last write index of each table, for optimistic conflict detection.

The leader tracks only the writes that it has executed itself. It treats every table as written at
the moment when its leadership began.
"""

from __future__ import annotations

from collections.abc import Iterable

from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.sqlite.touched import NONE, Tables, overlap


def tables(read: pb.Read) -> Tables:
    """Return the tables that a client has read, or None (all tables) if it names none."""
    return frozenset(read.tables) or None


class Changes:
    """The index of the log entry that last wrote each table of one database."""

    def __init__(self) -> None:
        self._all = 0
        self._last: dict[str, int] = {}
        self._newest = 0

    def begin(self, index: int) -> None:
        """Forget the history, and treat every table as last written by entry ``index``."""
        self._last.clear()
        self._all = self._newest = index

    def written(self, index: int, changed: Tables) -> None:
        """Record that entry ``index`` has written the tables ``changed`` (None means all)."""
        if changed is None:
            self.begin(index)  # the entry may also have dropped tables
        elif changed:
            self._last.update(dict.fromkeys(changed, index))
            self._newest = index

    def hold(self, reads: Iterable[pb.Read], present: Tables = NONE) -> bool:
        """Return whether no table in ``reads`` has been written since the client read it.

        ``pending`` holds the tables that earlier requests of the current batch have written.
        """
        for read in reads:
            wanted, seen = tables(read), read.version // 2
            if overlap(wanted, present) or self._all > seen:
                return False
            if wanted is None:
                if self._newest > seen:
                    return False
            elif any(self._last.get(name, 0) > seen for name in wanted):
                return False
        return True
