"""The writes of one member that wait until the leader can take them.

A write waits here while there is no leader, and while the leader still has enough of this member's
writes to execute. The leader's queue therefore stays short, however many requests clients send.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final

from dqlite_py.errors import NoLeader, NotLeader, PeerUnreachable, RequestTimeout, TooManyRequests
from dqlite_py.lib.loop.client_context import hold_request_memory
from dqlite_py.lib.loop.deadlines import RequestDeadline, time_left_s
from dqlite_py.lib.loop.promise import Promise
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.write.write_queue import fail_promise

RETRYABLE_ERRORS: Final = (NotLeader, NoLeader, PeerUnreachable, TooManyRequests)
"""The errors after which a write has certainly had no effect, and may succeed later."""
_POLL_S: Final = 0.003  # much less than the leader needs for a full window of writes


@dataclass(slots=True)
class _WaitingWrite:
    command: Any
    size_bytes: int
    deadline_s: float
    caller_deadline: RequestDeadline
    result: Promise[Any]
    release_memory: Callable[[], None]


class WriteBacklog:
    """Sends waiting writes to the leader in order of arrival. Event loop only.

    A write fails with RequestTimeout at its deadline. While the leader is busy and commits entries,
    that deadline moves, so only the client's own deadline limits the wait for a working cluster.
    The memory of a waiting write counts against its client, whom flow control then slows down.
    """

    def __init__(
        self,
        env: ReplicaEnv,
        has_room: Callable[[], bool],
        send: Callable[[Any, float], Promise[Any]],
        next_leadership_change: Callable[[], asyncio.Future[None]],
    ) -> None:
        """Create a backlog.

        ``send`` passes a command with its deadline to the leader once. ``has_room`` returns whether
        the leader should get another one.
        """
        self._limits = env.limits
        self._clock = env.clock
        self._applied = env.applied
        self._has_room = has_room
        self._send = send
        self._next_leadership_change = next_leadership_change
        self.waiting: deque[_WaitingWrite] = deque()
        self._size_bytes = 0
        self._has_writes = asyncio.Event()
        self._is_stopped = False
        self._was_refused = False  # since the last pause, so the next attempt would fail too
        self._earliest_deadline_s = 0.0  # progress of the leader extends all deadlines to this time

    def add(self, command: Any, deadline_s: float) -> Promise[Any]:
        """Queue a write, and return the promise of its result. Cancelling it withdraws a waiting write.

        The promise fails with TooManyRequests if the backlog is full.
        """
        result: Promise[Any] = Promise()
        self._enqueue(command, deadline_s, RequestDeadline(time_left_s()), result)
        return result

    async def run(self) -> None:
        """Send waiting writes until cancelled."""
        while True:
            await self._has_writes.wait()
            await self._drain()
            self._has_writes.clear()

    def stop(self) -> None:
        """Fail the waiting writes, and all later ones, with NoLeader, because the replica is stopping."""
        self._is_stopped = True
        while self.waiting:
            fail_promise(self._dequeue().result, NoLeader())

    def _enqueue(
        self,
        command: Any,
        deadline_s: float,
        caller_deadline: RequestDeadline,
        result: Promise[Any],
        *,
        is_retry: bool = False,
    ) -> None:
        limits, size_bytes = self._limits, command.size_bytes
        is_full = (
            len(self.waiting) >= limits.max_backlog_requests or self._size_bytes + size_bytes > limits.max_backlog_bytes
        )
        if self._is_stopped or (is_full and not is_retry):  # the window limits the number of retries
            fail_promise(result, NoLeader() if self._is_stopped else TooManyRequests())
            return
        self._size_bytes += size_bytes
        if is_retry:
            self.waiting.appendleft(
                _WaitingWrite(command, size_bytes, deadline_s, caller_deadline, result, lambda: None)
            )
        else:
            self.waiting.append(
                _WaitingWrite(command, size_bytes, deadline_s, caller_deadline, result, hold_request_memory(size_bytes))
            )
        self._has_writes.set()

    def _dequeue(self) -> _WaitingWrite:
        write = self.waiting.popleft()
        self._release(write)
        return write

    def _release(self, write: _WaitingWrite) -> None:
        self._size_bytes -= write.size_bytes
        write.release_memory()

    async def _drain(self) -> None:
        limits, next_sweep_s = self._limits, 0.0
        while self.waiting:
            await self._pause()
            if self._clock.now_s() >= next_sweep_s:
                next_sweep_s = self._clock.now_s() + limits.tick_interval_s
                self._drop_cancelled_and_overdue()
            while self.waiting and not self._was_refused and self._has_room():
                self._send_first()
        self._was_refused = False

    async def _pause(self) -> None:
        """Wait until the leader may take more writes.

        Polling keeps the path of a write free of notifications. The wait for a leader is limited to
        a tick, because a restored connection to the same leader is no change of leadership.
        """
        if self._was_refused:
            await asyncio.wait([self._next_leadership_change()], timeout=self._limits.tick_interval_s)
            self._was_refused = False
            return
        index = self._applied.index
        await asyncio.sleep(_POLL_S)
        if self._applied.index > index and not self._was_refused:
            self._earliest_deadline_s = self._clock.now_s() + self._limits.request_timeout_s

    def _drop_cancelled_and_overdue(self) -> None:
        now_s = self._clock.now_s()
        expired_before_s = now_s if self._earliest_deadline_s < now_s else 0.0
        writes, self.waiting = self.waiting, deque()
        for write in writes:
            if write.result.done() or write.deadline_s < expired_before_s:
                self._release(write)
                fail_promise(write.result, RequestTimeout())
            else:
                self.waiting.append(write)

    def _send_first(self) -> None:
        write = self.waiting[0]
        if write.result.done():
            self._dequeue()
            return
        deadline_s = max(write.deadline_s, self._earliest_deadline_s)
        try:
            with write.caller_deadline:
                sent = self._send(write.command, deadline_s)
        except RETRYABLE_ERRORS:
            self._was_refused = True
        except Exception as error:  # the writer receives it
            fail_promise(self._dequeue().result, error)
        else:
            self._dequeue()
            sent.add_done_callback(partial(self._on_sent_write_done, write, deadline_s))

    def _on_sent_write_done(self, write: _WaitingWrite, deadline_s: float, sent: Promise[Any]) -> None:
        result = write.result
        if result.done():
            return
        if sent.error is None:
            result.set_result(sent.result())
        elif isinstance(sent.error, RETRYABLE_ERRORS):
            self._was_refused = True
            self._enqueue(write.command, deadline_s, write.caller_deadline, result, is_retry=True)
        else:
            result.set_exception(sent.error)
