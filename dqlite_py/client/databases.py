"""Administration of a cluster's databases: create, drop, list, and set quotas."""

from __future__ import annotations

from collections.abc import Sequence

from dqlite_py.client.servers import Effect, Servers
from dqlite_py.client.wire import (
    CREATE_DATABASE,
    DROP_DATABASE,
    LIST_DATABASES,
    SET_QUOTA,
)
from dqlite_py.pb import sql_pb2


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
