"""The route of etcdserverpb.Watch, whose one stream carries many watchers."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable

from dqlite_py.etcd.auth.refusals import AuthRefusal, InvalidAuthToken
from dqlite_py.etcd.auth.state import Caller
from dqlite_py.etcd.watch.hub import WatchHub
from dqlite_py.etcd.watch.stream import allow_all_watches
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.server.api.error_codes import STATUS_BY_ERROR, go_code_name
from dqlite_py.server.api.gate import AccessGate
from dqlite_py.server.api.routes import Access, CallContext, Route, SendResponse, make_route

SMALLEST_KEY = b"\x00"  # etcd treats an empty key in a watch as this key


def routes(hub: WatchHub, make_authorizer: Callable[[CallContext], WatchAuthorizer] | None = None) -> list[Route]:
    """Return the route of etcd's Watch service.

    Its handler sends responses as bytes that are already serialized.

    ``make_authorizer`` creates the permission check for a stream. Without it, every watch is
    allowed.
    """

    async def watch(requests: AsyncIterator[rpc.WatchRequest], send: SendResponse, call: CallContext) -> None:
        if make_authorizer is None:
            await hub.watch(requests, send, allow_all_watches, allow_lazy=call.accepts_lazy_message)
        else:
            authorizer = make_authorizer(call)
            authorized = _AuthorizedRequests(requests, authorizer)
            await hub.watch(authorized, send, authorizer.denial_reason, allow_lazy=call.accepts_lazy_message)

    return [make_route("/etcdserverpb.Watch/Watch", watch, Access.DELEGATED)]


class _AuthorizedRequests:
    """The requests of a watch stream; each create request is authorized before it is passed on."""

    def __init__(self, requests: AsyncIterator[rpc.WatchRequest], authorizer: WatchAuthorizer) -> None:
        self._requests = requests
        self._authorizer = authorizer

    def __aiter__(self) -> _AuthorizedRequests:
        return self

    async def __anext__(self) -> rpc.WatchRequest:
        request = await anext(self._requests)
        if request.HasField("create_request"):
            await self._authorizer.authorize(request.create_request)
        return request


class WatchAuthorizer:
    """Checks the permissions of the watchers on one stream, which all belong to one client.

    A new watcher needs a token that is valid at that time. Afterwards only the user's read
    permission matters, because tokens expire routinely and a running watch is not a new request.
    The revocation or expiry of a bearer token does end its watchers.
    """

    def __init__(self, gate: AccessGate, call: CallContext) -> None:
        self._gate = gate
        self._auth_cache = gate.auth_cache
        self._call = call
        self._caller = Caller(gate.certificate_user(call) or "", 0)
        self._last_request: rpc.WatchCreateRequest | None = None
        self._reason = ""

    async def authorize(self, request: rpc.WatchCreateRequest) -> None:
        """Check whether the client may create the requested watcher.

        A denial is not raised, but stored for ``denial_reason`` to return.
        """

        async def check(caller: Caller | None) -> None:
            if caller is not None:
                self._caller = caller
            state = await self._auth_cache.committed_state()
            state.require_read(caller, request.key or SMALLEST_KEY, request.range_end)

        self._last_request, self._reason = request, ""
        try:
            await self._gate.run_as_caller(self._call, check)
        except AuthRefusal as refusal:
            self._reason = _format_refusal(refusal)

    def denial_reason(self, request: rpc.WatchCreateRequest) -> str:
        """Return why the client may not watch the requested keys, or an empty string if it may.

        The reason is etcd's error message. The permission is checked again even if ``authorize``
        has already accepted the request, because it may have been revoked while the request was
        queued.
        """
        if request is self._last_request and self._reason:
            return self._reason
        if self._auth_cache.has_token_expired(self._caller):
            return _format_refusal(InvalidAuthToken())
        state = self._auth_cache.state
        try:
            state.require_token_not_revoked(self._caller)
            caller = Caller(self._caller.name, state.revision)
            state.require_read(caller, request.key or SMALLEST_KEY, request.range_end)
        except AuthRefusal as refusal:
            return _format_refusal(refusal)
        return ""


def _format_refusal(refusal: AuthRefusal) -> str:
    code, text = STATUS_BY_ERROR[type(refusal)]
    return f"rpc error: code = {go_code_name(code)} desc = {text}"
