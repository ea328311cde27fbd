"""Queries of a pipelined transaction that need not wait for the commit of earlier transactions.

Such a query may have seen writes that will be rolled back. It is therefore run a second time, on a
snapshot of the committed state. If the rows are the same, they reveal nothing uncommitted.
"""

from __future__ import annotations

from typing import Final

from dqlite_py.errors import SnapshotLost
from dqlite_py.lib.sqltext import analyze
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.contract import SqlConnection
from dqlite_py.replica.sqlite.read_snapshots import ReadSnapshot
from dqlite_py.replica.sqlite.statement_errors import StatementError
from dqlite_py.sql.engine.statements import StatementRunner
from dqlite_py.sql.service import values
from dqlite_py.sql.service.limits import CpuDeadline

# Beyond these limits, waiting for the commit is cheaper than a second run.
MAX_RESULT_BYTES: Final = 64 << 10
MAX_CPU_S: Final = 0.002
MAX_PAGES = 256


def may_be_query(statement: pb.Statement) -> bool:
    """Return whether a statement begins like a query. One that writes fails on a snapshot."""
    return analyze(statement.sql).first_word in {"SELECT", "WITH", "VALUES"}


def has_same_rows(
    snapshot: ReadSnapshot,
    session: SqlConnection,
    statement: pb.Statement,
    result: pb.Result,
    *,
    packs_rows: bool,
    limit: CpuDeadline,
) -> bool:
    """(on the writer thread) Return whether a query has the columns and rows of ``result`` on ``snapshot``.

    ``session`` is the connection of the open transaction, and ``limit`` the time limit of its statements.
    Returns False if the query exceeds a limit.
    """
    if result.ByteSize() > MAX_RESULT_BYTES or not result.columns:
        return False
    deadline = limit.for_trial(MAX_CPU_S)
    deadline.start_lazily()

    def query(reader: SqlConnection) -> pb.Result:
        runner = StatementRunner(reader, is_late=deadline.is_expired, deadline=deadline)
        return values.ResultEncoder(MAX_RESULT_BYTES, packs_rows=packs_rows).run(runner, statement)[1]

    try:
        committed = snapshot.run_in_write_transaction(session, query, MAX_PAGES)
    except (StatementError, SnapshotLost):
        return False
    return _rows_of(committed) == _rows_of(result)


def _rows_of(result: pb.Result) -> bytes:
    """Return the encoded columns and rows. Unlike Python's values, they distinguish 1 from 1.0, and 0.0 from -0.0."""
    encoded: bytes = pb.Result(
        columns=result.columns, rows=result.rows, packed_rows=result.packed_rows
    ).SerializeToString()
    return encoded
