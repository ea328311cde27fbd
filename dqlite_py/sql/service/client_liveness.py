"""Detection of transactions whose clients have disconnected from another member.

When a member fails, its clients disappear without notice. Their transactions, open or queued, would
block other writers until the idle timeout. So while a writer waits, the leader polls the member that
each transaction came through. Otherwise it polls only for transactions that are running a statement.
A client that is merely slow counts as connected.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

import msgpack

from dqlite_py.errors import DqliteError, PeerUnreachable
from dqlite_py.replica.contract import ReplicaPort

LIVENESS_CALL: Final = "sql.present"
POLL_INTERVAL_S: Final = 0.25
MEMBER_LOST_AFTER_S: Final = 1.0  # the clients of a member unreachable this long count as gone
_CALL_TIMEOUT_S: Final = 1.0
_RANDOM_BYTES: Final = 16
_MEMBER_BYTES: Final = 8


class ClientLiveness:
    """A registry of the transactions whose clients are connected to this member.

    The leader queries the registries of the other members through ``ask_member_for_lost_clients``.
    """

    def __init__(self, replica: ReplicaPort, new_id: Callable[[int], bytes]) -> None:
        """Create an empty registry of the transactions whose clients are connected to this member.

        Also register the RPC handler through which the leader asks about these clients.
        ``new_id(n)`` must return ``n`` random bytes.
        """
        self._replica = replica
        self._new_id = new_id
        self._connected: set[bytes] = set()
        replica.register_call(LIVENESS_CALL, self._serve_liveness)

    def new_transaction_id(self) -> bytes:
        """Return a new transaction ID, which includes the ID of this member."""
        member_id = self._replica.member_id.to_bytes(_MEMBER_BYTES, "big")
        return self._new_id(_RANDOM_BYTES) + member_id

    def set_connected(self, transaction_id: bytes, is_connected: bool) -> None:
        """Record whether the client of a transaction is still connected to this member.

        A client counts as connected while it waits for a response or may send more requests.
        """
        (self._connected.add if is_connected else self._connected.discard)(transaction_id)

    def is_connected(self, transaction_id: bytes) -> bool:
        """Return whether the client of a transaction is connected to this member."""
        return transaction_id in self._connected

    async def _serve_liveness(self, payload: bytes) -> bytes:
        packed: bytes = msgpack.packb([one in self._connected for one in msgpack.unpackb(payload)])
        return packed

    def proxy_member_id(self, transaction_id: bytes) -> int:
        """Return the ID of the member that the transaction's client is connected to.

        Return 0 if that is this member.
        """
        member_id = int.from_bytes(transaction_id[_RANDOM_BYTES:], "big")
        return 0 if member_id == self._replica.member_id else member_id

    async def ask_member_for_lost_clients(self, member_id: int, transaction_ids: Sequence[bytes]) -> list[bytes]:
        """Ask another member which of these transactions have lost their clients, and return their
        IDs.

        If the member stays unreachable for about a second, all of them count as lost.
        """
        payload = msgpack.packb(transaction_ids)
        for _ in range(round(MEMBER_LOST_AFTER_S / POLL_INTERVAL_S)):
            try:
                response = await self._replica.call_member(member_id, LIVENESS_CALL, payload, _CALL_TIMEOUT_S)
            except PeerUnreachable:
                await asyncio.sleep(POLL_INTERVAL_S)
            except DqliteError:
                return []  # a timeout or a broken connection: the next poll retries
            else:
                connected = msgpack.unpackb(response)
                return [
                    transaction_id
                    for transaction_id, is_connected in zip(transaction_ids, connected, strict=True)
                    if not is_connected
                ]
        return list(transaction_ids)


class PollWhileWaiting:
    """A context manager that calls ``poll`` periodically as long as any task is inside its ``with``
    block.

    Thousands of tasks per second enter the block, and most leave before the first poll is due, so
    they all share one timer. Event loop only.
    """

    def __init__(self, poll: Callable[[], Awaitable[None]]) -> None:
        self._poll = poll
        self.waiters = 0
        self._timer: asyncio.TimerHandle | None = None
        self._task: asyncio.Task[None] | None = None

    def add_waiter(self) -> None:
        """Register a waiter, and start the timer if it is not running."""
        self.waiters += 1
        if self._timer is None and self._task is None:
            self._timer = asyncio.get_running_loop().call_later(POLL_INTERVAL_S, self._start_polling)

    def remove_waiter(self, *_: object) -> None:
        """Unregister a waiter.

        If it was the last one, stop polling, and raise any exception that ``poll`` has raised.
        """
        self.waiters -= 1
        if not self.waiters and self._task is not None:
            task, self._task = self._task, None
            if not task.cancel():
                task.result()

    __enter__ = add_waiter
    __exit__ = remove_waiter

    def _start_polling(self) -> None:
        self._timer = None
        if self.waiters:
            self._task = asyncio.get_running_loop().create_task(self._poll_forever())

    async def _poll_forever(self) -> None:
        while True:
            await self._poll()
            await asyncio.sleep(POLL_INTERVAL_S)
