"""Execution of the SQL statements of an HTTP request, by in-process calls of the gRPC service
dqlite.v1.SQL.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from functools import partial
from itertools import groupby
from typing import Any, Final, cast

import orjson

from dqlite_py.errors import DatabaseExists, DatabaseNotFound
from dqlite_py.lib import sqltext
from dqlite_py.lib.http.grpc.service import GrpcError
from dqlite_py.lib.loop.executor import BoundedExecutor
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.sqlite.statement_errors import SQLITE_READONLY
from dqlite_py.server.api.error_codes import Code
from dqlite_py.server.api.sql_http.connection import Outcome, RequestConnection
from dqlite_py.server.api.sql_http.error_messages import failure_reason
from dqlite_py.server.api.sql_http.json_codec import RowsWriter
from dqlite_py.server.api.sql_http.options import UrlOptions
from dqlite_py.server.api.sql_http.response import BufferedResponse, ResultsWriter, counter_fields, unpack_items
from dqlite_py.server.api.transport import InProcessRpcCaller
from dqlite_py.sql.engine.dry_run import dry_run_on_empty_database
from dqlite_py.sql.service import values
from dqlite_py.sql.service.keyspace import KEYSPACE_DATABASE
from dqlite_py.sql.session.session import WHOLE_REQUEST_CODES
from dqlite_py.sql.session.values import decode_row

SQL_GRPC_PREFIX: Final = "/dqlite.v1.SQL/"
EXECUTE_PATH: Final = SQL_GRPC_PREFIX + "Execute"
READ_PATH: Final = SQL_GRPC_PREFIX + "Read"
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
    request = pb.ExecuteRequest(
        database=options.database,
        statements=statements,
        timeout_ms=options.db_timeout_ms,
        connection=options.connection,
    )
    outcome: pb.ExecuteResponse | GrpcError
    try:
        outcome = await run(EXECUTE_PATH, request)
    except GrpcError as refused:
        outcome = refused
    else:
        results = outcome.results
        if len(results) == 1 and not (result := results[0]).columns:
            await answer.send_whole_json_body(b'{"results":[%b]}\n' % orjson.dumps(counter_fields(result)))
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
        self._call_creating_database = partial(_call_creating_database, run, options, executor)
        self._options = options
        self._results = results
        self._stores_pragmas = stores_pragmas
        self.connection = RequestConnection(run, options, results, partial(self._call_creating_database, EXECUTE_PATH))
        self._state = self.connection.state

    def _run_if_local(self, statement: pb.Statement) -> pb.Result | pb.StatementError | None:
        """Run a statement if it needs no server, and otherwise return None."""
        return self.connection.run_if_local(sqltext.analyze(statement.sql)) if self._stores_pragmas else None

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
            outcomes = await self._commit(part, len(part), each=each and len(part) > 1)
            each = True
            if isinstance(outcomes, list):
                await self._add_outcomes(outcomes, started_s)
                at += len(outcomes)
                is_complete = len(outcomes) == len(part)
                batch_size = max(2 * len(part), batch_size, SMALL_BATCH_SIZE) if is_complete else SMALL_BATCH_SIZE
            elif outcomes.statement >= len(part) or outcomes.code in WHOLE_REQUEST_CODES:
                batch_size = len(part) // 2  # a smaller batch may succeed
            else:
                batch_size = outcomes.statement

    async def write_without_results(self, leading: Sequence[pb.Statement]) -> pb.StatementError | None:
        """Run the statements that precede the last one in a multi-statement SQL string.

        They add no results to the response, because a string reports only the result of its last
        statement. Returns the first error, or None. As in SQLite, the statements before the error
        stay committed.
        """
        at, batch_size = 0, len(leading)
        while at < len(leading):
            part = self._leading_batch(leading[at : at + (1 if self._state.state.foreign_keys else batch_size)])
            outcomes = await self._commit(part, 1)
            if not isinstance(outcomes, list):
                batch_size = min(outcomes.statement or len(part), len(part) // 2)
            elif isinstance(outcomes[0], pb.StatementError):
                return outcomes[0]
            else:
                at += len(outcomes)
        return None

    def _leading_batch(self, statements: Sequence[pb.Statement]) -> Sequence[pb.Statement]:
        """Return the longest prefix of ``statements`` that can be sent as one batch, and at least the first."""
        alone = (
            number
            for number, statement in enumerate(statements)
            if self._state.query_only or sqltext.analyze(statement.sql).first_word in UNBATCHABLE_KEYWORDS
        )
        return statements[: max(1, next(alone, len(statements)))]

    async def write_atomically(self, statements: Sequence[pb.Statement]) -> None:
        """Run statements in one transaction. If one fails, its error is the last result."""
        started_s = time.perf_counter()
        outcomes = await self._commit(statements, len(statements), is_atomic=True)
        if not isinstance(outcomes, list):  # the earlier statements are rolled back, so they report no changes
            outcomes = [*[pb.Result()] * min(outcomes.statement, len(statements) - 1), outcomes]
        await self._add_outcomes(outcomes, started_s)

    async def _commit(
        self, statements: Sequence[pb.Statement], result_count: int, *, each: bool = False, is_atomic: bool = False
    ) -> list[Outcome] | pb.StatementError:
        """Like ``RequestConnection.commit_batch``, but a single statement may need no server."""
        if len(statements) == 1 and (local := self._run_if_local(statements[0])) is not None:
            return [local]
        return await self.connection.commit_batch(statements, result_count, each=each, is_atomic=is_atomic)

    async def _add_outcomes(self, outcomes: Sequence[Outcome], started_s: float) -> None:
        timing = self._results.timing_fields(started_s)
        for has_only_counters, series in groupby(outcomes, _has_only_counters):
            if has_only_counters:
                await self._results.add_counters(cast("Iterator[pb.Result]", series), timing)
            else:
                for outcome in series:
                    await self.add_outcome(outcome, timing)

    async def _add_write_result(self, result: pb.Result, timing: Mapping[str, float]) -> None:
        """Add the result of a statement that ran on the leader to the response."""
        if result.columns:
            writer = self._results.begin_rows(result.columns)
            for packed in result.packed_rows:
                await self._results.write_rows(writer, unpack_items(packed), len(packed))
            if result.rows:
                await self._results.write_rows(writer, map(decode_row, result.rows), result.ByteSize())
            await self._results.end_rows(writer, timing)
        else:
            await self._results.add_result({**counter_fields(result), **timing})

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
        if first.HasField("error") and not first.more:  # the whole call failed, for example by a timeout
            return [first] * len(request.more)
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


def _has_only_counters(outcome: Outcome) -> bool:
    return isinstance(outcome, pb.Result) and not outcome.columns


async def _call_creating_database(
    run: InProcessRpcCaller, options: UrlOptions, executor: BoundedExecutor, path: str, request: Any
) -> Any:
    """Call the gRPC method at ``path`` within ``db_timeout``, creating the request's database if it is missing.

    The database is created only if the URL options allow that. The request is first tried on an
    empty scratch database. If it fails there, that error response is returned, and no database
    is created.
    """
    request.timeout_ms = options.db_timeout_ms
    try:
        return await run(path, request)
    except GrpcError as refused:
        reraise_unless_can_create_database(refused, options)
    if (answer := await executor.run(try_request_on_empty_database, request)) is not None:
        return answer
    await create_database(run, options.database)
    return await run(path, request)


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
