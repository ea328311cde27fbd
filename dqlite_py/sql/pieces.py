"""Streaming of a query's rows to a client while SQLite is still producing them.

The reader thread waits briefly for the client (backpressure), so that unwanted rows are not read
and the first rows do not compete with later ones for the CPU. After that it runs ahead: unsent rows
stay in memory while they fit, and are spooled to a file otherwise. A query therefore finishes
quickly and does not pin pages in the WAL, however slow its client is. The reader thread encodes
each row, so the event loop does no work per row.

The memory is charged to the query's tenant (see ``admission``). When the tenant's share is used up,
rows go through the file in small chunks.
"""

from __future__ import annotations

import asyncio
import math
import struct
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Iterable, Iterator
from typing import Any, Final

import msgpack

from dqlite_py.errors import NotCapable, ReadInterrupted, ReadOvertaken
from dqlite_py.loop.tenants import charged_to
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.directory import Flow
from dqlite_py.replica.spool import Spool
from dqlite_py.sql import values
from dqlite_py.sql.admission import Admission, Ticket
from dqlite_py.sql.limits import Work
from dqlite_py.sql.machine import refusal
from dqlite_py.sqlite.statements import INTERRUPTED, TOO_LARGE, Row, StatementError, Statements
from dqlite_py.sqlite.touched import Tables
from dqlite_py.system import time_slices

FIRST_BYTES: Final = 8 << 10  # each later chunk may be twice as large
PIECE_BYTES: Final = 128 << 10
PIECE_S: Final = 0.01  # how long finished rows wait for their chunk to fill
MESSAGE_BYTES: Final = 64 << 10
MESSAGE_ROWS: Final = 500  # the event loop serves other work between messages
MEMORY_BYTES = 1 << 20  # per query
AHEAD_MAX: Final = 6
AT_ONCE_BYTES: Final = 64 << 10  # smaller results never wait for the client
PAUSE_FIRST_S: Final = 0.0005  # short, so that a fast client does not wait for rows
PAUSE_MAX_S: Final = 0.004  # longer, so that a slow client is not polled constantly
PAUSES_S_MAX: Final = 2.0  # per query
FILE_BYTES_MAX = 4 << 30  # how far a query may run ahead of its client
OVERTAKEN: Final = refusal(
    INTERRUPTED,
    "interrupted: too much is written for a query that takes so long; ask for less at once",
)
BROKE_OFF: Final = refusal(
    INTERRUPTED,
    "interrupted: the rows broke off, read again; the server needed the room for writes, or has "
    "followed another leader",
)
_LARGE_PIECE_BYTES: Final = 32 << 10  # larger chunks are charged when read back from the file
# Roughly the time that the event loop needs for one message of packed and of plain rows.
_PACKED_MESSAGE_S: Final = 0.0001
_ROWS_MESSAGE_S: Final = 0.001
_ANY_SIZE: Final = 1 << 62
_ARRAY: Final = struct.Struct(">BI")  # MessagePack's header of an array of any length
_ARRAY_32: Final = 0xDD


class _Enough(Exception):
    """The query has produced as many rows as the client requested."""


class Pieces:
    """A queue of one query's rows between a reader thread and a client. The caller closes it."""

    def __init__(
        self,
        request: pb.QueryRequest,
        spool: Spool,
        now_s: Callable[[], float],
        pause: Callable[[float], None],
        limit_s: float,
        admission: Admission,
        ticket: Ticket,
    ) -> None:
        """``pause`` makes the reader thread sleep. ``limit_s`` is ``SqlLimits.query_cpu_s``.

        The stream takes ownership of ``ticket`` and releases it in ``close``.
        """
        self.tenant = tenant = ticket.tenant
        self._ticket = ticket
        self._memory = admission.memory_for_rows(tenant)
        self._streams = admission.streams
        self._unspooled = admission.unspooled_rows
        self._unspooled_bytes = 0  # charged to that quota for the chunk being sent
        self.version = 0  # the database version that the query read
        self._request = request
        self._spool = spool
        self._now_s = now_s
        self._pause = pause
        self._pauses_s_left = PAUSES_S_MAX
        self._work = Work(request.timeout_ms, limit_s, tenant=tenant.name)
        self._flow: Flow | None = None
        self._closed = False
        # Event loop only: the query's task, and an event set when it has rows or has ended.
        self._query: asyncio.Future[int] | None = None
        self._news = asyncio.Event()
        # Each item is a chunk or its offset in the file, and its size. Each of the counters below
        # is written by only one thread.
        self._queue: deque[tuple[bytes | int, int]] = deque()
        self._put_bytes = self._taken_bytes = 0  # in memory
        self._put_files = self._taken_files = 0
        self._taken = 0
        self._columns: list[tuple[str, str]] = []
        self._tables: Tables = None  # the tables that the query reads
        self._error: StatementError | None = None  # sent after all rows, and invalidates them
        self._whole: pb.QueryResponse | None = None  # set if the query was forwarded
        self._is_last_resort = False  # the leader is too old to accept a forwarded query
        self._pack: Callable[[Any], bytes] = msgpack.Packer().pack
        self._open: list[bytes] = []  # the encoded rows of the unfinished chunk
        self._piece_bytes = FIRST_BYTES
        self._max_piece_bytes = PIECE_BYTES
        self._rows_left = request.max_rows
        self._found_bytes = self._file_bytes = 0
        self._let_go_s = -math.inf

    # --- on a reader thread -----------------------------------------------------------------
    def run(self, session: object, flow: Flow | None = None, sql: str = "") -> None:
        """Run the query, and queue its rows or its error. A second call restarts the query.

        Without ``flow``, no row is sent before the query ends. ``sql`` replaces the request's
        statement.
        """
        self._restart()
        self._work.begin()
        self._flow = flow
        request = self._request
        statement = request.statement
        statements = Statements(
            session,
            is_late=self._is_late,
            deadline=self._work,
            result_bytes_max=_ANY_SIZE,
            state=values.state(request.connection, self.version),
        )

        def take(columns: list[tuple[str, str]], rows: Iterable[Row]) -> None:
            self._columns, self._tables = columns, self._tables_of(statements)
            # Rows are encoded one by one, because the next may be large and two large rows should
            # not be in memory together. This loop takes most of a scan's time.
            add, size_bytes = self._open.append, 0
            for packed in map(self._pack, self._until_enough(rows) if self._rows_left else rows):
                add(packed)
                size_bytes += len(packed)
                if size_bytes > self._piece_bytes:
                    del packed  # the chunk holds it now
                    size_bytes = 0
                    self._piece_bytes = min(2 * self._piece_bytes, self._max_piece_bytes)
                    self._let_go(self._now_s())
                    time_slices.wait_for_slice(self.tenant.name)

        try:
            result = statements.run(sql or statement.sql, values.parameters(statement), take)
            self._columns, self._tables = result.columns, self._tables_of(statements)
        except _Enough:
            pass
        except StatementError as error:
            if flow is None or not flow.left:
                self._restart()
            self._error = error
        self._put()

    def _until_enough(self, rows: Iterable[Row]) -> Iterator[Row]:
        for row in rows:
            yield row
            self._rows_left -= 1
            if not self._rows_left:
                raise _Enough

    def _tables_of(self, statements: Statements) -> Tables:
        """Return the tables that the query reads. Raises NotCapable if the leader must run it."""
        touched = statements.touched()
        if touched.needs_leader and not self._is_last_resort:
            raise NotCapable
        return touched.reads

    def _restart(self) -> None:
        """Discard all output so far. The client must not have received any of it."""
        self._queue.clear()
        self._memory.release_all()
        self._put_bytes, self._put_files = self._taken_bytes, self._taken_files
        self._columns, self._error = [], None
        self._open.clear()
        self._tables = None
        self._piece_bytes = FIRST_BYTES
        self._rows_left = self._request.max_rows
        self._found_bytes = self._file_bytes = 0
        self._let_go_s = -math.inf

    def _is_late(self) -> bool:
        """Flush waiting rows and return whether to stop. SQLite calls this every few ms."""
        now_s = self._now_s()
        if self._closed:
            return True
        if self._open and now_s - self._let_go_s > PIECE_S:
            if self._has_room(sum(map(len, self._open))):  # otherwise the client has a backlog
                self._let_go(now_s)
        elif self._found_bytes and self._flow is not None and not self._flow.left:
            self._tell()  # the rows had to wait for the query's snapshot to be committed
        return self._work.is_over()

    def _let_go(self, now_s: float) -> None:
        """Make the pending rows available to the client while the query continues."""
        self._put()
        self._let_go_s = now_s
        if not self._request.timeout_ms:
            self._work.begin()  # the query makes progress, so its time limit restarts
        self._tell()

    def _put(self) -> None:
        """Join the pending rows into a chunk and queue it, in memory or in the spool file."""
        if self._closed:
            raise ReadInterrupted
        rows = self._open
        if not rows:
            return
        data = b"".join((_ARRAY.pack(_ARRAY_32, len(rows)), *rows))
        rows.clear()
        size_bytes = len(data)
        self._found_bytes += size_bytes
        if self._has_room(size_bytes):
            if self._memory.try_add(size_bytes):
                self._put_bytes += size_bytes
                self._queue.append((data, size_bytes))
                return
            self._max_piece_bytes = self._piece_bytes = FIRST_BYTES
        if self._put_files == self._taken_files:
            self._spool.restart()
            self._file_bytes = 0
        if self._file_bytes > FILE_BYTES_MAX:
            raise refusal(
                TOO_LARGE,
                "the result is too large for a client that takes it so slowly: ask for fewer rows",
            )
        self._spool.append(data)
        self._put_files += 1
        self._queue.append((self._file_bytes, size_bytes))
        self._file_bytes += size_bytes

    def _has_room(self, size_bytes: int) -> bool:
        """Return whether a chunk may stay in memory. It may not while spooled chunks are unsent."""
        held_bytes = self._put_bytes - self._taken_bytes
        return self._put_files == self._taken_files and held_bytes + size_bytes <= MEMORY_BYTES

    def _tell(self) -> None:
        flow = self._flow
        if flow is None or not flow.may_leave():
            return
        flow.notify(self._news.set)
        if self._found_bytes < AT_ONCE_BYTES:
            return
        # Read-ahead grows with the number of chunks that the client has consumed.
        pause_s = PAUSE_FIRST_S
        while len(self._queue) > min(self._taken, AHEAD_MAX) and self._pauses_s_left > 0:
            if self._closed or flow.is_in_the_way:
                return
            time_slices.release_slice()
            self._pause(pause_s)
            self._pauses_s_left -= pause_s
            pause_s = min(2 * pause_s, PAUSE_MAX_S)

    # --- on the event loop ------------------------------------------------------------------
    async def follow(self, query: Coroutine[Any, Any, int]) -> None:
        """Start ``query``, and wait until its first rows may be sent or it has ended.

        ``query`` is a coroutine that calls ``run_query`` on a reader thread and returns the log
        index that it read. Its exceptions propagate.
        """
        with charged_to(self.tenant):
            self._query = asyncio.ensure_future(query)
        self._query.add_done_callback(self._ended)
        await self._news.wait()
        flow = self._flow
        if flow is not None and flow.left:
            self.version = 2 * flow.newest
            return
        try:
            self.version = 2 * self._query.result()
        except ReadOvertaken:
            self._restart()
            self._error = OVERTAKEN

    def answered(self, whole: pb.QueryResponse) -> None:
        """Use the leader's response to the forwarded query as the result of this stream."""
        self._whole = whole

    async def follow_anyway(self, query: Coroutine[Any, Any, int]) -> None:
        """Like ``start``, but run the query even if another SQLite version filled its indexes."""
        self._is_last_resort = True
        self._news.clear()
        await self.follow(query)

    def _ended(self, query: asyncio.Future[int]) -> None:
        if not query.cancelled():
            query.exception()  # mark it as retrieved; the consumer raises it, if there is one
        self._news.set()

    async def pieces(self) -> AsyncIterator[pb.QueryResponse]:
        """Yield the query's response messages in order, as its rows become available."""
        if self._whole is not None:
            yield self._whole
            return
        message = pb.QueryResponse(
            version=self.version,
            columns=values.columns(self._columns),
            tables=values.tables(self._tables),
        )
        is_first, size_bytes = True, 0
        async for packed in self._packed():
            if self._request.packs_rows:
                message.packed_rows = packed
                del packed  # the message has a copy, and the client may be slow
                yield message
                await self._streams.next_iteration(self.tenant.name, _PACKED_MESSAGE_S)
                message, is_first = pb.QueryResponse(), False
                continue
            for row in msgpack.unpackb(packed):
                size_bytes += values.put_row(message.rows.add(), row)
                if size_bytes > MESSAGE_BYTES or len(message.rows) == MESSAGE_ROWS:
                    yield message
                    await self._streams.next_iteration(self.tenant.name, _ROWS_MESSAGE_S)
                    message, is_first, size_bytes = pb.QueryResponse(), False, 0
            if message.rows:
                yield message
                message, is_first, size_bytes = pb.QueryResponse(), False, 0
        error = self._error or self._interrupted()
        if error is not None:
            message.error.CopyFrom(values.statement_error(error))
        if is_first or error is not None:
            yield message

    async def _packed(self) -> AsyncIterator[bytes]:
        query, ended = self._query, False
        while not ended:
            self._news.clear()
            # Read before the queue is drained for the last time.
            ended = query is None or query.done()
            while self._queue:
                place, size_bytes = self._queue.popleft()
                self._taken += 1
                if isinstance(place, bytes):
                    self._taken_bytes += size_bytes
                    yield place
                    self._memory.release(size_bytes)
                else:
                    yield await self._unspool(place, size_bytes)
                    self._release_unspooled()
            if not ended:
                await self._news.wait()

    async def _unspool(self, offset: int, size_bytes: int) -> bytes:
        """Read a chunk back from the spool file. A large chunk first waits for free memory."""
        if size_bytes > _LARGE_PIECE_BYTES:
            await self._unspooled.wait_and_take(self.tenant, size_bytes)
            self._unspooled_bytes = size_bytes
        data = await self._spool.read(offset, size_bytes)
        self._taken_files += 1
        return data

    def _release_unspooled(self) -> None:
        size_bytes, self._unspooled_bytes = self._unspooled_bytes, 0
        if size_bytes:
            self._unspooled.give_back(self.tenant, size_bytes)

    def _interrupted(self) -> StatementError | None:
        """Return the error if the query was aborted after sending rows.

        Other failures are raised.
        """
        if self._query is not None and self._flow is not None and self._flow.left:
            try:
                self._query.result()
            except ReadOvertaken:
                return BROKE_OFF
        return None

    def close(self) -> None:
        """Release the stream's memory, file and ticket.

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
