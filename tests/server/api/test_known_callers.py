"""The gate starts the call of a known user without a task, and still retries and audits it."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any
from unittest.mock import Mock

import pytest

from dqlite_py.etcd.auth.refusals import AuthOldRevision, PermissionDenied
from dqlite_py.lib.http.grpc.service import CallContext, Code
from dqlite_py.lib.loop.promise import Promise
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.server.api import kv
from dqlite_py.server.api.gate import AccessGate
from dqlite_py.server.api.header import HeaderFiller
from dqlite_py.server.api.routes import Access, make_route
from tests.kit.clients import raw_h2 as h2
from tests.kit.fakes.single_auth import TTL_S, SingleAuth
from tests.kit.fakes.transport import settle
from tests.lib.http.grpc_harness import CallResponse, H2Peer, PortHarness, serving

PUT, RANGE = "/etcdserverpb.KV/Put", "/etcdserverpb.KV/Range"


class Member(SingleAuth):
    """A member on which alice has used her token. The test resolves the promises of its puts."""

    def __init__(self) -> None:
        super().__init__()
        self.populate(enable=False)
        self.put(b"a", b"own")
        self.put(b"z", b"foreign")
        self.change(rpc.AuthEnableRequest())
        self.token = self.log_in("alice", "wonder")
        self.caller_of(self.token)
        self.auth.audit = self.audit = Mock()
        self.puts: list[tuple[Any, Promise[bytes]]] = []

    def pending_put(self, _request: Any, call: CallContext) -> Awaitable[bytes]:
        self.puts.append((call.caller, Promise()))
        return self.puts[-1][1]

    def serve(self, scene: Callable[[H2Peer], Awaitable[None]], put: Any = None) -> None:
        async def connected(site: PortHarness) -> None:
            await scene(await site.connect())

        read = kv.routes(self.kv, HeaderFiller(self.replica))[0]
        write = make_route(PUT, put or self.pending_put, Access.SERVICE_AUTHORIZES)
        serving(connected, *AccessGate(self.auth).guard_routes([read, write]))

    async def call(self, peer: H2Peer, path: str, key: bytes = b"a") -> CallResponse:
        request = h2.message(rpc.RangeRequest(key=key).SerializeToString())
        return await peer.call(path, request, (b"token", self.token.encode()))

    def denials(self) -> list[tuple[str, str]]:
        return [(call.kwargs["user"], call.kwargs["reason"]) for call in self.audit.record.call_args_list]


def test_the_write_of_a_known_user_has_no_task() -> None:
    async def scene(peer: H2Peer) -> None:
        before = asyncio.all_tasks()
        response = await member.call(peer, PUT)
        assert asyncio.all_tasks() == before
        assert [caller for caller, _ in member.puts] == [member.alice]
        member.puts[0][1].set_result(b"")
        await peer.send()
        assert response.status == (Code.OK, "")

    member = Member()
    member.serve(scene)


def test_a_write_that_a_change_of_roles_has_overtaken_is_retried() -> None:
    async def scene(peer: H2Peer) -> None:
        earlier, response = member.alice, await member.call(peer, PUT)
        await member.auth.apply_change(rpc.AuthRoleAddRequest(name="new"), member.root)
        member.puts[0][1].set_exception(AuthOldRevision())
        await settle()
        member.puts[1][1].set_result(b"")
        await peer.send()
        assert response.status == (Code.OK, "")
        assert [caller for caller, _ in member.puts] == [earlier, member.alice]

    member = Member()
    member.serve(scene)


@pytest.mark.parametrize("form", ["promise", "coroutine", "function"])
def test_the_denial_of_a_known_user_is_audited_once(form: str) -> None:
    def refuse(*_: Any) -> Any:
        raise PermissionDenied

    async def refuse_later(*_: Any) -> Any:
        raise PermissionDenied

    async def scene(peer: H2Peer) -> None:
        response = await member.call(peer, PUT)
        for _, promise in member.puts:
            promise.set_exception(PermissionDenied())
        await peer.send()
        assert response.status[0] != Code.OK

    member = Member()
    member.serve(scene, {"promise": None, "coroutine": refuse_later, "function": refuse}[form])
    assert member.denials() == [("alice", "PermissionDenied")]


def test_point_reads_return_only_the_keys_of_their_user() -> None:
    async def scene(peer: H2Peer) -> None:
        own, foreign = await member.call(peer, RANGE, b"a"), await member.call(peer, RANGE, b"z")
        assert rpc.RangeResponse.FromString(own.messages[0][1]).kvs[0].value == b"own"
        assert foreign.trailers_only

    member = Member()
    member.serve(scene)
    assert member.denials() == [("alice", "PermissionDenied")]


@pytest.mark.parametrize("event", ["idle", "new password"])
def test_a_token_that_may_have_become_invalid_is_not_known(event: str) -> None:
    member = Member()
    assert member.auth.known_caller({"token": member.token}, None) == member.alice
    if event == "idle":
        member.now_s += TTL_S
    else:
        member.change(rpc.AuthUserChangePasswordRequest(name="alice", password="other"), member.root)
    assert member.auth.known_caller({"token": member.token}, None) is None
