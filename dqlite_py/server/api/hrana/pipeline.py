"""Execution of pipelines and cursors on a connection, and encoding of their results as JSON."""

from __future__ import annotations

import asyncio
import binascii
import json
import math
import time
from collections.abc import Awaitable, Callable, Iterable, Sequence
from contextlib import closing
from itertools import chain, islice
from json.encoder import encode_basestring
from operator import length_hint
from typing import Any, Final, NamedTuple

from dqlite_py.lib.http.web import BodyReadError
from dqlite_py.lib.loop.executor import BoundedExecutor
from dqlite_py.lib.sqltext import CONTROL_VERBS, DML_VERBS, MAX_CACHED_SQL_CHARS, READ_VERBS, analyze, split_statements
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.server.api.hrana.connection import HranaConnection, LimitExhausted, control_verb
from dqlite_py.server.api.hrana.failures import HranaError, from_driver_error
from dqlite_py.server.api.hrana.requests import Condition, Request, Sql, Statement, Step
from dqlite_py.server.api.sql_http.long_values import SLICE_CHARS, encode_in_parts, encode_string_in_parts
from dqlite_py.sql.session import exceptions
from dqlite_py.sql.session.rows import NO_ROWS, ResultSet, to_result_set

FLUSH_THRESHOLD_CHARS: Final = 128 << 10  # a shorter response is sent in one write
VALUES_PER_TIME_SLICE: Final = 2000
STEP_WORK: Final = 10  # a request or step takes as long as this many values
MAX_DETAILED_ERRORS: Final = 100  # per batch; further messages are shortened, because all are retained
STATEMENTS_PER_SPLIT: Final = 500
_NOT_AUTOCOMMIT: Final = Condition("not", -1, (Condition("is_autocommit"),))
_WITHOUT_ROWID: Final = READ_VERBS | CONTROL_VERBS
_NO_COLUMNS: Final = '[],"rows":['
_INTEGER_FORMAT: Final = '{"type":"integer","value":"%d"}'
_TEXT_FORMAT: Final = '{"type":"text","value":%s}'

# Receives a chunk of the response, and whether it is the last.
SendChunk = Callable[[bytes, bool], Awaitable[None]]


class Output:
    """Buffers a response. ``header`` returns its beginning, and is called as late as possible."""

    def __init__(self, send: SendChunk, header: Callable[[], str] = str) -> None:
        self.flush_count = 0
        self.parts: list[str] = []
        self._send, self._header = send, header
        self._size_chars = self._work = 0

    def add(self, text: str) -> None:
        """Append to the buffer."""
        self.parts.append(text)
        self._size_chars += len(text)

    async def add_columns(self, columns: Sequence[Sequence[Any]] | None) -> None:
        """Append the JSON array of a result's columns. Long names and types are sent in parts."""
        described = [{"name": column[0], "decltype": column[1]} for column in columns or ()]
        for part in encode_in_parts(described, lambda short: json.dumps(short).encode()) if described else [b"[]"]:
            self.add(part.decode())
            await self.pause(0)

    async def pause(self, work: int) -> None:
        """Send the buffer if it is full, and let other tasks run after much ``work``, counted in values."""
        if self._size_chars > FLUSH_THRESHOLD_CHARS:
            await self.flush(is_last=False)
            work = VALUES_PER_TIME_SLICE
        self._work += work
        if self._work >= VALUES_PER_TIME_SLICE:
            self._work = 0
            await asyncio.sleep(0)

    async def flush(self, *, is_last: bool) -> None:
        """Send the buffer, waiting while the client is slow."""
        text = ("" if self.flush_count else self._header()) + "".join(self.parts)
        self.flush_count, self.parts, self._size_chars = self.flush_count + 1, [], 0
        await self._send(text.encode(), is_last)


class _Executed(NamedTuple):
    """A statement that has run. Its rows may still be streaming."""

    rows: ResultSet
    wants_rows: bool = False
    last_rowid: str = "null"  # as JSON; null for a query
    affected_rows: int = 0
    written_rows: int = 0  # including those of triggers and foreign key actions
    duration_s: float = 0.0  # until its first rows


class _RowFormat(NamedTuple):
    """The text around the values of each row, and between two rows."""

    opening: str
    closing: str
    separator: str


_ARRAY_ROWS: Final = _RowFormat("[", "]", ",")
_CURSOR_ROWS: Final = _RowFormat('{"type":"row","row":[', "]}\n", "")


class _Batch:
    """Runs the steps of a batch in order. ``outcomes`` has True, False or None (skipped) for each so far."""

    def __init__(self, connection: HranaConnection, steps: Sequence[Step]) -> None:
        self.outcomes: list[bool | None] = []
        self._connection, self._steps = connection, steps
        self._known: list[_Executed | HranaError | None] = []  # of a batch that ran in one call
        self._exhausted: LimitExhausted | None = None  # the failure of that call

    async def try_atomic(self) -> None:
        """Run the whole batch in one call if it is one transaction, as libSQL's clients send it."""
        steps, connection = self._steps, self._connection
        if not _is_one_transaction(steps, connection):
            return
        batch, started_s = [step.statement for step in steps[1:-2]], time.perf_counter()
        try:
            results = await connection.try_atomic_write(batch)
        except LimitExhausted as error:
            self._exhausted = error  # clients need the results of the steps before it
            return
        except HranaError as error:
            # A skipped step would claim that nothing was committed.
            failed_steps = len(steps) - 1 if error.code == "OUTCOME_UNKNOWN" else 1
            self._known = [error if number < failed_steps else None for number in range(len(steps))]
            return
        if results is not None:
            share_s = (time.perf_counter() - started_s) / len(batch)  # the leader does not time each statement
            executed = [
                _from_result(connection.resolve(statement.sql).verb, statement, result, share_s)
                for statement, result in zip(batch, results, strict=True)
            ]
            self._known = [_Executed(NO_ROWS), *executed, _Executed(NO_ROWS), None]

    async def run_next(self, output: Output) -> _Executed | None:
        """Run the next step, or return None if it is skipped. The caller appends its outcome."""
        number = len(self.outcomes)
        await output.pause(STEP_WORK)
        if self._known:
            if isinstance(known := self._known[number], HranaError):
                raise known.with_traceback(None)
            return known
        step = self._steps[number]
        if step.condition is not None and not self._holds(step.condition):
            return None
        if self._exhausted is not None and number == 1 + self._exhausted.position:
            await self._connection.run(Statement(Sql("ROLLBACK"), [], {}, False))  # as SQLite does after such an error
            raise self._exhausted.with_traceback(None)
        return await _execute(self._connection, step.statement, output)

    def _holds(self, condition: Condition) -> bool:
        match condition.kind:
            case "ok" | "error":
                return self.outcomes[condition.step] is (condition.kind == "ok")
            case "and":
                return all(map(self._holds, condition.operands))
            case "or":
                return any(map(self._holds, condition.operands))
            case "not":
                return not self._holds(condition.operands[0])
        return self._connection.is_autocommit


def _is_one_transaction(steps: Sequence[Step], connection: HranaConnection) -> bool:
    """Return whether the steps are BEGIN, statements that stop at an error, COMMIT, and else ROLLBACK."""
    if len(steps) <= 3 or steps[0].condition is not None:
        return False
    commit = len(steps) - 2
    controls = [steps[number].statement for number in (0, commit, -1)]
    return (
        [control_verb(control.sql, connection.stored_sql) for control in controls] == ["BEGIN", "COMMIT", "ROLLBACK"]
        and steps[-1].condition == Condition("not", -1, (Condition("ok", commit),))
        and all(steps[number + 1].condition in (("ok", number, ()), _NOT_AUTOCOMMIT) for number in range(commit))
    )


def _rowid_for(verb: str, last_rowid: int) -> str:
    return "null" if verb in _WITHOUT_ROWID else f'"{last_rowid}"'


def _from_result(verb: str, statement: Statement, result: pb.Result, duration_s: float) -> _Executed:
    rows = to_result_set(result, verb, is_lazy=True) if result.columns else NO_ROWS
    rowid, affected = _rowid_for(verb, result.last_insert_rowid), result.rows_affected if verb in DML_VERBS else 0
    return _Executed(rows, statement.wants_rows, rowid, affected, result.total_changes, duration_s)


async def _execute(connection: HranaConnection, statement: Statement, output: Output) -> _Executed:
    sql, state = connection.resolve(statement.sql), connection.session.session_state.state
    await output.pause(len(sql.text))  # some statements never wait for a server
    total_before, started_s = state.total_changes, time.perf_counter()
    rows = await connection.run(statement)
    duration_s, written = time.perf_counter() - started_s, max(0, state.total_changes - total_before)
    rowid = _rowid_for(sql.verb, state.last_insert_rowid)
    return _Executed(rows, statement.wants_rows, rowid, max(0, rows.rowcount), written, duration_s)


async def _write_rows(
    executed: _Executed, output: Output, row_format: _RowFormat, before: str = "", after: str = ""
) -> float:
    """Write all rows, close the result, and return the seconds spent waiting for rows.

    If ``before`` is given, first write it, the columns, and ``after``.
    """
    with closing(executed.rows) as result:
        if before:
            output.add(before)
            await output.add_columns(result.description)
            output.add(after)
        if result.description is None:
            return 0.0
        slice_rows, separator, waited_s = max(1, VALUES_PER_TIME_SLICE // len(result.description)), "", 0.0
        while True:
            started_s = time.perf_counter()
            try:
                await result.prefetch(1)  # one chunk at a time, whatever the size of the rows
            except exceptions.Error as error:
                raise from_driver_error(error, "") from None
            waited_s += time.perf_counter() - started_s
            rows = result.pop_buffered_rows(slice_rows)
            if not rows:
                return waited_s
            if executed.wants_rows:
                output.add(separator)
                await _write_slice(rows, output, row_format)
            work, separator = len(rows) * len(result.description), row_format.separator
            del rows  # no quota covers a large row while the next one is awaited
            await output.pause(work)


async def _write_slice(rows: list[tuple[Any, ...]], output: Output, row_format: _RowFormat) -> None:
    """Write some rows. JSON can take six times the size of a text, so much text is sent in parts."""
    size = sum(map(length_hint, chain.from_iterable(rows)))  # a number or NULL counts as 0
    if size <= SLICE_CHARS:
        formats, columns = zip(*map(_prepare_column, zip(*rows, strict=True)), strict=True)
        template = row_format.opening + ",".join(formats) + row_format.closing
        output.add(row_format.separator.join(map(template.__mod__, zip(*columns, strict=True))))
    elif len(rows) > 1:
        count = max(1, len(rows) * SLICE_CHARS * 3 // (4 * size))  # leaves room for rows of unequal size
        for start in range(0, len(rows), count):
            output.add(row_format.separator if start else "")
            await _write_slice(rows[start : start + count], output, row_format)
            await output.pause(0)
    else:
        output.add(row_format.opening)
        for column, value in enumerate(rows[0]):
            output.add("," if column else "")
            if length_hint(value) > SLICE_CHARS:
                await _write_long_value(value, output)
            else:
                output.add(_encode_value(value))
                await output.pause(1)
        output.add(row_format.closing)


def _prepare_column(values: Sequence[Any]) -> tuple[str, Iterable[Any]]:
    """Return a format for the JSON of a column's values, and its argument for each.

    Integers and texts need no Python call for each value, unless the column also has other types.
    """
    kinds = set(map(type, values))
    if kinds == {int}:
        return _INTEGER_FORMAT, values
    if kinds == {str}:
        return _TEXT_FORMAT, map(encode_basestring, values)
    return "%s", map(_encode_value, values)


async def _write_long_value(value: str | bytes, output: Output) -> None:
    output.add(_encode_value(value[:0]).removesuffix('"}'))
    for part in encode_string_in_parts(value):
        output.add(part if isinstance(value, str) else part.rstrip("="))  # as in ``_encode_blob``
        await output.pause(VALUES_PER_TIME_SLICE)
    output.add('"}')


def _encode_blob(data: bytes) -> str:
    return binascii.b2a_base64(data, newline=False).decode().rstrip("=")  # Go's client cannot read padding


def _encode_value(value: Any) -> str:
    kind = type(value)
    if kind is int:
        return _INTEGER_FORMAT % (value,)
    if kind is str:
        return _TEXT_FORMAT % encode_basestring(value)
    if kind is float:
        number = repr(value).replace("inf", "1e999") if math.isinf(value) else repr(value)
        return f'{{"type":"float","value":{number}}}'
    if kind is bytes:
        return f'{{"type":"blob","base64":"{_encode_blob(value)}"}}'
    return '{"type":"null"}'


async def _write_result(executed: _Executed, output: Output, prefix: str) -> None:
    """Write ``prefix`` and a statement's result, or raise HranaError and write nothing.

    If a query fails after some of its rows were sent, a pipeline has no way to report that. This
    function then raises BodyReadError, which aborts the response.
    """
    rows, _, rowid, affected, written, duration_s = executed
    mark, head = (output.flush_count, len(output.parts)), f'{prefix}{{"cols":'
    try:
        if rows.description is not None:
            duration_s += await _write_rows(executed, output, _ARRAY_ROWS, head, ',"rows":[')
    except HranaError as error:
        if output.flush_count != mark[0]:
            raise BodyReadError(500, error.message) from None
        del output.parts[mark[1] :]
        raise
    # SQLite does not count the rows that it visits, so rows_read is omitted.
    output.add(
        f'{head + _NO_COLUMNS if rows.description is None else ""}],"affected_row_count":{affected},'
        f'"last_insert_rowid":{rowid},"rows_written":{written},"query_duration_ms":{1000 * duration_s:.4f}}}'
    )


async def run_pipeline(
    connection: HranaConnection, requests: Sequence[Request], output: Output, executor: BoundedExecutor
) -> None:
    """Run each request, also after one has failed, and write the items of the array of results."""
    for number, request in enumerate(requests):
        output.add("," if number else "")
        await output.pause(STEP_WORK)
        opening = f'{{"type":"ok","response":{{"type":"{request.kind}"'
        try:
            if connection.session.closed:
                raise HranaError("STREAM_CLOSED", "an earlier request has closed the stream")
            if request.kind == "execute":
                executed = await _execute(connection, request.steps[0].statement, output)
                await _write_result(executed, output, f'{opening},"result":')
            elif request.kind == "batch":
                output.add(f'{opening},"result":')
                await _write_batch(connection, request.steps, output)
            elif request.kind == "describe":
                await _write_description(connection, request, output, f'{opening},"result":')
            else:
                output.add(opening + await _run_other(connection, request, output, executor))
            output.add("}}")
        except HranaError as error:
            output.add(f'{{"type":"error","error":{error.to_json()}}}')


async def run_single_request(connection: HranaConnection, request: Request, output: Output) -> None:
    """Run a request of Hrana 1, and write its result. Raises HranaError if an execute request fails."""
    if request.kind == "execute":
        await _write_result(await _execute(connection, request.steps[0].statement, output), output, "")
    else:
        await _write_batch(connection, request.steps, output)


async def _write_batch(connection: HranaConnection, steps: Sequence[Step], output: Output) -> None:
    batch, errors, error_count = _Batch(connection, steps), ["null"] * len(steps), 0
    await batch.try_atomic()
    output.add('{"step_results":[')
    for number in range(len(steps)):
        separator, outcome = "," if number else "", None
        try:
            if (executed := await batch.run_next(output)) is not None:
                await _write_result(executed, output, separator)
                outcome = True
        except HranaError as error:
            outcome, error_count = False, error_count + 1
            errors[number] = error.to_json() if error_count <= MAX_DETAILED_ERRORS else error.to_json(50)
        if not outcome:
            output.add(f"{separator}null")
        batch.outcomes.append(outcome)
    output.add('],"step_errors":[')
    for number, text in enumerate(errors):
        output.add(f",{text}" if number else text)
        if text != "null" or not number % STEP_WORK:
            await output.pause(STEP_WORK)
    output.add("]}")


async def _write_description(connection: HranaConnection, request: Request, output: Output, prefix: str) -> None:
    """Write ``prefix`` and the description of a statement, or raise HranaError and write nothing."""
    sql = connection.resolve(request.sql or request.sql_id)
    await output.pause(VALUES_PER_TIME_SLICE)
    columns = await connection.describe(sql)
    output.add(f'{prefix}{{"cols":')
    await output.add_columns(columns)
    analysis = analyze(sql.text)
    is_read_only = analysis.is_query or (analysis.control is not None and not analysis.control.takes_write_lock)
    fields = {
        "params": [{"name": name} for name in sql.parameters],
        "is_explain": sql.verb == "EXPLAIN",
        "is_readonly": is_read_only,
    }
    output.add(f",{json.dumps(fields)[1:]}")


async def _run_other(connection: HranaConnection, request: Request, output: Output, executor: BoundedExecutor) -> str:
    """Run a request without rows, and return the fields of its response."""
    match request.kind:
        case "sequence":
            await _run_sequence(connection, connection.resolve(request.sql or request.sql_id).text, output, executor)
        case "store_sql":
            assert request.sql is not None
            connection.store_sql(request.sql_id, request.sql)
        case "close_sql":
            connection.close_sql(request.sql_id)
        case "get_autocommit":
            return f',"is_autocommit":{json.dumps(connection.is_autocommit)}'
        case _:
            await connection.session.rollback()  # it waits until the write lock is free
            await connection.session.close()
    return ""


async def _run_sequence(connection: HranaConnection, script: str, output: Output, executor: BoundedExecutor) -> None:
    """Run the statements of a script, up to the first error."""
    remaining = map(Sql, split_statements(script))

    def take() -> list[Sql]:
        return list(islice(remaining, STATEMENTS_PER_SPLIT))

    while part := take() if len(script) <= MAX_CACHED_SQL_CHARS else await executor.run(take):
        for sql in part:
            await _write_rows(await _execute(connection, Statement(sql, [], {}, False), output), output, _ARRAY_ROWS)


async def run_cursor(
    connection: HranaConnection, steps: Sequence[Step], output: Output, release: Callable[[], object]
) -> None:
    """Run a batch, and write its entries as lines of JSON.

    ``release`` is called when the last statement has run, because a client may send its next request
    while it reads that statement's rows.
    """
    batch = _Batch(connection, steps)
    await batch.try_atomic()
    for number in range(len(steps)):
        outcome = None
        try:
            if (executed := await batch.run_next(output)) is not None:
                if number == len(steps) - 1:
                    release()
                begin = f'{{"type":"step_begin","step":{number},"cols":'
                await _write_rows(executed, output, _CURSOR_ROWS, begin, "}\n")
                rowid = executed.last_rowid  # its second spelling is that of Rust's client
                output.add(
                    f'{{"type":"step_end","affected_row_count":{executed.affected_rows},'
                    f'"last_insert_rowid":{rowid},"last_inserted_rowid":{rowid}}}\n'
                )
                outcome = True
        except HranaError as error:
            output.add(f'{{"type":"step_error","step":{number},"error":{error.to_json()}}}\n')
            outcome = False
        batch.outcomes.append(outcome)
