"""Queries whose result fits into one response message, without the overhead of a stream."""

from __future__ import annotations

from typing import Final

from dqlite_py.lib.system.time_slices import wait_for_slice
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.sqlite.statement_errors import SQLITE_INTERRUPT, SQLITE_MISUSE, SQLITE_TOOBIG, StatementError
from dqlite_py.sql.engine.programs import NeedsCallbacks
from dqlite_py.sql.engine.statements import StatementRunner
from dqlite_py.sql.service import values
from dqlite_py.sql.service.limits import CpuDeadline
from dqlite_py.sql.service.machine import whole_request_error

MAX_SHORT_RESULT_BYTES: Final = 64 << 10
MAX_SHORT_CPU_S: Final = 0.01
MAX_BATCH_RESULT_BYTES: Final = 4 << 20  # total for the queries of one request
NEEDS_LEADER_ERROR: Final = whole_request_error(
    SQLITE_MISUSE,
    "cannot batch this query, because a server with another SQLite version built an index: send it on its own",
)


def run_short_query(
    session: object, request: pb.QueryRequest, version: int, tenant: str, limit_s: float
) -> tuple[pb.QueryResponse, bool]:
    """(on a reader thread) Run a query within small limits on time and result size.

    Return a pair: the response, and whether the query was fast enough to run on the event loop in
    future. A query can succeed without being fast enough, because SQLite cannot always be
    interrupted, for example during count(*). The response is marked ``unfinished`` if the query was
    stopped by a limit or must run on the leader. The client then repeats it as a streaming call.
    """
    cpu_deadline = CpuDeadline(request.timeout_ms, limit_s, tenant=tenant).for_trial(MAX_SHORT_CPU_S)
    cpu_deadline.start()
    response = run_buffered_query(session, request, version, MAX_SHORT_RESULT_BYTES, cpu_deadline)
    if response is None or response.error.code in {SQLITE_INTERRUPT, SQLITE_TOOBIG}:
        return pb.QueryResponse(unfinished=True), False
    has_run = response.needs_no_callbacks or not request.HasField("callbacks")
    return response, has_run and not cpu_deadline.is_expired()


def run_query_batch(
    session: object, request: pb.QueryRequest, version: int, tenant: str, limit_s: float
) -> tuple[pb.QueryResponse, bool]:
    """(on a reader thread) Run all queries of a request on the same snapshot.

    Return a pair: the combined response, and False. The False tells the caller that this request
    must not be moved to the event loop, as a fast single query can be.
    """
    cpu_deadline, left_bytes = (CpuDeadline(request.timeout_ms, limit_s, tenant=tenant), MAX_BATCH_RESULT_BYTES)
    cpu_deadline.start()
    first = None
    callbacks = request.callbacks if request.HasField("callbacks") else None
    for statement in (request.statement, *request.more):
        wait_for_slice(tenant)  # a short query ends before SQLite calls the progress handler
        single = pb.QueryRequest(
            statement=statement, connection=request.connection, packs_rows=request.packs_rows, callbacks=callbacks
        )
        response = run_buffered_query(session, single, version, left_bytes, cpu_deadline)
        if response is None:
            response = pb.QueryResponse(
                error=values.encode_error(NEEDS_LEADER_ERROR), needs_no_callbacks=callbacks is not None
            )
        if callbacks is not None and not response.needs_no_callbacks:
            return response, False
        left_bytes -= response.ByteSize()
        if first is None:
            first = response
        else:
            first.more.append(response)  # a separate message would take a kilobyte
    assert first is not None
    return first, False


def run_buffered_query(
    session: object, request: pb.QueryRequest, version: int, max_bytes: int, deadline: CpuDeadline
) -> pb.QueryResponse | None:
    """(on a reader thread) Run a query and return all its rows in one response.

    Return None if the query uses an SQL index that a different SQLite version has built. Such a
    query must run on the leader. The response is empty if the query may need the request's callbacks.

    ``version`` is the database's version, from which ``PRAGMA data_version`` is computed. The
    caller must obtain it before opening the read transaction.
    """
    registered = values.decode_registered_names(request)
    statements = StatementRunner(
        session,
        is_late=deadline.is_expired,
        deadline=deadline,
        state=values.decode_query_connection_state(request, version),
        registered=registered,
    )
    encoder = values.ResultEncoder(max_bytes, packs_rows=request.packs_rows)
    try:
        response = encoder.query(statements, request)
        touched = statements.table_access()
        if touched.uses_other_version_index:
            return None
        if (tables := values.encode_tables_read(touched.read_tables)) is not None:
            encoder.count(statements, tables.ByteSize())
            response.tables.CopyFrom(tables)
    except NeedsCallbacks:
        return pb.QueryResponse()
    except StatementError as error:
        fits = len(error.message) <= max_bytes  # a message can quote a long name or value
        response = pb.QueryResponse(error=values.encode_error(error if fits else statements.result_too_large_error()))
    response.needs_no_callbacks = registered is not None
    return response
