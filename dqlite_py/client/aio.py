"""The asyncio connection and cursor. Methods that contact a server are coroutines."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from typing import Any, Literal, Self, TypeVar

from dqlite_py.client.blob import AsyncBlob
from dqlite_py.client.connection import ConnectionProperties, CursorState, RowFactory
from dqlite_py.client.emulation import Sqlite3Emulation
from dqlite_py.client.feed import AsyncFeed
from dqlite_py.session.rows import ResultSet
from dqlite_py.session.session import Session
from dqlite_py.session.statements import ParameterValues

T = TypeVar("T")


class AsyncConnection(ConnectionProperties):
    """An asyncio connection to one database of a cluster. Create one with ``dqlite_py.aconnect``.

    Transactions and errors are the same as with the blocking ``Connection``. Tasks may share a
    connection: their calls run one at a time, in the same transaction. As a context manager, the
    connection commits at the end of the block, or rolls back after an exception, and stays open.
    """

    def __init__(self, session: Session) -> None:
        self.session, self.emulation = session, Sqlite3Emulation(session)
        self.turn = asyncio.Lock()  # serializes calls, so that responses match requests
        self.row_factory: RowFactory | None = None
        """The function that builds each row of new cursors, such as ``Row``; None yields tuples."""

    @property
    def autocommit(self) -> int:
        """Whether each statement commits by itself; see ``Connection.autocommit``."""
        return self.emulation.autocommit_value

    async def set_autocommit(self, value: int) -> None:
        """Set ``autocommit``. Setting it to True commits the open transaction."""
        if value is True and not self.emulation.autocommit and self.in_transaction:
            await self.commit()
        self.emulation.set_autocommit_value(value)

    def cursor(self) -> AsyncCursor:
        """Return a new cursor."""
        return AsyncCursor(self)

    async def execute(
        self, sql: str, parameters: ParameterValues = (), *, consistency: str | None = None
    ) -> AsyncCursor:
        """Run one statement on a new cursor, and return that cursor. See ``Cursor.execute``."""
        return await self.cursor().execute(sql, parameters, consistency=consistency)

    async def executemany(self, sql: str, parameters: Iterable[ParameterValues]) -> AsyncCursor:
        """Run a write statement once for each item of ``parameters``, and return the new cursor."""
        return await self.cursor().executemany(sql, parameters)

    async def executescript(self, script: str) -> AsyncCursor:
        """Commit the open transaction, then run an SQL script. See ``Connection.executescript``."""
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

    async def executemany(self, sql: str, parameters: Iterable[ParameterValues]) -> Self:
        """Run a write statement once for each item of ``parameters``, all in one transaction."""
        self._set_result(await self._run(lambda emulation: emulation.execute_many(sql, parameters)))
        return self

    async def executescript(self, script: str) -> Self:
        """Commit the open transaction, then run an SQL script. See ``Connection.executescript``."""
        await self._run(lambda emulation: emulation.execute_script(script))
        self._set_result(ResultSet())
        return self

    async def fetchone(self) -> Any:
        """Return the next row, or None if no rows remain."""
        return await anext(self, None)

    async def fetchmany(self, size: int | None = None) -> list[Any]:
        """Return the next ``size`` rows (default: ``arraysize``), or fewer if the result ends."""
        return self._convert_rows(await self._require_rows().fetch(self.arraysize if size is None else size))

    async def fetchall(self) -> list[Any]:
        """Return all remaining rows."""
        return self._convert_rows(await self._require_rows().fetch())

    async def close(self) -> None:
        """Close the cursor and discard its remaining rows. The cursor cannot be used again."""
        self._close_rows()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Any:
        rows = self._require_rows()
        row = rows.pop_buffered_row()
        if row is None:
            fetched = await rows.fetch(1)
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
