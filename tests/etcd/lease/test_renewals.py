"""Concurrent lease renewals are sent to the leader in batches."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable

import pytest

from dqlite_py import errors
from dqlite_py.etcd.lease.renewals import (
    MAX_BATCHES_IN_FLIGHT,
    MAX_SINGLE_RENEWALS_IN_FLIGHT,
    RENEW_INDIVIDUALLY,
    RenewalBatcher,
    decode_int64s,
    encode_int64s,
)
from tests.kit.simulation.loop import run_virtual

ROUND_S = 1.0


class FakeLeader:
    """A fake leader that responds after one second and renews leases for 9 s.

    Leases from 101 to 999 do not exist. Lease 100 and those from 1000 on wait for their revocation.
    """

    def __init__(self) -> None:
        self.batches: list[tuple[int, ...]] = []
        self.failure: errors.DqliteError | None = None
        self.individual_calls = 0

    async def renew_batch(self, payload: bytes) -> bytes:
        lease_ids = decode_int64s(payload)
        self.batches.append(lease_ids)
        await asyncio.sleep(ROUND_S)
        if self.failure is not None:
            raise self.failure
        return encode_int64s([self._renewed(lease) for lease in lease_ids])

    async def renew_one(self, lease: int) -> int:
        self.individual_calls += 1
        await asyncio.sleep(10 * ROUND_S)
        return 8 if lease < 100 else 0

    @staticmethod
    def _renewed(lease: int) -> int:
        if lease == 100 or lease >= 1000:
            return RENEW_INDIVIDUALLY
        return 0 if lease > 100 else 9


def run_scenario(scene: Callable[[RenewalBatcher, FakeLeader], Awaitable[None]]) -> None:
    async def main() -> None:
        leader = FakeLeader()
        renewals = RenewalBatcher(leader.renew_batch, leader.renew_one)
        async with asyncio.TaskGroup() as group:
            running = group.create_task(renewals.run())
            await scene(renewals, leader)
            running.cancel()

    run_virtual(main)


def test_renewals_during_a_batch_share_the_next_one_without_duplicates() -> None:
    async def scene(renewals: RenewalBatcher, leader: FakeLeader) -> None:
        for lease in range(MAX_BATCHES_IN_FLIGHT):
            renewals.renew(lease)
            await asyncio.sleep(0.01)
        later = [renewals.renew(lease) for lease in [50, 101, 50, 51]]
        assert [await renewed for renewed in later] == [9, 0, 9, 9]
        assert leader.batches == [(0,), (1,), (2,), (3,), (50, 101, 51)]

    run_scenario(scene)


def test_a_failed_batch_fails_all_its_renewals_but_not_the_next_batch() -> None:
    async def scene(renewals: RenewalBatcher, leader: FakeLeader) -> None:
        leader.failure = errors.RequestTimeout()
        for renewed in [renewals.renew(lease) for lease in (1, 2)]:
            with pytest.raises(errors.RequestTimeout):
                await renewed
        leader.failure = None
        assert await renewals.renew(1) == 9

    run_scenario(scene)


def test_thousands_of_retried_expired_leases_do_not_block_other_renewals() -> None:
    async def scene(renewals: RenewalBatcher, leader: FakeLeader) -> None:
        expired = range(1000, 1000 + 2 * MAX_SINGLE_RENEWALS_IN_FLIGHT)
        pending = []
        for _ in range(2 * MAX_BATCHES_IN_FLIGHT):
            pending += [renewals.renew(lease) for lease in expired]
            await asyncio.sleep(ROUND_S)
        async with asyncio.timeout(2 * ROUND_S):
            assert await renewals.renew(1) == 9
        assert {await renewed for renewed in pending} == {0}
        assert leader.individual_calls <= MAX_BATCHES_IN_FLIGHT * len(expired)

    run_scenario(scene)


def test_a_lease_that_is_being_revoked_does_not_block_other_renewals() -> None:
    async def scene(renewals: RenewalBatcher, leader: FakeLeader) -> None:
        expired, kept = renewals.renew(100), renewals.renew(1)
        assert await kept == 9
        assert [await renewals.renew(lease) for lease in range(2, 2 + MAX_BATCHES_IN_FLIGHT)]
        assert not expired.done()
        assert await expired == 0
        assert leader.batches[0] == (100, 1)

    run_scenario(scene)
