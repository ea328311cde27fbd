"""Accepts connections from a listening socket in batches, with pauses during a flood."""

from __future__ import annotations

import asyncio
import socket
from collections.abc import Callable
from typing import Final

from dqlite_py.lib.http.task_owner import TaskOwner
from dqlite_py.lib.loop.throttle import TENANT_THROTTLE

# libuv accepts only one connection per event loop iteration. On a busy loop, new clients would then
# wait behind a full accept queue.
ACCEPT_BATCH_SIZE: Final = 32
CONNECTION_COST_S: Final = 0.0001  # the CPU time of one connection, from accept to close
# A flood cannot be distinguished from other clients before it is accepted. The pause is therefore
# short enough to empty a full accept queue in about a second.
MAX_PAUSE_S: Final = 0.03
ACCEPT_RETRY_S: Final = 0.1  # after an error, such as a lack of file descriptors


class Acceptor:
    """Accepts connections on ``listener`` in batches, with asyncio protocols from ``factory``.

    When ``accept`` fails, the acceptor calls ``count("accept_failed")`` for the metrics and retries
    after a short pause.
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
        self._count_event = count
        self._loop = asyncio.get_running_loop()
        self._batch_remaining = ACCEPT_BATCH_SIZE  # a batch may span several iterations
        self._batch_began_s = self._loop.time()
        self._resume_timer: asyncio.TimerHandle | None = None
        listener.setblocking(False)
        self._resume()

    def close(self) -> None:
        """Stop listening."""
        if self._resume_timer is not None:
            self._resume_timer.cancel()
        self._loop.remove_reader(self._listener.fileno())
        self._listener.close()

    def _resume(self) -> None:
        self._resume_timer = None
        self._loop.add_reader(self._listener.fileno(), self._accept)

    def _pause_for(self, seconds: float) -> None:
        self._loop.remove_reader(self._listener.fileno())
        self._resume_timer = self._loop.call_later(seconds, self._resume)

    def _accept(self) -> None:
        while self._batch_remaining:
            try:
                connection, _ = self._listener.accept()
            except (BlockingIOError, ConnectionAbortedError):
                return
            except OSError:  # the clients stay in the accept queue
                self._count_event("accept_failed")
                self._pause_for(ACCEPT_RETRY_S)
                return
            self._batch_remaining -= 1
            self._owner.create_task(self._serve(connection))
        now_s = self._loop.time()
        took_s, self._batch_began_s, self._batch_remaining = (now_s - self._batch_began_s, now_s, ACCEPT_BATCH_SIZE)
        if took_s < 10 * MAX_PAUSE_S and TENANT_THROTTLE.mark_active_and_check_throttled():
            self._pause_for(min(TENANT_THROTTLE.pause_s(ACCEPT_BATCH_SIZE * CONNECTION_COST_S), MAX_PAUSE_S))

    async def _serve(self, connection: socket.socket) -> None:
        try:
            await self._loop.connect_accepted_socket(self._factory, connection)
        except OSError:  # the client has already disconnected
            connection.close()
