"""Accepts the connections of a listening socket in batches, and paces a flood of them."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from typing import Final

from dqlite_py.http.owner import TaskOwner
from dqlite_py.loop.throttle import THROTTLE

# libuv accepts only one connection per event loop iteration. On a busy loop, new clients would then
# wait behind a full accept queue.
BATCH: Final = 32
COST_S: Final = 0.0001  # the CPU time of one connection, from accept to close
# A flood cannot be distinguished from other clients before it is accepted. The pause is therefore
# short enough to empty a full accept queue in about a second.
MAX_PAUSE_S: Final = 0.03
RETRY_S: Final = 0.1  # after an error, such as a lack of file descriptors


class Acceptor:
    """Accepts connections on ``listener`` in batches, and gives each a protocol from ``factory``.

    ``count`` is called with "accept_failed" whenever accepting fails; it is retried later.
    """

    def __init__(
        self,
        listener: socket.socket,
        factory: Callable[[], asyncio.Protocol],
        owner: TaskOwner,
        count: Callable[[str], None],
    ) -> None:
        self.sockets = (listener,)
        self._listener = listener
        self._factory = factory
        self._owner = owner
        self._count = count
        self._loop = asyncio.get_running_loop()
        self._left = BATCH  # a batch may span several iterations
        self._batch_began_s = self._loop.time()
        self._pause: asyncio.TimerHandle | None = None
        listener.setblocking(False)
        self._resume()

    def close(self) -> None:
        """Stop listening."""
        if self._pause is not None:
            self._pause.cancel()
        self._loop.remove_reader(self._listener.fileno())
        self._listener.close()

    def _resume(self) -> None:
        self._pause = None
        self._loop.add_reader(self._listener.fileno(), self._accept)

    def _pause_for(self, seconds: float) -> None:
        self._loop.remove_reader(self._listener.fileno())
        self._pause = self._loop.call_later(seconds, self._resume)

    def _accept(self) -> None:
        while self._left:
            try:
                connection, _ = self._listener.accept()
            except (BlockingIOError, ConnectionAbortedError):
                return
            except OSError:  # the clients stay in the accept queue
                self._count("accept_failed")
                self._pause_for(RETRY_S)
                return
            self._left -= 1
            self._owner.create_task(self._serve(connection))
        now_s = self._loop.time()
        took_s, self._batch_began_s, self._left = now_s - self._batch_began_s, now_s, BATCH
        if took_s < 10 * MAX_PAUSE_S and THROTTLE.note_work():
            self._pause_for(min(THROTTLE.pause_s(BATCH * COST_S), MAX_PAUSE_S))

    async def _serve(self, connection: socket.socket) -> None:
        try:
            await self._loop.connect_accepted_socket(self._factory, connection)
        except OSError:  # the client has already disconnected
            connection.close()
