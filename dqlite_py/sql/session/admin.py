"""Administration of a cluster's databases: create, drop, list, and set quotas."""

from __future__ import annotations

from collections.abc import Sequence

from dqlite_py.pb import sql_pb2
from dqlite_py.sql.session.failover import FailoverClient, Idempotency
from dqlite_py.sql.session.transport import CREATE_DATABASE_RPC, DROP_DATABASE_RPC, LIST_DATABASES_RPC, SET_QUOTA_RPC


async def create_database(
    servers: FailoverClient, name: str, *, if_absent: bool = False, quota_bytes: int = 0, foreign_keys: bool = False
) -> None:
    """Create a database. Raises ProgrammingError if it exists, unless ``if_absent`` is set.

    With ``foreign_keys``, the database enforces foreign keys by default.
    """
    request = sql_pb2.CreateDatabaseRequest(
        name=name, if_absent=if_absent, quota_bytes=quota_bytes, foreign_keys=foreign_keys
    )
    effect = Idempotency.IDEMPOTENT if if_absent else Idempotency.NOT_IDEMPOTENT
    await servers.call_unary(CREATE_DATABASE_RPC, request, effect)


async def set_quota(servers: FailoverClient, name: str, quota_bytes: int) -> None:
    """Limit the size of a database to ``quota_bytes``; 0 removes the limit.

    A database that is already larger keeps its data, but writes that would grow it fail with
    SQLITE_FULL. Raises OperationalError if the database does not exist.
    """
    request = sql_pb2.SetQuotaRequest(name=name, quota_bytes=quota_bytes)
    await servers.call_unary(SET_QUOTA_RPC, request, Idempotency.IDEMPOTENT)


async def drop_database(servers: FailoverClient, name: str) -> None:
    """Drop a database and all its data. Raises OperationalError if it does not exist."""
    request = sql_pb2.DropDatabaseRequest(name=name)
    await servers.call_unary(DROP_DATABASE_RPC, request, Idempotency.NOT_IDEMPOTENT)


async def list_databases(servers: FailoverClient, *, local: bool = False) -> Sequence[sql_pb2.Database]:
    """Return the databases, ordered by name. A ``local`` list needs no leader, but may be stale."""
    request = sql_pb2.ListDatabasesRequest(local=local)
    response = await servers.call_unary(LIST_DATABASES_RPC, request, Idempotency.IDEMPOTENT)
    return response.databases  # type: ignore[no-any-return]
