"""Execution of scripts: HTTP requests that contain transaction control, or several statements in
one SQL string.

Statements outside a transaction run as in any other request. Each transaction runs on the
request's session. Its results are buffered until it has ended, so that the response never reports
success for a write that was lost.
"""

from __future__ import annotations

import asyncio
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Iterator, Sequence
from itertools import compress, islice, takewhile
from typing import Final, NamedTuple

from dqlite_py.lib import sqltext
from dqlite_py.lib.http.grpc.service import GrpcError
from dqlite_py.lib.loop.executor import BoundedExecutor
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.sqlite.statement_errors import SQLITE_ABORT
from dqlite_py.server.api.sql_http import script_parser
from dqlite_py.server.api.sql_http.connection import RequestConnection, check_control, new_offline_session
from dqlite_py.server.api.sql_http.error_messages import NOT_RUN_PREFIX
from dqlite_py.server.api.sql_http.options import UrlOptions
from dqlite_py.server.api.sql_http.response import ResultsWriter
from dqlite_py.server.api.sql_http.script_parser import ScriptStep
from dqlite_py.server.api.sql_http.statements import (
    STATEMENTS_PER_TIME_SLICE,
    HttpStatementRunner,
    create_database,
    reraise_unless_can_create_database,
    try_request_on_empty_database,
)
from dqlite_py.server.api.transport import InProcessRpcCaller
from dqlite_py.sql.session.session_state import SessionState
from dqlite_py.sql.session.states import State

SingleStatementRunner = Callable[[HttpStatementRunner, Sequence[pb.Statement]], Awaitable[None]]
_Outcome = pb.QueryResponse | pb.Result | pb.StatementError

MAX_BATCH_STEPS: Final = 1000
MAX_BATCH_CHARACTERS: Final = 256 << 10
LEFT_OPEN_MESSAGE: Final = (
    "the transaction was still open at the end of the request and was rolled back: send BEGIN and "
    "COMMIT in one request, or put `transaction` in its URL"
)
ROLLED_BACK_MESSAGE: Final = "rolled back, because the transaction failed: {0}"
URL_TRANSACTION_MESSAGE: Final = "{0}: remove {1} from the request, or `transaction` from its URL"
LATE_PRAGMA_MESSAGE: Final = (
    "this query may depend on a pragma that the read-only script has changed: move that pragma to the start"
)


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
            characters += len(step.sql) + step.parameter_bytes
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
        self._connection = self._statements.connection
        self._steps = StepQueue(source, executor)
        self._buffered: list[_BufferedResult] = []
        self._batch_steps = MAX_BATCH_STEPS
        self._string_changes = 0  # rows changed by the latest write of the current string
        self._started_s = time.perf_counter()  # when the latest call started

    # --- without `transaction` in the URL ---------------------------------------------------
    async def run(self, run_singles: SingleStatementRunner) -> None:
        """Run the script's statements like a SQLite connection in autocommit mode: each commits by
        itself unless the script has opened a transaction.
        """
        while (step := await self._steps.peek()) is not None:
            self._started_s = time.perf_counter()
            if step.error is None and script_parser.begins_transaction(step.sql):
                await self._explicit_transaction(step.sql)
            elif step.error is not None or step.control is not None:
                error = step.error or await self._connection.run_control(step.sql)
                assert error is not None, "no transaction is open that the statement could end"
                await self._steps.skip_rest_of_sql_string()
                await self._results.add_error(error, self._timing())
                # The statements after a failed BEGIN were not meant to be committed on their own.
                if script_parser.begins_transaction(step.sql):
                    await self._fail_the_rest()
            elif step.ends_string:
                singles = takewhile(lambda step: step.ends_string, self._steps.peek_until_transaction_control())
                await run_singles(self._statements, self._steps.pop_statements(singles))
            else:
                leading = takewhile(lambda step: not step.ends_string, self._steps.peek_until_transaction_control())
                error = await self._statements.write_without_results(self._steps.pop_statements(leading))
                if error is not None:
                    await self._steps.skip_rest_of_sql_string()
                    await self._results.add_error(error, self._timing())

    async def _explicit_transaction(self, begin: str) -> None:
        """Run the script's next transaction, from its BEGIN or SAVEPOINT to its end, and add the
        results to the response.
        """
        try:
            await self._in_transaction(begin, self._until_transaction_ends)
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

    async def _until_transaction_ends(self) -> None:
        session = self._connection.session
        self._buffer_result(pb.Result())  # of the statement that has begun the transaction
        while session.in_transaction and (step := await self._steps.peek()) is not None:
            if (error := step.error) is not None:
                pass
            elif step.control is None:
                error = await self._execute()
            elif (error := await self._run_control(step.sql, len(self._buffered) + 1)) is None:
                self._buffer_result(pb.Result())
            if error is not None:
                # After OR ROLLBACK or RAISE(ROLLBACK), the earlier results stay SQLite's, as after ROLLBACK.
                if not (session.state is State.IDLE or session.has_usable_transaction):
                    raise _Aborted(error)
                await self._buffer_error(error)
        if session.in_transaction:
            self._fail_buffered(LEFT_OPEN_MESSAGE)

    # --- with `transaction` in the URL ------------------------------------------------------
    async def run_atomically(self, *, error_alone: bool = False) -> None:
        """Run all statements of the script in one transaction, stopping at the first error.

        That error is the last result in the response or, with ``error_alone``, the only one. The
        script must not begin or end transactions itself; ``adapt_to_transaction_option`` ensures that.
        """
        try:
            await self._in_transaction("BEGIN", self._run_until_error)
        except _Aborted as aborted:
            self._replace_successes(pb.Result())
            if error_alone:
                self._buffered.clear()
            elif await self._steps.peek() is None:  # the commit failed
                del self._buffered[-1:]
            self._buffered.append(_BufferedResult(aborted.error, self._timing()))
        await self._flush_buffered()

    async def _run_until_error(self) -> None:
        while (step := await self._steps.peek()) is not None:
            _require_success(step.error or await self._execute())
        _require_success(await self._run_control("COMMIT", len(self._buffered)))

    # --- one transaction --------------------------------------------------------------------
    async def _in_transaction(self, begin: str, body: Callable[[], Awaitable[None]]) -> None:
        """Begin a transaction with the statement ``begin`` and run ``body``. Roll back unless that commits."""
        try:
            try:
                error = await self._run_control(begin)
            except GrpcError as refused:
                reraise_unless_can_create_database(refused, self._options)
                await self._create_database()
                error = await self._run_control(begin)
            _require_success(error)
            await body()
        finally:
            await self._connection.end_transaction()

    def _run_control(self, sql: str, result_count: int = 1) -> Awaitable[pb.StatementError | None]:
        self._started_s = time.perf_counter()
        return self._connection.run_control(sql, result_count)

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
            is_skipped = control is not None or _is_stored_pragma(self._connection, step)
            request.statements.append(pb.Statement() if is_skipped else step.to_statement())
        refusal = await self._executor.run(try_request_on_empty_database, request)
        if refusal is not None:
            for _ in range(refusal.error.statement):
                self._buffer_result(pb.Result())
            raise _Aborted(refusal.error)
        await create_database(self._run, self._options.database)

    async def _execute(self) -> pb.StatementError | None:
        """Run the next batch of statements in the open transaction, and buffer the results of those that succeed.

        Returns the error of the statement that failed, which stays at the head of the queue.
        """
        connection, self._started_s = self._connection, time.perf_counter()
        steps = islice(self._steps.peek_until_transaction_control(), self._batch_steps)
        remote = takewhile(lambda step: not connection.is_local(sqltext.analyze(step.sql)), steps)
        statements = [step.to_statement() for step in remote]
        if not statements:
            outcome = connection.run_local(sqltext.analyze(self._steps.parsed[0].sql), in_transaction=True)
            if isinstance(outcome, pb.StatementError):
                return outcome
            self._buffer_result(outcome)
            return None
        results: list[pb.Result] = []
        held_bytes, buffered_count = self._results.unsent_results.held_bytes, len(self._buffered)
        error = await connection.run_batch(statements, results)
        # The steps after an error are sent again, so batches shrink where errors are frequent.
        self._batch_steps = min(2 * self._batch_steps, MAX_BATCH_STEPS) if len(results) == len(statements) else 1
        for result in results:
            self._buffer_result(result)
        if error is None and len(self._buffered) == buffered_count:  # one result would retain its whole response
            self._results.unsent_results.release(held_bytes)
        return error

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
                result.last_insert_rowid = self._connection.state.state.last_insert_rowid
            self._string_changes = 0
            self._buffered.append(_BufferedResult(result, self._timing()))
        self._steps.parsed.popleft()

    async def _buffer_error(self, error: pb.StatementError) -> None:
        await self._steps.skip_rest_of_sql_string()
        self._string_changes = 0
        self._buffered.append(_BufferedResult(error, self._timing()))

    def _fail_buffered(self, message: str) -> None:
        self._replace_successes(script_parser.statement_error(message, SQLITE_ABORT))

    def _replace_successes(self, outcome: pb.Result | pb.StatementError) -> None:
        """Replace the buffered results of successful statements, because their transaction was rolled back."""
        for at, buffered in enumerate(self._buffered):
            if isinstance(buffered.outcome, pb.Result):
                self._buffered[at] = buffered._replace(outcome=outcome)

    async def _flush_buffered(self) -> None:
        buffered, self._buffered = self._buffered, []
        self._string_changes = 0
        for outcome, timing in buffered:
            await self._statements.add_outcome(outcome, timing)

    def _timing(self) -> dict[str, float]:
        return self._results.timing_fields(self._started_s)


def _require_success(error: pb.StatementError | None) -> None:
    if error is not None:
        raise _Aborted(error)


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
    """Return whether all statements of a script are plain queries.

    Others, such as those with WITH, may rely on the larger limit for results that a transaction has.

    Transaction control such as BEGIN counts as read-only, unless ``is_atomic`` says that the URL
    option `transaction` already wraps the request in a transaction.
    """
    return all(
        not is_atomic if step.control else sqltext.analyze(step.sql).first_word in sqltext.READ_VERBS for step in steps
    )


async def run_read_only_script(
    statements: HttpStatementRunner, results: ResultsWriter, steps: Sequence[ScriptStep], *, is_atomic: bool
) -> None:
    """Run all queries of a read-only script on one snapshot of the database, and write their results.

    BEGIN and COMMIT are only checked for correct nesting, because the snapshot already provides the
    isolation. ``is_atomic`` says that the URL has the option `transaction`.
    """
    started_s, connection, session = time.perf_counter(), statements.connection, new_offline_session()
    # All queries share one call, which has the pragmas that the script sets at its start.
    pragmas = _state_after_leading_pragmas(connection, steps, is_atomic=is_atomic)
    is_query = [not (step.control or step.error or _is_stored_pragma(connection, step)) for step in steps]
    queries = (step.to_statement() for step in compress(steps, is_query))
    responses = iter(await statements.query_on_one_snapshot(queries, pragmas))
    failure: pb.StatementError | None = None  # of the current string
    for number, step in enumerate(steps):
        if number % STATEMENTS_PER_TIME_SLICE == 0:
            await asyncio.sleep(0)
        analysis = sqltext.analyze(step.sql)
        outcome: _Outcome = next(responses) if is_query[number] else pb.Result()
        if failure is not None or step.error is not None:
            failure = failure or step.error
        elif step.control is not None:
            failure = check_control(session, step.sql)
        elif _is_stored_pragma(connection, step):
            outcome = connection.run_local(analysis, in_transaction=is_atomic or session.in_transaction)
        elif analysis.mentions_pragma and connection.state.state != pragmas:
            failure = script_parser.statement_error(LATE_PRAGMA_MESSAGE)
        elif isinstance(outcome, pb.QueryResponse) and outcome.HasField("error"):
            failure = outcome.error
        if failure is None and number == len(steps) - 1 and session.in_transaction:
            failure = script_parser.statement_error(LEFT_OPEN_MESSAGE, SQLITE_ABORT)
        if not step.ends_string:
            continue
        if failure is not None:
            outcome, failure = pb.QueryResponse(error=failure), None
        if isinstance(outcome, pb.QueryResponse):
            await statements.add_read_result(outcome, started_s)
        else:
            await statements.add_outcome(outcome, results.timing_fields(started_s))


def _is_stored_pragma(connection: RequestConnection, step: ScriptStep) -> bool:
    pragma = sqltext.analyze(step.sql).pragma
    return pragma is not None and connection.state.stores(pragma)


def _state_after_leading_pragmas(
    connection: RequestConnection, steps: Sequence[ScriptStep], *, is_atomic: bool
) -> pb.Connection:
    """Return the state that the pragmas at the start of a script will set, without changing the connection."""
    state = SessionState(None, connection.state.busy_timeout_ms / 1000)
    state.state.CopyFrom(connection.state.state)
    for step in steps:
        if (pragma := sqltext.analyze(step.sql).pragma) is None or not state.stores(pragma):
            break
        state.run_pragma(pragma, in_transaction=is_atomic)
    return state.state
