"""Optimistic conflict detection, based on the index of the log entry that last wrote each table.

The leader tracks only the writes that it has executed itself. It treats every table as written at
the moment when its leadership began.
"""

from __future__ import annotations

from collections.abc import Iterable

from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.sql.engine.table_access import NO_TABLES, TableSet, tables_overlap
from dqlite_py.sql.service.versions import index_of


def decode_tables_read(read: pb.Read) -> TableSet:
    """Return the names of the tables that a client reports having read.

    An empty report yields None, which stands for all tables.
    """
    return frozenset(read.tables) or None


class TableWriteHistory:
    """The index of the log entry that last wrote each table of one database."""

    def __init__(self) -> None:
        self._all_tables_index = 0
        self._index_by_table: dict[str, int] = {}
        self._last_write_index = 0

    def reset(self, index: int) -> None:
        """Forget the history, and treat every table as last written by entry ``index``."""
        self._index_by_table.clear()
        self._all_tables_index = self._last_write_index = index

    def record_write(self, index: int, changed: TableSet) -> None:
        """Record that entry ``index`` has written the tables ``changed`` (None means all)."""
        if changed is None:
            self.reset(index)  # the entry may also have dropped tables
        elif changed:
            self._index_by_table.update(dict.fromkeys(changed, index))
            self._last_write_index = index

    def are_reads_current(self, reads: Iterable[pb.Read], pending: TableSet = NO_TABLES) -> bool:
        """Return whether no table in ``reads`` has been written since the client read it.

        ``pending`` holds the tables that earlier requests of the current batch have written.
        """
        for read in reads:
            names, read_index = decode_tables_read(read), index_of(read.version)
            if tables_overlap(names, pending) or self._all_tables_index > read_index:
                return False
            if names is None:
                if self._last_write_index > read_index:
                    return False
            elif any(self._index_by_table.get(name, 0) > read_index for name in names):
                return False
        return True
