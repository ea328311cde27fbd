"""Sessions that reach their servers over the network. The network code is imported on first use."""

from __future__ import annotations

from collections.abc import Callable

from dqlite_py.session.failover import FailoverClient
from dqlite_py.session.session import Session
from dqlite_py.session.settings import Settings
from dqlite_py.session.transport import Transport


def open_session(settings: Settings, dial: Callable[[str], Transport] | None = None) -> Session:
    """Return a session for blocking use: its coroutines never suspend, so they need no event loop.

    ``dial`` replaces the function that creates the transport for a server's address. Raises
    InterfaceError if a TLS file of the settings cannot be read.
    """
    if dial is not None:
        return Session(settings, FailoverClient(settings, dial))
    from dqlite_py.client.grpc_transport import GrpcTransport
    from dqlite_py.client.sockets import blocking_dialer, tls_context

    line, secure = blocking_dialer(tls_context(settings)), settings.secure
    servers = FailoverClient(settings, lambda at: GrpcTransport(at, line, secure=secure), is_connecting=True)
    return Session(settings, servers)


def open_async_session(settings: Settings) -> Session:
    """Return a session for the running event loop.

    Raises InterfaceError if a TLS file of the settings cannot be read.
    """
    from dqlite_py.client.grpc_transport import AsyncGrpcTransport
    from dqlite_py.client.sockets import async_dialer

    line, secure = async_dialer(settings), settings.secure
    servers = FailoverClient(settings, lambda at: AsyncGrpcTransport(at, line, secure=secure), is_connecting=True)
    return Session(settings, servers)
