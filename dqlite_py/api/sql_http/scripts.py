"""Execution of scripts: HTTP requests that contain transaction control, or several statements in
one SQL string.

Statements outside a transaction run as in any other request. Each transaction runs in one streaming
Transact call. Its results are buffered until it has ended, so that the response never reports
success for a write that was lost.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from itertools import islice, takewhile
from typing import Final, NamedTuple

from dqlite_py import sqltext
from dqlite_py.api.sql_http import bidi_call, script_parser
from dqlite_py.api.sql_http.error_messages import NOT_RUN_PREFIX
from dqlite_py.api.sql_http.options import UrlOptions
from dqlite_py.api.sql_http.response import ResultsWriter
from dqlite_py.api.sql_http.script_parser import ScriptStep, TransactionNesting
from dqlite_py.api.sql_http.statements import (
    READ_ONLY_KEYWORDS,
    SQL_GRPC_PREFIX,
    HttpStatementRunner,
    InProcessRpcCaller,
    create_database,
    reraise_unless_can_create_database,
    try_request_on_empty_database,
)
from dqlite_py.http.grpc.service import Code, GrpcError
from dqlite_py.loop.executor import BoundedExecutor
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.sqlite.user.statements import (
    SQLITE_ABORT_ROLLBACK,
    SQLITE_BUSY,
    SQLITE_INTERRUPT,
    SQLITE_TOOBIG,
)

SingleStatementRunner = Callable[[HttpStatementRunner, Sequence[pb.Statement]], Awaitable[None]]

MAX_BATCH_STEPS: Final = 1000
MAX_BATCH_CHARACTERS: Final = 256 << 10
MAX_BUFFERED_RESULT_BYTES: Final = 32 << 20  # per transaction
SQLITE_CONSTRAINT: Final = 19
SQLITE_ABORT: Final = 4
LEFT_OPEN_MESSAGE: Final = (
    "the transaction was still open at the end of the request and was rolled back: send BEGIN and "
    "COMMIT in one request, or put `transaction` in its URL"
)
ROLLED_BACK_MESSAGE: Final = "rolled back, because the transaction failed: {0}"
URL_TRANSACTION_MESSAGE: Final = "{0}: remove {1} from the request, or `transaction` from its URL"
RESULTS_TOO_LARGE_MESSAGE: Final = (
    f"the results of the transaction exceed {MAX_BUFFERED_RESULT_BYTES >> 20} MiB: select fewer rows"
)
DB_TIMEOUT_MESSAGE: Final = "interrupted: the transaction took longer than db_timeout"


class StepQueue:
    """The statements (steps) of a request that have not run yet.

    A worker thread parses them on demand, one batch at a time.
    """

    def __init__(self, source: Iterator[ScriptStep], executor: BoundedExecutor) -> None:
        self._source = source
        self._executor = executor
        self.parsed: deque[ScriptStep] = deque()

    async def peek(self) -> ScriptStep | None:
        """Return the next SQL statement without removing it from the queue, or None at the end.

        Parses more of the request if necessary.
        """
        if not self.parsed:
            self.parsed.extend(await self._executor.run(self._parse_batch))
        return self.parsed[0] if self.parsed else None

    def peek_until_transaction_control(self) -> Iterator[ScriptStep]:
        """Yield the ordinary SQL statements at the head of the queue, without removing them.

        Stops before the first statement that is transaction control or is already known to be
        invalid.
        """
        return takewhile(lambda step: step.control is None and step.error is None, self.parsed)

    def peek_until_foreign_keys_pragma(self) -> Iterator[ScriptStep]:
        """Yield the ordinary SQL statements at the head of the queue, without removing them.

        Stops before the first statement that sets PRAGMA foreign_keys, is transaction control, or
        is already known to be invalid.
        """
        return takewhile(
            lambda step: not script_parser.sets_foreign_keys(step.sql),
            self.peek_until_transaction_control(),
        )

    def pop_statements(self, steps: Iterable[ScriptStep]) -> list[pb.Statement]:
        """Remove the given statements from the head of the queue, and return them as protobuf
        Statement messages.
        """
        return [self.parsed.popleft().to_statement() for _ in list(steps)]

    async def skip_rest_of_sql_string(self) -> None:
        """Discard the remaining statements of the current SQL string, which is one item of the
        request's array.
        """
        while await self.peek() is not None and not self.parsed.popleft().ends_string:
            pass

    def _parse_batch(self) -> list[ScriptStep]:
        batch, characters = [], 0
        for step in islice(self._source, MAX_BATCH_STEPS):
            batch.append(step)
            characters += len(step.sql)
            if characters > MAX_BATCH_CHARACTERS:
                break
        return batch


class _BufferedResult(NamedTuple):
    """The result or error of one SQL string, buffered until its transaction ends."""

    outcome: pb.Result | pb.StatementError
    timing: dict[str, float]


class _Aborted(Exception):
    """The transaction was rolled back, and no later statement of the request may run."""

    def __init__(self, error: pb.StatementError) -> None:
        super().__init__(error.message)
        self.error = error


class HttpScriptRunner:
    """Runs a script: an HTTP request that contains transaction control, or several statements in
    one SQL string.

    Every method may raise GrpcError. The caller reports it to the client with
    ``ResultsWriter.end_with_grpc_error``.
    """

    def __init__(
        self,
        run: InProcessRpcCaller,
        options: UrlOptions,
        results: ResultsWriter,
        executor: BoundedExecutor,
        source: Iterator[ScriptStep],
    ) -> None:
        self._run = run
        self._options = options
        self._results = results
        self._executor = executor
        self._statements = HttpStatementRunner(run, options, results, executor)
        self._steps = StepQueue(source, executor)
        self._buffered: list[_BufferedResult] = []
        self._buffered_bytes = 0
        self._batch_steps = MAX_BATCH_STEPS
        self._string_changes = 0  # rows changed by the latest write of the current string
        # The rest of db_timeout, for transactions.
        self._remaining_s = options.db_timeout_ms / 1000 or None
        self._started_s = time.perf_counter()  # when the latest call started

    # --- without `transaction` in the URL ---------------------------------------------------
    async def run(self, run_singles: SingleStatementRunner) -> None:
        """Run the script's statements like a SQLite connection in autocommit mode: each commits by
        itself unless the script has opened a transaction.
        """
        while (step := await self._steps.peek()) is not None:
            self._started_s = time.perf_counter()
            nesting, error = TransactionNesting(), step.error
            if step.control is not None:
                error = nesting.apply(step.control)
            if error is not None:
                await self._steps.skip_rest_of_sql_string()
                await self._results.add_error(error, self._timing())
                # The statements after a failed BEGIN were not meant to be committed on their own.
                if script_parser.begins_transaction(step.sql):
                    await self._fail_the_rest()
            elif nesting.is_open:
                await self._explicit_transaction()
            elif script_parser.sets_foreign_keys(step.sql):
                pragma = sqltext.analyze(step.sql).pragma
                self._statements.connection.foreign_keys = pragma is not None and pragma.is_on
                self._buffer_result(pb.Result())
                await self._flush_buffered()
            elif step.ends_string:
                singles = takewhile(lambda step: step.ends_string, self._steps.peek_until_foreign_keys_pragma())
                await run_singles(self._statements, self._steps.pop_statements(singles))
            else:
                leading = takewhile(lambda step: not step.ends_string, self._steps.peek_until_foreign_keys_pragma())
                error = await self._statements.write_without_results(self._steps.pop_statements(leading))
                if error is not None:
                    await self._steps.skip_rest_of_sql_string()
                    await self._results.add_error(error, self._timing())

    async def _explicit_transaction(self) -> None:
        """Run the script's next transaction, from its BEGIN or SAVEPOINT to its end, and add the
        results to the response.
        """
        try:
            await self._in_transaction(self._until_transaction_ends)
        except _Aborted as aborted:
            self._fail_buffered(ROLLED_BACK_MESSAGE.format(aborted.error.message))
            await self._flush_buffered()
            await self._steps.skip_rest_of_sql_string()
            await self._results.add_error(aborted.error, self._timing())
            await self._fail_the_rest()
        else:
            await self._flush_buffered()

    async def _fail_the_rest(self) -> None:
        not_run = script_parser.statement_error(f"{NOT_RUN_PREFIX}: an earlier transaction failed", SQLITE_ABORT)
        while await self._steps.peek() is not None:
            await self._steps.skip_rest_of_sql_string()
            await self._results.add_error(not_run)

    async def _until_transaction_ends(self, stream: bidi_call.InProcessBidiCall) -> None:
        nesting = TransactionNesting()
        while (step := await self._steps.peek()) is not None:
            control, error = step.control, step.error
            if control is not None:
                error = nesting.apply(control)
            if control is None and error is None:
                error, is_open = await self._execute(stream, self._steps.peek_until_transaction_control())
                if error is not None and not is_open:  # by OR ROLLBACK or RAISE(ROLLBACK)
                    self._void_buffered()
                    await self._buffer_error(error)
                    return
            elif control is not None and error is None:
                if not nesting.is_open:
                    if control.verb != "ROLLBACK":
                        await self._commit(stream, len(self._buffered) + 1)
                    self._buffer_result(pb.Result())
                    return
                if control.verb == "BEGIN":
                    self._buffer_result(pb.Result())
                elif (failure := (await self._execute(stream, [step]))[0]) is not None:
                    raise _Aborted(failure)  # the savepoints are no longer those in ``nesting``
            if error is not None:
                await self._buffer_error(error)
        self._fail_buffered(LEFT_OPEN_MESSAGE)

    # --- with `transaction` in the URL ------------------------------------------------------
    async def run_atomically(self, *, error_alone: bool = False) -> None:
        """Run all statements of the script in one transaction, stopping at the first error.

        That error is the last result in the response or, with ``error_alone``, the only one. The
        script must not begin or end transactions itself; ``adapt_to_transaction_option`` ensures that.
        """
        try:
            await self._in_transaction(self._run_until_error)
        except _Aborted as aborted:
            self._void_buffered()
            if error_alone:
                self._buffered.clear()
            elif await self._steps.peek() is None:  # the commit failed
                del self._buffered[-1:]
            self._buffered.append(_BufferedResult(aborted.error, self._timing()))
        await self._flush_buffered()

    async def _run_until_error(self, stream: bidi_call.InProcessBidiCall) -> None:
        while (step := await self._steps.peek()) is not None:
            error = step.error or (await self._execute(stream, self._steps.peek_until_transaction_control()))[0]
            if error is not None:
                raise _Aborted(error)
        await self._commit(stream, len(self._buffered))

    # --- one Transact call ------------------------------------------------------------------
    async def _in_transaction(self, body: Callable[[bidi_call.InProcessBidiCall], Awaitable[None]]) -> None:
        """Run ``body`` in a transaction, which is rolled back unless ``body`` commits it."""
        begin = pb.TransactRequest.Begin(
            database=self._options.database, connection=self._statements.connection, packs_rows=True
        )
        for may_create in (True, False):
            async with bidi_call.open_bidi_call(self._run, SQL_GRPC_PREFIX + "Transact") as stream:
                try:
                    response = await stream.exchange(pb.TransactRequest(begin=begin))
                except GrpcError as refused:
                    if not may_create:
                        raise
                    reraise_unless_can_create_database(refused, self._options)
                else:
                    _require_success(response)
                    await body(stream)
                    return
            await self._create_database()

    async def _create_database(self) -> None:
        """Create the database that the request addresses, which does not exist yet.

        The script's first statements are tried on an empty database beforehand. If one fails,
        nothing is created and _Aborted is raised.
        """
        await self._steps.peek()
        request = pb.ExecuteRequest()
        for step in self._steps.peek_until_transaction_control():
            control = sqltext.analyze(step.sql).control
            if control is not None and control.verb == "ROLLBACK TO":
                break
            request.statements.append(step.to_statement() if control is None else pb.Statement())
        refusal = await self._executor.run(try_request_on_empty_database, request)
        if refusal is not None:
            for _ in range(refusal.error.statement):
                self._buffer_result(pb.Result())
            raise _Aborted(refusal.error)
        await create_database(self._run, self._options.database)

    async def _execute(
        self, stream: bidi_call.InProcessBidiCall, steps: Iterable[ScriptStep]
    ) -> tuple[pb.StatementError | None, bool]:
        """Run the next batch of statements in the open transaction, and buffer the results of those
        that succeed.

        Returns a pair: the error of the statement that failed or None, and whether the transaction
        is still open. A failed statement stays at the head of the queue. Raises _Aborted if
        anything but a constraint violation ended the transaction.
        """
        # SQLite ignores PRAGMA foreign_keys inside a transaction, and migrations rely on that.
        statements = [
            pb.Statement() if script_parser.sets_foreign_keys(step.sql) else step.to_statement()
            for step in islice(steps, self._batch_steps)
        ]
        batch = pb.TransactRequest.Batch(statements=statements)
        response = await self._timed_exchange(stream, pb.TransactRequest(batch=batch))
        # The steps after an error are sent again, so batches shrink where errors are frequent.
        is_complete = len(response.results) == len(statements)
        self._batch_steps = min(2 * self._batch_steps, MAX_BATCH_STEPS) if is_complete else 1
        for statement, result in zip(statements, response.results, strict=False):
            self._statements.track_rowid_and_changes(statement, result)
            self._buffer_result(result)
        if not response.HasField("error"):
            return None, True
        if not response.open and response.error.code & 0xFF != SQLITE_CONSTRAINT:
            _require_success(response)
        return response.error, response.open

    async def _timed_exchange(
        self, stream: bidi_call.InProcessBidiCall, request: pb.TransactRequest
    ) -> pb.TransactResponse:
        self._started_s = time.perf_counter()
        try:
            async with asyncio.timeout(self._remaining_s):
                response: pb.TransactResponse = await stream.exchange(request)
        except TimeoutError:
            raise _Aborted(script_parser.statement_error(DB_TIMEOUT_MESSAGE, SQLITE_INTERRUPT)) from None
        if self._remaining_s is not None:
            self._remaining_s -= time.perf_counter() - self._started_s
        return response

    async def _commit(self, stream: bidi_call.InProcessBidiCall, results: int) -> None:
        """Commit the open transaction.

        ``results`` is the number of entries that this transaction has in the HTTP response's array
        of results. If the commit times out, each of those entries says that the outcome is unknown.
        """
        self._started_s = time.perf_counter()
        self._results.writes_in_flight = max(1, results)
        response = await stream.exchange(pb.TransactRequest(commit=pb.TransactRequest.Commit()))
        self._results.writes_in_flight = 0
        _require_success(response)
        self._results.has_written = True
        self._results.observe_version(response.version)

    # --- results that are buffered until their transaction ends -----------------------------------
    def _buffer_result(self, result: pb.Result) -> None:
        """Remove the statement that just succeeded from the queue, and buffer its result until the
        transaction ends.

        A SQL string with several statements reports only the result of its last one, so the other
        results are dropped.
        """
        step = self._steps.parsed[0]
        self._string_changes = result.rows_affected or self._string_changes
        if step.ends_string:
            if step.control is not None and step.control.verb == "COMMIT" and self._string_changes:
                result.rows_affected = self._string_changes  # of "BEGIN; INSERT ...; COMMIT"
                result.last_insert_rowid = self._statements.connection.last_insert_rowid
            self._string_changes = 0
            self._buffered_bytes += result.ByteSize()
            if self._buffered_bytes > MAX_BUFFERED_RESULT_BYTES and result.columns:
                raise _Aborted(script_parser.statement_error(RESULTS_TOO_LARGE_MESSAGE, SQLITE_TOOBIG))
            self._buffered.append(_BufferedResult(result, self._timing()))
        self._steps.parsed.popleft()

    async def _buffer_error(self, error: pb.StatementError) -> None:
        await self._steps.skip_rest_of_sql_string()
        self._string_changes = 0
        self._buffered.append(_BufferedResult(error, self._timing()))

    def _void_buffered(self) -> None:
        """Replace the buffered results of successful statements with empty results, because their
        transaction was rolled back.
        """
        self._replace_successes(pb.Result())

    def _fail_buffered(self, message: str) -> None:
        self._replace_successes(script_parser.statement_error(message, SQLITE_ABORT))

    def _replace_successes(self, outcome: pb.Result | pb.StatementError) -> None:
        self._buffered = [
            buffered._replace(outcome=outcome) if isinstance(buffered.outcome, pb.Result) else buffered
            for buffered in self._buffered
        ]

    async def _flush_buffered(self) -> None:
        buffered, self._buffered = self._buffered, []
        self._buffered_bytes = self._string_changes = 0
        for outcome, timing in buffered:
            if isinstance(outcome, pb.Result):
                await self._statements.add_write_result(outcome, timing)
            else:
                await self._results.add_error(outcome, timing)

    def _timing(self) -> dict[str, float]:
        return self._results.timing_fields(self._started_s)


def _require_success(response: pb.TransactResponse) -> None:
    """Raise if a response reports that the transaction failed.

    The exception is GrpcError (UNAVAILABLE) if sending the request again may succeed, and otherwise
    _Aborted.
    """
    # The same request may succeed if it is sent again.
    if response.error.code in {SQLITE_ABORT_ROLLBACK, SQLITE_BUSY}:
        raise GrpcError(Code.UNAVAILABLE, response.error.message)
    if response.HasField("error"):
        raise _Aborted(response.error)


def adapt_to_transaction_option(steps: Iterable[ScriptStep]) -> Iterator[ScriptStep]:
    """Adapt a script's statements to the URL option `transaction`, which wraps the whole request in
    one transaction.

    BEGIN, COMMIT and ROLLBACK become errors. Savepoint statements run as ordinary statements.
    """
    for step in steps:
        verb = None if step.control is None else step.control.verb
        if verb in {"BEGIN", "COMMIT", "ROLLBACK"}:
            reason = script_parser.NESTED_BEGIN_MESSAGE if verb == "BEGIN" else "cannot end the transaction early"
            error = script_parser.statement_error(URL_TRANSACTION_MESSAGE.format(reason, verb))
            yield ScriptStep(step.sql, step.ends_string, error=error)
        else:
            yield step._replace(control=None)


def is_read_only_script(steps: Iterable[ScriptStep], is_atomic: bool) -> bool:
    """Return whether all statements of a script are read-only.

    Transaction control such as BEGIN counts as read-only, unless ``is_atomic`` says that the URL
    option `transaction` already wraps the request in a transaction.
    """
    return all(
        not is_atomic if step.control else sqltext.analyze(step.sql).first_word in READ_ONLY_KEYWORDS for step in steps
    )


async def run_read_only_script(
    statements: HttpStatementRunner, results: ResultsWriter, steps: Sequence[ScriptStep]
) -> None:
    """Run all queries of a read-only script on one snapshot of the database, and write their
    results.

    BEGIN and COMMIT are only checked for correct nesting, because the snapshot already provides the
    isolation.
    """
    started_s, nesting = time.perf_counter(), TransactionNesting()
    queries = (step.to_statement() for step in steps if step.control is None)
    responses = iter(await statements.query_on_one_snapshot(queries))
    failure: pb.StatementError | None = None  # of the current string
    for number, step in enumerate(steps, 1):
        response = next(responses) if step.control is None else None
        if failure is None:
            failure = step.error if step.control is None else nesting.apply(step.control)
        if failure is None and response is not None and response.HasField("error"):
            failure = response.error
        if failure is None and number == len(steps) and nesting.is_open:
            failure = script_parser.statement_error(LEFT_OPEN_MESSAGE, SQLITE_ABORT)
        if not step.ends_string:
            continue
        if failure is not None:
            response, failure = pb.QueryResponse(error=failure), None
        if response is None:
            await results.add_result(results.timing_fields(started_s))
        else:
            await statements.add_read_result(response, started_s)
