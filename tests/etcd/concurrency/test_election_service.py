"""v3electionpb.Election on one member, on virtual time."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from dqlite_py import errors
from dqlite_py.lib.http.grpc.service import Code, GrpcError
from dqlite_py.pb import election_pb2 as election
from dqlite_py.pb import rpc_pb2 as rpc
from tests.etcd.concurrency.lock_fixtures import SETTLE_S, SingleMemberLocks, on_one_member


def text_of(raised: pytest.ExceptionInfo[GrpcError]) -> str:
    assert raised.value.code is Code.UNKNOWN
    return raised.value.text


def test_the_first_candidate_leads_until_it_resigns() -> None:
    async def scene(site: SingleMemberLocks) -> None:
        calls = site.calls
        for lease in (0xA, 0xB):
            await calls.grant(lease)
        first = await calls.campaign(b"e", 0xA, b"one")
        assert first == election.LeaderKey(name=b"e", key=b"e/a", rev=2, lease=0xA)
        waiting = site.start(calls.campaign(b"e", 0xB, b"two"))
        await asyncio.sleep(SETTLE_S)
        assert not waiting.done()
        assert (await calls.leader(b"e")).value == b"one"
        await calls.resign(first)
        second = await waiting
        assert (second.key, second.rev) == (b"e/b", 3)
        assert (await calls.leader(b"e")).value == b"two"
        await calls.resign(first)  # it has already resigned
        assert (await calls.leader(b"e")).value == b"two"

    on_one_member(scene)


def test_only_the_leader_can_proclaim() -> None:
    async def scene(site: SingleMemberLocks) -> None:
        calls = site.calls
        await calls.grant(1)
        leader = await calls.campaign(b"e", 1, b"first")
        await calls.proclaim(leader, b"second")
        found = await calls.leader(b"e")
        assert (found.value, found.create_revision, found.lease) == (b"second", leader.rev, 1)
        stale = election.LeaderKey(name=b"e", key=leader.key, rev=leader.rev + 1, lease=1)
        with pytest.raises(GrpcError) as raised:
            await calls.proclaim(stale, b"no")
        assert text_of(raised) == "election: not leader"
        for call in (calls.proclaim(None, b"no"), calls.resign(None)):
            with pytest.raises(GrpcError) as raised:
                await call
            assert text_of(raised) == '"leader" field must be provided'
        assert (await calls.leader(b"e")).value == b"second"

    on_one_member(scene)


@pytest.mark.parametrize("size_bytes", [1023, 1024, 100_000])
def test_a_leader_may_have_a_large_value(size_bytes: int) -> None:
    async def scene(site: SingleMemberLocks) -> None:
        calls = site.calls
        await calls.grant(1)
        await calls.campaign(b"e", 1, value := b"v" * size_bytes)
        assert (await calls.leader(b"e")).value == value

    on_one_member(scene)


def test_an_election_without_a_leader_raises_no_leader() -> None:
    async def scene(site: SingleMemberLocks) -> None:
        with pytest.raises(GrpcError) as raised:
            await site.calls.leader(b"e")
        assert text_of(raised) == "election: no leader"
        with pytest.raises(GrpcError) as raised:
            await site.calls.campaign(b"e", 404, b"x")
        assert text_of(raised) == "etcdserver: requested lease not found"

    on_one_member(scene)


def test_a_repeated_campaign_keeps_its_position_and_updates_its_value() -> None:
    async def scene(site: SingleMemberLocks) -> None:
        calls = site.calls
        for lease in (1, 2, 3):
            await calls.grant(lease)
        leader = await calls.campaign(b"e", 1, b"one")
        waiting = [site.start(calls.campaign(b"e", lease, b"x")) for lease in (2, 3)]
        await asyncio.sleep(SETTLE_S)
        again = site.start(calls.campaign(b"e", 2, b"changed"))
        await asyncio.sleep(SETTLE_S)
        await calls.resign(leader)
        assert (await again).key == (await waiting[0]).key == b"e/2"
        assert not waiting[1].done()
        assert (await calls.leader(b"e")).value == b"changed"
        assert (await calls.campaign(b"e", 2, b"once more")).rev == (await again).rev
        assert (await calls.leader(b"e")).value == b"once more"

    on_one_member(scene)


def test_a_candidate_whose_lease_has_ended_does_not_lead() -> None:
    async def scene(site: SingleMemberLocks) -> None:
        calls = site.calls
        await calls.grant(1)
        await calls.grant(2)
        leader = await calls.campaign(b"e", 1, b"one")
        waiting = site.start(calls.campaign(b"e", 2, b"two"))
        await asyncio.sleep(SETTLE_S)
        await calls.revoke(2)
        await calls.resign(leader)
        with pytest.raises(GrpcError) as raised:
            await waiting
        assert text_of(raised) == "election: not leader"

    on_one_member(scene)


def test_a_cancelled_candidate_leaves_the_queue() -> None:
    async def scene(site: SingleMemberLocks) -> None:
        calls = site.calls
        await calls.grant(1)
        await calls.grant(2)
        await calls.campaign(b"e", 1, b"one")
        waiting = site.start(calls.campaign(b"e", 2, b"two"))
        await asyncio.sleep(SETTLE_S)
        waiting.cancel()
        await asyncio.sleep(SETTLE_S)
        assert await calls.keys(b"e/") == [b"e/1"]

    on_one_member(scene)


def test_an_observer_gets_each_value_and_each_leader_in_order() -> None:
    async def scene(site: SingleMemberLocks) -> None:
        calls, seen = site.calls, []  # type: tuple[Any, list[bytes]]
        for lease in (1, 2):
            await calls.grant(lease)
        site.start(calls.observe(b"e", seen))
        await asyncio.sleep(SETTLE_S)
        assert seen == []
        first = await calls.campaign(b"e", 1, b"one")
        second = site.start(calls.campaign(b"e", 2, b"two"))
        await asyncio.sleep(SETTLE_S)
        await calls.proclaim(first, b"one again")
        await calls.put(b"e0")  # a key outside this election
        await asyncio.sleep(SETTLE_S)
        late: list[bytes] = []
        site.start(calls.observe(b"e", late))
        await asyncio.sleep(SETTLE_S)
        await calls.resign(first)
        await second
        await asyncio.sleep(SETTLE_S)
        await calls.resign(await second)
        await calls.campaign(b"e", 1, b"three")
        await asyncio.sleep(SETTLE_S)
        assert seen == [b"one", b"one again", b"two", b"three"]
        assert late == [b"one again", b"two", b"three"]

    on_one_member(scene)


def test_an_observer_continues_after_compaction_without_duplicates() -> None:
    async def scene(site: SingleMemberLocks) -> None:
        calls, seen = site.calls, []  # type: tuple[Any, list[bytes]]
        await calls.grant(1)
        leader = await calls.campaign(b"e", 1, b"one")
        read, compact = site.replica.read, site.stack.kv.compact
        site.start(calls.observe(b"e", seen))
        await asyncio.sleep(SETTLE_S)

        # While nothing can be read the watch falls behind, and compaction overtakes it.
        held = asyncio.Event()

        async def late(query: Any) -> Any:
            await held.wait()
            return await read(query)

        def never(query: Any, **_options: bool) -> Any:
            raise errors.ReadInterrupted

        site.replica.read_inline, now = never, site.replica.read_inline  # type: ignore[method-assign]
        site.replica.read = late  # type: ignore[method-assign]
        await calls.proclaim(leader, b"lost")
        newest = await calls.proclaim(leader, b"two")
        await compact(rpc.CompactionRequest(revision=newest.header.revision))
        site.replica.read_inline, site.replica.read = now, read  # type: ignore[method-assign]
        held.set()
        await asyncio.sleep(SETTLE_S)
        await calls.proclaim(leader, b"three")
        await asyncio.sleep(SETTLE_S)
        assert seen[0] == b"one"
        assert seen[-2:] == [b"two", b"three"]
        assert len(seen) == len(set(seen))

    on_one_member(scene)
