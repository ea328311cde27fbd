"""One query's answer on its way to a client, while SQLite still looks for the rest of it.

The reader's thread waits for the client a little, so that nothing is read that nobody wants, and
the first rows need not compete with the last for the processor. Then it goes on alone: what the
client has not taken stays in memory as long as it fits, and goes through a file otherwise. So a
query ends soon, and keeps nobody's pages in the WAL, however slow its client. The thread packs each
row as it finds it: the event loop has nothing to do for one.

The memory is charged to the query's tenant (``admission``). When the tenant's share is used up,
rows go through the file in small pieces.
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

FIRST_BYTES: Final = 8 << 10  # of the first piece; each may have twice as much as the one before
PIECE_BYTES: Final = 128 << 10
PIECE_S: Final = 0.01  # rows that came before wait no longer for more of them
MESSAGE_BYTES: Final = 64 << 10
MESSAGE_ROWS: Final = 500  # others have the event loop between two messages
MEMORY_BYTES = 1 << 20  # of one answer
AHEAD_MAX: Final = 6  # pieces that a client finds when it comes for more
AT_ONCE_BYTES: Final = 64 << 10  # without a look at what the client takes
PAUSE_FIRST_S: Final = 0.0005  # a client that takes rows at once is not kept waiting...
PAUSE_MAX_S: Final = 0.004  # ...and a slow one is not looked at all the time
PAUSES_S_MAX: Final = 2.0  # of one query together
FILE_BYTES_MAX = 4 << 30  # by so much a query may be ahead of its client
OVERTAKEN: Final = refusal(
    INTERRUPTED,
    "interrupted: too much is written for a query that takes so long; ask for less at once",
)
BROKE_OFF: Final = refusal(
    INTERRUPTED,
    "interrupted: the rows broke off, read again; the server needed the room for writes, or has "
    "followed another leader",
)
_LARGE_PIECE_BYTES: Final = 32 << 10  # is charged when it is read back from the file
# Roughly the time that the event loop needs for one message of packed and of plain rows.
_PACKED_MESSAGE_S: Final = 0.0001
_ROWS_MESSAGE_S: Final = 0.001
_ANY_SIZE: Final = 1 << 62
_ARRAY: Final = struct.Struct(">BI")  # MessagePack's header of an array of any length
_ARRAY_32: Final = 0xDD


class _Enough(Exception):
    """As many rows as were asked for."""


class Pieces:
    """A queue of rows between a reader's thread and one client. Whoever asked closes it."""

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
        """``pause`` lets a reader's thread sleep; see ``SqlLimits.query_s`` for ``limit_s``.

        ``close`` releases ``ticket``.
        """
        self.tenant = tenant = ticket.tenant
        self._ticket = ticket
        self._memory = admission.memory_for_rows(tenant)
        self._streams = admission.streams
        self._unspooled = admission.unspooled_rows
        self._unspooled_bytes = 0  # taken from that quota for the piece that is being sent
        self.version = 0  # of the database, as it was read
        self._request = request
        self._spool = spool
        self._now_s = now_s
        self._pause = pause
        self._pauses_s_left = PAUSES_S_MAX
        self._work = Work(request.timeout_ms, limit_s, tenant=tenant.name)
        self._flow: Flow | None = None
        self._closed = False
        # Of the loop: the query, and whether something has come of it.
        self._query: asyncio.Future[int] | None = None
        self._news = asyncio.Event()
        # Packed rows, or where they are in the file, and their size. Each counter is of one thread.
        self._queue: deque[tuple[bytes | int, int]] = deque()
        self._put_bytes = self._taken_bytes = 0  # in memory
        self._put_files = self._taken_files = 0
        self._taken = 0
        self._columns: list[tuple[str, str]] = []
        self._tables: Tables = None  # that it reads
        self._error: StatementError | None = None  # after all rows, which are void then
        self._whole: pb.QueryResponse | None = None  # the answer, from the leader
        self._is_last_resort = False  # the leader is of a version that can not be asked
        self._pack: Callable[[Any], bytes] = msgpack.Packer().pack
        self._open: list[bytes] = []  # the rows of the piece that gets the next one
        self._piece_bytes = FIRST_BYTES
        self._max_piece_bytes = PIECE_BYTES
        self._rows_left = request.max_rows
        self._found_bytes = self._file_bytes = 0
        self._let_go_s = -math.inf  # of a piece, last

    # --- on a reader thread -----------------------------------------------------------------
    def run(self, session: object, flow: Flow | None = None, sql: str = "") -> None:
        """Run the query and take its answer, an error of the statement too; perhaps again.

        Without ``flow`` nothing leaves before the end. ``sql`` is run in place of what was asked.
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
            # Packed one by one: nobody knows how large the next one is, and two large ones are not
            # in memory together. What is done here for each takes most of a scan's time.
            add, size_bytes = self._open.append, 0
            for packed in map(self._pack, self._until_enough(rows) if self._rows_left else rows):
                add(packed)
                size_bytes += len(packed)
                if size_bytes > self._piece_bytes:
                    del packed  # it is in the piece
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
        """Return what the query reads; raise NotCapable if another member has to run it."""
        touched = statements.touched()
        if touched.needs_leader and not self._is_last_resort:
            raise NotCapable
        return touched.reads

    def _restart(self) -> None:
        """Begin anew, which nobody has seen anything of."""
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
        """Tell whether time is over; SQLite asks every few ms, so let go of what has come."""
        now_s = self._now_s()
        if self._closed:
            return True
        if self._open and now_s - self._let_go_s > PIECE_S:
            if self._has_room(sum(map(len, self._open))):  # else the client has enough to do
                self._let_go(now_s)
        elif self._found_bytes and self._flow is not None and not self._flow.left:
            self._tell()  # it had to wait for what it saw to be committed
        return self._work.is_over()

    def _let_go(self, now_s: float) -> None:
        """Let the client have what has come, while the query goes on."""
        self._put()
        self._let_go_s = now_s
        if not self._request.timeout_ms:
            self._work.begin()  # it gets on
        self._tell()

    def _put(self) -> None:
        """Put the rows that have come into the queue."""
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
        """Tell whether a piece may stay in memory: not before those in the file are taken."""
        held_bytes = self._put_bytes - self._taken_bytes
        return self._put_files == self._taken_files and held_bytes + size_bytes <= MEMORY_BYTES

    def _tell(self) -> None:
        flow = self._flow
        if flow is None or not flow.may_leave():
            return
        flow.notify(self._news.set)
        if self._found_bytes < AT_ONCE_BYTES:
            return
        # The more a client has taken, the more is read ahead for it.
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
        """Return when the first rows of ``query``, which calls ``run``, may leave, or it has ended.

        It returns the index of what it saw. Raises what it raises.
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
        """The leader has found the answer."""
        self._whole = whole

    async def follow_anyway(self, query: Coroutine[Any, Any, int]) -> None:
        """Like ``follow``, whatever version of SQLite has filled the indexes."""
        self._is_last_resort = True
        self._news.clear()
        await self.follow(query)

    def _ended(self, query: asyncio.Future[int]) -> None:
        if not query.cancelled():
            query.exception()  # whoever takes the pieces is told, if anybody does
        self._news.set()

    async def pieces(self) -> AsyncIterator[pb.QueryResponse]:
        """Yield the answer in order, as it comes."""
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
            ended = query is None or query.done()  # before the queue is looked at for the last time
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
        """Read a piece back from the file; a large one waits until there is memory for it."""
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
        """Return why the query ended before its rows did; raise what was worse."""
        if self._query is not None and self._flow is not None and self._flow.left:
            try:
                self._query.result()
            except ReadOvertaken:
                return BROKE_OFF
        return None

    def close(self) -> None:
        """Let go of everything; a query under way ends soon."""
        self._closed = True
        if self._query is not None:
            self._query.cancel()
        self._queue.clear()
        self._spool.close()
        self._memory.close()
        self._release_unspooled()
        self._ticket.close()
