"""The asyncio connection and cursor. Methods that contact a server are coroutines."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterable, Callable, Coroutine, Iterable
from typing import Any, Literal, Self, TypeVar

from dqlite_py.client.batches import ITERATING, Batch
from dqlite_py.client.blob import AsyncBlob
from dqlite_py.client.connection import ConnectionProperties, CursorState, RowFactory
from dqlite_py.client.emulation import Sqlite3Emulation
from dqlite_py.client.feed import AsyncFeed
from dqlite_py.sql.session.rows import ResultSet
from dqlite_py.sql.session.session import Session
from dqlite_py.sql.session.statements import ParameterValues

T = TypeVar("T")
ParameterSets = Iterable[ParameterValues] | AsyncIterable[ParameterValues]


class CallLock:
    """Runs the calls of one connection one at a time, so that responses match requests.

    ``executemany`` releases the lock while it waits for an asynchronous iterator. If it has begun a
    transaction of its own, only that iterator may run statements, because others would join it.

    - ``fetching``: the lock alone, which is enough to fetch rows.
    - ``batches``: the running calls with an asynchronous iterator, each with an event for its end.
    """

    def __init__(self) -> None:
        self.fetching = asyncio.Lock()
        self.batches: dict[Batch, asyncio.Event] = {}

    async def __aenter__(self) -> None:
        await self.fetching.acquire()
        while self.batches and (ended := self._foreign_transaction()) is not None:
            self.fetching.release()
            await ended.wait()
            await self.fetching.acquire()

    def _foreign_transaction(self) -> asyncio.Event | None:
        own = ITERATING.get()
        return next((end for batch, end in self.batches.items() if batch.owns_transaction and batch not in own), None)

    async def __aexit__(self, *_: object) -> None:
        self.fetching.release()


class AsyncConnection(ConnectionProperties):
    """An asyncio connection to one database of a cluster. Create one with ``dqlite_py.aconnect``.

    Transactions and errors are the same as with the blocking ``Connection``. Tasks may share a
    connection: their calls run one at a time, in the same transaction. As a context manager, the
    connection commits at the end of the block, or rolls back after an exception, and stays open.
    """

    def __init__(self, session: Session) -> None:
        self.session, self.emulation = session, Sqlite3Emulation(session)
        self.turn = CallLock()
        self.row_factory: RowFactory | None = None
        """The function that builds each row of new cursors, such as ``Row``; None yields tuples."""

    @property
    def autocommit(self) -> int:
        """The mode of transaction control; see ``Connection.autocommit``."""
        return self.emulation.autocommit_value

    async def set_autocommit(self, value: int) -> None:
        """Set ``autocommit``. True commits the open transaction, and False begins one."""
        async with self.turn:
            await self.emulation.assign_autocommit(value)

    def cursor(self) -> AsyncCursor:
        """Return a new cursor."""
        return AsyncCursor(self)

    async def execute(
        self, sql: str, parameters: ParameterValues = (), *, consistency: str | None = None
    ) -> AsyncCursor:
        """Run one statement on a new cursor, and return that cursor. See ``Cursor.execute``."""
        return await self.cursor().execute(sql, parameters, consistency=consistency)

    async def executemany(self, sql: str, parameters: ParameterSets) -> AsyncCursor:
        """Run a write statement once for each item of ``parameters``, and return the new cursor."""
        return await self.cursor().executemany(sql, parameters)

    async def executescript(self, script: str) -> AsyncCursor:
        """Run an SQL script. See ``Connection.executescript``."""
        return await self.cursor().executescript(script)

    async def blobopen(self, table: str, column: str, row: int) -> AsyncBlob:
        """Open the blob in ``column`` of the row with rowid ``row`` for incremental reads and
        writes.

        A blob cannot change its size. Create one of N bytes with the SQL function ``zeroblob(N)``.
        """
        return await AsyncBlob(self.emulation, table, column, row, self.turn).open()

    async def changes(self, *tables: str, since: str = "") -> AsyncFeed:
        """Open a change feed: an async iterator of committed transactions.

        See ``Connection.changes``.
        """
        feed = AsyncFeed(self.session.servers.clone(), self.session.settings, tables, since)
        return await feed.open()

    async def interrupt(self) -> None:
        """Interrupt the statement that another task is running. See ``Connection.interrupt``."""
        await self.session.interrupt()

    async def commit(self) -> None:
        """Commit the open transaction; see ``Connection.commit``."""
        async with self.turn:
            await self.emulation.commit()

    async def rollback(self) -> None:
        """Roll back the open transaction, if there is one."""
        async with self.turn:
            await self.emulation.rollback()

    async def close(self) -> None:
        """Close the connection. An open transaction is rolled back."""
        await self.session.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, kind: type[BaseException] | None, *_: object) -> Literal[False]:
        if kind is not None:
            await self.rollback()
            return False
        try:
            await self.commit()
        except BaseException:
            if self.in_transaction and not self.session.closed:
                await self.rollback()
            raise
        return False


class AsyncCursor(CursorState):
    """An asyncio cursor, which runs one statement at a time and streams its rows.

    See ``Cursor``.
    """

    def __init__(self, connection: AsyncConnection) -> None:
        super().__init__(connection.emulation, connection.row_factory)
        self.connection: AsyncConnection = connection
        """The connection that created this cursor."""

    async def execute(self, sql: str, parameters: ParameterValues = (), *, consistency: str | None = None) -> Self:
        """Run one statement, and return this cursor. See ``Cursor.execute``."""
        self._set_result(await self._run(lambda emulation: emulation.execute(sql, parameters, consistency)))
        return self

    async def executemany(self, sql: str, parameters: ParameterSets) -> Self:
        """Run a write statement once for each item of ``parameters``, all in one transaction.

        ``parameters`` may be asynchronous, such as another cursor of this connection. See
        ``Cursor.executemany``.
        """
        with self._iterating():
            if isinstance(parameters, AsyncIterable):
                self._set_result(await self._execute_many(sql, parameters))
            else:
                async with self.connection.turn:
                    self._set_result(await self._emulation.execute_many(sql, parameters))
        return self

    async def _execute_many(self, sql: str, runs: AsyncIterable[ParameterValues]) -> ResultSet:
        lock = self.connection.turn
        async with lock:
            batch = await self._emulation.start_batch(sql)
        lock.batches[batch] = asyncio.Event()
        try:
            with batch.iterating():
                is_between_sets = True
                try:
                    async for values in runs:
                        is_between_sets = False
                        batch.pending.add(values)
                        is_between_sets = True
                except BaseException as error:
                    if isinstance(error, Exception) or batch.affects_transaction:  # else a cancellation need not wait
                        async with lock:
                            await batch.fail(error, is_between_sets=is_between_sets and isinstance(error, Exception))
                    raise
                async with lock:
                    return await batch.finish()
        finally:
            batch.abandon()
            lock.batches.pop(batch).set()

    async def executescript(self, script: str) -> Self:
        """Run an SQL script. See ``Connection.executescript``."""
        await self._run(lambda emulation: emulation.execute_script(script))
        self._set_result(ResultSet())
        return self

    async def fetchone(self) -> Any:
        """Return the next row, or None if no rows remain."""
        return await anext(self, None)

    async def fetchmany(self, size: int | None = None) -> list[Any]:
        """Return the next ``size`` rows (default: ``arraysize``), or fewer if the result ends."""
        return self._convert_rows(await self._fetch(self.arraysize if size is None else size))

    async def fetchall(self) -> list[Any]:
        """Return all remaining rows."""
        return self._convert_rows(await self._fetch(None))

    async def _fetch(self, count: int | None) -> list[tuple[Any, ...]]:
        rows = self._require_rows()
        if not rows.is_streaming:
            return await rows.fetch(count)
        async with self.connection.turn.fetching:  # the rows may share a stream with the transaction
            return await self._require_rows().fetch(count)

    async def close(self) -> None:
        """Close the cursor and discard its remaining rows. The cursor cannot be used again."""
        self._close_rows()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Any:
        row = self._require_rows().pop_buffered_row()
        if row is None:
            fetched = await self._fetch(1)
            if not fetched:
                raise StopAsyncIteration
            row = fetched[0]
        return self._convert_rows([row])[0] if self._convert_row or self.row_factory else row

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def _run(self, call: Callable[[Sqlite3Emulation], Coroutine[Any, Any, T]]) -> T:
        self._reset()
        async with self.connection.turn:
            return await call(self._emulation)
