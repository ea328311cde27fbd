"""A transaction that was begun by a plain ``BEGIN``, from that statement until its first write.

As in SQLite's WAL mode, it holds no lock. Its first read takes a snapshot on the connected member,
and its first write upgrades it to a transaction on the leader.

The reads and their results are recorded. The transaction can move to a newer state of the database
if the reads return the same results there, because the program cannot tell the difference. That
rule serves the upgrade, the replacement of a lost snapshot, and transactions that advance before a query.
"""

from __future__ import annotations

from collections.abc import Sequence
from contextlib import suppress
from sqlite3 import SQLITE_BUSY_SNAPSHOT, SQLITE_INTERRUPT
from typing import Any, Final

from dqlite_py.lib.sqltext import quote_identifier
from dqlite_py.pb import sql_pb2
from dqlite_py.sql.session import exceptions
from dqlite_py.sql.session.failover import FailoverClient, Idempotency
from dqlite_py.sql.session.function_calls import CallEvaluator
from dqlite_py.sql.session.read_set import ReadSet
from dqlite_py.sql.session.rows import ResultSet
from dqlite_py.sql.session.server_errors import describe_failure, oversized_request_error, too_large_error
from dqlite_py.sql.session.settings import Consistency
from dqlite_py.sql.session.spool import ResponseSpool
from dqlite_py.sql.session.transaction import ClientTransaction, ReplayHistory, Request, are_equivalent
from dqlite_py.sql.session.transport import INTERRUPT_RPC, SNAPSHOT_RPC, CallFailed, CallMetadata, CallStream, Transport
from dqlite_py.sql.session.values import decode_rows

MAX_BUFFERED_RESULT_BYTES = 16 << 20  # the rest of a result is streamed
_INTERRUPT_TIMEOUT_S: Final = 5.0
_MAX_SNAPSHOTS_PER_READ: Final = 5
_SNAPSHOT_LOST_STATUS: Final = "ABORTED"
_NO_OPERATION: Final = Request(execute=sql_pb2.Statement(sql="SELECT 1"))
_LOCAL: Final = Consistency.parse("local")


class SnapshotUnsupported(Exception):
    """A query cannot run on a snapshot, so the transaction must move to the leader."""


class _QueryReply:
    """The messages of one query on a snapshot's stream. It is also the stream of a large result's cursor.

    - ``first``: the first message, which has the version and the tables that were read.
    - ``response``: the result as the leader would have sent it, without the rows that are streamed.
    - ``is_complete``: the query has no further messages on the snapshot's stream.
    - ``last``: the message that has said so, or an empty one.
    """

    def __init__(self, stream: CallStream, first: sql_pb2.QueryResponse) -> None:
        self.first = first
        self.response = sql_pb2.TransactResponse(open=True)
        self.is_complete, self.last = False, sql_pb2.QueryResponse()
        self._stream = stream
        self._backlog = ResponseSpool()  # see ``drain``
        self._failure: CallFailed | None = None
        self._has_cursor = True
        self._is_receiving = self._owns_stream = False

    async def buffer_result(self, request: Request, max_bytes: int) -> None:
        """Receive messages into ``response``, until the result ends or is too large to buffer."""
        if self.first.unfinished:
            raise SnapshotUnsupported
        response, size_bytes = self.response, 0
        response.result.columns.extend(self.first.columns)
        response.result.last_insert_rowid = request.connection.last_insert_rowid
        message: sql_pb2.QueryResponse | None = self.first
        while message is not None:
            if message.HasField("error"):
                response.ClearField("result")
                response.error.CopyFrom(message.error)
            elif message.HasField("function_calls"):
                response.ClearField("result")
                response.function_calls.CopyFrom(message.function_calls)
            elif message.packed_rows:
                response.result.packed_rows.append(message.packed_rows)
                size_bytes += len(message.packed_rows)
                if size_bytes > max_bytes:
                    return
            message = await self._next_message()

    @property
    def has_failed(self) -> bool:
        """Whether the query has ended with an error that the state of the database may have caused."""
        return self.response.HasField("error") and self.response.error.code != SQLITE_INTERRUPT

    def agrees_with(self, recorded: Any) -> bool:
        """Return whether the query has returned the recorded response."""
        return self.is_complete and are_equivalent(self.response, recorded)

    async def _next_message(self) -> sql_pb2.QueryResponse | None:
        if self._is_receiving:  # an interruption may have dropped a message
            self._stream.cancel()
        self._is_receiving = True
        message = await _receive(self._stream)
        self.is_complete, self._is_receiving = message.done, False
        if self.is_complete:
            self.last = message
        if self.is_complete and self._owns_stream:
            self._stream.cancel()
        return None if self.is_complete else message

    async def drain(self) -> None:
        """Spool the remaining messages for the cursor, so that the next query can use the stream."""
        try:
            while not self.is_complete:
                if (message := await self._next_message()) is not None and self._has_cursor:
                    self._backlog.append(message)
        except CallFailed as failure:
            self._failure = failure.copy()
            raise
        except BaseException:
            self._stream.cancel()  # the cursor must fail instead of skipping a message
            raise

    def release_stream(self) -> None:
        """Cancel the snapshot's stream, as soon as the cursor no longer needs it."""
        self._owns_stream = True
        if self.is_complete or self._is_receiving or not self._has_cursor:
            self._stream.cancel()

    async def send(self, message: object) -> None:
        """Raise an error, because a cursor only receives."""
        raise AssertionError(f"a cursor has sent {message!r}")

    async def receive(self) -> sql_pb2.QueryResponse | None:
        """Return the cursor's next message, or None after the last one. Raises CallFailed."""
        if (message := self._backlog.pop()) is not None:
            return message
        if self._failure is not None:
            raise self._failure.copy()
        if not self._has_cursor:
            raise CallFailed("CANCELLED", "the request was cancelled")
        return None if self.is_complete else await self._next_message()

    def cancel(self) -> None:
        """Discard the remaining rows, because the cursor is closed."""
        self._has_cursor = False
        self._backlog.clear()
        if self._owns_stream:
            self._stream.cancel()


class DeferredTransaction:
    """The client's side of a transaction that has not written yet.

    - ``reads``: the tables that it has read. The object never changes, because its results refer to it.
    - ``is_lost``: it has ended unexpectedly, and awaits its rollback.
    - ``is_replayable``: all of its reads and their results are recorded.
    - ``serves_reads``: if false, it takes no snapshot, and its first read must take the write lock.
    - ``advances``: each query reads the newest state in which the earlier reads still hold. It is cleared
      once they do not.
    """

    def __init__(self, servers: FailoverClient, database: str, max_buffered_bytes: int | None = None) -> None:
        self.reads = ReadSet()
        self.is_lost = self.advances = False
        self.is_replayable = self.serves_reads = True
        self.max_buffered_bytes = max_buffered_bytes or MAX_BUFFERED_RESULT_BYTES
        self._servers, self._database = servers, database
        self._stream: CallStream | None = None  # the server retains the snapshot while it is open
        self._streaming: _QueryReply | None = None  # the last result, if it was too large to buffer
        self._snapshot_id, self._max_request_bytes = b"", 0  # once the server of that stream has announced them
        self._is_outdated = False  # an upgrade has found that its reads are no longer current
        self._level: Consistency | None = None  # of the first read; None before it
        self._history = ReplayHistory()
        self._version, self._schema_header = 0, b""  # of a state in which all reads hold

    @property
    def has_read(self) -> bool:
        """Whether a query has taken the snapshot."""
        return self._level is not None

    async def read(
        self,
        statement: sql_pb2.Statement,
        state: sql_pb2.Connection,
        level: Consistency,
        calls: CallEvaluator | None = None,
    ) -> ResultSet:
        """Run a query on the snapshot, and return its result. ``calls`` serves its callbacks.

        The first query takes the snapshot, at the consistency ``level``. Raises the query's error,
        SnapshotUnsupported, or TransactionLost if the snapshot was lost and cannot be replaced.
        """
        if not self.serves_reads:
            raise SnapshotUnsupported
        request = Request(execute=statement, connection=state) if calls is None else calls.request(statement, state)
        level, interruptions = self._level or level, self._servers.interruptions
        finished_steps = len(self._history.steps)
        try:
            reply = await self._query(request, level)
            if reply.first.has_newer_version and reply.is_complete and reply.response.error.code != SQLITE_INTERRUPT:
                reply = await self._advance(request, reply)
            while calls is not None and reply.response.HasField("function_calls"):
                self._record(request, reply)
                request = Request(function_result=calls.evaluate(reply.response.function_calls), connection=state)
                if self._servers.interruptions != interruptions:
                    if not self._snapshot_id:
                        self.close()
                    raise exceptions.interrupted_error()
                reply = await self._query(request, level)
            self._level, response = level, reply.response
            self._version, self._schema_header = reply.first.version, reply.first.schema_header
            self._streaming = None if reply.is_complete else reply
            if response.error.code != SQLITE_INTERRUPT:  # the program has learned nothing from that
                self.reads.add(reply.first)
                self._record(request, reply)
                finished_steps = len(self._history.steps)
        finally:
            del self._history.steps[finished_steps:]  # a replay must not leave a query waiting for a result
        if response.HasField("error"):
            raise exceptions.from_statement_error(response.error)
        return ResultSet(response.result.columns, decode_rows(response.result), stream=self._streaming)

    def _record(self, request: Request, reply: _QueryReply) -> None:
        was_replayable, self.is_replayable = self.is_replayable, False  # a signal handler may raise in between
        self.is_replayable = was_replayable and reply.is_complete and self._history.record(request, reply.response)
        if not self.is_replayable:
            self._history.steps.clear()

    async def _query(self, request: Request, level: Consistency) -> _QueryReply:
        """Run a query, and take a new snapshot if there is none or it is lost."""
        interruptions, reason = self._servers.interruptions, ""
        for _ in range(_MAX_SNAPSHOTS_PER_READ):
            try:
                if self._streaming is not None:
                    await self._streaming.drain()
                    self._streaming = None
                    if self._servers.interruptions != interruptions:
                        raise exceptions.interrupted_error()
                if self._stream is not None:
                    return await self._query_own_snapshot(self._stream, request, level)
                return await self._query_new_snapshot(request, level)
            except CallFailed as failure:
                self.close()
                if self._servers.interruptions != interruptions:
                    raise exceptions.interrupted_error() from None
                if failure.reason == sql_pb2.MESSAGE_TOO_LARGE:
                    raise too_large_error(failure) from None
                self._servers.raise_if_beyond_repair(failure)
                reason = describe_failure(failure)
        raise exceptions.OperationalError(f"cannot read from a snapshot: {reason}. Run the query again")

    async def _query_own_snapshot(self, stream: CallStream, request: Request, level: Consistency) -> _QueryReply:
        """Run a query, before which the server may advance. If it fails in the newer state, the server returns.

        If it fails in both states, the transaction stays in the newer one, which the next query names.
        """
        reply = await self._exchange(stream, request, level, may_advance=self.advances, resumed_version=self._version)
        is_repeatable = not request.HasField("function_result")  # no Python function has run yet
        if self.advances and reply.first.version > self._version and reply.has_failed and is_repeatable:
            earlier = await self._exchange(stream, request, level, resumed_version=self._version)
            reply = reply if earlier.has_failed else earlier
        if self.advances and reply.first.version > self._version:
            self.reads.advance_to(reply.first.version)
        return reply

    async def _advance(self, request: Request, old: _QueryReply) -> _QueryReply:
        """Return the query's reply on the newest state if the earlier reads agree with that, and otherwise ``old``.

        The earlier reads are repeated only if the query has another result there, other than a new failure.
        """
        self.advances = False
        if not self.is_replayable:
            return old
        with suppress(CallFailed, SnapshotUnsupported, exceptions.OperationalError):  # the old snapshot is still valid
            stream, first = await self._open(self._to_query(request, _LOCAL))  # the member has just caught up
            try:
                reply = _QueryReply(stream, first)
                await reply.buffer_result(request, self.max_buffered_bytes)
                is_waiting = reply.response.HasField("function_calls")
                is_equal = first.version <= old.first.version or (not is_waiting and reply.agrees_with(old.response))
                if is_equal or (reply.has_failed and not old.has_failed):
                    self.advances = True
                elif reply.is_complete and (reads := await self._repeat_reads(stream, _LOCAL)) is not None:
                    if is_waiting:  # the repeated reads have ended the query
                        reply = await self._exchange(stream, request, _LOCAL)
                    self.close()
                    self.reads.replace(reads)
                    self.advances = True
                    return self._continue_on(stream, reply)
            finally:
                if stream is not self._stream:
                    stream.cancel()
        return old

    async def _query_new_snapshot(self, request: Request, level: Consistency) -> _QueryReply:
        """Run a query on a new snapshot if that agrees with the earlier reads, and otherwise resume the lost one."""
        continues_query = request.HasField("function_result")  # only a replay can bring it to that point
        opening = _NO_OPERATION if self.reads or continues_query else request
        stream, first = await self._open(self._to_query(opening, level))
        try:
            reply = _QueryReply(stream, first)
            await reply.buffer_result(opening, self.max_buffered_bytes)
            if opening is request:
                return self._continue_on(stream, reply)
            is_unchanged = not continues_query and self.reads.all_reads_saw_version(first.version)
            if (reads := self.reads if is_unchanged else await self._repeat_reads(stream, level)) is not None:
                self.reads.replace(reads)
                return self._continue_on(stream, await self._exchange(stream, request, level))
        finally:
            if stream is not self._stream:
                stream.cancel()
        if continues_query or not self._schema_header:
            raise self._mark_lost()
        return await self._resume(request, level)

    async def _resume(self, request: Request, level: Consistency) -> _QueryReply:
        """Run a query at the version of the lost snapshot. Raises TransactionLost if it needs a changed page."""
        query = self._to_query(_NO_OPERATION, level)
        query.resumed_version, self.advances = self._version, False
        stream, first = await self._open(query)
        try:
            if (first.version, first.schema_header) != (self._version, self._schema_header):
                raise self._mark_lost()
            await _QueryReply(stream, first).buffer_result(_NO_OPERATION, self.max_buffered_bytes)
            return self._continue_on(stream, await self._exchange(stream, request, level))
        except CallFailed as failure:
            if failure.code == _SNAPSHOT_LOST_STATUS:
                raise self._mark_lost() from None
            raise
        finally:
            if stream is not self._stream:
                stream.cancel()

    def _continue_on(self, stream: CallStream, reply: _QueryReply) -> _QueryReply:
        """Use ``stream`` for all further queries, and return its latest ``reply``."""
        self._stream = stream
        self._snapshot_id, self._max_request_bytes = reply.last.snapshot_id, reply.last.max_request_bytes
        return reply

    def _mark_lost(self) -> exceptions.TransactionLost:
        self.is_lost = True
        return exceptions.transaction_lost_error(
            "its snapshot was lost in a failover, an interruption, a fork or after too many writes, "
            "and the data has changed since"
        )

    async def _repeat_reads(self, stream: CallStream, level: Consistency) -> ReadSet | None:
        """Run the recorded reads on another snapshot. Return their tables there, or None if a result differs."""
        if not self.is_replayable:
            return None
        reads = ReadSet()
        for request, recorded in self._history.steps:
            reply = await self._exchange(stream, request, level)
            if not reply.agrees_with(recorded):
                return None
            if not recorded.HasField("function_calls"):
                reads.add(reply.first)
        return reads

    async def _open(self, query: sql_pb2.QueryRequest) -> tuple[CallStream, sql_pb2.QueryResponse]:
        async def attempt(transport: Transport, metadata: CallMetadata, _left_s: float) -> tuple[CallStream, Any]:
            stream = await transport.open_bidi_stream(SNAPSHOT_RPC, [query], metadata)
            try:
                return stream, await _receive(stream)
            except BaseException as error:
                stream.cancel()
                if query.resumed_version and isinstance(error, CallFailed) and error.code == _SNAPSHOT_LOST_STATUS:
                    raise self._mark_lost() from None
                raise

        return await self._servers.call_with_failover(attempt, Idempotency.IDEMPOTENT)

    async def _exchange(
        self,
        stream: CallStream,
        request: Request,
        level: Consistency,
        *,
        may_advance: bool = False,
        resumed_version: int = 0,
    ) -> _QueryReply:
        query = self._to_query(request, level)
        query.resumed_version = resumed_version
        if may_advance:
            query.reads.extend(self.reads.to_messages())
        if 0 < self._max_request_bytes < query.ByteSize():  # the server would end the stream
            raise oversized_request_error(query.ByteSize(), self._max_request_bytes)
        await stream.send(query)
        reply = _QueryReply(stream, await _receive(stream))
        await reply.buffer_result(request, self.max_buffered_bytes)
        return reply

    def _to_query(self, request: Request, level: Consistency) -> sql_pb2.QueryRequest:
        query = sql_pb2.QueryRequest(
            database=self._database,
            statement=request.execute,
            consistency=level.level,
            max_staleness_ms=level.max_staleness_ms,
            connection=request.connection,
            packs_rows=True,
        )
        if request.HasField("execute_with_callbacks"):
            query.statement.CopyFrom(request.execute_with_callbacks.statement)
            query.callbacks.CopyFrom(request.execute_with_callbacks.callbacks)
        elif request.HasField("function_result"):
            query.function_result.CopyFrom(request.function_result)
        return query

    def require_current(self) -> None:
        """Raise SQLITE_BUSY_SNAPSHOT if an upgrade has failed with it. As in SQLite, that is final."""
        if self._is_outdated:
            raise exceptions.TransactionLost(
                "database is locked: another writer has changed data that this transaction read. "
                "Roll back and retry, or begin the transaction with BEGIN IMMEDIATE",
                SQLITE_BUSY_SNAPSHOT,
                "SQLITE_BUSY_SNAPSHOT",
            )

    async def transfer_to(self, transaction: ClientTransaction, savepoints: Sequence[str]) -> None:
        """Continue in ``transaction``, which has just begun on the leader with the read set ``reads``.

        ``savepoints`` are opened there. Raises TransactionLost with SQLITE_BUSY_SNAPSHOT if a read would
        now return another result, and without that code if ``transaction`` is lost meanwhile.
        """
        if transaction.is_current(self.reads):
            for request, response in self._history.steps:
                transaction.record(request, response)
        elif not (self.is_replayable and await self._reads_agree_in(transaction)):
            self._is_outdated = True
            await transaction.rollback()
            self.require_current()
        if not self.is_replayable:  # a replay cannot repeat the reads, so the leader must check their tables
            transaction.required_reads.update(self.reads)
        for name in savepoints:
            await transaction.send(Request(execute=sql_pb2.Statement(sql=f"SAVEPOINT {quote_identifier(name)}")))
            await transaction.result()

    async def _reads_agree_in(self, transaction: ClientTransaction) -> bool:
        for request, recorded in self._history.steps:
            await transaction.send(request)
            if not are_equivalent(await transaction.receive_response(), recorded):
                return False
        return True

    async def interrupt(self) -> None:
        """Interrupt the running query. Thread-safe.

        A call on another connection does so without losing the snapshot. If that does not reach the
        snapshot's server, the stream is closed instead.
        """
        request = sql_pb2.InterruptRequest(database=self._database, snapshot_id=self._snapshot_id)
        if request.snapshot_id:
            self._servers.interruptions += 1
            side_client = self._servers.clone(timeout_s=_INTERRUPT_TIMEOUT_S)
            try:
                with suppress(exceptions.Error):
                    if (await side_client.call_unary(INTERRUPT_RPC, request, Idempotency.IDEMPOTENT)).has_snapshot:
                        return
            finally:
                await side_client.close()
        self._servers.interrupt()

    def abort(self) -> None:
        """Mark the transaction as lost, and release its snapshot."""
        self.is_lost = True
        self.close()

    def close(self) -> None:
        """Release the snapshot, without waiting for the server. A streaming cursor can still finish."""
        stream, streaming, self._stream, self._streaming = self._stream, self._streaming, None, None
        self._snapshot_id, self._max_request_bytes = b"", 0
        if streaming is not None:
            streaming.release_stream()
        elif stream is not None:
            stream.cancel()


async def _receive(stream: CallStream) -> sql_pb2.QueryResponse:
    message: sql_pb2.QueryResponse | None = await stream.receive()
    if message is None:
        raise CallFailed("UNAVAILABLE", "the server closed the stream")
    return message
