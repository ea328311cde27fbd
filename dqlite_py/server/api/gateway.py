"""etcd's JSON gateway, which serves the route table to clients that speak only HTTP and JSON.

A POST carries the request as one JSON object. A streaming call reads consecutive objects and sends
each response on its own line, as ``{"result":...}``. ``json_messages`` defines the encoding. Errors
have the fields of etcd 3.5 as well as those of 3.6 and 3.7.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Callable, Mapping
from contextlib import aclosing
from dataclasses import replace
from http import HTTPStatus
from typing import Any, TypeVar

from dqlite_py.errors import MalformedJson
from dqlite_py.etcd.auth.service import GATEWAY_METADATA_KEY
from dqlite_py.lib.http.budget import RequestMemoryBudget
from dqlite_py.lib.http.grpc import timeout
from dqlite_py.lib.http.grpc.messages import ChunkedMessage, LazilyEncodedMessage
from dqlite_py.lib.http.grpc.service import GrpcError
from dqlite_py.lib.http.web import BUDGET_EXHAUSTED_MESSAGE, BodyReadError, BodyTooLarge, WebRequest, WebResponse
from dqlite_py.lib.loop.executor import BoundedExecutor
from dqlite_py.server.api.dispatch import CallInstrumentation
from dqlite_py.server.api.error_codes import Code
from dqlite_py.server.api.http_auth import HttpAuthenticator
from dqlite_py.server.api.json_messages import JsonObjectSplitter, decode_utf8, from_json, to_json
from dqlite_py.server.api.routes import CallContext, MethodKind, Route, as_message_list
from dqlite_py.server.api.web import JSON_CONTENT_TYPE, Headers

T = TypeVar("T")

# To expose a new service as JSON, add its paths here; nothing else is needed.
_BY_SERVICE: Mapping[str, Mapping[str, str]] = {
    "etcdserverpb.KV": {
        "kv/range": "Range",
        "kv/put": "Put",
        "kv/deleterange": "DeleteRange",
        "kv/txn": "Txn",
        "kv/compaction": "Compact",
    },
    "etcdserverpb.Watch": {"watch": "Watch"},
    "etcdserverpb.Lease": {
        "lease/grant": "LeaseGrant",
        "lease/revoke": "LeaseRevoke",
        "kv/lease/revoke": "LeaseRevoke",
        "lease/keepalive": "LeaseKeepAlive",
        "lease/timetolive": "LeaseTimeToLive",
        "kv/lease/timetolive": "LeaseTimeToLive",
        "lease/leases": "LeaseLeases",
        "kv/lease/leases": "LeaseLeases",
    },
    "etcdserverpb.Cluster": {
        "cluster/member/add": "MemberAdd",
        "cluster/member/remove": "MemberRemove",
        "cluster/member/update": "MemberUpdate",
        "cluster/member/list": "MemberList",
        "cluster/member/promote": "MemberPromote",
    },
    "etcdserverpb.Maintenance": {
        "maintenance/alarm": "Alarm",
        "maintenance/status": "Status",
        "maintenance/defragment": "Defragment",
        "maintenance/hash": "Hash",
        "maintenance/hashkv": "HashKV",
        "maintenance/snapshot": "Snapshot",
        "maintenance/transfer-leadership": "MoveLeader",
        "maintenance/downgrade": "Downgrade",
    },
    "etcdserverpb.Auth": {
        "auth/enable": "AuthEnable",
        "auth/disable": "AuthDisable",
        "auth/status": "AuthStatus",
        "auth/authenticate": "Authenticate",
        "auth/user/add": "UserAdd",
        "auth/user/get": "UserGet",
        "auth/user/list": "UserList",
        "auth/user/delete": "UserDelete",
        "auth/user/changepw": "UserChangePassword",
        "auth/user/grant": "UserGrantRole",
        "auth/user/revoke": "UserRevokeRole",
        "auth/role/add": "RoleAdd",
        "auth/role/get": "RoleGet",
        "auth/role/list": "RoleList",
        "auth/role/delete": "RoleDelete",
        "auth/role/grant": "RoleGrantPermission",
        "auth/role/revoke": "RoleRevokePermission",
    },
    "v3lockpb.Lock": {"lock/lock": "Lock", "lock/unlock": "Unlock"},
    "v3electionpb.Election": {
        "election/campaign": "Campaign",
        "election/proclaim": "Proclaim",
        "election/leader": "Leader",
        "election/observe": "Observe",
        "election/resign": "Resign",
    },
}

GATEWAY_PREFIX = "/v3/"
LEGACY_GATEWAY_PREFIX = "/v3beta/"  # an alias of /v3/; etcd has dropped /v3alpha/

# A method that is listed here but missing from the server's route table is UNIMPLEMENTED.
METHOD_BY_URL_PATH: Mapping[str, str] = {
    GATEWAY_PREFIX + path: f"/{service}/{method}"
    for service, methods in _BY_SERVICE.items()
    for path, method in methods.items()
}

# Base64 adds a third to the size of bytes; the rest allows for field names and whitespace.
JSON_SIZE_FACTOR = 2
# JSON conversion can take a second for a message that protobuf parses in milliseconds. Messages of
# this size or more are converted in a worker thread, so that other requests do not wait.
OFFLOAD_THRESHOLD_BYTES = 64 * 1024
METADATA_PREFIX = "grpc-metadata-"


OK_HEADERS = [("content-type", JSON_CONTENT_TYPE), ("grpc-metadata-content-type", "application/grpc")]

# The usual mapping of gRPC gateways. Any other code becomes 500.
HTTP_STATUS_BY_CODE: Mapping[Code, HTTPStatus] = {
    Code.OK: HTTPStatus.OK,
    Code.CANCELLED: HTTPStatus.REQUEST_TIMEOUT,
    Code.INVALID_ARGUMENT: HTTPStatus.BAD_REQUEST,
    Code.DEADLINE_EXCEEDED: HTTPStatus.GATEWAY_TIMEOUT,
    Code.NOT_FOUND: HTTPStatus.NOT_FOUND,
    Code.ALREADY_EXISTS: HTTPStatus.CONFLICT,
    Code.PERMISSION_DENIED: HTTPStatus.FORBIDDEN,
    Code.RESOURCE_EXHAUSTED: HTTPStatus.TOO_MANY_REQUESTS,
    Code.FAILED_PRECONDITION: HTTPStatus.BAD_REQUEST,
    Code.ABORTED: HTTPStatus.CONFLICT,
    Code.OUT_OF_RANGE: HTTPStatus.BAD_REQUEST,
    Code.UNIMPLEMENTED: HTTPStatus.NOT_IMPLEMENTED,
    Code.UNAVAILABLE: HTTPStatus.SERVICE_UNAVAILABLE,
    Code.UNAUTHENTICATED: HTTPStatus.UNAUTHORIZED,
}


class JsonGateway:
    """Translates the HTTP requests under /v3/ into calls of the route table.

    A request may be up to ``max_message_bytes`` long as protobuf, and twice that as JSON. The calls
    are counted in the same metrics as gRPC calls.
    """

    def __init__(
        self,
        routes: Mapping[str, Route],
        dispatcher: CallInstrumentation,
        authenticator: HttpAuthenticator,
        *,
        max_message_bytes: int,
    ) -> None:
        self._routes = routes
        self._max_message_bytes = max_message_bytes
        self._dispatcher = dispatcher
        self._authenticator = authenticator
        self._offloader = _Offloader()

    def serves(self, path: str) -> bool:
        """Return whether ``path`` is below one of the gateway's prefixes."""
        return path.startswith((GATEWAY_PREFIX, LEGACY_GATEWAY_PREFIX))

    async def __call__(self, request: WebRequest, response: WebResponse) -> None:
        """Serve one HTTP request by calling the gRPC method that its path names.

        Raises BodyReadError if the request body cannot be read.
        """
        path = request.path
        if path.startswith(LEGACY_GATEWAY_PREFIX):
            path = GATEWAY_PREFIX + path.removeprefix(LEGACY_GATEWAY_PREFIX)
        method = METHOD_BY_URL_PATH.get(path)
        responder = _GatewayResponder(response, self._offloader)
        if method is None:
            await responder.send_error(Code.NOT_FOUND, "Not Found")
        elif request.method != "POST":
            await responder.send_error(Code.UNIMPLEMENTED, "Method Not Allowed", [("allow", "POST")])
        else:
            await self._call(method, request, responder)

    async def _call(self, method: str, request: WebRequest, responder: _GatewayResponder) -> None:
        try:
            route = self._routes.get(method)
            if route is None:
                _, service, name = method.split("/")
                text = f"unknown method {name} for service {service}"
                raise GrpcError(Code.UNIMPLEMENTED, text)
            responder.is_streaming = route.kind is not MethodKind.UNARY
            self._authenticator.reject_cross_origin(request)
            call = _call_from_headers(request)
            if route.kind is MethodKind.BIDI:
                await self._call_bidi(route, replace(call, accepts_lazy_message=True), request, responder)
            else:
                await self._call_single_request(route, call, request, responder)
        except GrpcError as refused:
            await responder.send_error(refused.code, refused.text)

    async def _call_single_request(
        self, route: Route, call: CallContext, request: WebRequest, responder: _GatewayResponder
    ) -> None:
        """Run a unary or server-streaming call, whose only request is the HTTP body."""
        try:
            message = await self._read_message(route, request)
        except MalformedJson as error:
            raise GrpcError(Code.INVALID_ARGUMENT, error.reason) from None
        except BodyTooLarge as error:
            raise GrpcError(Code.RESOURCE_EXHAUSTED, str(error)) from None
        size_bytes = message.ByteSize()
        if size_bytes > self._max_message_bytes:
            text = f"received message larger than max ({size_bytes} vs. {self._max_message_bytes})"
            raise GrpcError(Code.RESOURCE_EXHAUSTED, f"grpc: {text}")
        if route.kind is MethodKind.UNARY:
            result = await self._dispatcher.run(route, call, message)
            await responder.send_unary(route, b"".join(result) if type(result) is ChunkedMessage else result)
        else:
            await self._dispatcher.run(
                route, call, message, responder.make_sender(route, self._dispatcher.messages_sent)
            )
            await responder.start_stream()  # in case it had no message

    async def _read_message(self, route: Route, request: WebRequest) -> Any:
        async with request.receive(JSON_SIZE_FACTOR * self._max_message_bytes) as body:
            return await self._offloader.run(len(body), from_json, decode_utf8(body), route.request_type)

    async def _call_bidi(
        self, route: Route, call: CallContext, request: WebRequest, responder: _GatewayResponder
    ) -> None:
        """Run a bidirectional call, whose requests are the consecutive objects in the HTTP body."""
        max_bytes = JSON_SIZE_FACTOR * self._max_message_bytes
        messages = _RequestStream(request, route, max_bytes, self._offloader, self._dispatcher.messages_received)
        try:
            await messages.prefetch()
            await self._dispatcher.run(
                route, call, messages, responder.make_sender(route, self._dispatcher.messages_sent)
            )
        except MalformedJson as error:
            raise GrpcError(Code.INVALID_ARGUMENT, error.reason) from None
        await responder.start_stream()  # in case it had no message


class _Offloader:
    """Runs large JSON conversions in a worker thread, so that they do not block the event loop.

    It uses a single worker, because each further thread would compete with the event loop for the
    GIL.
    """

    def __init__(self) -> None:
        self._executor = BoundedExecutor(1)

    async def run(self, size_bytes: int, work: Callable[..., T], *arguments: Any) -> T:
        """Run a JSON conversion and return its result.

        It runs inline if ``size_bytes`` is small, and otherwise in the worker thread.
        """
        if size_bytes < OFFLOAD_THRESHOLD_BYTES:
            return work(*arguments)
        return await self._executor.run(work, *arguments)


class _RequestStream:
    """The request messages of a bidirectional call, decoded as they arrive."""

    def __init__(
        self, request: WebRequest, route: Route, max_bytes: int, offloader: _Offloader, received: dict[str, int]
    ) -> None:
        self._offloader = offloader
        self._objects = _split_objects(request, max_bytes)
        self._route = route
        self._received = received
        self._first: Any = None

    async def prefetch(self) -> None:
        """Read the first request, so that a malformed body is rejected before the call starts."""
        async for text in self._objects:
            self._first = await self._read(text)
            return

    def __aiter__(self) -> _RequestStream:
        return self

    async def __anext__(self) -> Any:
        message, self._first = self._first, None
        if message is None:
            message = await self._read(await anext(self._objects))
        self._received[self._route.path] += 1
        return message

    async def _read(self, text: str) -> Any:
        return await self._offloader.run(len(text), from_json, text, self._route.request_type)


async def _split_objects(request: WebRequest, max_bytes: int) -> AsyncIterator[str]:
    splitter = JsonObjectSplitter(max_bytes)
    share = _BudgetShare(request.budget, splitter)
    try:
        async for chunk in request.chunks:
            share.raise_if_evicted()
            for text in splitter.feed(chunk):
                yield text
            share.reserve()
        share.raise_if_evicted()
        splitter.finish()
    finally:
        share.release()


class _BudgetShare:
    """Accounts for the memory that one stream uses to buffer a partly received request.

    All streams of a server draw on one budget, which can evict a stream to free memory.
    """

    def __init__(self, budget: RequestMemoryBudget | None, splitter: JsonObjectSplitter) -> None:
        self._budget = budget
        self._splitter = splitter
        self._held_bytes = 0
        self._is_evicted = False

    def reserve(self) -> None:
        """Charge this stream's buffered bytes to the server's memory budget for requests; raise
        BodyReadError if the budget is exhausted.
        """
        more_bytes = self._splitter.buffered_bytes - self._held_bytes
        if self._budget is not None:
            self._is_evicted = not self._budget.reserve(more_bytes, self)
            self.raise_if_evicted()
            self._held_bytes += more_bytes

    def raise_if_evicted(self) -> None:
        """Raise BodyReadError if the server has discarded this stream's buffer to free memory."""
        if self._is_evicted:
            raise BodyReadError(503, BUDGET_EXHAUSTED_MESSAGE)

    def release(self) -> None:
        """Release the memory that this stream has reserved, so that other requests can use it."""
        if self._budget is not None:
            self._budget.reserve(-self._held_bytes, self)
            self._budget.remove_holder(self)
        self._held_bytes = 0

    def evict(self) -> None:
        """Discard the stream's partly received request to free memory.

        The stream fails when more data arrives.
        """
        self.release()
        self._splitter.discard_buffer()
        self._is_evicted = True


class _GatewayResponder:
    """Sends the results and errors of one gateway call.

    A streaming call sends one line per message.
    """

    def __init__(self, response: WebResponse, offloader: _Offloader) -> None:
        self.is_streaming = False
        self._response = response
        self._offloader = offloader
        self._has_started = False
        self._is_mid_line = False

    async def send_unary(self, route: Route, message: Any) -> None:
        """Send the response of a unary call."""
        body = (await self._json(route, message)).encode()
        self._has_started = True
        await self._response.start(200, OK_HEADERS, body_bytes=len(body))
        await self._response.write(body)

    def make_sender(self, route: Route, sent: dict[str, int]) -> Callable[[Any], Any]:
        """Return a ``send`` function for a streaming handler: one JSON line per message."""

        async def send_line(message: Any) -> None:
            for item in as_message_list(message):
                sent[route.path] += 1
                if type(item) is LazilyEncodedMessage:
                    await self._send_events_in_parts(route, item)
                else:
                    await self._write(f'{{"result":{await self._json(route, item)}}}\n')

        return send_line

    async def _send_events_in_parts(self, route: Route, message: LazilyEncodedMessage) -> None:
        """Send a large WatchResponse as one line, converting each part when the client can take it.

        The first part holds the fields before ``events``, and the others hold only events.
        """
        async with aclosing(message.parts) as parts:
            head = await self._json(route, b"".join(await anext(parts)))
            await self._write(f'{{"result":{head.removesuffix("}")},"events":[')
            separator = ""
            async for part in parts:
                events = await self._json(route, b"".join(part))
                await self._write(separator + events.removeprefix('{"events":[').removesuffix("]}"))
                separator = ","
        await self._write("]}}\n")

    async def start_stream(self) -> None:
        """Send the headers of a stream, unless they have been sent."""
        if not self._has_started:
            self._has_started = True
            await self._response.start(200, OK_HEADERS)

    async def send_error(self, code: Code, text: str, headers: Headers | None = None) -> None:
        """Send an error as the whole response or, if a stream has started, as its last line."""
        status = HTTP_STATUS_BY_CODE.get(code, HTTPStatus.INTERNAL_SERVER_ERROR)
        line = {
            "grpc_code": int(code),
            "http_code": int(status),
            "message": text,
            "http_status": status.phrase,
            "code": int(code),  # the field's name since etcd 3.6
        }
        if self._has_started:
            await self._write("\n" * self._is_mid_line + _compact_json({"error": line}) + "\n")
            return
        self._has_started = True
        error = line if self.is_streaming else text
        body = _compact_json({"error": error, "code": int(code), "message": text}).encode()
        headers = [("content-type", JSON_CONTENT_TYPE), *(headers or ())]
        if code is Code.UNAUTHENTICATED:
            headers.append(("www-authenticate", text))
        await self._response.start(int(status), headers, body_bytes=len(body))
        await self._response.write(body)

    async def _json(self, route: Route, message: Any) -> str:
        size_bytes = len(message) if type(message) is bytes else message.ByteSize()
        return await self._offloader.run(size_bytes, _to_json, route, message)

    async def _write(self, text: str) -> None:
        await self.start_stream()
        self._is_mid_line = not text.endswith("\n")
        await self._response.write(text.encode())


def _to_json(route: Route, message: Any) -> str:
    return to_json(route.response_type.FromString(message) if type(message) is bytes else message)


def _compact_json(fields: Mapping[str, Any]) -> str:
    return json.dumps(fields, separators=(",", ":"), ensure_ascii=False)


def _call_from_headers(request: WebRequest) -> CallContext:
    """Build a call's metadata and timeout from the HTTP headers.

    Raises GrpcError for an invalid timeout.
    """
    headers = request.headers
    # As in etcd, this key marks a gateway call, so that no client certificate is used for login.
    metadata: dict[str, str | bytes] = {GATEWAY_METADATA_KEY: headers.get("accept", "*/*")}
    for name, value in headers.items():
        if name.startswith(METADATA_PREFIX) and not name.endswith("-bin"):
            metadata[name.removeprefix(METADATA_PREFIX)] = value
    if "authorization" in headers:
        metadata["authorization"] = headers["authorization"]
    text = headers.get("grpc-timeout")
    try:
        timeout_s = None if text is None else timeout.parse_timeout(text.encode())
    except GrpcError:
        raise GrpcError(Code.INVALID_ARGUMENT, f"invalid grpc-timeout: {text}") from None
    return CallContext(metadata, timeout_s, request.certificate_name, request.client_address)
