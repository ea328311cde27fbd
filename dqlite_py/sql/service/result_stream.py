"""Streaming of a query's rows to a client while SQLite is still producing them.

At first the reader thread pauses when the client falls behind (backpressure). This avoids reading
rows that the client never fetches, and leaves the CPU to the delivery of the first rows. After two
seconds of pauses the thread stops waiting: unsent rows stay in memory while they fit, and go to a
temporary file otherwise. A query therefore finishes quickly and does not pin pages in the WAL,
however slow its client is. The reader thread encodes each row, so the event loop does no work per
row.

The memory counts against a quota for the query's user and database (see ``admission``). When that
is used up, rows go through the file in small chunks.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator
from typing import Any, Final

import msgpack

from dqlite_py.errors import NotCapable, ReadInterrupted, ReadOvertaken
from dqlite_py.lib.loop.tenants import charged_to
from dqlite_py.lib.system import time_slices
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.sqlite.statement_errors import SQLITE_INTERRUPT, SQLITE_TOOBIG, StatementError
from dqlite_py.replica.storage.spool import ResultSpool
from dqlite_py.replica.user_databases import StreamingQuery
from dqlite_py.sql.engine.programs import NeedsCallbacks, RegisteredNames
from dqlite_py.sql.engine.statements import Row, StatementRunner
from dqlite_py.sql.engine.table_access import TableSet
from dqlite_py.sql.service import values
from dqlite_py.sql.service.admission import AdmissionTicket, SqlAdmission
from dqlite_py.sql.service.limits import CpuDeadline
from dqlite_py.sql.service.machine import whole_request_error
from dqlite_py.sql.service.versions import version_at

FIRST_CHUNK_BYTES: Final = 8 << 10  # each later chunk may be twice as large
MAX_CHUNK_BYTES: Final = 128 << 10
MAX_CHUNK_DELAY_S: Final = 0.01  # how long finished rows wait for their chunk to fill
MAX_MESSAGE_BYTES: Final = 64 << 10
MAX_MESSAGE_ROWS: Final = 500  # the event loop serves other work between messages
MAX_BUFFER_BYTES = 1 << 20  # per query
MAX_READ_AHEAD_CHUNKS: Final = 6
BACKPRESSURE_AFTER_BYTES: Final = 64 << 10  # smaller results never wait for the client
FIRST_PAUSE_S: Final = 0.0005  # short, so that a fast client does not wait for rows
MAX_PAUSE_S: Final = 0.004  # longer, so that a slow client is not polled constantly
MAX_TOTAL_PAUSE_S: Final = 2.0  # per query
MAX_SPOOL_BYTES = 4 << 30  # how far a query may run ahead of its client
QUERY_STARVED_ERROR: Final = whole_request_error(
    SQLITE_INTERRUPT, "interrupted: concurrent writes kept this long query from finishing; select fewer rows per query"
)
STREAM_ABORTED_ERROR: Final = whole_request_error(
    SQLITE_INTERRUPT,
    "interrupted: the result is incomplete because of heavy writes or a leader change; retry the query",
)
_LARGE_CHUNK_BYTES: Final = 32 << 10  # larger chunks are charged when read back from the file
# Roughly the time that the event loop needs for one message of packed and of plain rows.
_PACKED_MESSAGE_S: Final = 0.0001
_ROWS_MESSAGE_S: Final = 0.001


class _RowLimitReached(Exception):
    """The query has produced as many rows as the client requested."""


class ResultStream:
    """A queue of one query's rows between a reader thread and a client. The caller closes it."""

    def __init__(
        self,
        request: pb.QueryRequest,
        spool: ResultSpool,
        now_s: Callable[[], float],
        pause: Callable[[float], None],
        limit_s: float,
        admission: SqlAdmission,
        ticket: AdmissionTicket,
    ) -> None:
        """Create an empty stream for the rows of the query ``request``.

        - ``spool`` is the temporary file for rows that do not fit in memory.
        - ``pause`` is the function with which the reader thread sleeps when the client falls
          behind.
        - ``limit_s`` is the CPU time that the query may use between rows.
        - ``ticket`` holds the request's memory reservation, which ``close`` releases.
        """
        self.tenant = tenant = ticket.tenant
        self._ticket = ticket
        self._memory = admission.query_rows_memory_counter(tenant)
        self._streams = admission.stream_time_share
        self._unspooled = admission.unspooled_row_quota
        self._unspooled_bytes = 0  # charged to that quota for the chunk being sent
        self.version = 0  # the database version that the query read
        self.has_newer_version, self.schema_header = False, b""  # only in a read transaction; see QueryResponse
        # The client's functions that are not installed, and whether they have kept the query from running.
        self.registered: RegisteredNames | None = values.decode_registered_names(request)
        self.needs_callbacks = False
        self._request = request
        self._spool = spool
        self._now_s = now_s
        self._pause = pause
        self._pauses_s_left = MAX_TOTAL_PAUSE_S
        self.cpu_deadline = CpuDeadline(request.timeout_ms, limit_s, tenant=tenant.name)
        self._flow: StreamingQuery | None = None
        self._closed = False
        # Event loop only: the query's task, and an event set when it has rows or has ended.
        self._query: asyncio.Future[int] | None = None
        self._progress = asyncio.Event()
        # Each item is a chunk or its offset in the file, and its size. Each of the counters below
        # is written by only one thread.
        self._queue: deque[tuple[bytes | int, int]] = deque()
        self._put_bytes = self._taken_bytes = 0  # in memory
        self._put_files = self._taken_files = 0
        self._taken = 0
        self._columns: list[tuple[str, str]] = []
        self._tables: TableSet = None  # the tables that the query reads
        self._error: StatementError | None = None  # sent after all rows, and invalidates them
        self._leader_response: pb.QueryResponse | None = None  # set if the query was forwarded
        self._pending_rows: list[bytes] = []  # the encoded rows of the unfinished chunk
        self._chunk_bytes = FIRST_CHUNK_BYTES
        self._max_chunk_bytes = MAX_CHUNK_BYTES
        self._rows_left = request.max_rows
        self._produced_bytes = self._file_bytes = 0
        self._last_flush_s = -math.inf

    # --- on a reader thread -----------------------------------------------------------------
    def run_query(self, session: object, flow: StreamingQuery | None = None, sql: str = "") -> None:
        """(on a reader thread) Run the query, and queue its rows or its error for the client.

        A second call restarts the query. ``sql``, if given, replaces the request's statement.

        Rows may be sent to the client while the query is still running only if ``flow`` is given
        and permits it. Without ``flow``, they are all held back until the query ends.
        """
        self._restart()
        self.cpu_deadline.start()
        self._flow = flow
        request = self._request
        statement = request.statement
        statements = StatementRunner(
            session,
            is_late=self._is_late,
            deadline=self.cpu_deadline,
            state=values.decode_query_connection_state(request, self.version),
            registered=self.registered,
        )

        def take(columns: list[tuple[str, str]], rows: Iterable[Row]) -> None:
            values.columns_bytes(statements, columns)
            self._columns, self._tables = columns, self._tables_of(statements)
            # Rows are encoded one by one, because the next may be large and two large rows should
            # not be in memory together. This loop takes most of a scan's time.
            add, size_bytes = self._pending_rows.append, 0
            pack = msgpack.Packer().pack  # its buffer grows to the largest row, so it must not outlive the query
            for packed in map(pack, self._limit_rows(rows) if self._rows_left else rows):
                add(packed)
                size_bytes += len(packed)
                if size_bytes > self._chunk_bytes:
                    del packed  # the chunk holds it now
                    size_bytes = 0
                    self._chunk_bytes = min(2 * self._chunk_bytes, self._max_chunk_bytes)
                    self._flush_chunk(self._now_s())
                    time_slices.wait_for_slice(self.tenant.name)

        try:
            statements.run(sql or statement.sql, values.decode_parameters(statement), take)
            self._tables = self._tables_of(statements)
        except _RowLimitReached:
            pass
        except NeedsCallbacks:
            self.needs_callbacks = True
        except StatementError as error:
            if flow is None or not flow.has_sent_rows:
                self._restart()
            self._error = error
        self._enqueue_chunk()

    def _limit_rows(self, rows: Iterable[Row]) -> Iterator[Row]:
        for row in rows:
            yield row
            self._rows_left -= 1
            if not self._rows_left:
                raise _RowLimitReached

    def _tables_of(self, statements: StatementRunner) -> TableSet:
        """Return the tables that the query reads.

        Raises NotCapable if the query must be forwarded to the leader, because it uses an SQL index
        that another SQLite version has built.
        """
        touched = statements.table_access()
        if touched.uses_other_version_index:
            raise NotCapable
        return touched.read_tables

    def _restart(self) -> None:
        """Discard all output so far. The client must not have received any of it."""
        self._queue.clear()
        self._memory.release_all()
        self._put_bytes, self._put_files = self._taken_bytes, self._taken_files
        self._columns, self._error, self.needs_callbacks = [], None, False
        self._pending_rows.clear()
        self._tables = None
        self._chunk_bytes = FIRST_CHUNK_BYTES
        self._rows_left = self._request.max_rows
        self._produced_bytes = self._file_bytes = 0
        self._last_flush_s = -math.inf

    def _is_late(self) -> bool:
        """Return whether the query must stop, because the stream is closed or CPU time is up.

        SQLite's progress handler calls this method every few milliseconds. The method uses these
        calls to flush rows to the client if they have been buffered for too long.
        """
        now_s = self._now_s()
        if self._closed:
            return True
        if self._pending_rows and now_s - self._last_flush_s > MAX_CHUNK_DELAY_S:
            if self._fits_in_memory(sum(map(len, self._pending_rows))):
                # The rows fit in memory, so the client has no backlog.
                self._flush_chunk(now_s)
        elif self._produced_bytes and self._flow is not None and not self._flow.has_sent_rows:
            self._notify_consumer()  # the rows had to wait for space in the WALs
        return self.cpu_deadline.is_expired()

    def _flush_chunk(self, now_s: float) -> None:
        """Make the pending rows available to the client while the query continues."""
        self._enqueue_chunk()
        self._last_flush_s = now_s
        if not self._request.timeout_ms:
            self.cpu_deadline.start()  # the query makes progress, so its time limit restarts
        self._notify_consumer()

    def _enqueue_chunk(self) -> None:
        """Join the pending rows into a chunk and queue it: in memory if it fits, and otherwise in a
        temporary file.
        """
        if self._closed:
            raise ReadInterrupted
        rows = self._pending_rows
        if not rows:
            return
        data = values.pack_array(len(rows), rows)
        rows.clear()
        size_bytes = len(data)
        self._produced_bytes += size_bytes
        if self._fits_in_memory(size_bytes):
            if self._memory.try_reserve(size_bytes):
                self._put_bytes += size_bytes
                self._queue.append((data, size_bytes))
                return
            self._max_chunk_bytes = self._chunk_bytes = FIRST_CHUNK_BYTES
        if self._put_files == self._taken_files:
            self._spool.discard_chunks()
            self._file_bytes = 0
        if self._file_bytes > MAX_SPOOL_BYTES:
            raise whole_request_error(
                SQLITE_TOOBIG,
                "the result is too large to buffer for a slow client: fetch the rows faster, or select fewer rows",
            )
        self._spool.append(data)
        self._put_files += 1
        self._queue.append((self._file_bytes, size_bytes))
        self._file_bytes += size_bytes

    def _fits_in_memory(self, size_bytes: int) -> bool:
        """Return whether a chunk of rows may be queued in memory instead of in the temporary file.

        It must fit into the query's buffer, and no earlier chunk may still be waiting in the file.
        """
        held_bytes = self._put_bytes - self._taken_bytes
        return self._put_files == self._taken_files and held_bytes + size_bytes <= MAX_BUFFER_BYTES

    def _notify_consumer(self) -> None:
        flow = self._flow
        if flow is None or not flow.try_start_sending():
            return
        flow.notify(self._progress.set)
        if self._produced_bytes < BACKPRESSURE_AFTER_BYTES:
            return
        # Read-ahead grows with the number of chunks that the client has consumed.
        pause_s = FIRST_PAUSE_S
        while len(self._queue) > min(self._taken, MAX_READ_AHEAD_CHUNKS) and self._pauses_s_left > 0:
            if self._closed or flow.should_yield:
                return
            time_slices.release_slice()
            self._pause(pause_s)
            self._pauses_s_left -= pause_s
            pause_s = min(2 * pause_s, MAX_PAUSE_S)

    # --- on the event loop ------------------------------------------------------------------
    async def start(self, query: Coroutine[Any, Any, int]) -> None:
        """Start a query, and wait until its first rows may be sent to the client or it has ended.

        ``query`` is a coroutine that calls ``run_query`` on a reader thread. The coroutine must
        return the index of the last log entry that had changed the data it read. Exceptions from
        the coroutine propagate to the caller.
        """
        with charged_to(self.tenant):
            self._query = asyncio.ensure_future(query)
        self._query.add_done_callback(self._ended)
        await self._progress.wait()
        flow = self._flow
        if flow is not None and flow.has_sent_rows:
            self.version = version_at(flow.last_write_index)
            return
        try:
            self.version = version_at(self._query.result())
        except ReadOvertaken:
            self._restart()
            self._error = QUERY_STARVED_ERROR
        except StatementError as error:
            self._restart()
            self._error = error

    @property
    def tables_read(self) -> TableSet:
        """The tables that the started query reads. None stands for all tables, and follows an early error."""
        return self._tables

    @property
    def has_failed(self) -> bool:
        """Whether the query has ended with an error."""
        response = self._leader_response
        return self._error is not None or (response is not None and response.HasField("error"))

    def set_leader_response(self, response: pb.QueryResponse) -> None:
        """Use the leader's response to the forwarded query as the result of this stream."""
        self._leader_response = response

    def _ended(self, query: asyncio.Future[int]) -> None:
        if not query.cancelled():
            query.exception()  # mark it as retrieved; the consumer raises it, if there is one
        self._progress.set()

    async def responses(self) -> AsyncIterator[pb.QueryResponse]:
        """Yield the query's response messages in order, as its rows become available."""
        if self._leader_response is not None:
            yield self._leader_response
            return
        message = pb.QueryResponse(
            version=self.version,
            columns=values.encode_columns(self._columns),
            tables=values.encode_tables_read(self._tables),
            needs_no_callbacks=self._request.HasField("callbacks") and not self.needs_callbacks,
            has_newer_version=self.has_newer_version,
            schema_header=self.schema_header,
        )
        is_first, size_bytes, self._columns = True, 0, []
        async for packed in self._chunks():
            if self._request.packs_rows:
                message.packed_rows = packed
                del packed  # the message has a copy, and the client may be slow
                yield message
                if self._produced_bytes > FIRST_CHUNK_BYTES:  # a small result costs no more than a unary response
                    await self._streams.wait_for_later_iteration(self.tenant.name, _PACKED_MESSAGE_S)
                message, is_first = pb.QueryResponse(), False
                continue
            for row in msgpack.unpackb(packed):
                size_bytes += values.encode_row_into(message.rows.add(), row)
                if size_bytes > MAX_MESSAGE_BYTES or len(message.rows) == MAX_MESSAGE_ROWS:
                    yield message
                    await self._streams.wait_for_later_iteration(self.tenant.name, _ROWS_MESSAGE_S)
                    message, is_first, size_bytes = pb.QueryResponse(), False, 0
            if message.rows:
                yield message
                message, is_first, size_bytes = pb.QueryResponse(), False, 0
        error = self._error or self._interrupted()
        if error is not None:
            message.error.CopyFrom(values.encode_error(self.cpu_deadline.reword_error_if_cancelled(error)))
        if is_first or error is not None:
            yield message

    async def _chunks(self) -> AsyncIterator[bytes]:
        query, ended = self._query, False
        while not ended:
            self._progress.clear()
            # Read before the queue is drained for the last time.
            ended = query is None or query.done()
            while self._queue:
                data_or_offset, size_bytes = self._queue.popleft()
                self._taken += 1
                if isinstance(data_or_offset, bytes):
                    self._taken_bytes += size_bytes
                    yield data_or_offset
                    self._memory.release(size_bytes)
                else:
                    yield await self._unspool(data_or_offset, size_bytes)
                    self._release_unspooled()
            if not ended:
                await self._progress.wait()

    async def _unspool(self, offset: int, size_bytes: int) -> bytes:
        """Read a chunk of rows back from the temporary file that holds rows not yet sent.

        If the chunk is large, first wait until memory can be reserved for it.
        """
        if size_bytes > _LARGE_CHUNK_BYTES:
            await self._unspooled.acquire(self.tenant, size_bytes)
            self._unspooled_bytes = size_bytes
        data = await self._spool.read(offset, size_bytes)
        self._taken_files += 1
        return data

    def _release_unspooled(self) -> None:
        size_bytes, self._unspooled_bytes = self._unspooled_bytes, 0
        if size_bytes:
            self._unspooled.release(self.tenant, size_bytes)

    def _interrupted(self) -> StatementError | None:
        """Return an error for the client if the server aborted the query in mid-stream, else None.

        This applies only to a query that has already sent rows. If such a query has failed with any
        other exception, that exception is raised.
        """
        if self._query is not None and self._flow is not None and self._flow.has_sent_rows:
            try:
                self._query.result()
            except ReadOvertaken:
                return STREAM_ABORTED_ERROR
            except StatementError as error:
                return error
        return None

    def close(self) -> None:
        """Release the stream's memory, its temporary file and its share of the request quota.

        A query that is still running stops soon.
        """
        self._closed = True
        if self._query is not None:
            self._query.cancel()
        self._queue.clear()
        self._spool.close()
        self._memory.close()
        self._release_unspooled()
        self._ticket.close()
