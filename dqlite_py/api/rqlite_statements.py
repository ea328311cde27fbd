"""Execution of a request's single statements as calls of dqlite.v1.SQL."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, Protocol

import msgpack

from dqlite_py import sqltext
from dqlite_py.api.rqlite_answer import Answer, Results, plain
from dqlite_py.api.rqlite_json import RowsWriter
from dqlite_py.api.rqlite_options import Options
from dqlite_py.api.status import Code
from dqlite_py.errors import DatabaseExists, DatabaseNotFound
from dqlite_py.http.grpc.service import Refused
from dqlite_py.loop.aside import Aside
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.sql import values
from dqlite_py.sql.keyspace import KEYSPACE
from dqlite_py.sqlite.change_log import is_switch
from dqlite_py.sqlite.dry_run import refusal_by_new
from dqlite_py.sqlite.statements import FULL, TOO_LARGE
from dqlite_py.sqltext import statement_pattern

SQL: Final = "/dqlite.v1.SQL/"
EXECUTE: Final = SQL + "Execute"
READ: Final = SQL + "Read"
READONLY: Final = 8
# SQLite errors that may be caused by the size of the whole batch, not by one statement.
OF_ALL: Final = frozenset({FULL, TOO_LARGE})
ONLY_READ: Final = frozenset({"SELECT", "VALUES", "EXPLAIN"})
# PRAGMA and VACUUM must run alone, not in a batch.
ALONE: Final = statement_pattern(r"(?:pragma|vacuum)\b")
_CHANGES_ROWS: Final = statement_pattern(r"(?:insert|replace|update|delete|with)\b")
MAY_READ: Final = ONLY_READ | {"WITH", "PRAGMA"}
ROWS_AT_ONCE: Final = 1000  # then the encoder yields to the event loop
STATEMENTS_AT_ONCE: Final = 1000
FEW: Final = 64
JUDGED_S: Final = 0.3  # see ``dry_run_on_empty_database``
NO_TRANSACTION: Final = "queries of this database have no transaction: ask without it"
ONLY_READS: Final = "this writes, and /db/query only reads: send it to /db/execute"
MISSING: Final = "there is no such database; with `create` in the URL it is made"
NOT_MADE: Final = "there is no database {0}, and only root makes one: `dqlite-py sql {0} --create`"


class Run(Protocol):
    """Calls a route of the route table with the credentials of the HTTP client."""

    async def __call__(self, path: str, *arguments: Any) -> Any:
        """Return the route's response. Raises Refused, with the handler's error as its cause."""


async def write_one(
    run: Run, options: Options, answer: Answer, said: Sequence[pb.Statement]
) -> Run | None:
    """Fast path for the most common request, a single write: run it and send the response.

    Returns None if the response was sent. Otherwise the write failed or returned rows, and the
    result is a ``RouteCaller`` whose next call replays that outcome for the general path.
    """
    request = _request(said, options, options.connection)
    outcome: pb.ExecuteResponse | Refused
    try:
        outcome = await run(EXECUTE, request)
    except Refused as refused:
        outcome = refused
    else:
        results = outcome.results
        # Each protobuf field access creates an object.
        if len(results) == 1 and not (result := results[0]).columns:
            rowid, rows = result.last_insert_rowid, result.rows_affected
            changed = f'"last_insert_id":{rowid}' if rowid else ""
            if rows:
                changed += f'{"," if rowid else ""}"rows_affected":{rows}'
            await answer.whole(b'{"results":[{%b}]}\n' % changed.encode())
            return None
    known = [outcome]

    async def again(path: str, *arguments: Any) -> Any:
        if not known:
            return await run(path, *arguments)
        outcome = known.pop()
        if isinstance(outcome, Refused):
            raise outcome
        return outcome

    return again


def _request(
    said: Sequence[pb.Statement], options: Options, connection: pb.Connection, *, each: bool = False
) -> pb.ExecuteRequest:
    return pb.ExecuteRequest(
        database=options.database,
        statements=said,
        timeout_ms=options.work_ms,
        connection=connection,
        each=each and len(said) > 1,
    )


class Statements:
    """Runs the single statements of one request in order, and writes their results."""

    def __init__(self, run: Run, options: Options, results: Results, aside: Aside) -> None:
        self._run = run
        self._aside = aside
        self._options = options
        self._results = results
        # Carries last_insert_rowid() and changes() from each call of this request to the next.
        self.connection = pb.Connection()
        self.connection.CopyFrom(options.connection)

    def count(self, statement: pb.Statement, result: pb.Result) -> None:
        """Update last_insert_rowid(), changes() and total_changes() after a statement."""
        connection = self.connection
        connection.last_insert_rowid = result.last_insert_rowid
        connection.total_changes += result.total_changes
        if result.rows_affected or (not result.columns and _CHANGES_ROWS.match(statement.sql)):
            connection.changes = result.rows_affected

    # --- writing ----------------------------------------------------------------------------
    async def write(self, said: Sequence[pb.Statement]) -> None:
        """Run writes as if each were its own transaction: one failure does not stop the rest.

        The statements go to the leader as one batch, which costs about as much as one statement. If
        one fails, the batch has no effect, and the statements before it are resent without it. More
        failures are then likely, so later batches tell the leader to continue after errors. An
        older leader ignores that request, so the batches also become small.
        """
        if len(said) == 1:
            await self.write_together(said)
            return
        # With foreign keys on, a later statement could mask a deferred violation, so the leader
        # must check after each statement from the start.
        at, lot, each = 0, len(said), self.connection.foreign_keys
        while at < len(said):
            part, began_s = _until_alone(said[at : at + lot]), time.perf_counter()
            response = await self._execute(part, each=each)
            each = True
            if not response.HasField("error"):
                await self._tell(response, began_s)
                at, lot = at + len(part), max(2 * lot, FEW)
                continue
            error, failed = response.error, response.error.statement
            if len(part) == 1 or (failed == 0 and error.code not in OF_ALL):
                await self._results.fail(error, self._results.timed(began_s))
                at, lot = at + 1, min(lot, FEW)
            elif failed >= len(part) or error.code in OF_ALL:
                lot = len(part) // 2  # a smaller batch may succeed
            else:
                lot = failed

    async def write_leading(self, leading: Sequence[pb.Statement]) -> pb.StatementError | None:
        """Run statements that are not the last of their SQL string, and so produce no result.

        Returns the first error. As in SQLite, the statements before the error stay committed.
        """
        at, lot = 0, 1 if self.connection.foreign_keys else len(leading)
        while at < len(leading):
            part = _until_alone(leading[at : at + lot])
            response = await self._execute(part, results=1)
            error = response.error
            if not response.HasField("error"):
                at += len(part)
            elif len(part) == 1 or (error.statement == 0 and error.code not in OF_ALL):
                return error
            else:
                lot = min(error.statement or len(part), len(part) // 2)
        return None

    async def write_together(self, said: Sequence[pb.Statement]) -> None:
        """Run statements in one transaction. If one fails, its error is the last result."""
        began_s = time.perf_counter()
        response = await self._execute(said)
        if not response.HasField("error"):
            await self._tell(response, began_s)
            return
        for _ in range(min(response.error.statement, len(said) - 1)):
            await self._results.add(self._results.timed(began_s))  # rolled back, so no changes
        await self._results.fail(response.error, self._results.timed(began_s))

    async def _execute(
        self, said: Sequence[pb.Statement], *, each: bool = False, results: int | None = None
    ) -> pb.ExecuteResponse:
        """Send one Execute call.

        ``results`` is how many results depend on it, by default one per statement.
        """
        request = _request(said, self._options, self.connection, each=each)
        self._results.writing = results or len(said)
        response: pb.ExecuteResponse = await self._ask(EXECUTE, request)
        self._results.writing = 0
        if not response.HasField("error"):
            self._results.wrote = True
        self._results.saw(response.version)
        refused = {error.statement for error in response.refused}
        for number, result in enumerate(response.results):
            if number not in refused:
                self.count(said[number], result)
        return response

    async def _tell(self, response: pb.ExecuteResponse, began_s: float) -> None:
        timed = self._results.timed(began_s)
        refused = response.refused and {error.statement: error for error in response.refused}
        for number, result in enumerate(response.results):
            if refused and number in refused:
                await self._results.fail(refused[number], timed)
            else:
                await self.report(result, timed)

    async def report(self, result: pb.Result, timed: Mapping[str, float]) -> None:
        """Add the result of a statement that ran on the leader to the response."""
        if result.packed_rows:
            writer = await self._results.begin_rows(result.columns)
            for packed in result.packed_rows:
                await self._results.put(writer.rows(_unpacked(packed)))
                await asyncio.sleep(0)
            await self._results.put(writer.end(timed))
        elif result.columns:  # the statement has RETURNING
            rows = [[_value(one) for one in row.values] for row in result.rows]
            await self._results.add_rows(result.columns, rows, timed)
        else:
            fields: dict[str, Any] = {}
            if result.last_insert_rowid:
                fields["last_insert_id"] = result.last_insert_rowid
            if result.rows_affected:
                fields["rows_affected"] = result.rows_affected
            await self._results.add({**fields, **timed})

    async def read_and_write_together(self, said: Sequence[pb.Statement]) -> None:
        """Run a mix of reads and writes in one transaction."""
        # A user without write permission may run these.
        if all(sqltext.first_word(one.sql) in ONLY_READ for one in said):
            await self.read_together(said)
        else:
            await self.write_together(said)

    async def read_and_write(self, said: Sequence[pb.Statement]) -> None:
        """Run statements in order: reads on this member, and writes batched on the leader."""
        writes: list[pb.Statement] = []
        for at, one in enumerate(said):
            if at % STATEMENTS_AT_ONCE == 0:
                await asyncio.sleep(0)
            if sqltext.first_word(one.sql) in MAY_READ and not is_switch(one.sql):
                await self.write(writes)
                writes = []
                if await self.read(one, may_write=True):
                    continue
            writes.append(one)
        await self.write(writes)

    # --- reading ----------------------------------------------------------------------------
    async def read_all(self, said: Sequence[pb.Statement]) -> None:
        """Run read-only statements one after the other, each on its own snapshot."""
        for one in said:
            await self.read(one)

    async def read(self, statement: pb.Statement, *, may_write: bool = False) -> bool:
        """Run a query and add its result.

        If the statement turns out to write and ``may_write`` is set, add nothing and return False,
        so that the caller can run it as a write.
        """
        began_s = time.perf_counter()
        request = self._query(statement)
        found: pb.QueryResponse = await self._ask(READ, request)
        self._results.saw(found.version)
        if found.unfinished:
            rows = _Rows(self._results)
            try:
                await self._run(SQL + "Query", request, rows.take)
            except Refused as refused:
                if not rows.begun:
                    raise
                rows.broken = plain(refused.text)
            if rows.error is None:
                await rows.end(self._results.timed(began_s))
                return True
            error = rows.error
        elif found.HasField("error"):
            error = found.error
        else:
            await self._add(found, began_s)
            return True
        return await self._refused(error, began_s, may_write=may_write)

    async def _refused(self, error: pb.StatementError, began_s: float, *, may_write: bool) -> bool:
        if error.code & 0xFF == READONLY:
            if may_write:
                return False
            error.message = ONLY_READS
        await self._results.fail(error, self._results.timed(began_s))
        return True

    async def read_together(self, said: Sequence[pb.Statement]) -> None:
        """Run read-only statements on one snapshot of the database, and add their results."""
        began_s = time.perf_counter()
        for found in await self.snapshot(said):
            await self.report_read(found, began_s)

    async def snapshot(self, said: Iterable[pb.Statement]) -> list[pb.QueryResponse]:
        """Run queries on one snapshot of the database, and return their responses."""
        if self._options.database == KEYSPACE:  # each query sees its own revision
            raise Refused(Code.INVALID_ARGUMENT, NO_TRANSACTION)
        # With `more`, Read waits for slow queries instead of returning early, so all queries go
        # there.
        request = self._query(pb.Statement(sql="SELECT 1"))
        request.more.extend(said)
        first: pb.QueryResponse = await self._ask(READ, request)
        self._results.saw(first.version)
        return list(first.more)

    async def report_read(self, found: pb.QueryResponse, began_s: float) -> None:
        """Add the rows or the error of a query to the response."""
        if found.HasField("error"):
            await self._refused(found.error, began_s, may_write=False)
        else:
            await self._add(found, began_s)

    def _query(self, statement: pb.Statement) -> pb.QueryRequest:
        options = self._options
        return pb.QueryRequest(
            database=options.database,
            statement=statement,
            consistency=options.consistency,
            max_staleness_ms=options.staleness_ms,
            timeout_ms=options.work_ms,
            packs_rows=True,
            connection=self.connection,
        )

    async def _add(self, found: pb.QueryResponse, began_s: float) -> None:
        rows = _unpacked(found.packed_rows) if found.packed_rows else ()
        if len(rows) <= ROWS_AT_ONCE:
            await self._results.add_rows(found.columns, rows, self._results.timed(began_s))
            return
        pieces = _Rows(self._results)
        await pieces.take(found)
        await pieces.end(self._results.timed(began_s))

    # --- databases --------------------------------------------------------------------------
    async def _ask(self, path: str, request: Any) -> Any:
        """Call a route. If the database is missing, create it and retry.

        The database is not created for a request that would fail on an empty database.
        """
        try:
            return await self._run(path, request)
        except Refused as refused:
            require_creatable(refused, self._options)
        if (answer := await self._aside.run(in_vain, request)) is not None:
            return answer
        await create_database(self._run, self._options.database)
        return await self._run(path, request)


def require_creatable(refused: Refused, options: Options) -> None:
    """Re-raise unless the call failed because of a missing database that the request may create."""
    if not isinstance(refused.__cause__, DatabaseNotFound):
        raise refused
    if not options.creates:
        raise Refused(refused.code, MISSING) from refused.__cause__


async def create_database(run: Run, name: str) -> bool:
    """Create a database unless it exists; return whether this call created it. Raises Refused."""
    try:
        await run(SQL + "CreateDatabase", pb.CreateDatabaseRequest(name=name))
    except Refused as refused:
        if isinstance(refused.__cause__, DatabaseExists):
            return False
        if refused.code is Code.PERMISSION_DENIED:
            raise Refused(refused.code, NOT_MADE.format(name)) from refused.__cause__
        raise
    return True


def _until_alone(said: Sequence[pb.Statement]) -> Sequence[pb.Statement]:
    """Return the leading statements that can share one call; at least the first."""
    alone = (number for number, one in enumerate(said) if ALONE.match(one.sql))
    return said[: max(1, next(alone, len(said)))]


def in_vain(
    request: pb.ExecuteRequest | pb.QueryRequest,
) -> pb.ExecuteResponse | pb.QueryResponse | None:
    """Return the error response of an empty database to ``request``, or None. Blocks."""
    said: Sequence[pb.Statement]
    if isinstance(request, pb.QueryRequest):
        if request.more:  # each query gets its own result
            return None
        said, reads = [request.statement], True
    else:
        said, reads = request.statements, False
    late_s = time.perf_counter() + JUDGED_S
    refusal = refusal_by_new(
        ((one.sql, values.parameters(one)) for one in said),
        lambda: time.perf_counter() > late_s,
        values.state(request.connection),
        only_reads=reads,
    )
    if refusal is None:
        return None
    return (pb.QueryResponse if reads else pb.ExecuteResponse)(
        error=values.statement_error(refusal)
    )


class _Rows:
    """Streams the rows of one query into the HTTP response."""

    def __init__(self, results: Results) -> None:
        self.error: pb.StatementError | None = None  # the query failed before any row
        self.broken = ""  # the query failed after some rows, which are now invalid
        self._results = results
        self._writer: RowsWriter | None = None

    @property
    def begun(self) -> bool:
        """Whether the start of the result has been written."""
        return self._writer is not None

    async def take(self, piece: pb.QueryResponse) -> None:
        """Write the rows of one chunk of the query's response."""
        if self._writer is None:
            if piece.HasField("error"):
                self.error = piece.error
                return
            self._results.saw(piece.version)
            self._writer = await self._results.begin_rows(piece.columns)
        if piece.packed_rows:
            rows = _unpacked(piece.packed_rows)
            for at in range(0, len(rows), ROWS_AT_ONCE):
                await self._results.put(self._writer.rows(rows[at : at + ROWS_AT_ONCE]))
                await asyncio.sleep(0)
        if piece.HasField("error"):
            self.broken = piece.error.message

    async def end(self, fields: dict[str, Any]) -> None:
        """Close the result, adding ``fields`` and any error that interrupted the rows."""
        assert self._writer is not None
        broken = {"error": self.broken} if self.broken else {}
        await self._results.put(self._writer.end(broken | fields))


def _unpacked(rows: bytes) -> tuple[tuple[Any, ...], ...]:
    # Tuples take half the time.
    found: tuple[tuple[Any, ...], ...] = msgpack.unpackb(rows, use_list=False)
    return found


def _value(value: pb.Value) -> Any:
    kind = value.WhichOneof("kind")
    return None if kind is None else getattr(value, kind)
