"""Execution of the SQL statements of an HTTP request, by in-process calls of the gRPC service
dqlite.v1.SQL.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final

from dqlite_py import sqltext
from dqlite_py.api.error_codes import Code
from dqlite_py.api.sql_http.connection import RequestConnection
from dqlite_py.api.sql_http.error_messages import LOCKED_MESSAGE, failure_reason
from dqlite_py.api.sql_http.json_codec import RowsWriter
from dqlite_py.api.sql_http.options import UrlOptions
from dqlite_py.api.sql_http.response import BufferedResponse, ResultsWriter, unpack_items
from dqlite_py.api.transport import InProcessRpcCaller
from dqlite_py.errors import DatabaseExists, DatabaseNotFound
from dqlite_py.http.grpc.service import GrpcError
from dqlite_py.loop.executor import BoundedExecutor
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.session import exceptions
from dqlite_py.session.values import decode_row
from dqlite_py.sql import values
from dqlite_py.sql.keyspace import KEYSPACE_DATABASE
from dqlite_py.user_sql.dry_run import dry_run_on_empty_database
from dqlite_py.user_sql.statements import SQLITE_BUSY, SQLITE_FULL, SQLITE_READONLY, SQLITE_TOOBIG

SQL_GRPC_PREFIX: Final = "/dqlite.v1.SQL/"
EXECUTE_PATH: Final = SQL_GRPC_PREFIX + "Execute"
READ_PATH: Final = SQL_GRPC_PREFIX + "Read"
# SQLite errors that may be caused by the size of the whole batch, not by one statement.
WHOLE_REQUEST_ERROR_CODES: Final = frozenset({SQLITE_FULL, SQLITE_TOOBIG})
# PRAGMA and VACUUM must run alone, not in a batch.
UNBATCHABLE_KEYWORDS: Final = frozenset({"PRAGMA", "VACUUM"})
STATEMENTS_PER_TIME_SLICE: Final = 1000
SMALL_BATCH_SIZE: Final = 64
DRY_RUN_TIMEOUT_S: Final = 0.3  # see ``try_request_on_empty_database``
NO_TRANSACTION_MESSAGE: Final = (
    "the database etcd does not support transactions: send single queries without the option `transaction`"
)
READ_ONLY_ENDPOINT_MESSAGE: Final = "/db/query is read-only, but this statement writes: send it to /db/execute"
NO_DATABASE_MESSAGE: Final = "no such database: check the name, or POST with the option `create` to create it"
CREATE_DENIED_MESSAGE: Final = (
    "no such database: {0}. Only root can create it: run `dqlite-py sql {0} --create` as root"
)


async def execute_single_write(
    run: InProcessRpcCaller, options: UrlOptions, answer: BufferedResponse, statements: Sequence[pb.Statement]
) -> InProcessRpcCaller | None:
    """The fast path for the most common HTTP request: a single write statement.

    Executes the statement through the function ``run``. If the write succeeds and returns no rows,
    sends the HTTP response and returns None.

    Otherwise nothing is sent, and the caller must handle the request on the general path. The write
    must not run twice, so this function returns a wrapper to use there instead of ``run``. The
    wrapper's first call replays the saved response or error. Later calls go to ``run``.
    """
    request = _request(statements, options, options.connection)
    outcome: pb.ExecuteResponse | GrpcError
    try:
        outcome = await run(EXECUTE_PATH, request)
    except GrpcError as refused:
        outcome = refused
    else:
        results = outcome.results
        # Each protobuf field access creates an object.
        if len(results) == 1 and not (result := results[0]).columns:
            rowid, rows = result.last_insert_rowid, result.rows_affected
            changed = f'"last_insert_id":{rowid}' if rowid else ""
            if rows:
                changed += f'{"," if rowid else ""}"rows_affected":{rows}'
            await answer.send_whole_json_body(b'{"results":[{%b}]}\n' % changed.encode())
            return None
    return replay_first_call(outcome, run)


def replay_first_call(outcome: object, run: InProcessRpcCaller) -> InProcessRpcCaller:
    """Return a function whose first call returns or raises ``outcome``. Later calls go to ``run``."""
    known = [outcome]

    async def replay(path: str, *arguments: Any) -> Any:
        if not known:
            return await run(path, *arguments)
        outcome = known.pop()
        if isinstance(outcome, GrpcError):
            raise outcome
        return outcome

    return replay


def _request(
    statements: Sequence[pb.Statement], options: UrlOptions, connection: pb.Connection, *, each: bool = False
) -> pb.ExecuteRequest:
    return pb.ExecuteRequest(
        database=options.database,
        statements=statements,
        timeout_ms=options.db_timeout_ms,
        connection=connection,
        each=each and len(statements) > 1,
    )


class HttpStatementRunner:
    """Runs the SQL statements of one HTTP request in order, and writes their results to the
    response.

    Transaction control and strings with several statements are handled by ``HttpScriptRunner``.
    """

    def __init__(
        self,
        run: InProcessRpcCaller,
        options: UrlOptions,
        results: ResultsWriter,
        executor: BoundedExecutor,
        *,
        stores_pragmas: bool = True,
    ) -> None:
        self._run = run
        self._executor = executor
        self._options = options
        self._results = results
        self._stores_pragmas = stores_pragmas
        self.connection = RequestConnection(run, options, results)
        self._state = self.connection.state

    def _run_if_local(self, statement: pb.Statement) -> pb.Result | pb.StatementError | None:
        """Run a statement if it needs no server, and otherwise return None."""
        analysis = sqltext.analyze(statement.sql)
        if not (self._stores_pragmas and self.connection.is_local(analysis)):
            return None
        return self.connection.run_local(analysis, in_transaction=False)

    async def add_outcome(self, outcome: pb.Result | pb.StatementError, timing: Mapping[str, float]) -> None:
        """Add the result or the error of a statement to the response."""
        if isinstance(outcome, pb.Result):
            await self._add_write_result(outcome, timing)
        else:
            await self._results.add_error(outcome, timing)

    # --- writing ----------------------------------------------------------------------------
    async def write_each(self, statements: Sequence[pb.Statement]) -> None:
        """Run write statements as if each had its own transaction, continuing after failures.

        For speed, the statements go to the leader as one batch. If a statement fails, the leader
        rolls back the whole batch. The statements before the failed one are then sent again.

        One failure makes more failures likely, so later batches ask the leader to continue after
        errors. They are also smaller, which limits the work that is repeated if an error fails the
        whole batch.
        """
        # With foreign keys on, a later statement could mask a deferred violation, so the leader
        # must check after each statement from the start.
        at, batch_size, each = 0, len(statements), self._state.state.foreign_keys
        while at < len(statements):
            part, started_s = self._leading_batch(statements[at : at + batch_size]), time.perf_counter()
            response = await self._execute(part, each=each)
            each = True
            if not response.HasField("error"):
                await self._add_write_results(response, started_s)
                at, batch_size = at + len(part), max(2 * batch_size, SMALL_BATCH_SIZE)
                continue
            error, failed = response.error, response.error.statement
            if len(part) == 1 or (failed == 0 and error.code not in WHOLE_REQUEST_ERROR_CODES):
                outcome = await self._finish_failed(part[0], error)
                await self.add_outcome(outcome, self._results.timing_fields(started_s))
                at, batch_size = at + 1, min(batch_size, SMALL_BATCH_SIZE)
            elif failed >= len(part) or error.code in WHOLE_REQUEST_ERROR_CODES:
                batch_size = len(part) // 2  # a smaller batch may succeed
            else:
                batch_size = failed

    async def write_without_results(self, leading: Sequence[pb.Statement]) -> pb.StatementError | None:
        """Run the statements that precede the last one in a multi-statement SQL string.

        They add no results to the response, because a string reports only the result of its last
        statement. Returns the first error, or None. As in SQLite, the statements before the error
        stay committed.
        """
        at, batch_size = 0, len(leading)
        while at < len(leading):
            part = self._leading_batch(leading[at : at + (1 if self._state.state.foreign_keys else batch_size)])
            response = await self._execute(part, results=1)
            error = response.error
            if not response.HasField("error"):
                at += len(part)
            elif len(part) == 1 or (error.statement == 0 and error.code not in WHOLE_REQUEST_ERROR_CODES):
                if isinstance(outcome := await self._finish_failed(part[0], error), pb.StatementError):
                    return outcome
                at += 1
            else:
                batch_size = min(error.statement or len(part), len(part) // 2)
        return None

    def _leading_batch(self, statements: Sequence[pb.Statement]) -> Sequence[pb.Statement]:
        """Return the longest prefix of ``statements`` that can be sent as one batch, and at least the first."""
        alone = (
            number
            for number, statement in enumerate(statements)
            if self._state.query_only or sqltext.analyze(statement.sql).first_word in UNBATCHABLE_KEYWORDS
        )
        return statements[: max(1, next(alone, len(statements)))]

    async def _finish_failed(self, statement: pb.Statement, error: pb.StatementError) -> pb.Result | pb.StatementError:
        """Give a failed statement the effects that it has in autocommit mode, and return its outcome.

        Execute undoes the rows that SQLite keeps after OR FAIL, so such a statement runs again in a transaction.
        """
        failure = exceptions.from_statement_error(error)
        if isinstance(failure, exceptions.IntegrityError) and error.reason == pb.FAILED_HALFWAY:
            return await self.connection.run_in_own_transaction(statement)
        self._state.record_failure(sqltext.analyze(statement.sql).verb, failure)
        return error

    async def write_atomically(self, statements: Sequence[pb.Statement]) -> None:
        """Run statements in one transaction. If one fails, its error is the last result."""
        started_s = time.perf_counter()
        response = await self._execute(statements)
        if not response.HasField("error"):
            await self._add_write_results(response, started_s)
            return
        for _ in range(min(response.error.statement, len(statements) - 1)):
            # Rolled back, so the result reports no changes.
            await self._results.add_result(self._results.timing_fields(started_s))
        await self._results.add_error(response.error, self._results.timing_fields(started_s))

    async def _execute(
        self, statements: Sequence[pb.Statement], *, each: bool = False, results: int | None = None
    ) -> pb.ExecuteResponse:
        """Run write statements on the leader with one Execute call, and return its response.

        ``results`` is the number of entries that these statements have in the HTTP response's array
        of results. The default is one per statement. If the call times out, each of those entries
        says that the outcome is unknown.
        """
        if len(statements) == 1 and (local := self._run_if_local(statements[0])) is not None:
            return (
                pb.ExecuteResponse(results=[local]) if isinstance(local, pb.Result) else pb.ExecuteResponse(error=local)
            )
        state = self._state
        request = _request(statements, self._options, state.state, each=each)
        self._results.writes_in_flight = results or len(statements)
        waited_ms = 0
        while True:
            response: pb.ExecuteResponse = await self._call_creating_database(EXECUTE_PATH, request)
            waited_ms += state.state.busy_timeout_ms  # the share of one attempt
            if waited_ms >= state.busy_timeout_ms or response.error.code != SQLITE_BUSY:
                break
        self._results.writes_in_flight = 0
        if not response.HasField("error"):
            self._results.has_written = True
        elif response.error.code == SQLITE_BUSY:  # ends the request, or each later statement would wait too
            raise GrpcError(Code.UNAVAILABLE, LOCKED_MESSAGE)
        self._results.observe_version(response.version)
        if response.HasField("previous_version"):
            state.record_own_version_advance(response.previous_version, response.version)
        refused = {error.statement: error for error in response.refused}
        for number, result in enumerate(response.results):
            verb = sqltext.analyze(statements[number].sql).verb
            if number in refused:
                state.record_failure(verb, exceptions.from_statement_error(refused[number]))
            else:
                state.record_result(verb, result)
        return response

    async def _add_write_results(self, response: pb.ExecuteResponse, started_s: float) -> None:
        timing = self._results.timing_fields(started_s)
        refused = response.refused and {error.statement: error for error in response.refused}
        for number, result in enumerate(response.results):
            if refused and number in refused:
                await self._results.add_error(refused[number], timing)
            else:
                await self._add_write_result(result, timing)

    async def _add_write_result(self, result: pb.Result, timing: Mapping[str, float]) -> None:
        """Add the result of a statement that ran on the leader to the response."""
        if result.columns or result.packed_rows:
            writer = self._results.begin_rows(result.columns)
            for packed in result.packed_rows:
                await self._results.write_rows(writer, unpack_items(packed), len(packed))
            if result.rows:
                await self._results.write_rows(writer, map(decode_row, result.rows), result.ByteSize())
            await self._results.end_rows(writer, timing)
        else:
            fields: dict[str, Any] = {}
            if result.last_insert_rowid:
                fields["last_insert_id"] = result.last_insert_rowid
            if result.rows_affected:
                fields["rows_affected"] = result.rows_affected
            await self._results.add_result({**fields, **timing})

    async def run_reads_and_writes_atomically(self, statements: Sequence[pb.Statement]) -> None:
        """Run a mix of reads and writes in one transaction."""
        # A user without write permission may run these.
        if all(sqltext.analyze(statement.sql).is_query for statement in statements):
            await self.read_atomically(statements)
        else:
            await self.write_atomically(statements)

    async def run_reads_and_writes(self, statements: Sequence[pb.Statement]) -> None:
        """Run statements in order: reads on this member, and writes batched on the leader."""
        writes: list[pb.Statement] = []
        for at, statement in enumerate(statements):
            if at % STATEMENTS_PER_TIME_SLICE == 0:
                await asyncio.sleep(0)
            if sqltext.analyze(statement.sql).is_query:
                await self.write_each(writes)
                writes = []
                if await self.read_one(statement, may_write=not self._state.query_only):
                    continue
            writes.append(statement)
        await self.write_each(writes)

    # --- reading ----------------------------------------------------------------------------
    async def read_each(self, statements: Sequence[pb.Statement]) -> None:
        """Run read-only statements one after the other, each on its own snapshot."""
        for statement in statements:
            await self.read_one(statement)

    async def read_one(self, statement: pb.Statement, *, may_write: bool = False) -> bool:
        """Run a query and add its result.

        If the statement turns out to write and ``may_write`` is set, add nothing and return False,
        so that the caller can run it as a write.
        """
        started_s = time.perf_counter()
        if (local := self._run_if_local(statement)) is not None:
            await self.add_outcome(local, self._results.timing_fields(started_s))
            return True
        request = self._query(statement)
        response: pb.QueryResponse = await self._call_creating_database(READ_PATH, request)
        self._results.observe_version(response.version)
        if response.unfinished:
            rows = _RowStream(self._results)
            try:
                await self._run(SQL_GRPC_PREFIX + "Query", request, rows.write_chunk)
            except GrpcError as refused:
                if not rows.has_started:
                    raise
                rows.stream_error = f"the result is incomplete: {failure_reason(refused)}"
            if rows.error is None:
                await rows.end(self._results.timing_fields(started_s))
                return True
            error = rows.error
        elif response.HasField("error"):
            error = response.error
        else:
            await self._add_rows(response, started_s)
            return True
        return await self._add_read_error(error, started_s, may_write=may_write)

    async def _add_read_error(self, error: pb.StatementError, started_s: float, *, may_write: bool) -> bool:
        if error.code & 0xFF == SQLITE_READONLY and not self._state.query_only:
            if may_write:
                return False
            error.message = READ_ONLY_ENDPOINT_MESSAGE
        await self._results.add_error(error, self._results.timing_fields(started_s))
        return True

    async def read_atomically(self, statements: Sequence[pb.Statement]) -> None:
        """Run read-only statements on one snapshot of the database, and add their results."""
        started_s = time.perf_counter()
        for response in await self.query_on_one_snapshot(statements):
            await self.add_read_result(response, started_s)

    async def query_on_one_snapshot(
        self, statements: Iterable[pb.Statement], pragmas: pb.Connection | None = None
    ) -> list[pb.QueryResponse]:
        """Run queries on one snapshot, and return their responses. ``pragmas`` replaces the connection's state."""
        if self._options.database == KEYSPACE_DATABASE:  # each query sees its own revision
            raise GrpcError(Code.INVALID_ARGUMENT, NO_TRANSACTION_MESSAGE)
        # With `more`, Read waits for slow queries instead of returning early, so all queries go
        # there.
        request = self._query(pb.Statement(sql="SELECT 1"))
        request.more.extend(statements)
        if pragmas is not None:
            request.connection.CopyFrom(pragmas)
        first: pb.QueryResponse = await self._call_creating_database(READ_PATH, request)
        self._results.observe_version(first.version)
        return list(first.more)

    async def add_read_result(self, response: pb.QueryResponse, started_s: float) -> None:
        """Add the rows or the error of a query to the response."""
        if response.HasField("error"):
            await self._add_read_error(response.error, started_s, may_write=False)
        else:
            await self._add_rows(response, started_s)

    def _query(self, statement: pb.Statement) -> pb.QueryRequest:
        options = self._options
        return pb.QueryRequest(
            database=options.database,
            statement=statement,
            consistency=options.consistency,
            max_staleness_ms=options.max_staleness_ms,
            timeout_ms=options.db_timeout_ms,
            packs_rows=True,
            connection=self._state.state,
        )

    async def _add_rows(self, response: pb.QueryResponse, started_s: float) -> None:
        timing, packed = self._results.timing_fields(started_s), response.packed_rows
        writer = self._results.begin_rows(response.columns)
        await self._results.write_rows(writer, unpack_items(packed), len(packed))
        await self._results.end_rows(writer, timing)

    # --- databases --------------------------------------------------------------------------
    async def _call_creating_database(self, path: str, request: Any) -> Any:
        """Call the gRPC method at ``path``, creating the request's database if it is missing.

        The database is created only if the URL options allow that. The request is first tried on an
        empty scratch database. If it fails there, that error response is returned, and no database
        is created.
        """
        try:
            return await self._run(path, request)
        except GrpcError as refused:
            reraise_unless_can_create_database(refused, self._options)
        if (answer := await self._executor.run(try_request_on_empty_database, request)) is not None:
            return answer
        await create_database(self._run, self._options.database)
        return await self._run(path, request)


def reraise_unless_can_create_database(refused: GrpcError, options: UrlOptions) -> None:
    """Raise GrpcError unless a failed request may be retried after creating its database.

    That requires two things: the error ``refused`` says that the database does not exist, and the
    URL options allow creating it.
    """
    if not isinstance(refused.__cause__, DatabaseNotFound):
        raise refused
    if not options.may_create_database:
        raise GrpcError(refused.code, NO_DATABASE_MESSAGE) from refused.__cause__


async def create_database(run: InProcessRpcCaller, name: str) -> bool:
    """Create a database unless it exists; return whether this call created it. Raises GrpcError."""
    try:
        await run(SQL_GRPC_PREFIX + "CreateDatabase", pb.CreateDatabaseRequest(name=name))
    except GrpcError as refused:
        if isinstance(refused.__cause__, DatabaseExists):
            return False
        if refused.code is Code.PERMISSION_DENIED:
            raise GrpcError(refused.code, CREATE_DENIED_MESSAGE.format(name)) from refused.__cause__
        raise
    return True


def try_request_on_empty_database(
    request: pb.ExecuteRequest | pb.QueryRequest,
) -> pb.ExecuteResponse | pb.QueryResponse | None:
    """Try ``request`` on an empty scratch database.

    Return the error response if it fails there, and otherwise None.

    This function blocks, so call it in a worker thread.
    """
    statements: Sequence[pb.Statement]
    if isinstance(request, pb.QueryRequest):
        if request.more:  # each query gets its own result
            return None
        statements, reads = [request.statement], True
    else:
        statements, reads = request.statements, False
    deadline_s = time.perf_counter() + DRY_RUN_TIMEOUT_S
    refusal = dry_run_on_empty_database(
        ((statement.sql, values.decode_parameters(statement)) for statement in statements),
        lambda: time.perf_counter() > deadline_s,
        values.decode_connection_state(request.connection),
        read_only=reads,
    )
    if refusal is None:
        return None
    return (pb.QueryResponse if reads else pb.ExecuteResponse)(error=values.encode_error(refusal))


class _RowStream:
    """Streams the rows of one query into the HTTP response."""

    def __init__(self, results: ResultsWriter) -> None:
        self.error: pb.StatementError | None = None  # the query failed before any row
        self.stream_error = ""  # the query failed after some rows, which are now invalid
        self._results = results
        self._writer: RowsWriter | None = None

    @property
    def has_started(self) -> bool:
        """Whether the start of the result has been written."""
        return self._writer is not None

    async def write_chunk(self, chunk: pb.QueryResponse) -> None:
        """Write the rows of one chunk of the query's response."""
        if self._writer is None:
            if chunk.HasField("error"):
                self.error = chunk.error
                return
            self._results.observe_version(chunk.version)
            self._writer = self._results.begin_rows(chunk.columns)
        if packed := chunk.packed_rows:
            rows, size_bytes = unpack_items(packed), len(packed)
            del packed  # a copy, and the client may be slow
            await self._results.write_rows(self._writer, rows, size_bytes)
        if chunk.HasField("error"):
            self.stream_error = chunk.error.message

    async def end(self, fields: dict[str, Any]) -> None:
        """Close the result, adding ``fields`` and any error that interrupted the rows."""
        assert self._writer is not None
        broken = {"error": self.stream_error} if self.stream_error else {}
        await self._results.end_rows(self._writer, broken | fields)
