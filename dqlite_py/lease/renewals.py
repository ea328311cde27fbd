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

ROUNDS_UNDER_WAY = 4
MOST_A_ROUND = 10_000
ALONE_UNDER_WAY = 256
ALONE = -1  # returned in place of a TTL: this lease must be renewed by a call of its own


def encode(numbers: Sequence[int]) -> bytes:
    """Serialize lease ids or TTLs as the payload of a peer call."""
    return struct.pack(f">{len(numbers)}q", *numbers)


def decode(payload: bytes) -> tuple[int, ...]:
    """Parse the lease ids or TTLs that ``encode_int64s`` serialized."""
    return struct.unpack(f">{len(payload) // 8}q", payload)


class Renewals:
    """Collects lease renewals and sends them to the leader in batches.

    ``renew_batch`` sends encoded lease ids to the leader and returns an encoded TTL or
    ``RENEW_INDIVIDUALLY`` for each. ``renew_one`` renews a single lease, and may block until an
    expired lease has been revoked.
    """

    def __init__(
        self,
        ask: Callable[[bytes], Awaitable[bytes]],
        ask_alone: Callable[[int], Awaitable[int]],
    ) -> None:
        self._ask = ask
        self._ask_alone = ask_alone
        self._next: dict[int, asyncio.Future[int]] = {}
        self._by_themselves: dict[int, asyncio.Future[int]] = {}
        self._wanted = asyncio.Event()
        self._alone = asyncio.Semaphore(ALONE_UNDER_WAY)

    async def run(self) -> None:
        """Send batches of pending renewals to the leader until cancelled."""
        async with asyncio.TaskGroup() as group:
            for _ in range(ROUNDS_UNDER_WAY):
                group.create_task(self._keep_asking(group))

    def renew(self, lease: int) -> asyncio.Future[int]:
        """Queue a renewal, and return a future for the TTL in seconds, which is 0 if the lease is
        gone.

        Other callers may share the future, so it must not be cancelled. It fails with the error of
        the call to the leader. While a lease is being renewed individually, which nearly always
        means that it has expired, no second renewal is sent for it.
        """
        renewed = self._next.get(lease) or self._by_themselves.get(lease)
        if renewed is None:
            renewed = self._next[lease] = asyncio.get_running_loop().create_future()
            self._wanted.set()
        return renewed

    async def _keep_asking(self, group: asyncio.TaskGroup) -> None:
        while True:
            await self._wanted.wait()
            taken = {lease: self._next.pop(lease) for lease in [*self._next][:MOST_A_ROUND]}
            if not self._next:
                self._wanted.clear()
            for lease, renewed in (await self._round(taken)).items():
                # Batches do not wait for these: revoking many expired leases can take long.
                self._by_themselves[lease] = renewed
                group.create_task(self._renew_alone(lease, renewed))

    async def _round(self, taken: dict[int, asyncio.Future[int]]) -> dict[int, asyncio.Future[int]]:
        """Renew a batch of leases, and return those that must be renewed individually."""
        if not taken:
            return {}
        try:
            found = decode(await self._ask(encode([*taken])))
        except errors.PeerFailed:  # a leader of an older version does not support batches
            return taken
        except errors.DqliteError as failure:
            for renewed in taken.values():
                _fail(renewed, failure)
            return {}
        alone = {}
        for ttl_s, (lease, renewed) in zip(found, taken.items(), strict=True):
            if ttl_s == ALONE:
                alone[lease] = renewed
            elif not renewed.done():
                renewed.set_result(ttl_s)
        return alone

    async def _renew_alone(self, lease: int, renewed: asyncio.Future[int]) -> None:
        try:
            async with self._alone:
                ttl_s = await self._ask_alone(lease)
            if not renewed.done():
                renewed.set_result(ttl_s)
        except errors.DqliteError as failure:
            _fail(renewed, failure)
        finally:
            # A later batch may have replaced the entry.
            if self._by_themselves.get(lease) is renewed:
                del self._by_themselves[lease]


def _fail(renewed: asyncio.Future[int], failure: errors.DqliteError) -> None:
    if not renewed.done():
        renewed.set_exception(failure)
        renewed.exception()  # mark the exception as retrieved, because the caller may be gone
