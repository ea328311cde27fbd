"""The queries of a connection whose cursors still have rows.

In SQLite, such a query holds a read transaction, which cannot write once another connection has committed. A loop
that updates the rows of its query therefore never overwrites a change that it has not seen.
"""

from __future__ import annotations

from sqlite3 import SQLITE_BUSY_SNAPSHOT
from weakref import WeakKeyDictionary

from dqlite_py.pb.sql_pb2 import QueryResponse
from dqlite_py.sql.session.exceptions import TransactionLost
from dqlite_py.sql.session.read_set import ReadSet
from dqlite_py.sql.session.rows import ResultSet


class UnfinishedQueries(WeakKeyDictionary[ResultSet, ReadSet | QueryResponse]):
    """The tables that each result has read, or the response that names them, which few queries need to decode.

    An entry ends with its result, or when ``reads`` finds it finished.
    """

    def reads(self, own_commit_version: int, except_for: ReadSet | None = None) -> ReadSet:
        """Return the reads that a write depends on, other than ``except_for``.

        The connection's own latest commit has passed the same check, so only later commits conflict.
        """
        total = ReadSet()
        for rows, reads in list(self.items()):
            if not rows.has_rows_left:
                del self[rows]
            elif isinstance(reads, QueryResponse):
                total.add(reads, own_commit_version)
            elif reads is not except_for:
                total.update(reads, own_commit_version)
        return total


def outdated_query_error() -> TransactionLost:
    """Return the exception for a write that an unfinished query prevents."""
    return TransactionLost(
        "database is locked: another writer has committed since an unfinished query of this connection began. "
        "Close that cursor, roll back and retry, or execute BEGIN IMMEDIATE before the query",
        SQLITE_BUSY_SNAPSHOT,
        "SQLITE_BUSY_SNAPSHOT",
    )
