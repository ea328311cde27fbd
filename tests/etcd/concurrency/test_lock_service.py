"""v3lockpb.Lock on one member, on virtual time."""

from __future__ import annotations

import asyncio

import pytest

from dqlite_py import errors
from dqlite_py.lib.http.grpc.service import Code, GrpcError
from dqlite_py.pb import lock_pb2 as lock
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.server.api.routes import CallContext
from tests.etcd.concurrency.lock_fixtures import SETTLE_S, SingleMemberLocks, on_one_member


def test_the_key_has_the_etcd_format_and_locking_again_returns_immediately() -> None:
    async def scene(site: SingleMemberLocks) -> None:
        calls = site.calls
        await calls.grant(0x1F2E)
        taken = await calls.lock(b"name", 0x1F2E)
        assert taken.key == b"name/1f2e"
        assert taken.header.revision == 2
        assert taken.header.member_id == site.replica.member_id
        again = await calls.lock(b"name", 0x1F2E)
        assert (again.key, again.header.revision) == (b"name/1f2e", 2)
        assert (await calls.unlock(taken.key)).header.revision == 3
        assert (await calls.unlock(taken.key)).header.revision == 3
        assert await calls.keys(b"name/") == []

    on_one_member(scene)


def test_waiters_get_the_lock_in_the_order_of_their_arrival() -> None:
    async def scene(site: SingleMemberLocks) -> None:
        calls, order = site.calls, []

        async def wait(lease: int) -> None:
            key = (await calls.lock(b"l", lease)).key
            order.append(lease)
            await asyncio.sleep(0.5)
            await calls.unlock(key)

        leases = [9, 3, 7, 1, 5]
        for lease in leases:
            await calls.grant(lease)
            site.start(wait(lease))
            await asyncio.sleep(0.01)
        await asyncio.sleep(10.0)
        assert order == leases

    on_one_member(scene)


def test_each_waiter_watches_only_its_predecessor() -> None:
    async def scene(site: SingleMemberLocks) -> None:
        calls = site.calls
        for lease in range(1, 6):
            await calls.grant(lease)
            site.start(calls.lock(b"l", lease))
            await asyncio.sleep(0.01)
        contenders = site.tasks[2:]
        assert [task.done() for task in contenders] == [True, False, False, False, False]
        # The third waiter's key is deleted: the fourth now watches the second and does not get the
        # lock.
        await calls.revoke(3)
        await asyncio.sleep(SETTLE_S)
        assert [task.done() for task in contenders] == [True, False, False, False, False]
        assert site.stack.hub.stream_count == 4
        await calls.unlock(b"l/1")
        await asyncio.sleep(SETTLE_S)
        assert [task.done() for task in contenders] == [True, True, False, False, False]
        await calls.unlock(b"l/2")
        await asyncio.sleep(SETTLE_S)
        # It reaches the front of the queue and finds that its lease has ended.
        with pytest.raises(GrpcError, match="mutex: session is expired"):
            contenders[2].result()
        assert [task.done() for task in contenders[3:]] == [True, False]

    on_one_member(scene)


def test_an_expired_lease_passes_the_lock_to_the_next_waiter() -> None:
    async def scene(site: SingleMemberLocks) -> None:
        calls = site.calls
        await calls.grant(1, ttl_s=5)
        await calls.grant(2, ttl_s=600)
        began_s = asyncio.get_running_loop().time()
        await calls.lock(b"l", 1)
        assert (await calls.lock(b"l", 2)).key == b"l/2"
        waited_s = asyncio.get_running_loop().time() - began_s
        assert 5.0 <= waited_s < 8.0

    on_one_member(scene)


def test_a_caller_without_a_lease_gets_one_of_sixty_seconds() -> None:
    async def scene(site: SingleMemberLocks) -> None:
        began_s = asyncio.get_running_loop().time()
        first = await site.calls.lock(b"l")
        assert first.key.startswith(b"l/")
        await site.calls.grant(1, ttl_s=600)
        await site.calls.lock(b"l", 1)
        assert 60.0 <= asyncio.get_running_loop().time() - began_s < 63.0

    on_one_member(scene)


def test_errors_have_the_same_codes_as_in_etcd() -> None:
    async def scene(site: SingleMemberLocks) -> None:
        with pytest.raises(GrpcError) as unknown:
            await site.calls.lock(b"l", 404)
        assert (unknown.value.code, unknown.value.text) == (Code.UNKNOWN, "etcdserver: requested lease not found")
        with pytest.raises(GrpcError) as empty:
            await site.calls.unlock(b"")
        assert (empty.value.code, empty.value.text) == (Code.UNKNOWN, "etcdserver: key is not provided")
        site.replica.fail_writes = errors.OutcomeUnknown()
        with pytest.raises(errors.OutcomeUnknown):  # UNAVAILABLE: it may have happened
            await site.calls.lock(b"l", 1)

    on_one_member(scene)


def test_a_cancelled_caller_removes_only_its_own_key() -> None:
    async def scene(site: SingleMemberLocks) -> None:
        calls = site.calls
        for lease in (1, 2, 3):
            await calls.grant(lease)
        await calls.lock(b"l", 1)
        second = site.start(calls.lock(b"l", 2))
        await asyncio.sleep(SETTLE_S)
        third = site.start(calls.lock(b"l", 3))
        await asyncio.sleep(SETTLE_S)
        second.cancel()
        await asyncio.sleep(SETTLE_S)
        assert await calls.keys(b"l/") == [b"l/1", b"l/3"]
        assert not third.done()
        await calls.unlock(b"l/1")
        assert (await third).key == b"l/3"

    on_one_member(scene)


def test_cancelling_keeps_the_key_if_another_call_has_the_same_lease() -> None:
    async def scene(site: SingleMemberLocks) -> None:
        calls = site.calls
        await calls.grant(1)
        await calls.grant(2)
        await calls.lock(b"l", 1)
        first, second = (site.start(calls.lock(b"l", 2)) for _ in range(2))
        await asyncio.sleep(SETTLE_S)
        first.cancel()
        await asyncio.sleep(SETTLE_S)
        await calls.unlock(b"l/1")
        assert (await second).key == b"l/2"
        assert await calls.keys(b"l/") == [b"l/2"]

    on_one_member(scene)


def test_cancelling_does_not_delete_a_recreated_key() -> None:
    async def scene(site: SingleMemberLocks) -> None:
        calls = site.calls
        await calls.grant(1)
        await calls.grant(2)
        await calls.lock(b"l", 1)
        waiting = site.start(calls.lock(b"l", 2))
        await asyncio.sleep(SETTLE_S)
        await calls.unlock(b"l/2")
        await calls.put(b"l/2")
        waiting.cancel()
        await asyncio.sleep(SETTLE_S)
        assert await calls.keys(b"l/") == [b"l/1", b"l/2"]
        # Nor does a waiter take another key with its name for its own.
        waiting = site.start(calls.lock(b"l", 2))
        await asyncio.sleep(SETTLE_S)
        await calls.unlock(b"l/2")
        await calls.put(b"l/2")
        await calls.unlock(b"l/1")
        with pytest.raises(GrpcError, match="mutex: session is expired"):
            await waiting

    on_one_member(scene)


def test_a_call_cancelled_while_enqueueing_deletes_nothing() -> None:
    async def scene(site: SingleMemberLocks) -> None:
        # The transaction never returns, as when leadership is lost meanwhile. The same lease may
        # have joined the queue through another member.
        calls = site.calls
        await calls.grant(1)
        plain = site.replica.write

        async def answerless(command: object) -> object:
            await plain(command)
            return await asyncio.Event().wait()

        site.replica.write = answerless  # type: ignore[method-assign]
        entering = site.start(calls.lock(b"l", 1))
        await asyncio.sleep(SETTLE_S)
        site.replica.write = plain  # type: ignore[method-assign]
        entering.cancel()
        await asyncio.sleep(SETTLE_S)
        assert await calls.keys(b"l/") == [b"l/1"]
        assert (await calls.lock(b"l", 1)).key == b"l/1"

    on_one_member(scene)


def test_a_stopping_server_keeps_the_keys_of_waiters() -> None:
    async def scene(site: SingleMemberLocks) -> None:
        calls = site.calls
        await calls.grant(1)
        await calls.grant(2)
        await calls.lock(b"l", 1)
        waiting = site.start(calls.lock(b"l", 2))
        await asyncio.sleep(SETTLE_S)
        hub = site.tasks[1]
        hub.cancel()
        with pytest.raises(errors.ServerStopped):
            await waiting
        assert await calls.keys(b"l/") == [b"l/1", b"l/2"]

    on_one_member(scene)


def test_a_wait_survives_compaction_and_ignores_other_lock_names() -> None:
    async def scene(site: SingleMemberLocks) -> None:
        calls = site.calls
        for lease in (1, 2):
            await calls.grant(lease)
        await calls.lock(b"l", 1)
        waiting = site.start(calls.lock(b"l", 2))
        await asyncio.sleep(SETTLE_S)
        for name in (b"l0", b"k", b"l/x"):  # keys next to the lock's prefix, and a nested lock name
            assert (await calls.lock(name, 1)).key == name + b"/1"
        last = (await calls.put(b"other")).header.revision
        await site.stack.kv.compact(rpc.CompactionRequest(revision=last))
        await asyncio.sleep(SETTLE_S)
        assert not waiting.done()
        await calls.unlock(b"l/1")
        await asyncio.sleep(SETTLE_S)
        # l/x/1 is in the same key range, but was created later.
        assert (await waiting).key == b"l/2"

    on_one_member(scene)


def test_a_wait_does_not_poll_the_leader() -> None:
    async def scene(site: SingleMemberLocks) -> None:
        call = CallContext({"hasleader": "true"})
        await site.calls.grant(1)
        request = lock.LockRequest(name=b"l", lease=1)
        assert (await site.calls.call("/v3lockpb.Lock/Lock", request, call)).key == b"l/1"

    on_one_member(scene)
