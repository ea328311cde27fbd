"""A handle through which another thread awaits a coroutine on the member's event loop."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from concurrent.futures import CancelledError
from contextlib import suppress
from queue import Empty, SimpleQueue
from typing import Any, Generic, TypeVar

T = TypeVar("T")


class PendingCall(Generic[T]):
    """A lock-free future, through which another thread waits for a coroutine's result.

    ``concurrent.futures.Future`` is not safe here. If a signal handler raises inside one of its
    methods, its lock can stay held, and the event loop then blocks for ever. This class uses only
    atomic operations.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        self._loop = loop
        self._task: asyncio.Task[T] | None = None
        self._outcomes: list[asyncio.Task[T] | None] = []  # the first counts; None: cancelled
        self._wakeups: SimpleQueue[None] = SimpleQueue()
        self._callbacks: list[Callable[[PendingCall[T]], object]] = []

    def start(self, work: Coroutine[Any, Any, T]) -> None:
        """Schedule the coroutine ``work`` on the member's event loop.

        May be called from any thread.
        """
        self._loop.call_soon_threadsafe(self._create_task, work)

    def result(self, timeout_s: float | None = None) -> T:
        """Wait for the result. Raises the coroutine's error, CancelledError or TimeoutError."""
        if not self._outcomes:
            try:
                self._wakeups.get(timeout=timeout_s)
            except Empty:
                raise TimeoutError from None
        task = self._outcomes[0]
        if task is None or task.cancelled():
            raise CancelledError
        return task.result()

    def cancel(self) -> None:
        """Cancel the coroutine and wake the waiting thread; do nothing if it has ended."""
        if not self._outcomes:
            with suppress(RuntimeError):  # a closed loop has cancelled its tasks
                self._loop.call_soon_threadsafe(self._cancel_task)
            self._finish(None)

    def add_done_callback(self, callback: Callable[[PendingCall[T]], object]) -> None:
        """Register ``callback`` to be called when the coroutine has ended.

        The callback may run on any thread, and may run more than once.
        """
        self._callbacks.append(callback)
        if self._outcomes:
            callback(self)

    def _create_task(self, work: Coroutine[Any, Any, T]) -> None:
        self._task = self._loop.create_task(work)
        self._task.add_done_callback(self._task_ended)

    def _cancel_task(self) -> None:
        if self._task is not None:
            self._task.cancel()

    def _task_ended(self, task: asyncio.Task[T]) -> None:
        if not task.cancelled():
            task.exception()  # ``result`` raises it, so asyncio need not log it
        self._finish(task)

    def _finish(self, outcome: asyncio.Task[T] | None) -> None:
        self._outcomes.append(outcome)
        self._wakeups.put(None)
        for callback in list(self._callbacks):
            callback(self)
