"""The Lease service on a replica of one, on virtual time."""

from __future__ import annotations

import asyncio
import random
from collections.abc import Awaitable, Callable
from typing import Any

import pytest

from dqlite_py import errors
from dqlite_py.etcd.kv.commands import KvCommand, KvCommandKind
from dqlite_py.etcd.kv.machine import EtcdStateMachine
from dqlite_py.etcd.lease.service import LeaseService, LeaseStore
from dqlite_py.pb import rpc_pb2 as rpc
from tests.kit.fakes.single_replica import SingleReplica
from tests.kit.simulation.loop import run_virtual


class LeaseFixture:
    """A lease service, with a short method for each call."""

    def __init__(self) -> None:
        self.machine = EtcdStateMachine()
        self.replica = SingleReplica(self.machine)
        self.stalled_s = 0.0  # how far the clock has advanced while the process was stalled
        loop = asyncio.get_running_loop()
        self.service = LeaseService(
            self.replica,
            LeaseStore(self.replica, self.machine),
            random.Random(1),
            lambda: loop.time() + self.stalled_s,
            election_timeout_s=1.0,
        )

    async def grant(self, ttl_s: int, lease: int = 0) -> rpc.LeaseGrantResponse:
        return await self.service.grant(rpc.LeaseGrantRequest(TTL=ttl_s, ID=lease))

    async def revoke(self, lease: int) -> rpc.LeaseRevokeResponse:
        return await self.service.revoke(rpc.LeaseRevokeRequest(ID=lease))

    async def keep_alive(self, lease: int) -> int:
        response = await self.service.keep_alive(rpc.LeaseKeepAliveRequest(ID=lease))
        assert lease == response.ID
        return response.TTL

    async def left(self, lease: int, **fields: Any) -> rpc.LeaseTimeToLiveResponse:
        request = rpc.LeaseTimeToLiveRequest(ID=lease, **fields)
        return await self.service.time_to_live(request)

    async def known(self) -> list[int]:
        response = await self.service.leases(rpc.LeaseLeasesRequest())
        return [one.ID for one in response.leases]

    async def put(self, key: bytes, lease: int) -> None:
        request = rpc.PutRequest(key=key, lease=lease)
        await self.replica.write(KvCommand(KvCommandKind.PUT, request))

    def expiries(self) -> list[int]:
        return [c.request.ID for c in self.replica.written if c.kind is KvCommandKind.LEASE_EXPIRE]


def running(test: Callable[[LeaseFixture], Awaitable[None]]) -> Callable[[], None]:
    """Run an async test with the service's tasks alive, on virtual time."""

    async def main() -> None:
        leases = LeaseFixture()
        async with asyncio.TaskGroup() as group:
            task = group.create_task(leases.service.run())
            await asyncio.sleep(0.01)
            await test(leases)
            task.cancel()

    def run() -> None:
        run_virtual(main)

    run.__name__ = test.__name__
    return run


@running
async def test_a_ttl_below_the_minimum_is_raised(leases: LeaseFixture) -> None:
    assert [(await leases.grant(ttl)).TTL for ttl in (0, 1, -5, 2, 3)] == [2, 2, 2, 2, 3]


@running
async def test_an_excessive_ttl_is_refused_before_the_id_is_checked(leases: LeaseFixture) -> None:
    await leases.grant(9_000_000_000, 1)
    with pytest.raises(errors.LeaseTtlTooLarge):
        await leases.grant(9_000_000_001, 1)


@running
async def test_the_server_picks_a_positive_id_or_takes_the_clients(leases: LeaseFixture) -> None:
    picked = [(await leases.grant(5)).ID for _ in range(5)]
    assert len(set(picked)) == 5
    assert all(0 < lease < 1 << 63 for lease in picked)
    assert (await leases.grant(5, 77)).ID == 77
    with pytest.raises(errors.LeaseExists):
        await leases.grant(5, 77)
    assert sorted(await leases.known()) == sorted([*picked, 77])


@running
async def test_the_leader_lists_leases_by_remaining_ttl(leases: LeaseFixture) -> None:
    for lease, ttl_s in ((1, 30), (2, 10), (3, 20)):
        await leases.grant(ttl_s, lease)
    assert await leases.known() == [2, 3, 1]
    leases.replica.lose_leadership()
    assert await leases.known() == [1, 2, 3]


@running
async def test_granting_and_revoking_an_empty_lease_make_no_revision(leases: LeaseFixture) -> None:
    assert (await leases.grant(5, 1)).header.revision == 1
    assert (await leases.revoke(1)).header.revision == 1
    with pytest.raises(errors.LeaseNotFound):
        await leases.revoke(1)


@running
async def test_revoking_deletes_all_keys_in_one_revision_in_key_order(leases: LeaseFixture) -> None:
    await leases.grant(5, 1)
    for key in (b"c", b"a", b"b"):
        await leases.put(key, 1)
    assert (await leases.revoke(1)).header.revision == 5
    rows = leases.replica.session.execute("SELECT key, id>>22 FROM revisions WHERE id&1 ORDER BY id")
    assert list(rows) == [(b"a", 5), (b"b", 5), (b"c", 5)]


@running
async def test_time_to_live(leases: LeaseFixture) -> None:
    await leases.grant(10, 1)
    await leases.put(b"k", 1)
    await asyncio.sleep(3.5)
    left = await leases.left(1)
    assert (left.ID, left.TTL, left.grantedTTL, list(left.keys)) == (1, 6, 10, [])
    assert left.header.revision == 2
    assert list((await leases.left(1, keys=True)).keys) == [b"k"]
    absent = await leases.left(9, keys=True)
    assert (absent.ID, absent.TTL, absent.grantedTTL) == (9, -1, 0)


@running
async def test_keep_alive_renews_the_lease(leases: LeaseFixture) -> None:
    await leases.grant(5, 1)
    for _ in range(10):
        await asyncio.sleep(4)
        assert await leases.keep_alive(1) == 5
    assert await leases.known() == [1]
    assert leases.expiries() == []


@running
async def test_keep_alive_of_an_unknown_lease_returns_ttl_zero(leases: LeaseFixture) -> None:
    assert await leases.keep_alive(9) == 0


@running
async def test_an_unrenewed_lease_expires_with_its_keys_and_not_early(leases: LeaseFixture) -> None:
    await leases.grant(5, 1)
    await leases.put(b"k", 1)
    await asyncio.sleep(4.9)
    assert await leases.known() == [1]
    await asyncio.sleep(1.0)
    assert await leases.known() == []
    assert leases.machine.revision == 3
    assert (await leases.left(1)).TTL == -1


@running
async def test_leases_that_expire_together_are_revoked_in_one_scan(leases: LeaseFixture) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("dqlite_py.etcd.lease.service.MAX_QUEUED_REVOKES", 2)
        for lease in range(1, 10):
            await leases.grant(2, lease)
        await asyncio.sleep(2.6)
        assert leases.expiries() == [*range(1, 10)]
        assert await leases.known() == []


@running
async def test_a_stall_of_the_leader_does_not_count_against_leases(leases: LeaseFixture) -> None:
    await leases.grant(5, 1)
    leases.stalled_s = 30.0
    await asyncio.sleep(4.9)
    assert await leases.known() == [1]
    await asyncio.sleep(1.0)
    assert await leases.known() == []


@running
async def test_a_stall_during_revocations_does_not_count_either(leases: LeaseFixture) -> None:
    await leases.grant(2, 1)
    await leases.grant(5, 2)

    async def stand_still() -> None:
        leases.stalled_s = 30.0

    leases.replica.read_barrier = stand_still  # type: ignore[method-assign]
    await asyncio.sleep(4.9)
    assert leases.expiries() == [1]
    await asyncio.sleep(1.0)
    assert leases.expiries() == [1, 2]


@running
async def test_once_expired_a_keepalive_waits_for_the_revoke_and_gets_zero(leases: LeaseFixture) -> None:
    await leases.grant(5, 1)
    leases.replica.fail_writes = errors.RequestTimeout()
    await asyncio.sleep(5.2)
    waiting = asyncio.ensure_future(leases.keep_alive(1))
    await asyncio.sleep(1.5)
    assert not waiting.done()
    leases.replica.fail_writes = None
    assert await waiting == 0
    assert await leases.known() == []


@running
async def test_a_new_leader_grants_full_ttl_and_an_election_timeout(leases: LeaseFixture) -> None:
    await leases.grant(5, 1)
    await asyncio.sleep(4)
    leases.replica.lose_leadership()
    await asyncio.sleep(60)
    leases.replica.gain_leadership()
    await asyncio.sleep(0.01)
    assert await leases.known() == [1]
    assert (await leases.left(1)).TTL == 5
    await asyncio.sleep(5.9)
    assert await leases.known() == [1]
    await asyncio.sleep(0.7)
    assert await leases.known() == []


@running
async def test_a_keepalive_waiting_for_a_revoke_retries_on_the_next_leader(leases: LeaseFixture) -> None:
    await leases.grant(5, 1)
    leases.replica.fail_writes = errors.RequestTimeout()
    await asyncio.sleep(5.2)
    waiting = asyncio.ensure_future(leases.keep_alive(1))
    await asyncio.sleep(0.1)
    leases.replica.lose_leadership()
    leases.replica.fail_writes = None
    await asyncio.sleep(0.5)
    leases.replica.gain_leadership()
    assert await waiting == 5


@running
async def test_without_any_leader_a_keepalive_times_out(leases: LeaseFixture) -> None:
    await leases.grant(5, 1)
    leases.replica.lose_leadership()
    with pytest.raises(errors.RequestTimeout):
        await leases.keep_alive(1)


@running
async def test_a_keepalive_waits_while_the_leader_is_overloaded(leases: LeaseFixture) -> None:
    await leases.grant(5, 1)
    leases.replica.fail_barriers = errors.TooManyRequests()
    renewal = asyncio.create_task(leases.keep_alive(1))
    await asyncio.sleep(1)
    leases.replica.fail_barriers = None
    assert await renewal == 5


@running
async def test_a_leader_that_cannot_confirm_its_leadership_revokes_nothing(leases: LeaseFixture) -> None:
    await leases.grant(5, 1)
    leases.replica.fail_barriers = errors.RequestTimeout()
    await asyncio.sleep(30)
    assert leases.expiries() == []
    leases.replica.fail_barriers = None
    await asyncio.sleep(4)
    assert leases.expiries() == [1]


@running
async def test_an_expiry_queued_under_an_earlier_leadership_does_nothing(leases: LeaseFixture) -> None:
    """The command may wait out an election and run when the lease has been renewed elsewhere."""
    await leases.grant(5, 1)
    await asyncio.sleep(4.9)
    write, held = leases.replica.write, asyncio.Event()

    async def write_late(command: Any) -> Any:
        if command.kind is KvCommandKind.LEASE_EXPIRE:
            await held.wait()
        return await write(command)

    leases.replica.write = write_late  # type: ignore[method-assign]
    await asyncio.sleep(1)
    leases.replica.lose_leadership()
    leases.replica.gain_leadership()
    held.set()
    await asyncio.sleep(0.1)
    assert leases.expiries() == [1]
    assert await leases.known() == [1]
    assert (await leases.left(1)).TTL == 5


@running
async def test_an_expiry_is_never_forwarded(leases: LeaseFixture) -> None:
    command = KvCommand(KvCommandKind.LEASE_EXPIRE, rpc.LeaseRevokeRequest(ID=1), lambda: True)
    with pytest.raises(errors.LeaderChanged):
        leases.machine.encode_command(command)


@running
async def test_more_changes_than_fit_in_entry_metadata_are_read_from_the_table(leases: LeaseFixture) -> None:
    grants = [KvCommand(KvCommandKind.LEASE_GRANT, rpc.LeaseGrantRequest(ID=lease, TTL=5)) for lease in range(1, 101)]
    leases.replica.write_batch(grants)
    await asyncio.sleep(0.01)
    assert (await leases.left(100)).TTL == 4
    await asyncio.sleep(6)
    assert await leases.known() == []


@running
async def test_the_keepalive_header_is_taken_before_the_renewal(leases: LeaseFixture) -> None:
    await leases.grant(5, 1)
    await leases.put(b"k", 1)
    response = await leases.service.keep_alive(rpc.LeaseKeepAliveRequest(ID=1))
    assert response.header.revision == 2
