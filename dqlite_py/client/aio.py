"""The asyncio twin of ``connection``: the same, with ``await`` where a server is asked."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine, Iterable
from types import TracebackType
from typing import Any, Literal, Self, TypeVar

from dqlite_py.client.blob import AsyncBlob
from dqlite_py.client.connection import CursorState, RowFactory
from dqlite_py.client.feed import AsyncFeed
from dqlite_py.client.rows import Rows
from dqlite_py.client.session import Session, Values

T = TypeVar("T")


class AsyncConnection:
    """A database of a cluster; tasks that share it take turns. See ``Connection``.

    As a context manager it commits, or rolls back after an exception, and stays open.
    """

    def __init__(self, session: Session) -> None:
        self.session = session
        self.turn = asyncio.Lock()  # answers come in the order of the requests
        self.row_factory: RowFactory | None = None

    @property
    def autocommit(self) -> int:
        """Whether each statement is a transaction of its own."""
        return self.session.control

    async def set_autocommit(self, value: int) -> None:
        """Change ``autocommit``; to True commits what is open."""
        if value is True and not self.session.autocommit and self.in_transaction:
            await self.commit()
        self.session.set_control(value)

    @property
    def text_factory(self) -> Any:
        """See ``Connection.text_factory``."""
        return self.session.text_factory

    @text_factory.setter
    def text_factory(self, value: Any) -> None:
        self.session.text_factory = value

    @property
    def total_changes(self) -> int:
        """How many rows this connection has changed."""
        return int(self.session.kept.state.total_changes)

    @property
    def in_transaction(self) -> bool:
        """Whether a transaction is open."""
        return self.session.in_transaction

    def cursor(self) -> AsyncCursor:
        """Return a new cursor."""
        return AsyncCursor(self)

    async def execute(
        self, sql: str, parameters: Values = (), *, consistency: str | None = None
    ) -> AsyncCursor:
        """Return a new cursor that has run this statement."""
        return await self.cursor().execute(sql, parameters, consistency=consistency)

    async def executemany(self, sql: str, parameters: Iterable[Values]) -> AsyncCursor:
        """Return a new cursor that has run this statement for each of ``parameters``."""
        return await self.cursor().executemany(sql, parameters)

    async def executescript(self, script: str) -> AsyncCursor:
        """Commit, then run all statements of ``script``, all of them or none."""
        return await self.cursor().executescript(script)

    async def blobopen(self, table: str, column: str, row: int) -> AsyncBlob:
        """Return a blob to be read and written in pieces; ``zeroblob(N)`` makes one of N bytes."""
        return await AsyncBlob(self.session, table, column, row, self.turn).open()

    async def changes(self, *tables: str, since: str = "") -> AsyncFeed:
        """Return the transactions that are committed from now on; see ``Connection.changes``."""
        feed = AsyncFeed(self.session.servers.beside(), self.session.settings, tables, since)
        return await feed.open()

    async def interrupt(self) -> None:
        """Let the statement that runs in another task end; see ``Connection.interrupt``."""
        await self.session.interrupt()

    async def commit(self) -> None:
        """Commit the open transaction; see ``Connection.commit``."""
        async with self.turn:
            await self.session.commit()

    async def rollback(self) -> None:
        """Undo the open transaction."""
        async with self.turn:
            await self.session.rollback()

    async def close(self) -> None:
        """Undo what is open and end the connection."""
        await self.session.close()

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> Literal[False]:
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
    """One statement at a time, and its rows as they arrive. See ``Cursor``."""

    def __init__(self, connection: AsyncConnection) -> None:
        super().__init__(connection.session, connection.row_factory)
        self.connection = connection

    async def execute(
        self, sql: str, parameters: Values = (), *, consistency: str | None = None
    ) -> Self:
        """Run a statement; see ``Cursor.execute``."""
        self._show(await self._run(lambda s: s.execute(sql, parameters, consistency)))
        return self

    async def executemany(self, sql: str, parameters: Iterable[Values]) -> Self:
        """Run a writing statement for each of ``parameters``, all in one transaction."""
        self._show(await self._run(lambda s: s.execute_many(sql, parameters)))
        return self

    async def executescript(self, script: str) -> Self:
        """See ``AsyncConnection.executescript``."""
        await self._run(lambda s: s.execute_script(script))
        self._show(Rows())
        return self

    async def fetchone(self) -> Any:
        """Return the next row, None after the last."""
        return await anext(self, None)

    async def fetchmany(self, size: int | None = None) -> list[Any]:
        """Return the next ``size`` rows (default: ``arraysize``), fewer at the end."""
        return self._made(await self._open().take(self.arraysize if size is None else size))

    async def fetchall(self) -> list[Any]:
        """Return all rows that are left."""
        return self._made(await self._open().take())

    async def close(self) -> None:
        """Let go of the rows; the cursor can not be used again."""
        self._end()

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> Any:
        rows = self._open()
        row = rows.take_here()
        if row is None:
            found = await rows.take(1)
            if not found:
                raise StopAsyncIteration
            row = found[0]
        return self._made([row])[0] if self._shape or self.row_factory else row

    async def __aenter__(self) -> Self:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def _run(self, call: Callable[[Session], Coroutine[Any, Any, T]]) -> T:
        self._forget()
        async with self.connection.turn:
            return await call(self.connection.session)
