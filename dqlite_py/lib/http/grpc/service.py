"""The interface between the gRPC server and the application: methods, statuses and limits."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Generator, Mapping
from dataclasses import dataclass, field, replace
from enum import IntEnum, StrEnum
from functools import partial
from typing import Any, Protocol

from dqlite_py.lib.http.budget import RequestMemoryBudget

# The function with which a streaming handler sends a message, an encoded message, or a list of
# encoded messages. It waits while the send queue is full, so a slow client slows only its own
# handler.
SendResponse = Callable[[Any], Awaitable[None]]


class DirectSend(partial[Awaitable[None]]):
    """A ``SendResponse`` with which a stream can also send small messages without waking its task.

    ``call_before_write`` takes a callback that must not raise, and calls it once, just before the
    connection's next write. There, ``try_now`` adds messages to that write. It returns False, and
    sends nothing, if the call has ended or has queued data.
    """

    __slots__ = ("call_before_write", "try_now")

    call_before_write: Callable[[Callable[[], None]], None]
    try_now: Callable[[Any], bool]


class Code(IntEnum):
    """The gRPC status codes, with their numbers on the wire."""

    OK = 0
    CANCELLED = 1
    UNKNOWN = 2
    INVALID_ARGUMENT = 3
    DEADLINE_EXCEEDED = 4
    NOT_FOUND = 5
    ALREADY_EXISTS = 6
    PERMISSION_DENIED = 7
    RESOURCE_EXHAUSTED = 8
    FAILED_PRECONDITION = 9
    ABORTED = 10
    OUT_OF_RANGE = 11
    UNIMPLEMENTED = 12
    INTERNAL = 13
    UNAVAILABLE = 14
    DATA_LOSS = 15
    UNAUTHENTICATED = 16


REASON_TRAILER = b"dqlite-reason"


class GrpcError(Exception):
    """A gRPC status other than OK, with its ``code`` and its message in ``text``.

    ``reason`` is a machine-readable name for the cause, or empty. It travels in a trailer of its own.
    """

    def __init__(self, code: Code, text: str, reason: str = "") -> None:
        super().__init__(f"{code.name}: {text}")
        self.code = code
        self.text = text
        self.reason = reason


class MethodKind(StrEnum):
    """Whether a gRPC method is unary, server-streaming or bidirectional."""

    UNARY = "unary"
    SERVER_STREAM = "server_stream"
    BIDI = "bidi_stream"


@dataclass(frozen=True, slots=True)
class CallContext:
    """Information about a gRPC call that its handler receives in addition to the request.

    ``metadata`` has lower-case keys, and keeps the first value of a repeated key. A value is bytes
    if its key ends in ``-bin`` or it is not UTF-8. The handler's task is cancelled when the client
    cancels the call or its deadline passes.
    """

    metadata: Mapping[str, str | bytes] = field(default_factory=dict)
    time_to_deadline_s: float | None = None  # time until the deadline, as of the call's arrival
    certificate_name: str | None = None  # the common name in the client's verified certificate
    client_address: str = ""
    caller: Any = None  # the identity that the application has authenticated
    accepts_lazy_message: bool = False  # a handler may return or send a ``LazilyEncodedMessage``
    is_restricted: bool = False  # the authenticated caller is not an administrator
    unsent_results: Any = None  # the application's account for the responses that a caller in this process retains
    is_vouched_for: bool = False  # the application has verified a credential that is not in ``metadata``
    _with_caller: CallContext | None = field(default=None, init=False, repr=False, compare=False)

    def with_caller(self, caller: Any) -> CallContext:
        """Return a copy with this ``caller``. Calls with equal headers share their context, and the last copy."""
        known = self._with_caller
        if known is None or known.caller != caller:
            known = replace(self, caller=caller)
            object.__setattr__(self, "_with_caller", known)
        return known


@dataclass(slots=True)
class Attempt:
    """A unary handler's result, from a wrapper that has to act only if ``work`` fails.

    ``finish`` awaits ``work`` and handles its errors. The server skips it, and thus needs no task, if
    ``work`` is a ``Promise`` that succeeds.
    """

    work: Awaitable[Any]
    finish: Callable[[], Awaitable[Any]]

    def __await__(self) -> Generator[Any, None, Any]:
        """Return the result of ``finish``."""
        return self.finish().__await__()


FastPathHandler = Callable[[bytes, CallContext], bytes | Awaitable[Any] | None]


@dataclass(frozen=True, slots=True)
class GrpcMethod:
    """A gRPC method with its handler, whose signature depends on ``kind``.

    - Unary: ``(request, CallContext) -> response``.
    - Server streaming: ``(request, SendResponse, CallContext)``.
    - Bidirectional: ``(AsyncIterator of requests, SendResponse, CallContext)``.

    A unary handler may be a plain function that raises or returns a ``Promise``; it then needs no
    task. ``decode`` parses a request and raises if it is malformed. A response is bytes or has
    ``SerializeToString``.
    """

    path: str  # "/package.Service/Method"
    kind: MethodKind
    decode: Callable[[bytes], Any]
    handler: Callable[..., Awaitable[Any]]
    waits_for_first_request: bool = False  # the bidi handler is idle until then
    # Only for unary methods without side effects, and clients that send no metadata. It returns the
    # encoded response, an awaitable of it, or None to fall back to ``handler``.
    fast_path: FastPathHandler | None = None
    # If set, a unary call with a deadline can fail with this status before its handler runs; see ``shedding``.
    overload_error: GrpcError | None = None


@dataclass(frozen=True, slots=True)
class GrpcLimits:
    """Limits of gRPC calls. The limits of a connection are in ``H2Limits``."""

    # For requests; responses are unlimited (etcd's defaults).
    max_message_bytes: int = 2 * 1024 * 1024
    stream_queue_bytes: int = 64 * 1024  # of queued responses, beyond which the handler waits
    max_incomplete_request_bytes: int = 192 * 1024 * 1024  # across all connections


class CallObserver(Protocol):
    """The application's hooks into gRPC calls: counters and error mapping. No method may raise."""

    # All three counters are keyed by method path, and have an entry for every method.
    calls_started: dict[str, int]
    messages_received: dict[str, int]  # of streaming requests
    messages_sent: dict[str, int]  # of streaming responses
    shutdown_error: GrpcError  # the status of calls that a shutdown interrupts

    def to_grpc_error(self, path: str, error: Exception) -> GrpcError:
        """Return the gRPC status for an exception that the handler of ``path`` raised."""

    def on_call_finished(self, path: str, code: Code, taken_s: float, client: str, /) -> None:
        """Record a finished call with its status, its duration and the client's address."""


@dataclass(slots=True)
class Backlog:
    """The number of open calls that may be shed, on all connections of a server."""

    open_calls: int = 0
    # Whether something other than the load, such as a disk, may have delayed calls within that many seconds.
    has_stalled_within: Callable[[float], bool] = lambda _seconds: True


@dataclass(frozen=True, slots=True)
class GrpcService:
    """The gRPC methods of a server by path, and the state that all their calls share."""

    methods: Mapping[bytes, GrpcMethod]
    observer: CallObserver
    limits: GrpcLimits
    budget: RequestMemoryBudget
    backlog: Backlog = field(default_factory=Backlog)


def as_message_list(sent: Any) -> list[Any]:
    """Return what a streaming handler sent, one message or a list of them, as a list."""
    return sent if type(sent) is list else [sent]
