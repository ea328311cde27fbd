"""The route table: each gRPC method's path, message types, stream kind, handler and access level.

Handlers are coroutines that take and return protobuf messages. They do not depend on the transport,
so gRPC, the JSON gateway and SQL over HTTP all share them.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass
from enum import Enum
from typing import Any, Final, Protocol, TypeVar

from google.protobuf.descriptor_pool import Default
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from dqlite_py.errors import NotRead
from dqlite_py.etcd.auth.state import Caller
from dqlite_py.etcd.auth.stream_login import StreamLogin
from dqlite_py.lib.http.grpc.service import (
    CallContext,
    FastPathHandler,
    GrpcError,
    GrpcMethod,
    MethodKind,
    SendResponse,
    as_message_list,
)
from dqlite_py.lib.loop.promise import Promise

__all__ = [
    "Access",
    "CallContext",
    "FastPathHandler",
    "MethodKind",
    "Route",
    "RunAsCaller",
    "SendResponse",
    "as_message_list",
    "make_route",
    "root_routes",
    "routes_by_path",
    "send_with_timeout",
    "when_done",
]

T = TypeVar("T")

STALL_TIMEOUT_S: Final = 60.0  # how long a client may leave a message of a stream unread


class RunAsCaller(Protocol):
    """A function that authenticates a call and then runs some work as the authenticated user.

    ``gate.AccessGate.run_as_caller`` implements it.
    """

    def __call__(
        self, call: CallContext, work: Callable[[Caller | None], Awaitable[Any]], login: StreamLogin | None = None, /
    ) -> Awaitable[Any]:
        """Run ``work`` as the authenticated caller; retry if users or roles changed meanwhile."""


class Access(Enum):
    """The kind of user that may call a route while authentication is on, such as any user or only root.

    While it is off, every level but PUBLIC is closed to clients on other machines that have no certificate.
    """

    PUBLIC = "anybody who can connect"
    DELEGATED = "no user at the gate; the service authorizes each message of the stream, or each inner call"
    SERVICE_AUTHORIZES = "any authenticated caller; the service authorizes the request"
    ANY_USER = "any user"
    USER_LOCAL = "any user, according to this member's local auth state"
    ROOT = "root, according to the latest auth state of the cluster"
    # For calls that concern only this member, and that are needed most when there is no quorum.
    ROOT_LOCAL = "root, according to this member's local auth state"
    # For calls that the leader executes without checking the caller again. The gate therefore also
    # confirms with the cluster whether authentication is on.
    ROOT_GATE_ONLY = "root, checked at the gate only"


ROOT_LEVELS: Final = frozenset({Access.ROOT, Access.ROOT_LOCAL, Access.ROOT_GATE_ONLY})


@dataclass(frozen=True, slots=True, kw_only=True)
class Route(GrpcMethod):
    """A gRPC method with its access level, and its message types for the JSON gateway."""

    request_type: type[Message]
    response_type: type[Message]
    access: Access | Callable[[Any], Access]  # a function if the level depends on the request
    # Returns whether a learner serves this call. It is given the request, or None for a stream.
    allowed_on_learner: Callable[[Any], bool]


def make_route(
    path: str,
    handler: Callable[..., Awaitable[Any]],
    access: Access | Callable[[Any], Access],
    *,
    allowed_on_learner: bool | Callable[[Any], bool] = False,
    fast_path: FastPathHandler | None = None,
    overload_error: GrpcError | None = None,
) -> Route:
    """Build the route for a gRPC path, taking the message types and stream kind from ``proto/``.

    ``handler`` must have the signature that `GrpcMethod` describes.
    """
    service, _, name = path[1:].rpartition("/")
    descriptor = Default().FindServiceByName(service).methods_by_name[name]
    kind = MethodKind.UNARY
    if descriptor.client_streaming:
        kind = MethodKind.BIDI
    elif descriptor.server_streaming:
        kind = MethodKind.SERVER_STREAM
    request_type = GetMessageClass(descriptor.input_type)
    return Route(
        path,
        kind,
        request_type.FromString,
        handler,
        waits_for_first_request=True,
        fast_path=fast_path,
        overload_error=overload_error,
        request_type=request_type,
        response_type=GetMessageClass(descriptor.output_type),
        access=access,
        allowed_on_learner=allowed_on_learner if callable(allowed_on_learner) else lambda _request: allowed_on_learner,
    )


def root_routes(service: str, **methods: Callable[[Any, Caller | None], Awaitable[Any]]) -> list[Route]:
    """Return the routes of unary methods that need root. Each is called with the request and its user."""

    def handler(work: Callable[[Any, Caller | None], Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        return lambda request, call: work(request, call.caller)

    return [make_route(f"/{service}/{name}", handler(work), Access.ROOT_GATE_ONLY) for name, work in methods.items()]


def when_done(work: Awaitable[T], step: Callable[[T], T]) -> Awaitable[T]:
    """Return an awaitable of ``step(await work)``. It is a ``Promise`` if ``work`` is one."""
    return work.then(step) if isinstance(work, Promise) else _run_step(work, step)


async def _run_step(work: Awaitable[T], step: Callable[[T], T]) -> T:
    return step(await work)


async def send_with_timeout(send: SendResponse, message: Message, timeout_s: float = STALL_TIMEOUT_S) -> None:
    """Send one message of a stream; raise NotRead if the client does not read it within ``timeout_s``.

    Handlers use this while they hold a scarce resource, such as a copy of a database.
    """
    try:
        async with asyncio.timeout(timeout_s):
            await send(message)
    except TimeoutError:
        raise NotRead from None


def routes_by_path(routes: Iterable[Route]) -> dict[str, Route]:
    """Return the routes by path; each path must occur once."""
    result: dict[str, Route] = {}
    for route in routes:
        assert route.path not in result, route.path
        result[route.path] = route
    return result
