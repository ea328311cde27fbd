"""The route of etcdserverpb.Watch, whose one stream carries many watchers."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable

from dqlite_py.api.gate import Gate
from dqlite_py.api.routes import Access, Call, Route, Send, route
from dqlite_py.api.status import STATUS, in_go
from dqlite_py.auth.refusals import AuthRefusal
from dqlite_py.auth.state import Caller
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.watch.hub import WatchHub
from dqlite_py.watch.stream import nothing_refused

NO_KEY = b"\x00"  # etcd treats an empty key in a watch as this key


def routes(hub: WatchHub, judge_of: Callable[[Call], WatchJudge] | None = None) -> list[Route]:
    """Return the route of the Watch service, which sends responses that are already serialized.

    ``make_authorizer`` creates the permission check for a stream. Without it, every watch is
    allowed.
    """

    async def watch(requests: AsyncIterator[rpc.WatchRequest], send: Send, call: Call) -> None:
        if judge_of is None:
            await hub.watch(requests, send, nothing_refused)
        else:
            judge = judge_of(call)
            await hub.watch(_Judged(requests, judge), send, judge.refusal)

    return [route("/etcdserverpb.Watch/Watch", watch, Access.ANYBODY)]


class _Judged:
    """The requests of a watch stream; each create request is authorized before it is passed on."""

    def __init__(self, requests: AsyncIterator[rpc.WatchRequest], judge: WatchJudge) -> None:
        self._requests = requests
        self._judge = judge

    def __aiter__(self) -> _Judged:
        return self

    async def __anext__(self) -> rpc.WatchRequest:
        request = await anext(self._requests)
        if request.HasField("create_request"):
            await self._judge.ask(request.create_request)
        return request


class WatchJudge:
    """Checks the permissions of the watchers on one stream, which all belong to one client.

    A new watcher needs a token that is valid at that time. Afterwards only the user's read
    permission matters, because tokens expire routinely and a running watch is not a new request.
    """

    def __init__(self, gate: Gate, call: Call) -> None:
        self._gate = gate
        self._book = gate.book
        self._call = call
        self._name = gate.certificate_user(call) or ""
        self._asked: rpc.WatchCreateRequest | None = None
        self._reason = ""

    async def ask(self, request: rpc.WatchCreateRequest) -> None:
        """Authenticate and authorize a new watcher, and store the verdict for ``denial_reason``."""

        async def judge(caller: Caller | None) -> None:
            if caller is not None:
                self._name = caller.name
            state = await self._book.known()
            state.require_read(caller, request.key or NO_KEY, request.range_end)

        self._asked, self._reason = request, ""
        if self._book.is_off:
            return
        try:
            await self._gate.as_caller(self._call, judge)
        except AuthRefusal as refusal:
            self._reason = _told(refusal)

    def refusal(self, request: rpc.WatchCreateRequest) -> str:
        """Return etcd's message for why a watcher is not permitted, or an empty string if it is.

        A request that ``authorize`` accepted is checked again. It may have waited for a slow
        client, and a permission change during that wait would otherwise go unnoticed, because the
        watcher did not exist yet.
        """
        if request is self._asked and self._reason:
            return self._reason
        state = self._book.state
        try:
            caller = Caller(self._name, state.revision)
            state.require_read(caller, request.key or NO_KEY, request.range_end)
        except AuthRefusal as refusal:
            return _told(refusal)
        return ""


def _told(refusal: AuthRefusal) -> str:
    code, text = STATUS[type(refusal)]
    return f"rpc error: code = {in_go(code)} desc = {text}"
