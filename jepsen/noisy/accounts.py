"""The users and databases of the suite."""

from __future__ import annotations

import base64
from typing import Any

import bcrypt

import dqlite_py
from dqlite_py.pb import auth_pb2 as auth
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.pb import sql_pb2 as sql
from harness.etcd_client import EtcdClient, Login, RpcFailed, prefix_end

PASSWORD = "secret"
ROOT = Login("root", PASSWORD)
KUBERNETES = Login("kubernetes", PASSWORD)
TENANT = "tenant"
"""The well-behaved SQL user, and the name of its database."""
WRITERS = ("ann", "bob")
"""Hostile users, each of which may write the databases whose names start with its own."""
READER = "cy"
"""A hostile user that may only read: the archive, and Kubernetes' keys."""
LONG_CALLERS = ("dee", "eve", "fay")
"""Hostile users whose function calls outlast their phase, and can get all their later statements refused."""
GUEST = "guest"
"""A hostile user without any rights."""
ARCHIVE = "archive"
ARCHIVE_ROWS = 12_000
REGISTRY = "/registry/"
DATABASES = "dqlite/sql/"
TIMEOUT_S = 60.0

PREFIXES = {
    KUBERNETES.name: {REGISTRY: auth.Permission.READWRITE},
    TENANT: {DATABASES + TENANT: auth.Permission.READWRITE},
    READER: {DATABASES + ARCHIVE: auth.Permission.READ, REGISTRY: auth.Permission.READ},
    GUEST: {},
    **{name: {DATABASES + ARCHIVE: auth.Permission.READ} for name in LONG_CALLERS},
    **{
        name: {DATABASES + name: auth.Permission.READWRITE, DATABASES + ARCHIVE: auth.Permission.READ}
        for name in WRITERS
    },
}


def counter(limit: int | None = None) -> str:
    """Return a common table expression ``c(i)`` that counts from 1, by default without end."""
    condition = "" if limit is None else f" WHERE i < {limit}"
    return f"WITH RECURSIVE c(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM c{condition})"


def set_up(root: EtcdClient) -> None:
    """Create the users and the permanent databases, and enable authentication."""
    create_database(root, TENANT, "CREATE TABLE element (value INTEGER)")
    create_database(root, ARCHIVE, "CREATE TABLE document (body)")
    fill = f"{counter(ARCHIVE_ROWS)} INSERT INTO document SELECT randomblob(1000) FROM c"
    execute(root, ARCHIVE, fill)
    # SQL users open many connections, so their hashes are cheap. The guest's has the default cost,
    # so that floods of its logins are as expensive as in production.
    cheap_hash = base64.b64encode(bcrypt.hashpw(PASSWORD.encode(), bcrypt.gensalt(4))).decode()
    requests: list[Any] = [
        rpc.AuthUserAddRequest(name=ROOT.name, password=PASSWORD),
        rpc.AuthUserGrantRoleRequest(user=ROOT.name, role="root"),
    ]
    for name, prefixes in PREFIXES.items():
        requests.append(rpc.AuthUserAddRequest(name=name, password=PASSWORD))
        if name in (*WRITERS, *LONG_CALLERS, READER, TENANT):
            requests.append(rpc.AuthUserChangePasswordRequest(name=name, hashedPassword=cheap_hash))
        if prefixes:
            requests.append(rpc.AuthRoleAddRequest(name=name))
            requests.append(rpc.AuthUserGrantRoleRequest(user=name, role=name))
        for prefix, kind in prefixes.items():
            start = prefix.encode()
            permission = auth.Permission(permType=kind, key=start, range_end=prefix_end(start))
            requests.append(rpc.AuthRoleGrantPermissionRequest(name=name, perm=permission))
    for request in (*requests, rpc.AuthEnableRequest()):
        root.call(request, TIMEOUT_S)


def create_database(root: EtcdClient, name: str, schema: str) -> None:
    """Create a database with one table; raises RpcFailed."""
    root.call(sql.CreateDatabaseRequest(name=name, if_absent=True), TIMEOUT_S)
    execute(root, name, schema)


def execute(client: EtcdClient, database: str, statement: str) -> None:
    """Run one writing statement; raises RpcFailed, also for an error of SQLite."""
    request = sql.ExecuteRequest(database=database, statements=[sql.Statement(sql=statement)])
    response = client.call(request, TIMEOUT_S)
    if response.HasField("error"):
        raise RpcFailed(response.error.name, response.error.message)


def etcd_client(address: str, login: Login | None = None) -> EtcdClient:
    """Return a gRPC client that waits for its connection as long as Go's does."""
    return EtcdClient(address, login=login, connect_timeout_s=20.0)


def connect(user: str, address: str, database: str, timeout_s: float) -> dqlite_py.Connection:
    """Return a driver connection in autocommit mode."""
    url = f"dqlite://{user}:{PASSWORD}@{address}/{database}"
    return dqlite_py.connect(url, autocommit=True, timeout_s=timeout_s, check_same_thread=False)
