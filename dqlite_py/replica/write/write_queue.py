"""The queue of write commands in front of a database's writer, and the delay that groups them into batches.

The ``WritePipeline`` takes its next batch from here. Waiting requests are served in order and have a
deadline. A client's SQL request may also have a busy timeout, which works like SQLite's.
"""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable
from typing import Any

from dqlite_py.errors import (
    DqliteError,
    RequestTimeout,
    TooManyRequests,
)
from dqlite_py.lib.loop.deadlines import time_left_s
from dqlite_py.lib.loop.promise import Promise
from dqlite_py.lib.seams import Clock
from dqlite_py.replica.core.limits import ReplicaLimits
from dqlite_py.replica.sqlite.statement_errors import SQLITE_BUSY, StatementError
from dqlite_py.replica.storage.hosted_database import WriteRequest


def resolve_promise(promise: Promise[Any], value: Any) -> None:
    """Resolve a promise with ``value``, or fail the promise if ``value`` is a DqliteError.

    Does nothing if the promise is already done.
    """
    if promise.is_done:
        return
    if isinstance(value, DqliteError):
        promise.set_exception(value)
    else:
        promise.set_result(value)


def fail_promise(promise: Promise[Any], error: Exception) -> None:
    """Fail a promise with ``error``, unless it is already done."""
    if not promise.done():
        promise.set_exception(error)


def database_locked_error() -> StatementError:
    """Return the error for a request whose busy timeout has passed. Programs compare its text."""
    return StatementError(code=SQLITE_BUSY, message="database is locked", statement=0, offset=-1)


class WriteQueue:
    """The bounded queue of write commands for one database. Event loop only."""

    def __init__(self, limits: ReplicaLimits, clock: Clock) -> None:
        self._limits = limits
        self._clock = clock
        self._timeout_s = limits.request_timeout_s
        self.waiting: deque[WriteRequest] = deque()
        self.size_bytes = 0

    def add(
        self,
        command: Any,
        size_bytes: int,
        deadline_s: float | None = None,
        busy_deadline_s: float = math.inf,
        left_s: float | None = None,
    ) -> Promise[Any]:
        """Append a command and return the promise for its result. Raises TooManyRequests.

        ``deadline_s`` defaults to the request timeout from now. The deadline of the current request applies too,
        unless ``left_s`` replaces it.
        """
        limits = self._limits
        if len(self.waiting) >= limits.max_queue_commands or self.size_bytes + size_bytes > limits.max_queue_bytes:
            raise TooManyRequests
        promise: Promise[Any] = Promise()
        now_s = self._clock.now_s()
        if deadline_s is None:
            deadline_s = now_s + self._timeout_s
        caller_deadline_s = now_s + (time_left_s() if left_s is None else left_s)
        self.waiting.append(WriteRequest(command, size_bytes, promise, deadline_s, busy_deadline_s, caller_deadline_s))
        self.size_bytes += size_bytes
        return promise

    def expire(self) -> None:
        """Fail the commands whose deadline has passed with RequestTimeout. They never ran."""
        now_s = self._clock.now_s()
        self._fail_where(
            lambda request: request.deadline_s < now_s or request.caller_deadline_s < now_s, RequestTimeout
        )

    def refuse_busy(self) -> None:
        """Fail the commands whose busy timeout has passed with SQLITE_BUSY. They never ran."""
        now_s = self._clock.now_s()
        self._fail_where(lambda request: request.busy_deadline_s <= now_s, database_locked_error)

    def _fail_where(self, is_overdue: Callable[[WriteRequest], bool], error: Callable[[], Exception]) -> None:
        overdue = [request for request in self.waiting if is_overdue(request)]
        if not overdue:
            return
        self.waiting = deque(request for request in self.waiting if not is_overdue(request))
        self.size_bytes -= sum(request.size_bytes for request in overdue)
        for request in overdue:
            fail_promise(request.promise, error())

    def take_batch(self, max_commands: int) -> list[WriteRequest]:
        """Remove and return the next batch of queued write commands.

        The batch has at most ``max_commands`` commands. Their total size is at most
        ``max_batch_bytes``, unless the batch is a single command. Commands whose caller's deadline has
        passed fail with RequestTimeout instead.
        """
        taken: list[WriteRequest] = []
        size_bytes = 0
        waiting, now_s = self.waiting, self._clock.now_s()
        while waiting and len(taken) < max_commands:
            if taken and size_bytes + waiting[0].size_bytes > self._limits.max_batch_bytes:
                break
            request = waiting.popleft()
            self.size_bytes -= request.size_bytes
            if request.promise.is_done:  # the caller was cancelled before the command ran
                continue
            if request.caller_deadline_s < now_s:
                # Not at once: the promise's callback must not re-enter the pipeline while it forms a batch.
                asyncio.get_running_loop().call_soon(fail_promise, request.promise, RequestTimeout())
                continue
            size_bytes += request.size_bytes
            taken.append(request)
        return taken

    def requeue(self, taken: list[WriteRequest]) -> None:
        """Put requests back at the front of the queue, in their original order."""
        for request in reversed(taken):
            self.waiting.appendleft(request)
            self.size_bytes += request.size_bytes

    def fail_all(self, error: type[Exception]) -> None:
        """Fail all queued commands with a new instance of ``error``."""
        for request in self.waiting:
            fail_promise(request.promise, error())
        self.waiting.clear()
        self.size_bytes = 0


_MIN_EXPECTED_COMMANDS = 8  # with fewer, delaying a batch does not pay off
_DELAY_FACTOR = 2  # times the duration of the previous batch; with 1, half of its clients missed the next
_ENOUGH_FRACTION = 0.9  # of the expected commands; a few are always late


class GroupCommitDelay:
    """Decides whether queued write commands should wait for more, to share one log entry.

    Every log entry causes messages and disk writes on all members, however small it is. There are
    two reasons to wait:

    - An earlier batch is still uncommitted. The next one then starts only if it has many commands
      or large ones.
    - A batch has just committed, and its clients are likely to send again. A short delay collects
      most of their commands. With only a few clients there is no such delay. On a busy or slow machine,
      clients need longer and an entry costs more, so the delay grows with the time that the batch took.

    The number of commands to wait for is recomputed at each commit. It is the number just committed
    plus the number queued meanwhile. A drop in load therefore causes only one needless delay.
    """

    def __init__(self, limits: ReplicaLimits, pump: Callable[[], None]) -> None:
        """Create a batch delay.

        ``pump`` is called to run the next batch when the delay has elapsed.
        """
        self._limits = limits
        self._on_elapsed = pump
        self.expected_commands = 0  # 1 means that commands arrive one at a time
        self._timer: asyncio.TimerHandle | None = None
        self._has_elapsed = False
        self._taken_s = 0.0  # by the last batch, from its execution to its commit

    def record_commit(self, resolved: int, queued: int, taken_s: float = 0.0) -> None:
        """After a batch has committed, update the number of commands that the next batch should wait for."""
        self.expected_commands, self._taken_s = resolved + queued, taken_s

    def should_wait(self, commands: int, size_bytes: int = 0, *, on_top: bool) -> bool:
        """Return whether the queued write commands should wait for more before they are executed.

        ``commands`` is their number, and ``size_bytes`` their total size. ``on_top`` means that an
        earlier batch is still uncommitted. In that case they wait unless they are many or large.
        Otherwise they wait at most for a short delay, and only if more commands are expected.
        Returning False resets that delay for the next batch.
        """
        if on_top:
            min_bytes, max_bytes = self._limits.pipelined_batch_bytes_range
            is_large = min_bytes <= size_bytes <= max_bytes
            waits = commands < self._limits.min_pipelined_batch_commands and not is_large
        elif self._has_elapsed or self.expected_commands < _MIN_EXPECTED_COMMANDS:
            waits = False
        else:
            enough = min(self.expected_commands * _ENOUGH_FRACTION, self._limits.min_pipelined_batch_commands)
            waits = commands < enough
            if waits and self._timer is None:
                delay_s = max(
                    self._limits.batch_delay_s, min(_DELAY_FACTOR * self._taken_s, self._limits.max_batch_delay_s)
                )
                self._timer = asyncio.get_running_loop().call_later(delay_s, self._end)
        if not waits:
            self._has_elapsed = False
            if self._timer is not None:
                self._timer.cancel()
                self._timer = None
        return waits

    def _end(self) -> None:
        self._timer = None
        self._has_elapsed = True
        self._on_elapsed()
