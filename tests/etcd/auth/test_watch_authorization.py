"""Authorization of a watch, from its creation until its user loses the permission."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator
from typing import Any

import pytest

from dqlite_py.etcd.watch.history import HistoryReader
from dqlite_py.etcd.watch.hub import WatchHub, WatchLimits
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.server.api.gate import AccessGate
from dqlite_py.server.api.routes import CallContext
from dqlite_py.server.api.watch import WatchAuthorizer, routes
from tests.kit.fakes.single_auth import SingleAuth

REVOKE = rpc.AuthUserRevokeRoleRequest(name="alice", role="as")


class WatchingClient:
    """Creates watches on ``a`` repeatedly, and reads responses only while ``reads`` is set."""

    def __init__(self, etcd: SingleAuth, call: CallContext) -> None:
        self.hub = WatchHub(
            etcd.replica, etcd.machine, HistoryReader(), WatchLimits(stream_max_bytes=1), random.Random(1)
        )
        gate = AccessGate(etcd.auth)
        self._route = routes(self.hub, lambda call: WatchAuthorizer(gate, call))[0]
        self._call = call
        self.reads = asyncio.Event()
        self.answers: list[rpc.WatchResponse] = []

    async def run(self) -> None:
        await self._route.handler(self._requests(), self._send, self._call)

    async def _requests(self) -> AsyncIterator[rpc.WatchRequest]:
        for _ in range(2):
            yield rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=b"a"))

    async def _send(self, sent: Any) -> None:
        await self.reads.wait()
        for data in sent if type(sent) is list else [sent]:
            self.answers.append(rpc.WatchResponse.FromString(data))


async def run_loop_iterations() -> None:
    for _ in range(50):
        await asyncio.sleep(0)


@pytest.mark.parametrize("enabled", [True, False])
def test_a_permission_revoked_during_backpressure_is_enforced(enabled: bool) -> None:
    etcd = SingleAuth()
    etcd.populate(enable=enabled)
    metadata = {"token": etcd.log_in("alice", "wonder")} if enabled else {}

    async def scene() -> list[rpc.WatchResponse]:
        client = WatchingClient(etcd, CallContext(metadata))
        async with asyncio.TaskGroup() as group:
            stream = group.create_task(client.run())
            await run_loop_iterations()  # the second request was authorized, and waits for the client to read
            await etcd.auth.apply_change(REVOKE if enabled else rpc.AuthEnableRequest(), etcd.root)
            await client.hub.reauthorize_watchers()
            client.reads.set()
            await run_loop_iterations()
            stream.cancel()
        return client.answers

    answers = asyncio.run(scene())
    assert [(one.created, one.canceled) for one in answers] == [(True, False), (False, True), (True, True)]


def test_no_write_after_a_revocation_is_delivered() -> None:
    etcd = SingleAuth()
    etcd.populate()
    call = CallContext({"token": etcd.log_in("alice", "wonder")})

    async def put(value: bytes) -> None:
        await etcd.kv.put(rpc.PutRequest(key=b"a", value=value), etcd.root)
        await run_loop_iterations()

    async def scene() -> list[rpc.WatchResponse]:
        client = WatchingClient(etcd, call)
        client.reads.set()
        etcd.machine.subscribe_revision(client.hub.on_revision)
        etcd.book.subscribe(client.hub.pause_for_auth_change)
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(client.hub.run()), group.create_task(client.run())]
            await run_loop_iterations()
            await put(b"before")
            await etcd.auth.apply_change(REVOKE, etcd.root)
            await put(b"after")  # before the task that reauthorizes watchers has run
            await client.hub.reauthorize_watchers()
            await put(b"later")
            for task in tasks:
                task.cancel()
        return client.answers

    answers = asyncio.run(scene())
    assert [event.kv.value for one in answers for event in one.events] == [b"before"] * 2
    assert [one.canceled for one in answers[-2:]] == [True, True]


def test_a_permitted_watch_misses_nothing_while_users_change() -> None:
    etcd = SingleAuth()
    etcd.populate()
    call = CallContext({"token": etcd.log_in("alice", "wonder")})

    async def scene() -> list[rpc.WatchResponse]:
        client = WatchingClient(etcd, call)
        client.reads.set()
        etcd.machine.subscribe_revision(client.hub.on_revision)
        etcd.book.subscribe(client.hub.pause_for_auth_change)
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(client.hub.run()), group.create_task(client.run())]
            await run_loop_iterations()
            await etcd.auth.apply_change(rpc.AuthRoleAddRequest(name="more"), etcd.root)
            await etcd.kv.put(rpc.PutRequest(key=b"a", value=b"meanwhile"), etcd.root)
            await run_loop_iterations()
            assert not any(one.events for one in client.answers)
            await client.hub.reauthorize_watchers()
            await run_loop_iterations()
            for task in tasks:
                task.cancel()
        return client.answers

    answers = asyncio.run(scene())
    assert [event.kv.value for one in answers for event in one.events] == [b"meanwhile"] * 2
