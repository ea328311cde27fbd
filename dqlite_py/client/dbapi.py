"""The names that PEP 249 requires of a driver's module, and the functions that connect."""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Awaitable, Callable, Generator
from sqlite3 import (
    PARSE_COLNAMES,
    PARSE_DECLTYPES,
    PrepareProtocol,
    adapters,
    complete_statement,
    converters,
    enable_callback_tracebacks,
    register_adapter,
    register_converter,
)
from typing import Any, Final, TypeVar, overload

from dqlite_py.client.aio import AsyncConnection, AsyncCursor
from dqlite_py.client.blob import AsyncBlob, Blob
from dqlite_py.client.connection import Connection, Cursor, call_factory, url_settings
from dqlite_py.client.feed import AsyncFeed, Feed, Transaction
from dqlite_py.client.network import open_async_session, open_session
from dqlite_py.sql.session.exceptions import (
    DatabaseError,
    DataError,
    Error,
    IntegrityError,
    InterfaceError,
    InternalError,
    NotSupportedError,
    OperationalError,
    OutcomeUnknown,
    ProgrammingError,
    TransactionLost,
    Warning,  # noqa: A004 - PEP 249's name
)
from dqlite_py.sql.session.rows import Row
from dqlite_py.sql.session.session import Session
from dqlite_py.sql.session.values import (
    BINARY,
    DATETIME,
    NUMBER,
    ROWID,
    STRING,
    Binary,
    Date,
    DateFromTicks,
    Time,
    TimeFromTicks,
    Timestamp,
    TimestampFromTicks,
    adapt,
)

__all__ = [
    "BINARY", "DATETIME", "NUMBER", "PARSE_COLNAMES", "PARSE_DECLTYPES", "ROWID", "STRING",
    "AsyncBlob", "AsyncConnection", "AsyncCursor", "AsyncFeed", "Binary", "Blob", "Connecting",
    "Connection", "Cursor", "DataError", "DatabaseError", "Date", "DateFromTicks", "Error", "Feed",
    "IntegrityError", "InterfaceError", "InternalError", "NotSupportedError", "OperationalError",
    "OutcomeUnknown", "PrepareProtocol", "ProgrammingError", "Row", "Time", "TimeFromTicks",
    "Timestamp", "TimestampFromTicks", "Transaction", "TransactionLost", "Warning", "aconnect",
    "adapt", "adapters", "apilevel", "complete_statement", "connect", "converters",
    "enable_callback_tracebacks", "paramstyle", "register_adapter", "register_converter",
    "sqlite_version", "sqlite_version_info", "threadsafety",
]  # fmt: skip

# sqlite3's result codes and other constants. The set depends on the version of Python.
_CONSTANTS = {name: value for name, value in vars(sqlite3).items() if name.startswith(("SQLITE_", "LEGACY_"))}
globals().update(_CONSTANTS)
__all__ += list(_CONSTANTS)

apilevel: Final = "2.0"
threadsafety: Final = 2  # threads may share connections
paramstyle: Final = "qmark"
# The oldest SQLite version that a server may have. `SELECT sqlite_version()` returns a server's
# own.
sqlite_version: Final = "3.50.0"
sqlite_version_info: Final = (3, 50, 0)


_ConnectionT = TypeVar("_ConnectionT", bound=Connection)


@overload
def connect(url: str | None = None, *arguments: Any, factory: type[_ConnectionT], **settings: Any) -> _ConnectionT: ...
@overload
def connect(url: str | None = None, *arguments: Any, **settings: Any) -> Connection: ...
def connect(url: str | None = None, *arguments: Any, **settings: Any) -> Connection:
    """Connect to the database that ``url`` names, and return a ``Connection``.

    The URL has the form ``dqlite://[USER[:PASSWORD]@]HOST[:PORT],.../DATABASE?NAME=VALUE``. Every
    field of ``Settings`` can be given in the URL or as a keyword argument, which takes precedence.
    The arguments of ``sqlite3.connect`` are accepted too, including ``database`` for the URL.
    ``factory`` is a subclass of ``Connection``, or a function that returns a ``Connection``.

    Raises InterfaceError for an invalid URL or setting, and OperationalError if no server responds
    in time or the database does not exist.
    """
    if url is None and "database" not in settings:
        raise TypeError("connect() needs the URL of a database")
    name = os.fsdecode(settings.pop("database") if url is None else url)
    return call_factory(name, lambda given: open_session(url_settings(name, given)), arguments, settings)


def aconnect(url: str, **settings: Any) -> Connecting:
    """Connect with asyncio. Await the result to get an ``AsyncConnection``, or use ``async with``.

    ``async with`` commits (or rolls back after an exception) and closes the connection at the end
    of the block. The URL, the settings and the errors are those of ``connect``.
    """
    parsed = url_settings(url, settings)
    return Connecting(lambda: open_async_session(parsed))


class Connecting(Awaitable[AsyncConnection]):
    """A pending connection, as ``aconnect`` returns it. Await it, or use it in ``async with``.

    The constructor's argument ``opened`` is a function that creates the session. It is called
    later, inside the running event loop.
    """

    def __init__(self, opened: Callable[[], Session]) -> None:
        self._opened = opened
        self._connection: AsyncConnection | None = None

    async def _connect(self) -> AsyncConnection:
        session = self._opened()
        try:
            await session.connect()
        except BaseException:
            await session.close()
            raise
        return AsyncConnection(session)

    def __await__(self) -> Generator[Any, Any, AsyncConnection]:
        return self._connect().__await__()

    async def __aenter__(self) -> AsyncConnection:
        self._connection = await self._connect()
        return self._connection

    async def __aexit__(self, *exception: Any) -> None:
        assert self._connection is not None
        try:
            await self._connection.__aexit__(*exception)
        finally:
            await self._connection.close()
