"""A context variable for the client connection being served, and that client's state.

Fair scheduling and backpressure use it to attribute work to a client.
"""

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


class PlaceholderClientForAuthReads:
    """A placeholder client to which the server attributes the database reads of permission checks.

    The server pauses the read requests of a client that is slow to receive responses. Permission
    checks must not wait, so they run as this placeholder, which is never paused.
    """


class ClientState:
    """The scheduling state of one client connection. Use it only on the event loop.

    ``reads_paused`` is set while the client has too many unsent responses. Its read requests then
    wait, because their responses would take more memory. ``streams_paused`` is the same for streams
    that read past events, and is set only when the server as a whole has too many unsent responses.
    ``stalled_bytes`` of the client's responses are on streams that it does not read, and pause nothing.

    ``tenant`` names the SQL user or database if the connection carries SQL. Such a connection has a
    lower priority than others when the server is busy.

    ``is_congested`` is set while the client has sent more requests than the server has memory for.
    Flow control must then keep its further requests with the client.

    ``hold_memory`` is set by the server that owns the connection; see ``hold_request_memory``.

    ``has_half_closed`` is set when an HTTP/1.1 client has stopped sending. It may still read its
    response, or be gone. A handler that must not outlast its client sets ``cancels_on_half_close``.
    """

    __slots__ = (
        "__weakref__",
        "_resume_callbacks",
        "_stream_callbacks",
        "auth_check_client",
        "cancels_on_half_close",
        "has_half_closed",
        "hold_memory",
        "is_congested",
        "on_tenant",
        "reads_paused",
        "stalled_bytes",
        "streams_paused",
        "tenant",
    )

    def __init__(self) -> None:
        self.tenant: str | None = None
        self.on_tenant: Callable[[str], None] | None = None
        self.hold_memory: Callable[[ClientState, int], Callable[[], None]] | None = None
        self.reads_paused = self.is_congested = self.has_half_closed = self.cancels_on_half_close = False
        self.auth_check_client = PlaceholderClientForAuthReads()
        self._resume_callbacks: list[Callable[[], None]] = []
        self.streams_paused = False
        self.stalled_bytes = 0
        self._stream_callbacks: dict[Callable[[], None], None] = {}

    def set_tenant(self, tenant: str) -> None:
        """Assign the connection permanently to ``tenant``, the SQL user or database it serves.

        Does nothing if the connection already has a tenant other than the placeholder
        ``UNIDENTIFIED_TENANT``.
        """
        if self.tenant in (None, UNIDENTIFIED_TENANT) and tenant != self.tenant:
            self.tenant = tenant
            if self.on_tenant is not None:
                self.on_tenant(tenant)

    def call_when_resumed(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` once, when the client's read requests may run again or it disconnects.

        The server pauses a client's read requests while too many responses are waiting to be sent
        to it.
        """
        self._resume_callbacks.append(callback)

    def resume_reads(self) -> None:
        """Start the client's read requests that were paused because it received responses slowly."""
        self.reads_paused = False
        callbacks, self._resume_callbacks = self._resume_callbacks, []
        for callback in callbacks:
            callback()

    def call_when_streams_resume(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` once when ``streams_paused`` is cleared, however often it is passed."""
        self._stream_callbacks[callback] = None

    def forget_stream_callback(self, callback: Callable[[], None]) -> None:
        """Undo ``call_when_streams_resume``, because the stream has ended."""
        self._stream_callbacks.pop(callback, None)

    def resume_streams(self) -> None:
        """Let the client's streams read past events again."""
        self.streams_paused = False
        callbacks, self._stream_callbacks = self._stream_callbacks, {}
        for callback in callbacks:
            callback()


@contextmanager
def bypass_backpressure() -> Iterator[None]:
    """Let database reads in the ``with`` block run even if the current client is paused.

    A client's reads are paused while it has too many unsent responses. Use this for the reads that
    check permissions, which produce no response. The client's writes and lease renewals need those
    checks, so its leases would expire if the checks waited.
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


def hold_request_memory(size_bytes: int) -> Callable[[], None]:
    """Count a request that has to wait against the current client; return the function that ends this.

    The server receives no further large requests while too much memory is held in this way. Use it
    only for a wait that ends whatever the client does.
    """
    client = CURRENT_CLIENT.get()
    if isinstance(client, ClientState) and client.hold_memory is not None:
        return client.hold_memory(client, size_bytes)
    return lambda: None


def is_backpressured(client: object | None) -> bool:
    """Return whether ``client`` has so many unsent responses that its read requests must wait."""
    return isinstance(client, ClientState) and client.reads_paused
