"""Queries whose result fits into one response message, without the overhead of a stream."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

import msgpack

from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.sql import values
from dqlite_py.sql.limits import Work
from dqlite_py.sql.machine import refusal
from dqlite_py.sqlite.statements import (
    INTERRUPTED,
    MISUSE,
    TOO_LARGE,
    StatementError,
    Statements,
)

SHORT_BYTES: Final = 64 << 10
SHORT_S: Final = 0.01
TOGETHER_BYTES: Final = 4 << 20  # total for the queries of one request
NEEDS_LEADER: Final = refusal(
    MISUSE, "another server has filled an index with another SQLite: ask this query alone"
)


def read(
    session: object, request: pb.QueryRequest, version: int, tenant: str
) -> tuple[pb.QueryResponse, bool]:
    """(reader) Run a query, and return its response and whether it finished within the time limit.

    The response is marked ``unfinished`` if the query is too slow, too large, or must run on the
    leader; the client then requests a stream. A query can finish late, because SQLite cannot always
    be interrupted, for example during count(*).
    """
    work = Work(0, SHORT_S, tenant=tenant)
    work.begin()
    response = read_all(session, request, version, work.is_over, SHORT_BYTES, work)
    if response is None or response.error.code in {INTERRUPTED, TOO_LARGE}:
        return pb.QueryResponse(unfinished=True), False
    return response, not work.is_over()


def read_together(
    session: object, request: pb.QueryRequest, version: int, tenant: str, limit_s: float
) -> tuple[pb.QueryResponse, bool]:
    """(reader) Run all queries of a request on the same snapshot, and return one combined response.

    The second value is always False: a batch never qualifies for running inline.
    """
    work, left_bytes = Work(request.timeout_ms, limit_s, tenant=tenant), TOGETHER_BYTES
    work.begin()
    found = []
    for statement in (request.statement, *request.more):
        one = pb.QueryRequest(
            statement=statement, connection=request.connection, packs_rows=request.packs_rows
        )
        response = read_all(session, one, version, work.is_over, left_bytes, work)
        if response is None:
            response = pb.QueryResponse(error=values.statement_error(NEEDS_LEADER))
        found.append(response)
        left_bytes -= response.ByteSize()
    found[0].more.extend(found[1:])
    return found[0], False


def read_all(
    session: object,
    request: pb.QueryRequest,
    version: int,
    is_late: Callable[[], bool],
    bytes_max: int,
    deadline: Work | None = None,
) -> pb.QueryResponse | None:
    """(reader) Run a query and return its complete response, or None if the leader must run it.

    ``version`` is the database's version, sampled before the snapshot, for PRAGMA data_version.
    """
    statements = Statements(
        session,
        is_late=is_late,
        deadline=deadline,
        result_bytes_max=bytes_max,
        state=values.state(request.connection, version),
    )
    statement = request.statement
    try:
        result = statements.run(statement.sql, values.parameters(statement))
    except StatementError as error:
        return pb.QueryResponse(error=values.statement_error(error))
    touched = statements.touched()
    if touched.needs_leader:
        return None
    rows = result.rows[: request.max_rows or None]
    response = pb.QueryResponse(
        columns=values.columns(result.columns), tables=values.tables(touched.reads)
    )
    if request.packs_rows:
        response.packed_rows = msgpack.packb(rows)
    else:
        for row in rows:
            values.put_row(response.rows.add(), row)
    return response
