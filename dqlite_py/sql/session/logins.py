"""Logins with a password. The connections of a process share their token, because a login costs a password hash.

A shared token is used only after a linearizable query has succeeded with it. A changed password or a removed user
therefore stops new connections at once, whatever their consistency, and even on a member that lags.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from dqlite_py.pb import rpc_pb2, sql_pb2
from dqlite_py.sql.session.settings import Settings
from dqlite_py.sql.session.transport import (
    AUTHENTICATE_RPC,
    READ_RPC,
    TRANSIENT_CODES,
    CallFailed,
    CallMetadata,
    Transport,
)

MAX_SHARED_TOKENS: Final = 1024
_PROBE: Final = sql_pb2.Statement(sql="SELECT 1")  # a user who may only write can run it too
# By servers, TLS settings and credentials. An entry is dropped when a server refuses it. Every access is
# a single operation, so neither threads nor forks need a lock.
_shared_tokens: dict[tuple[object, ...], CallMetadata] = {}


class Login(NamedTuple):
    """The outcome of ``log_in``."""

    metadata: CallMetadata  # identifies the user; empty if authentication is off
    probe_response: sql_pb2.QueryResponse | None = None  # if ``probe_request`` has confirmed a shared token


def probe_request(database: str) -> sql_pb2.QueryRequest:
    """Return the query that confirms a shared token. A new connection normally begins with the same one."""
    return sql_pb2.QueryRequest(database=database, statement=_PROBE, packs_rows=True)


async def log_in(settings: Settings, transport: Transport, timeout_s: float) -> Login:
    """Log in with the shared token if it is valid, and otherwise with the password. Raises CallFailed."""
    tls = settings.secure, settings.cafile, settings.certfile
    key = frozenset(settings.addresses), tls, settings.user, settings.password
    if settings.database and (shared := _shared_tokens.get(key)):
        if (confirmation := await _confirm(shared, settings.database, transport, timeout_s)) is not None:
            return Login(shared, confirmation)
        _shared_tokens.pop(key, None)
    request = rpc_pb2.AuthenticateRequest(name=settings.user, password=settings.password)
    try:
        response = await transport.call_unary(AUTHENTICATE_RPC, request, (), timeout_s)
    except CallFailed as failure:
        if failure.reason != sql_pb2.AUTH_DISABLED:
            raise
        return Login(())
    if len(_shared_tokens) >= MAX_SHARED_TOKENS:
        _shared_tokens.clear()
    metadata = _shared_tokens[key] = (("token", response.token),)
    return Login(metadata)


async def _confirm(
    metadata: CallMetadata, database: str, transport: Transport, timeout_s: float
) -> sql_pb2.QueryResponse | None:
    """Return the response to the probe if it proves the token valid. Raises CallFailed for a transient failure."""
    request = probe_request(database)
    try:
        response: sql_pb2.QueryResponse = await transport.call_unary(READ_RPC, request, metadata, timeout_s)
    except CallFailed as failure:
        if failure.code in TRANSIENT_CODES or failure.was_not_executed:
            raise
        return None
    # A server can send these two responses before it checks the permissions.
    return None if response.unfinished or response.HasField("error") else response
