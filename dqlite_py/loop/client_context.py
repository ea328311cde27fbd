"""The client connection on whose behalf the current code runs, for fairness and backpressure."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar

CURRENT_CLIENT: ContextVar[object | None] = ContextVar("asker", default=None)
"""The client connection whose request is being served, or None for the server's own work.

Any object that lives as long as the connection can represent it. The HTTP server sets it before it
calls a handler, and tasks inherit it. Schedulers of scarce resources serve clients round-robin, so
that one connection cannot take everything.
"""

UNIDENTIFIED_TENANT = "unidentified"
"""The tenant of a connection whose first SQL request has begun, but has no known user yet."""


class AuthCheckClient:
    """Stands in for a client during the reads that authorize its requests. It is never paused."""


class ClientState:
    """The per-connection state for backpressure and tenancy. Use it only on the event loop.

    While ``reads_paused`` is set, the client's read requests wait, because responses that it does
    not receive take memory. A connection with a ``tenant`` carries SQL, and yields to other
    connections under contention.
    """

    __slots__ = ("__weakref__", "_resume_callbacks", "auth_check_client", "on_tenant", "reads_paused", "tenant")

    def __init__(self) -> None:
        self.tenant: str | None = None
        self.on_tenant: Callable[[str], None] | None = None
        self.reads_paused = False
        self.auth_check_client = AuthCheckClient()
        self._resume_callbacks: list[Callable[[], None]] = []

    def set_tenant(self, tenant: str) -> None:
        """Assign the connection to a tenant for the rest of its life, unless it has one."""
        if self.tenant in (None, UNIDENTIFIED_TENANT) and tenant != self.tenant:
            self.tenant = tenant
            if self.on_tenant is not None:
                self.on_tenant(tenant)

    def call_when_resumed(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` once, when the client's backpressure ends or it disconnects."""
        self._resume_callbacks.append(callback)

    def resume_reads(self) -> None:
        """End the backpressure on this client, and start the reads that were waiting."""
        self.reads_paused = False
        callbacks, self._resume_callbacks = self._resume_callbacks, []
        for callback in callbacks:
            callback()


@contextmanager
def bypass_backpressure() -> Iterator[None]:
    """Exempt the reads inside the block from the current client's backpressure.

    Use it for authorization reads, which produce no response. The client's writes and lease
    renewals depend on them, and its leases would expire if they waited.
    """
    client = CURRENT_CLIENT.get()
    if not isinstance(client, ClientState):
        yield
        return
    token = CURRENT_CLIENT.set(client.auth_check_client)
    try:
        yield
    finally:
        CURRENT_CLIENT.reset(token)


def is_backpressured(client: object | None) -> bool:
    """Return whether reads for ``client`` must wait until it has received its queued responses."""
    return isinstance(client, ClientState) and client.reads_paused
