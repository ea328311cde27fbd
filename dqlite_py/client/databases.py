"""Administration of a cluster's databases: create, drop, list, and set quotas."""

from __future__ import annotations

import hashlib
import sqlite3
from collections.abc import Callable, Sequence
from contextlib import closing, suppress
from typing import Any

from dqlite_py.client.exceptions import OperationalError
from dqlite_py.client.servers import Effect, Servers
from dqlite_py.client.wire import (
    BACKUP,
    CREATE_DATABASE,
    DROP_DATABASE,
    LIST_DATABASES,
    SET_QUOTA,
    CallFailed,
    Metadata,
    Stream,
    Wire,
)
from dqlite_py.pb import sql_pb2
from dqlite_py.sqltext import quoted


async def create(
    servers: Servers,
    name: str,
    *,
    if_absent: bool = False,
    quota_bytes: int = 0,
    foreign_keys: bool = False,
) -> None:
    """Create a database. Raises ProgrammingError if it exists, unless ``if_absent`` is set.

    With ``foreign_keys``, the database enforces foreign keys by default. Servers of older releases
    ignore that option.
    """
    request = sql_pb2.CreateDatabaseRequest(
        name=name, if_absent=if_absent, quota_bytes=quota_bytes, foreign_keys=foreign_keys
    )
    effect = Effect.NONE if if_absent else Effect.REPEATED
    await servers.ask(CREATE_DATABASE, request, effect)


async def set_quota(servers: Servers, name: str, quota_bytes: int) -> None:
    """Limit the size of a database to ``quota_bytes``; 0 removes the limit.

    A database that is already larger keeps its data, but writes that would grow it fail with
    SQLITE_FULL. Raises OperationalError if the database does not exist.
    """
    request = sql_pb2.SetQuotaRequest(name=name, quota_bytes=quota_bytes)
    await servers.ask(SET_QUOTA, request, Effect.NONE)


async def drop(servers: Servers, name: str) -> None:
    """Drop a database and all its data. Raises OperationalError if it does not exist."""
    request = sql_pb2.DropDatabaseRequest(name=name)
    await servers.ask(DROP_DATABASE, request, Effect.REPEATED)


async def listed(servers: Servers) -> Sequence[sql_pb2.Database]:
    """Return the databases, ordered by name."""
    response = await servers.ask(LIST_DATABASES, sql_pb2.ListDatabasesRequest(), Effect.NONE)
    return response.databases  # type: ignore[no-any-return]


async def copy(servers: Servers, name: str, write: Callable[[bytes], Any]) -> None:
    """Download a consistent copy of a database file, and pass each chunk to ``write``.

    Raises OperationalError if the download is cut off or its checksum does not match. The data
    written so far must then be discarded.
    """
    request = sql_pb2.BackupRequest(database=name)

    async def once(wire: Wire, metadata: Metadata, left_s: float) -> tuple[Stream, Any]:
        del left_s  # a download has no deadline
        stream = await wire.listen(BACKUP, request, metadata)
        return stream, await stream.receive()

    stream, response = await servers.reach(once, Effect.NONE)
    seen, told = hashlib.sha256(), b""
    while response is not None:
        seen.update(response.data)
        write(response.data)
        told = response.sha256
        try:
            response = await stream.receive()
        except CallFailed as failure:
            raise OperationalError(f"the copy broke off: {failure.detail}") from None
    if seen.digest() != told:
        raise OperationalError("the copy is damaged: its SHA-256 is not the one that was sent")


def take_over(path: str) -> None:
    """Drop the server's internal tables from a downloaded database file."""
    # If the local SQLite is too old to read the file, the internal tables remain.
    with suppress(sqlite3.DatabaseError), closing(sqlite3.connect(path)) as connection:
        names = "SELECT name FROM sqlite_master WHERE type = 'table' AND name GLOB '_dqlite_*'"
        for (name,) in connection.execute(names).fetchall():
            connection.execute(f"DROP TABLE {quoted(name)}")
