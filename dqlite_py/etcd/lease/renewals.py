"""Batching of lease renewals on their way to the leader.

A client renews all its leases at about the same time, and resends unacknowledged renewals twice a
second. Each batch therefore takes all renewals that arrived since the previous batch was sent,
without duplicates.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Awaitable, Callable, Sequence

from dqlite_py import errors

MAX_BATCHES_IN_FLIGHT = 4
MAX_LEASES_PER_BATCH = 10_000
MAX_SINGLE_RENEWALS_IN_FLIGHT = 256
# Returned in place of a TTL: this lease must be renewed by a call of its own.
RENEW_INDIVIDUALLY = -1


def encode_int64s(numbers: Sequence[int]) -> bytes:
    """Serialize lease ids or TTLs as 64-bit integers, for a request or response between members."""
    return struct.pack(f">{len(numbers)}q", *numbers)


def decode_int64s(payload: bytes) -> tuple[int, ...]:
    """Parse the lease ids or TTLs that ``encode_int64s`` serialized."""
    return struct.unpack(f">{len(payload) // 8}q", payload)


class RenewalBatcher:
    """Collects lease renewals and sends them to the leader in batches.

    It uses two callbacks. ``renew_batch`` sends encoded lease ids to the leader and returns the
    encoded TTLs. The TTL of an expired lease is replaced by the marker ``RENEW_INDIVIDUALLY``.
    ``renew_one`` is then called for that lease alone, and may block until the lease has been
    revoked.
    """

    def __init__(
        self, renew_batch: Callable[[bytes], Awaitable[bytes]], renew_one: Callable[[int], Awaitable[int]]
    ) -> None:
        self._renew_batch = renew_batch
        self._renew_one = renew_one
        self._pending: dict[int, asyncio.Future[int]] = {}
        self._individual: dict[int, asyncio.Future[int]] = {}
        self._has_pending = asyncio.Event()
        self._individual_slots = asyncio.Semaphore(MAX_SINGLE_RENEWALS_IN_FLIGHT)

    async def run(self) -> None:
        """Send batches of pending renewals to the leader until cancelled."""
        async with asyncio.TaskGroup() as group:
            for _ in range(MAX_BATCHES_IN_FLIGHT):
                group.create_task(self._batch_loop(group))

    def renew(self, lease: int) -> asyncio.Future[int]:
        """Queue the renewal of a lease, and return a future for its TTL in seconds.

        The TTL is 0 if the lease no longer exists. If the call to the leader fails, the future
        fails with the same error. Other callers may share the future, so it must not be cancelled.

        An expired lease is renewed in a separate call, outside any batch. While such a call is in
        progress, this method returns that call's future and queues nothing.
        """
        renewed = self._pending.get(lease) or self._individual.get(lease)
        if renewed is None:
            renewed = self._pending[lease] = asyncio.get_running_loop().create_future()
            self._has_pending.set()
        return renewed

    async def _batch_loop(self, group: asyncio.TaskGroup) -> None:
        while True:
            await self._has_pending.wait()
            batch = {lease: self._pending.pop(lease) for lease in [*self._pending][:MAX_LEASES_PER_BATCH]}
            if not self._pending:
                self._has_pending.clear()
            for lease, renewed in (await self._send_batch(batch)).items():
                # Batches do not wait for these: revoking many expired leases can take long.
                self._individual[lease] = renewed
                group.create_task(self._renew_individually(lease, renewed))

    async def _send_batch(self, batch: dict[int, asyncio.Future[int]]) -> dict[int, asyncio.Future[int]]:
        """Renew a batch of leases with one call to the leader, and resolve their futures.

        Returns the leases that need a separate call each: those that have expired.
        """
        if not batch:
            return {}
        try:
            ttls = decode_int64s(await self._renew_batch(encode_int64s([*batch])))
        except errors.DqliteError as failure:
            for renewed in batch.values():
                _fail(renewed, failure)
            return {}
        individual = {}
        for ttl_s, (lease, renewed) in zip(ttls, batch.items(), strict=True):
            if ttl_s == RENEW_INDIVIDUALLY:
                individual[lease] = renewed
            elif not renewed.done():
                renewed.set_result(ttl_s)
        return individual

    async def _renew_individually(self, lease: int, renewed: asyncio.Future[int]) -> None:
        try:
            async with self._individual_slots:
                ttl_s = await self._renew_one(lease)
            if not renewed.done():
                renewed.set_result(ttl_s)
        except errors.DqliteError as failure:
            _fail(renewed, failure)
        finally:
            # A later batch may have replaced the entry.
            if self._individual.get(lease) is renewed:
                del self._individual[lease]


def _fail(renewed: asyncio.Future[int], failure: errors.DqliteError) -> None:
    if not renewed.done():
        renewed.set_exception(failure)
        renewed.exception()  # mark the exception as retrieved, because the caller may be gone
