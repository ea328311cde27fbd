"""Spreads a burst of TLS handshakes over event loop iterations."""

from __future__ import annotations

import asyncio
from typing import Final

# A handshake and its first request take about a millisecond of CPU time, and ten on a small machine.
MAX_HANDSHAKES_PER_ITERATION: Final = 4


class HandshakeQueue:
    """Starts a few handshakes per iteration, in order for each client address and round-robin across addresses.

    Thousands of clients reconnect at once when another server fails. Without this queue, their
    handshakes would delay all requests and heartbeats by seconds. A handshake that has started
    holds no slot, so a slow client delays nobody. The connection limits bound the queue.
    """

    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._waiting: dict[str, dict[asyncio.Future[None], None]] = {}  # by address, in round-robin order
        self._is_scheduled = False

    async def wait(self, address: str) -> None:
        """Return when a handshake with a client at ``address`` may start."""
        turn = self._loop.create_future()
        self._waiting.setdefault(address, {})[turn] = None
        self._schedule()
        try:
            await turn
        finally:
            if turn in (queue := self._waiting.get(address, {})):
                del queue[turn]
                if not queue:
                    del self._waiting[address]

    def _schedule(self) -> None:
        if self._waiting and not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._start_some)

    def _start_some(self) -> None:
        self._is_scheduled = False
        for _ in range(MAX_HANDSHAKES_PER_ITERATION):
            if not self._waiting:
                return
            queue = self._waiting.pop(address := next(iter(self._waiting)))
            del queue[turn := next(iter(queue))]
            if queue:
                self._waiting[address] = queue
            if not turn.cancelled():
                turn.set_result(None)
        self._schedule()
