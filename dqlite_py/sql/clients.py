"""Detection of transactions whose clients have disconnected from another member.

When a member fails, its clients disappear without notice. Their transactions, open or queued, would
block other writers until the idle timeout. So while a writer is waiting, the leader polls the
member that each transaction came through. A client that is merely slow counts as connected.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import msgpack

from dqlite_py.errors import DqliteError, PeerUnreachable
from dqlite_py.replica.contract import ReplicaPort

PRESENT: Final = "sql.present"
LOOK_S: Final = 0.25
LOST_S: Final = 1.0  # the clients of a member unreachable this long count as gone
_ANSWER_S: Final = 1.0
_RANDOM_BYTES: Final = 16  # IDs from older members have only this part
_MEMBER_BYTES: Final = 8


class Clients:
    """A registry of the transactions whose clients are connected to this member.

    The leader queries the registries of the other members through ``find_disconnected``.
    """

    def __init__(self, replica: ReplicaPort, new_id: Callable[[int], bytes]) -> None:
        """``new_id(n)`` returns ``n`` random bytes."""
        self._replica = replica
        self._new_id = new_id
        self._here: set[bytes] = set()
        replica.register_call(PRESENT, self._answer)

    def number(self) -> bytes:
        """Return a new transaction ID, which includes the ID of this member."""
        member_id = self._replica.member_id.to_bytes(_MEMBER_BYTES, "big")
        return self._new_id(_RANDOM_BYTES) + member_id

    def set_present(self, number: bytes, present: bool) -> None:
        """Record whether a transaction's client is waiting for a response or may send more
        requests.
        """
        (self._here.add if present else self._here.discard)(number)

    async def _answer(self, payload: bytes) -> bytes:
        packed: bytes = msgpack.packb([one in self._here for one in msgpack.unpackb(payload)])
        return packed

    def member_of(self, number: bytes) -> int:
        """Return the member that a transaction came through, or 0 if this one or unknown."""
        member_id = int.from_bytes(number[_RANDOM_BYTES:], "big")
        return 0 if member_id == self._replica.member_id else member_id

    async def left(self, member_id: int, numbers: Sequence[bytes]) -> list[bytes]:
        """Return those of a member's transactions whose clients are known to have disconnected."""
        payload = msgpack.packb(numbers)
        for _ in range(round(LOST_S / LOOK_S)):
            try:
                answer = await self._replica.call_member(member_id, PRESENT, payload, _ANSWER_S)
            except PeerUnreachable:
                await asyncio.sleep(LOOK_S)
            except DqliteError:
                return []  # a timeout or a broken connection: the next poll retries
            else:
                there = msgpack.unpackb(answer)
                return [one for one, is_there in zip(numbers, there, strict=True) if not is_there]
        return list(numbers)


class Looking:
    """A context manager that calls ``poll`` periodically while any of its blocks is still waiting.

    Most blocks finish before the first poll is due, and there are thousands per second, so all of
    them share one timer. Event loop only.
    """

    def __init__(self, look: Callable[[], Awaitable[None]]) -> None:
        self._look = look
        self._waiting = 0
        self._timer: asyncio.TimerHandle | None = None
        self._task: asyncio.Task[None] | None = None

    def __enter__(self) -> None:
        """Register a waiter, and start the timer if it is not running."""
        self._waiting += 1
        if self._timer is None and self._task is None:
            self._timer = asyncio.get_running_loop().call_later(LOOK_S, self._begin)

    def __exit__(self, *_: object) -> None:
        """Unregister a waiter. The last one stops the polling and raises its exception, if any."""
        self._waiting -= 1
        if not self._waiting and self._task is not None:
            task, self._task = self._task, None
            if not task.cancel():
                task.result()

    def _begin(self) -> None:
        self._timer = None
        if self._waiting:
            self._task = asyncio.get_running_loop().create_task(self._looks())

    async def _looks(self) -> None:
        while True:
            await self._look()
            await asyncio.sleep(LOOK_S)
