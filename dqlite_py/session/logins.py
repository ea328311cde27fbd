"""Logins with a password. The connections of a process share their token, because a login costs a password hash.

A shared token is used only after a linearizable query has succeeded with it. A changed password or a removed user
therefore stops new connections at once, whatever their consistency, and even on a member that lags.
"""

from __future__ import annotations

from typing import Final

from dqlite_py.pb import rpc_pb2, sql_pb2
from dqlite_py.session.settings import Settings
from dqlite_py.session.transport import AUTHENTICATE_RPC, READ_RPC, TRANSIENT_CODES, CallFailed, CallMetadata, Transport

MAX_SHARED_TOKENS: Final = 1024
_PROBE: Final = sql_pb2.Statement(sql="SELECT 1")  # a user who may only write can run it too
# By servers, TLS settings and credentials. An entry is dropped when a server refuses it. Every access is
# a single operation, so neither threads nor forks need a lock.
_shared_tokens: dict[tuple[object, ...], CallMetadata] = {}


async def log_in(settings: Settings, transport: Transport, timeout_s: float) -> CallMetadata:
    """Return the metadata that identifies the user, which is empty if authentication is off. Raises CallFailed."""
    tls = settings.secure, settings.cafile, settings.certfile
    key = frozenset(settings.addresses), tls, settings.user, settings.password
    if settings.database and (shared := _shared_tokens.get(key)):
        if await _is_accepted(shared, settings.database, transport, timeout_s):
            return shared
        _shared_tokens.pop(key, None)
    request = rpc_pb2.AuthenticateRequest(name=settings.user, password=settings.password)
    try:
        response = await transport.call_unary(AUTHENTICATE_RPC, request, (), timeout_s)
    except CallFailed as failure:
        if failure.reason != sql_pb2.AUTH_DISABLED:
            raise
        return ()
    if len(_shared_tokens) >= MAX_SHARED_TOKENS:
        _shared_tokens.clear()
    metadata = _shared_tokens[key] = (("token", response.token),)
    return metadata


async def _is_accepted(metadata: CallMetadata, database: str, transport: Transport, timeout_s: float) -> bool:
    """Return whether the token is certainly valid now. Raises CallFailed if another attempt may find out."""
    request = sql_pb2.QueryRequest(database=database, statement=_PROBE, packs_rows=True)
    try:
        response = await transport.call_unary(READ_RPC, request, metadata, timeout_s)
    except CallFailed as failure:
        if failure.code in TRANSIENT_CODES or failure.was_not_executed:
            raise
        return False
    return not (response.unfinished or response.HasField("error"))  # these may precede the check of permissions
