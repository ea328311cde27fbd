"""The SQLAlchemy dialect for asyncio: the blocking interface on top of the asyncio transport.

SQLAlchemy runs its blocking code in a greenlet, from which ``await_only`` can await a coroutine.
This dialect runs the driver's coroutines with ``await_only`` instead of ``run_blocking``.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any, Self

from sqlalchemy import URL, pool
from sqlalchemy.dialects.sqlite.base import SQLiteExecutionContext
from sqlalchemy.engine import AdaptedConnection
from sqlalchemy.util import await_only

import dqlite_py.client
from dqlite_py.client import AsyncConnection, Connection, Cursor
from dqlite_py.client.sqlalchemy.dialect import DqliteDialect
from dqlite_py.sql.session.statements import ParameterValues
from dqlite_py.sql.session.transport import run_blocking


class BufferedCursor(Cursor):
    """A cursor that receives all rows during ``execute``.

    SQLAlchemy fetches rows outside its greenlet, where the driver cannot wait for the network. As with
    aiosqlite, the query is then finished: its result may outlive the checkout, and must not block later writes.
    """

    def execute(self, sql: str, parameters: ParameterValues = (), *, consistency: str | None = None) -> Self:
        """Run a statement and wait until all its rows have arrived."""
        super().execute(sql, parameters, consistency=consistency)
        self.connection.run(self.connection.session.queries.forget(self._require_rows()).prefetch())
        self.run = run_blocking
        return self

    def executemany(self, sql: str, parameters: Iterable[ParameterValues]) -> Self:
        """Run a write statement once for each item of ``parameters``."""
        super().executemany(sql, parameters)
        self.run = run_blocking
        return self

    async def _async_soft_close(self) -> None:
        """Do nothing. SQLAlchemy calls this hook to release a cursor's resources, but a buffered
        cursor holds none.
        """


class GreenletConnection(AdaptedConnection, Connection):
    """A wrapper that gives an asyncio connection the blocking interface that SQLAlchemy expects.

    While a call waits for the network, the wrapper suspends SQLAlchemy's greenlet, so the event
    loop keeps running.
    """

    def __init__(self, connection: AsyncConnection) -> None:
        Connection.__init__(self, connection.session)
        self.emulation, self._run = connection.emulation, await_only
        self._connection: Any = connection

    def cursor(self, server_side: bool = False) -> Cursor:  # type: ignore[override]  # SQLAlchemy's signature
        """Return a new cursor, which streams its rows if ``server_side`` and buffers them
        otherwise.
        """
        return Cursor(self) if server_side else BufferedCursor(self)

    def terminate(self) -> None:
        """Close the connection without waiting for a server.

        This works outside the greenlet too.
        """
        self.session.abandon()


class GreenletDriver:
    """A stand-in for the DB-API module, whose ``connect`` returns a ``GreenletConnection``."""

    def connect(self, url: str, **settings: Any) -> GreenletConnection:
        """Open a connection on the running event loop."""

        async def connected() -> AsyncConnection:
            return await dqlite_py.client.aconnect(url, **settings)

        return GreenletConnection(await_only(connected()))

    def __getattr__(self, name: str) -> Any:
        return getattr(dqlite_py.client, name)


class GreenletExecutionContext(SQLiteExecutionContext):
    """An execution context that provides the streaming cursor for SQLAlchemy's ``stream()``."""

    def create_server_side_cursor(self) -> Any:
        """Return a cursor that streams its rows instead of buffering them."""
        return self._dbapi_connection.cursor(server_side=True)


class AsyncDqliteDialect(DqliteDialect):
    """The asyncio dialect, ``dqlite+aio://``. It accepts the same URLs as ``DqliteDialect``."""

    driver = "aio"
    is_async = True
    has_terminate = True
    supports_statement_cache = True
    supports_server_side_cursors = True
    execution_ctx_cls = GreenletExecutionContext

    @classmethod
    def import_dbapi(cls) -> Any:
        """Return the DB-API module for use in SQLAlchemy's greenlets."""
        return GreenletDriver()

    @classmethod
    def get_pool_class(cls, url: URL) -> type[pool.Pool]:
        """Return SQLAlchemy's connection pool class for asyncio."""
        del url
        return pool.AsyncAdaptedQueuePool

    def get_driver_connection(self, connection: Any) -> AsyncConnection:
        """Return the ``AsyncConnection`` behind a pooled connection."""
        return connection.driver_connection  # type: ignore[no-any-return]

    def do_terminate(self, dbapi_connection: Any) -> None:
        """Close a connection that may be garbage collected outside the event loop."""
        dbapi_connection.terminate()
