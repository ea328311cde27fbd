"""Whole databases of a cluster: creating, limiting, dropping, listing and copying them."""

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
    """Create a database. Raises ProgrammingError if it exists, unless ``if_absent``.

    With ``foreign_keys`` it enforces them by default; servers of older releases ignore that.
    """
    request = sql_pb2.CreateDatabaseRequest(
        name=name, if_absent=if_absent, quota_bytes=quota_bytes, foreign_keys=foreign_keys
    )
    effect = Effect.NONE if if_absent else Effect.REPEATED
    await servers.ask(CREATE_DATABASE, request, effect)


async def set_quota(servers: Servers, name: str, quota_bytes: int) -> None:
    """Let a database have so many bytes, 0 for any number.

    One that is larger stays as it is; what would make it grow fails with SQLITE_FULL. Raises
    OperationalError if there is no such database.
    """
    request = sql_pb2.SetQuotaRequest(name=name, quota_bytes=quota_bytes)
    await servers.ask(SET_QUOTA, request, Effect.NONE)  # twice is as good as once


async def drop(servers: Servers, name: str) -> None:
    """Drop a database with all that is in it. Raises OperationalError if there is none."""
    request = sql_pb2.DropDatabaseRequest(name=name)
    await servers.ask(DROP_DATABASE, request, Effect.REPEATED)


async def listed(servers: Servers) -> Sequence[sql_pb2.Database]:
    """Return the databases, ordered by name."""
    response = await servers.ask(LIST_DATABASES, sql_pb2.ListDatabasesRequest(), Effect.NONE)
    return response.databases  # type: ignore[no-any-return]


async def copy(servers: Servers, name: str, write: Callable[[bytes], Any]) -> None:
    """Give ``write`` the database as a file, as it was at one moment, piece by piece.

    Raises OperationalError if it broke off or arrived with other bytes than it was sent with; what
    was written is of no use then.
    """
    request = sql_pb2.BackupRequest(database=name)

    async def once(wire: Wire, metadata: Metadata, left_s: float) -> tuple[Stream, Any]:
        del left_s  # a copy takes as long as it takes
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
    """Take the server's own tables out of a copy, which is its reader's from now on."""
    # One that this SQLite is too old for stays as it is, with a table too many.
    with suppress(sqlite3.DatabaseError), closing(sqlite3.connect(path)) as connection:
        names = "SELECT name FROM sqlite_master WHERE type = 'table' AND name GLOB '_dqlite_*'"
        for (name,) in connection.execute(names).fetchall():
            connection.execute(f"DROP TABLE {quoted(name)}")
