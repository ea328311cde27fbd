"""Sessions that reach their servers over the network. The network code is imported on first use."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial

from dqlite_py.sql.session.failover import FailoverClient
from dqlite_py.sql.session.session import Policy, Session
from dqlite_py.sql.session.settings import Settings
from dqlite_py.sql.session.transport import Transport


def open_session(settings: Settings, dial: Callable[[str], Transport] | None = None) -> Session:
    """Return a session for blocking use: its coroutines never suspend, so they need no event loop.

    ``dial`` replaces the function that creates the transport for a server's address. Raises
    InterfaceError if a TLS file of the settings cannot be read.
    """
    servers = _blocking_client(settings) if dial is None else FailoverClient(settings, dial)
    return Session(settings, servers, Policy(heartbeat_client=servers.clone))


def _blocking_client(settings: Settings) -> FailoverClient:
    from dqlite_py.client.grpc_transport import GrpcTransport, driver_timeouts
    from dqlite_py.client.sockets import blocking_dialer, tls_context

    line, timeouts = blocking_dialer(tls_context(settings)), driver_timeouts(settings.addresses)
    dial = partial(GrpcTransport, dial=line, secure=settings.secure, timeouts=timeouts)
    return FailoverClient(settings, dial, is_connecting=True)


def open_async_session(settings: Settings) -> Session:
    """Return a session for the running event loop.

    Raises InterfaceError if a TLS file of the settings cannot be read.
    """
    from dqlite_py.client.grpc_transport import AsyncGrpcTransport, driver_timeouts
    from dqlite_py.client.sockets import async_dialer

    line, timeouts = async_dialer(settings), driver_timeouts(settings.addresses)
    dial = partial(AsyncGrpcTransport, dial=line, secure=settings.secure, timeouts=timeouts)
    policy = Policy(heartbeat_client=partial(_blocking_client, settings))
    return Session(settings, FailoverClient(settings, dial, is_connecting=True), policy)
