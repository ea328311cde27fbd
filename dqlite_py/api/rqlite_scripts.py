"""Execution of scripts: requests with transaction control or with multi-statement strings.

Outside a transaction, statements use the same calls as in any other request. A transaction is one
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
from dqlite_py.api import rqlite_stream
from dqlite_py.api.rqlite_answer import NOT_RUN, Results
from dqlite_py.api.rqlite_options import Options
from dqlite_py.api.rqlite_statements import (
    ONLY_READ,
    SQL,
    Run,
    Statements,
    create_database,
    in_vain,
    require_creatable,
)
from dqlite_py.api.rqlite_steps import (
    BEGINS,
    NESTED_BEGIN,
    SETS_FOREIGN_KEYS,
    Nesting,
    Step,
    statement_error,
)
from dqlite_py.http.grpc.service import Code, Refused
from dqlite_py.loop.aside import Aside
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.sqlite.statements import ENDED, INTERRUPTED, MISUSE, TOO_LARGE
from dqlite_py.transaction_control import control_of

RunSingles = Callable[[Statements, Sequence[pb.Statement]], Awaitable[None]]

BATCH_STEPS: Final = 1000
BATCH_CHARACTERS: Final = 256 << 10
HELD_BYTES_MAX: Final = 32 << 20  # per transaction
CONSTRAINT: Final = 19
ABORT: Final = 4
LEFT_OPEN: Final = (
    "the transaction was still open at the end of the request and was rolled back: send BEGIN and "
    "COMMIT in one request, or put `transaction` in its URL"
)
ROLLED_BACK: Final = "rolled back, because the transaction failed: {0}"
IN_URL_TRANSACTION: Final = "{0}: remove {1} from the request, or `transaction` from its URL"
RESULTS_TOO_LARGE: Final = (
    f"the results of the transaction exceed {HELD_BYTES_MAX >> 20} MiB: ask for fewer rows"
)
TOOK_TOO_LONG: Final = "interrupted: the transaction took longer than db_timeout"
CANNOT_QUALIFY: Final = (
    "the leader runs an older version without qualify_columns: upgrade it, or remove the option"
)
# The error with which a leader of an earlier release rejects a batch.
_UNKNOWN_REQUEST: Final = "a transaction begins once, and a request says what it wants"


class Steps:
    """The remaining steps of a request. A worker thread parses them, one batch at a time."""

    def __init__(self, source: Iterator[Step], aside: Aside) -> None:
        self._source = source
        self._aside = aside
        self.ready: deque[Step] = deque()

    async def peek(self) -> Step | None:
        """Return the next step without removing it, parsing more if necessary; None at the end."""
        if not self.ready:
            self.ready.extend(await self._aside.run(self._parse_batch))
        return self.ready[0] if self.ready else None

    def ordinary(self) -> Iterator[Step]:
        """Yield the parsed steps up to the first that has an error or is transaction control."""
        return takewhile(lambda step: step.control is None and step.error is None, self.ready)

    def between_settings(self) -> Iterator[Step]:
        """Like ``leading_plain_steps``, but also stop at PRAGMA foreign_keys."""
        return takewhile(lambda step: not SETS_FOREIGN_KEYS.match(step.sql), self.ordinary())

    def take(self, steps: Iterable[Step]) -> list[pb.Statement]:
        """Remove the given leading steps from the queue, and return them as Statement messages."""
        return [self.ready.popleft().statement() for _ in list(steps)]

    async def skip_string(self) -> None:
        """Drop the remaining steps of the current SQL string."""
        while await self.peek() is not None and not self.ready.popleft().is_last:
            pass

    def _parse_batch(self) -> list[Step]:
        batch, characters = [], 0
        for step in islice(self._source, BATCH_STEPS):
            batch.append(step)
            characters += len(step.sql)
            if characters > BATCH_CHARACTERS:
                break
        return batch


class _Held(NamedTuple):
    """The result or error of one SQL string, buffered until its transaction ends."""

    outcome: pb.Result | pb.StatementError
    timed: dict[str, float]


class _Aborted(Exception):
    """The transaction was rolled back, and no later statement of the request may run."""

    def __init__(self, error: pb.StatementError) -> None:
        super().__init__(error.message)
        self.error = error


class Script:
    """Runs the steps of one script.

    Every method may raise Refused; see ``ResultsWriter.end_with_refusal``.
    """

    def __init__(
        self, run: Run, options: Options, results: Results, aside: Aside, source: Iterator[Step]
    ) -> None:
        self._run = run
        self._options = options
        self._results = results
        self._aside = aside
        self._statements = Statements(run, options, results, aside)
        self._steps = Steps(source, aside)
        self._held: list[_Held] = []
        self._held_bytes = 0
        self._batch_steps = BATCH_STEPS
        self._string_changes = 0  # rows changed by the latest write of the current string
        self._sends_batches = True  # an older leader takes one statement at a time
        self._left_s = options.work_ms / 1000 or None  # the rest of db_timeout, for transactions
        self._began_s = time.perf_counter()  # when the latest call started

    # --- without `transaction` in the URL ---------------------------------------------------
    async def run(self, run_singles: RunSingles) -> None:
        """Run the steps as a SQLite connection in autocommit mode does."""
        while (step := await self._steps.peek()) is not None:
            self._began_s = time.perf_counter()
            nesting, error = Nesting(), step.error
            if step.control is not None:
                error = nesting.apply(step.control)
            if error is not None:
                await self._steps.skip_string()
                await self._results.fail(error, self._timed())
                if BEGINS.match(step.sql):  # what follows was not meant to be committed on its own
                    await self._fail_the_rest()
            elif nesting.is_open:
                await self._explicit_transaction()
            elif SETS_FOREIGN_KEYS.match(step.sql):
                _, value = sqltext.parted(step.sql)
                self._statements.connection.foreign_keys = sqltext.is_on(value or "")
                self._hold(pb.Result())
                await self._report_held()
            elif step.is_last:
                singles = takewhile(lambda step: step.is_last, self._steps.between_settings())
                await run_singles(self._statements, self._steps.take(singles))
            else:
                leading = takewhile(lambda step: not step.is_last, self._steps.between_settings())
                error = await self._statements.write_leading(self._steps.take(leading))
                if error is not None:
                    await self._steps.skip_string()
                    await self._results.fail(error, self._timed())

    async def _explicit_transaction(self) -> None:
        """Run the transaction that the next step begins, and report its results."""
        try:
            await self._in_transaction(self._until_transaction_ends)
        except _Aborted as aborted:
            self._fail_held(ROLLED_BACK.format(aborted.error.message))
            await self._report_held()
            await self._steps.skip_string()
            await self._results.fail(aborted.error, self._timed())
            await self._fail_the_rest()
        else:
            await self._report_held()

    async def _fail_the_rest(self) -> None:
        not_run = statement_error(f"{NOT_RUN}: an earlier transaction failed", ABORT)
        while await self._steps.peek() is not None:
            await self._steps.skip_string()
            await self._results.fail(not_run)

    async def _until_transaction_ends(self, stream: rqlite_stream.Stream) -> None:
        nesting = Nesting()
        while (step := await self._steps.peek()) is not None:
            control, error = step.control, step.error
            if control is not None:
                error = nesting.apply(control)
            if control is None and error is None:
                error, is_open = await self._execute(stream, self._steps.ordinary())
                if error is not None and not is_open:  # by OR ROLLBACK or RAISE(ROLLBACK)
                    self._void_held()
                    await self._hold_error(error)
                    return
            elif control is not None and error is None:
                if not nesting.is_open:
                    if control.verb != "ROLLBACK":
                        await self._commit(stream, len(self._held) + 1)
                    self._hold(pb.Result())
                    return
                if control.verb == "BEGIN":
                    self._hold(pb.Result())
                elif (failure := (await self._execute(stream, [step]))[0]) is not None:
                    raise _Aborted(failure)  # the savepoints are no longer those in ``nesting``
            if error is not None:
                await self._hold_error(error)
        self._fail_held(LEFT_OPEN)

    # --- with `transaction` in the URL ------------------------------------------------------
    async def run_atomically(self, *, error_alone: bool = False) -> None:
        """Run all steps in one transaction. The results end with the first error.

        With ``error_alone``, the error is the only result of a failed transaction. The steps must
        have no ``control``; see ``adapt_to_url_transaction``.
        """
        try:
            await self._in_transaction(self._until_error)
        except _Aborted as aborted:
            self._void_held()
            if error_alone:
                self._held.clear()
            elif await self._steps.peek() is None:  # the commit failed
                del self._held[-1:]
            self._held.append(_Held(aborted.error, self._timed()))
        await self._report_held()

    async def _until_error(self, stream: rqlite_stream.Stream) -> None:
        while (step := await self._steps.peek()) is not None:
            error = step.error or (await self._execute(stream, self._steps.ordinary()))[0]
            if error is not None:
                raise _Aborted(error)
        await self._commit(stream, len(self._held))

    # --- one Transact call ------------------------------------------------------------------
    async def _in_transaction(
        self, body: Callable[[rqlite_stream.Stream], Awaitable[None]]
    ) -> None:
        """Run ``body`` in a transaction, which is rolled back unless ``body`` commits it."""
        begin = pb.TransactRequest.Begin(
            database=self._options.database, connection=self._statements.connection, packs_rows=True
        )
        for may_create in (True, False):
            async with rqlite_stream.opened(self._run, SQL + "Transact") as stream:
                try:
                    response = await stream.exchange(pb.TransactRequest(begin=begin))
                except Refused as refused:
                    if not may_create:
                        raise
                    require_creatable(refused, self._options)
                else:
                    _require_success(response)
                    await body(stream)
                    return
            await self._create_database()

    async def _create_database(self) -> None:
        """Create the missing database, unless the first steps would fail on an empty database."""
        await self._steps.peek()
        request = pb.ExecuteRequest()
        for step in self._steps.ordinary():
            control = control_of(step.sql)
            if control is not None and control.verb == "ROLLBACK TO":
                break
            request.statements.append(step.statement() if control is None else pb.Statement())
        refusal = await self._aside.run(in_vain, request)
        if refusal is not None:
            for _ in range(refusal.error.statement):
                self._hold(pb.Result())
            raise _Aborted(refusal.error)
        await create_database(self._run, self._options.database)

    async def _execute(
        self, stream: rqlite_stream.Stream, steps: Iterable[Step]
    ) -> tuple[pb.StatementError | None, bool]:
        """Run a batch of the next steps, and buffer the results of those that succeed.

        Returns the error of the step that failed, if any, and whether the transaction is still
        open. A failed step stays at the head of the queue. Raises _Aborted if anything but a
        constraint violation ended the transaction.
        """
        # SQLite ignores PRAGMA foreign_keys inside a transaction, and migrations rely on that.
        statements = [
            pb.Statement() if SETS_FOREIGN_KEYS.match(step.sql) else step.statement()
            for step in islice(steps, self._batch_steps if self._sends_batches else 1)
        ]
        response = await self._send(stream, statements)
        # The steps after an error are sent again, so batches shrink where errors are frequent.
        is_complete = len(response.results) == len(statements)
        self._batch_steps = min(2 * self._batch_steps, BATCH_STEPS) if is_complete else 1
        for statement, result in zip(statements, response.results, strict=False):
            self._statements.count(statement, result)
            self._hold(result)
        if not response.HasField("error"):
            return None, True
        if not response.open and response.error.code & 0xFF != CONSTRAINT:
            _require_success(response)
        return response.error, response.open

    async def _send(
        self, stream: rqlite_stream.Stream, statements: list[pb.Statement]
    ) -> pb.TransactResponse:
        """Send a batch. An older leader runs only its first statement."""
        if self._sends_batches:
            batch = pb.TransactRequest.Batch(statements=statements)
            response = await self._timed_exchange(stream, pb.TransactRequest(batch=batch))
            if response.results or response.error.message != _UNKNOWN_REQUEST:
                return response
            if self._options.has("qualify_columns"):
                raise _Aborted(statement_error(CANNOT_QUALIFY, MISUSE))
            self._sends_batches = False
        response = await self._timed_exchange(stream, pb.TransactRequest(execute=statements[0]))
        if not response.HasField("error"):
            response.results.append(response.result)
        return response

    async def _timed_exchange(
        self, stream: rqlite_stream.Stream, request: pb.TransactRequest
    ) -> pb.TransactResponse:
        self._began_s = time.perf_counter()
        try:
            async with asyncio.timeout(self._left_s):
                response: pb.TransactResponse = await stream.exchange(request)
        except TimeoutError:
            raise _Aborted(statement_error(TOOK_TOO_LONG, INTERRUPTED)) from None
        if self._left_s is not None:
            self._left_s -= time.perf_counter() - self._began_s
        return response

    async def _commit(self, stream: rqlite_stream.Stream, results: int) -> None:
        """Commit; ``results`` is how many results of the response depend on the outcome."""
        self._began_s = time.perf_counter()
        self._results.writing = max(1, results)
        response = await stream.exchange(pb.TransactRequest(commit=pb.TransactRequest.Commit()))
        self._results.writing = 0
        _require_success(response)
        self._results.wrote = True
        self._results.saw(response.version)

    # --- results that are buffered until their transaction ends -----------------------------------
    def _hold(self, result: pb.Result) -> None:
        """Remove the step that just succeeded, and buffer its result if it ends a SQL string."""
        step = self._steps.ready[0]
        self._string_changes = result.rows_affected or self._string_changes
        if step.is_last:
            if step.control is not None and step.control.verb == "COMMIT" and self._string_changes:
                result.rows_affected = self._string_changes  # of "BEGIN; INSERT ...; COMMIT"
                result.last_insert_rowid = self._statements.connection.last_insert_rowid
            self._string_changes = 0
            self._held_bytes += result.ByteSize()
            if self._held_bytes > HELD_BYTES_MAX and result.columns:
                raise _Aborted(statement_error(RESULTS_TOO_LARGE, TOO_LARGE))
            self._held.append(_Held(result, self._timed()))
        self._steps.ready.popleft()

    async def _hold_error(self, error: pb.StatementError) -> None:
        await self._steps.skip_string()
        self._string_changes = 0
        self._held.append(_Held(error, self._timed()))

    def _void_held(self) -> None:
        """Empty the buffered results of a failed transaction, since it changed nothing."""
        self._replace_successes(pb.Result())

    def _fail_held(self, message: str) -> None:
        self._replace_successes(statement_error(message, ABORT))

    def _replace_successes(self, outcome: pb.Result | pb.StatementError) -> None:
        self._held = [
            held._replace(outcome=outcome) if isinstance(held.outcome, pb.Result) else held
            for held in self._held
        ]

    async def _report_held(self) -> None:
        held, self._held = self._held, []
        self._held_bytes = self._string_changes = 0
        for outcome, timed in held:
            if isinstance(outcome, pb.Result):
                await self._statements.report(outcome, timed)
            else:
                await self._results.fail(outcome, timed)

    def _timed(self) -> dict[str, float]:
        return self._results.timed(self._began_s)


def _require_success(response: pb.TransactResponse) -> None:
    """Raise for the error of a response that has ended the transaction without a commit."""
    if response.error.code == ENDED:  # the same request may succeed if it is sent again
        raise Refused(Code.UNAVAILABLE, response.error.message)
    if response.HasField("error"):
        raise _Aborted(response.error)


def inside_transaction(steps: Iterable[Step]) -> Iterator[Step]:
    """Adapt steps to run inside the transaction that the URL option `transaction` opens.

    BEGIN, COMMIT and ROLLBACK become errors. Savepoint statements run as ordinary statements.
    """
    for step in steps:
        verb = None if step.control is None else step.control.verb
        if verb in {"BEGIN", "COMMIT", "ROLLBACK"}:
            reason = NESTED_BEGIN if verb == "BEGIN" else "cannot end the transaction early"
            error = statement_error(IN_URL_TRANSACTION.format(reason, verb))
            yield Step(step.sql, step.is_last, error=error)
        else:
            yield step._replace(control=None)


def only_reads(steps: Iterable[Step], is_atomic: bool) -> bool:
    """Return whether a script only reads.

    Transaction control counts as reading unless ``is_atomic``.
    """
    return all(
        not is_atomic if step.control else sqltext.first_word(step.sql) in ONLY_READ
        for step in steps
    )


async def read_script(statements: Statements, results: Results, steps: Sequence[Step]) -> None:
    """Run a read-only script on one snapshot, which also isolates any transaction in it."""
    began_s, nesting = time.perf_counter(), Nesting()
    queries = (step.statement() for step in steps if step.control is None)
    responses = iter(await statements.snapshot(queries))
    failure: pb.StatementError | None = None  # of the current string
    for number, step in enumerate(steps, 1):
        found = next(responses) if step.control is None else None
        if failure is None:
            failure = step.error if step.control is None else nesting.apply(step.control)
        if failure is None and found is not None and found.HasField("error"):
            failure = found.error
        if failure is None and number == len(steps) and nesting.is_open:
            failure = statement_error(LEFT_OPEN, ABORT)
        if not step.is_last:
            continue
        if failure is not None:
            found, failure = pb.QueryResponse(error=failure), None
        if found is None:
            await results.add(results.timed(began_s))
        else:
            await statements.report_read(found, began_s)
