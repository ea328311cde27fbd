"""etcd's JSON gateway, which serves the route table to clients that speak only HTTP and JSON.

A POST carries the request as one JSON object. A streaming call reads consecutive objects and sends
each response on its own line, as ``{"result":...}``. ``json_messages`` defines the encoding. Errors
have the fields of etcd 3.5 as well as those of 3.6 and 3.7.
"""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Callable, Mapping
from http import HTTPStatus
from typing import Any, TypeVar

from dqlite_py.api.calls import Calls
from dqlite_py.api.json_messages import ObjectSplitter, from_json, to_json, utf8
from dqlite_py.api.routes import Call, Kind, Route, each
from dqlite_py.api.status import Code
from dqlite_py.api.web import JSON, Headers
from dqlite_py.api.web_callers import WebCallers
from dqlite_py.errors import MalformedJson
from dqlite_py.http.budget import Budget
from dqlite_py.http.grpc import timeout
from dqlite_py.http.grpc.messages import InPieces
from dqlite_py.http.grpc.service import Refused
from dqlite_py.http.web import (
    TOO_MUCH,
    BodyTooLarge,
    BodyUnusable,
    WebRequest,
    WebResponse,
)
from dqlite_py.loop.aside import Aside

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

PREFIX = "/v3/"
OLD_PREFIX = "/v3beta/"  # an alias of /v3/; etcd has dropped /v3alpha/

# A method that is listed here but missing from the server's route table is UNIMPLEMENTED.
METHODS: Mapping[str, str] = {
    PREFIX + path: f"/{service}/{method}"
    for service, methods in _BY_SERVICE.items()
    for path, method in methods.items()
}

# The methods that any web page may call while --cors is "*". Logging in is not among them, so that
# a page cannot guess passwords.
READ_METHODS = frozenset(
    METHODS[PREFIX + path]
    for path in (
        "kv/range", "watch", "lease/timetolive", "lease/leases", "cluster/member/list",
        "maintenance/status", "maintenance/hash", "maintenance/hashkv", "auth/status",
        "auth/user/get", "auth/user/list", "auth/role/get", "auth/role/list",
        "election/leader", "election/observe",
    )
)  # fmt: skip

# Base64 adds a third to the size of bytes; the rest allows for field names and whitespace.
BODY_FACTOR = 2
# JSON conversion can take a second for a message that protobuf parses in milliseconds. Messages of
# this size or more are converted in a worker thread, so that other requests do not wait.
ASIDE_BYTES = 64 * 1024
METADATA_PREFIX = "grpc-metadata-"
# As in etcd, marks a call as coming from the gateway, so that no client certificate is used for
# login.
GATEWAY_MARK = "grpcgateway-accept"

OK_HEADERS = [("content-type", JSON), ("grpc-metadata-content-type", "application/grpc")]

# The usual mapping of gRPC gateways. Any other code becomes 500.
HTTP_STATUS: Mapping[Code, HTTPStatus] = {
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


class Gateway:
    """Translates the HTTP requests under /v3/ into calls of the route table.

    A request may be up to ``max_message_bytes`` long as protobuf, and twice that as JSON. The calls
    are counted in the same metrics as gRPC calls.
    """

    def __init__(
        self,
        routes: Mapping[str, Route],
        calls: Calls,
        callers: WebCallers,
        *,
        most_message_bytes: int,
    ) -> None:
        self._routes = routes
        self._most_message_bytes = most_message_bytes
        self._calls = calls
        self._callers = callers
        self._aside = _Aside()

    def serves(self, path: str) -> bool:
        """Return whether ``path`` is below one of the gateway's prefixes."""
        return path.startswith((PREFIX, OLD_PREFIX))

    async def __call__(self, request: WebRequest, response: WebResponse) -> None:
        """Serve one HTTP request; see ``WebHandler``. Raises BodyUnusable."""
        path = request.path
        if path.startswith(OLD_PREFIX):
            path = PREFIX + path.removeprefix(OLD_PREFIX)
        method = METHODS.get(path)
        answer = _Answer(response, self._aside)
        if method is None:
            await answer.fail(Code.NOT_FOUND, "Not Found")
        elif request.method != "POST":
            await answer.fail(Code.UNIMPLEMENTED, "Method Not Allowed", [("allow", "POST")])
        else:
            await self._call(method, request, answer)

    async def _call(self, method: str, request: WebRequest, answer: _Answer) -> None:
        try:
            route = self._routes.get(method)
            if route is None:
                _, service, name = method.split("/")
                text = f"unknown method {name} for service {service}"
                raise Refused(Code.UNIMPLEMENTED, text)
            answer.streams = route.kind is not Kind.UNARY
            self._callers.check_gateway_origin(request, only_reads=method in READ_METHODS)
            call = _call_of(request)
            if route.kind is Kind.BIDI:
                await self._converse(route, call, request, answer)
            else:
                await self._ask(route, call, request, answer)
        except Refused as refused:
            await answer.fail(refused.code, refused.text)

    async def _ask(self, route: Route, call: Call, request: WebRequest, answer: _Answer) -> None:
        """Run a unary or server-streaming call, whose only request is the HTTP body."""
        try:
            text = utf8(await request.read(BODY_FACTOR * self._most_message_bytes))
            message = await self._aside.run(len(text), from_json, text, route.request_type)
        except MalformedJson as error:
            raise Refused(Code.INVALID_ARGUMENT, error.reason) from None
        except BodyTooLarge as error:
            raise Refused(Code.RESOURCE_EXHAUSTED, str(error)) from None
        size_bytes = message.ByteSize()
        if size_bytes > self._most_message_bytes:
            text = f"received message larger than max ({size_bytes} vs. {self._most_message_bytes})"
            raise Refused(Code.RESOURCE_EXHAUSTED, f"grpc: {text}")
        if route.kind is Kind.UNARY:
            result = await self._calls.run(route, call, message)
            await answer.whole(route, b"".join(result) if type(result) is InPieces else result)
        else:
            await self._calls.run(route, call, message, answer.sender(route, self._calls.sent))
            await answer.end()

    async def _converse(
        self, route: Route, call: Call, request: WebRequest, answer: _Answer
    ) -> None:
        """Run a bidirectional call, whose requests are the consecutive objects in the HTTP body."""
        most_bytes = BODY_FACTOR * self._most_message_bytes
        messages = _Messages(request, route, most_bytes, self._aside, self._calls.received)
        try:
            await messages.prefetch()
            await self._calls.run(route, call, messages, answer.sender(route, self._calls.sent))
        except MalformedJson as error:
            raise Refused(Code.INVALID_ARGUMENT, error.reason) from None
        await answer.end()


class _Aside:
    """Runs large JSON conversions in one worker thread, leaving the event loop half the CPU."""

    def __init__(self) -> None:
        self._thread = Aside(1)

    async def run(self, size_bytes: int, work: Callable[..., T], *arguments: Any) -> T:
        """Return the result of ``work``, run inline if small and in the worker otherwise."""
        if size_bytes < ASIDE_BYTES:
            return work(*arguments)
        return await self._thread.run(work, *arguments)


class _Messages:
    """The request messages of a bidirectional call, decoded as they arrive."""

    def __init__(
        self,
        request: WebRequest,
        route: Route,
        most_bytes: int,
        aside: _Aside,
        received: dict[str, int],
    ) -> None:
        self._aside = aside
        self._objects = _objects(request, most_bytes)
        self._route = route
        self._received = received
        self._first: Any = None

    async def prefetch(self) -> None:
        """Read the first request, so that a malformed body is rejected before the call starts."""
        async for text in self._objects:
            self._first = await self._read(text)
            return

    def __aiter__(self) -> _Messages:
        return self

    async def __anext__(self) -> Any:
        message, self._first = self._first, None
        if message is None:
            message = await self._read(await anext(self._objects))
        self._received[self._route.path] += 1
        return message

    async def _read(self, text: str) -> Any:
        return await self._aside.run(len(text), from_json, text, self._route.request_type)


async def _objects(request: WebRequest, most_bytes: int) -> AsyncIterator[str]:
    splitter = ObjectSplitter(most_bytes)
    share = _Share(request.budget, splitter)
    try:
        async for chunk in request.chunks:
            share.require()
            for text in splitter.feed(chunk):
                yield text
            share.hold()
        share.require()
        splitter.finish()
    finally:
        share.give_back()


class _Share:
    """One stream's share of the server-wide memory budget for incomplete requests."""

    def __init__(self, budget: Budget | None, splitter: ObjectSplitter) -> None:
        self._budget = budget
        self._splitter = splitter
        self._held_bytes = 0
        self._given_way = False

    def hold(self) -> None:
        """Charge the buffered bytes to the budget; raise BodyUnusable if it is exhausted."""
        more_bytes = self._splitter.held_bytes - self._held_bytes
        if self._budget is not None:
            self._given_way = not self._budget.take(more_bytes, self)
            self.require()
            self._held_bytes += more_bytes

    def require(self) -> None:
        """Raise BodyUnusable if the budget has evicted this stream."""
        if self._given_way:
            raise BodyUnusable(503, TOO_MUCH)

    def give_back(self) -> None:
        """Return all of this stream's bytes to the budget."""
        if self._budget is not None:
            self._budget.take(-self._held_bytes, self)
            self._budget.forget(self)
        self._held_bytes = 0

    def give_way(self) -> None:
        """Discard the buffer to free memory; the stream then fails on its next chunk."""
        self.give_back()
        self._splitter.drop()
        self._given_way = True


class _Answer:
    """Sends the results and errors of one gateway call.

    A streaming call sends one line per message.
    """

    def __init__(self, response: WebResponse, aside: _Aside) -> None:
        self.streams = False
        self._response = response
        self._aside = aside
        self._begun = False

    async def whole(self, route: Route, message: Any) -> None:
        """Send the response of a unary call."""
        body = (await self._json(route, message)).encode()
        self._begun = True
        await self._response.start(200, OK_HEADERS, body_bytes=len(body))
        await self._response.write(body)

    def sender(self, route: Route, sent: dict[str, int]) -> Callable[[Any], Any]:
        """Return a ``send`` function for a streaming handler: one JSON line per message."""

        async def send_line(message: Any) -> None:
            for one in each(message):
                sent[route.path] += 1
                await self._line(f'{{"result":{await self._json(route, one)}}}\n')

        return send_line

    async def end(self) -> None:
        """Finish a stream, sending the headers if it had no message."""
        if not self._begun:
            await self._begin()

    async def fail(self, code: Code, text: str, headers: Headers | None = None) -> None:
        """Send an error as the whole response or, if a stream has started, as its last line."""
        status = HTTP_STATUS.get(code, HTTPStatus.INTERNAL_SERVER_ERROR)
        line = {
            "grpc_code": int(code),
            "http_code": int(status),
            "message": text,
            "http_status": status.phrase,
            "code": int(code),  # the field's name since etcd 3.6
        }
        if self._begun:
            await self._line(_dumped({"error": line}) + "\n")
            return
        self._begun = True
        error = line if self.streams else text
        body = _dumped({"error": error, "code": int(code), "message": text}).encode()
        headers = [("content-type", JSON), *(headers or ())]
        if code is Code.UNAUTHENTICATED:
            headers.append(("www-authenticate", text))
        await self._response.start(int(status), headers, body_bytes=len(body))
        await self._response.write(body)

    async def _json(self, route: Route, message: Any) -> str:
        size_bytes = len(message) if type(message) is bytes else message.ByteSize()
        return await self._aside.run(size_bytes, _to_json, route, message)

    async def _line(self, text: str) -> None:
        if not self._begun:
            await self._begin()
        await self._response.write(text.encode())

    async def _begin(self) -> None:
        self._begun = True
        await self._response.start(200, OK_HEADERS)


def _to_json(route: Route, message: Any) -> str:
    return to_json(route.response_type.FromString(message) if type(message) is bytes else message)


def _dumped(fields: Mapping[str, Any]) -> str:
    return json.dumps(fields, separators=(",", ":"), ensure_ascii=False)


def _call_of(request: WebRequest) -> Call:
    """Build a call's metadata and timeout from the HTTP headers.

    Raises Refused for an invalid timeout.
    """
    headers = request.headers
    metadata: dict[str, str | bytes] = {GATEWAY_MARK: headers.get("accept", "*/*")}
    for name, value in headers.items():
        if name.startswith(METADATA_PREFIX) and not name.endswith("-bin"):
            metadata[name.removeprefix(METADATA_PREFIX)] = value
    if "authorization" in headers:
        metadata["authorization"] = headers["authorization"]
    text = headers.get("grpc-timeout")
    return Call(metadata, None if text is None else _seconds(text), client=request.client)


def _seconds(text: str) -> float:
    try:
        return timeout.seconds(text.encode())
    except Refused:
        raise Refused(Code.INVALID_ARGUMENT, f"invalid grpc-timeout: {text}") from None
