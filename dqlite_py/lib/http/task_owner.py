"""Tracking of the asyncio tasks and promises (lightweight futures) that serve requests."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from functools import partial
from typing import Any

from dqlite_py.lib.http.scheduler import HandlerPacer
from dqlite_py.lib.loop.promise import Promise
from dqlite_py.lib.loop.shield import shielded

TaskOrPromise = asyncio.Task[Any] | Promise[Any]


class TaskOwner:
    """Tracks handlers' tasks and promises (lightweight futures), and cancels them at shutdown.

    An ``asyncio.TaskGroup`` does not fit: one failed task would cancel all the others, and its
    overhead per task exceeds the cost of a small call. ``failed`` receives any exception that
    escapes from a task, which indicates a bug.
    """

    def __init__(self, failed: Callable[[BaseException], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self._on_error = failed
        self.pacer = HandlerPacer()
        self._tasks: dict[asyncio.Task[Any], Awaitable[Any] | None] = {}
        self._promises: dict[Promise[Any], Callable[[Promise[Any]], None]] = {}
        self._resolved: list[Promise[Any]] = []
        self._after_delivery: list[Callable[[], None]] = []
        self._is_scheduled = self._is_delivering = False
        self._idle_waiter: asyncio.Future[None] | None = None
        # Bind these methods once, because every call needs them.
        self._on_resolved_callback, self._deliver_callback = self._on_resolved, self._deliver
        self._scheduled_callback = partial(self._deliver, was_scheduled=True)

    def __len__(self) -> int:
        return len(self._tasks) + len(self._promises)

    def create_task(self, work: Coroutine[Any, Any, Any], *, begun: Awaitable[Any] | None = None) -> asyncio.Task[Any]:
        """Run the coroutine ``work`` in a new task, which ``close`` cancels if it is still running.

        ``begun`` is an already created coroutine that ``work`` will await. If the task is cancelled
        before it starts, ``begun`` is closed, so that Python does not warn that it was never
        awaited.
        """
        task = self._loop.create_task(work)
        self._tasks[task] = begun
        task.add_done_callback(self._on_task_done)
        return task

    def watch_promise(self, promise: Promise[Any], on_done: Callable[[Promise[Any]], None]) -> None:
        """Call ``on_done(promise)`` soon after ``promise``, a lightweight future, completes.

        The callbacks of all promises that complete in one event loop iteration run as one batch in
        the next iteration. The code that completes the promises can run the batch sooner with
        ``Promise.flush_callbacks``. Closing this ``TaskOwner`` cancels the promise.
        """
        self._promises[promise] = on_done
        promise.flush_callbacks = self._deliver_callback
        promise.add_done_callback(self._on_resolved_callback)

    def call_after_delivery(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` after the current or next batch of promises, at the latest in the next iteration.

        A connection can thus send the responses of that batch in one write with its other output.
        """
        self._after_delivery.append(callback)
        if not (self._is_scheduled or self._is_delivering):
            self._is_scheduled = True
            self._loop.call_soon(self._scheduled_callback)

    async def close(self) -> None:
        """Cancel all tasks and promises, and wait until they have ended."""
        while self._tasks or self._promises:
            for task in self._tasks:
                task.cancel()
            for promise in list(self._promises):
                promise.cancel()
            if self._tasks:
                await asyncio.wait(self._tasks)
            else:
                await asyncio.sleep(0)

    async def wait_until_idle(self) -> None:
        """Wait until no task or promise is outstanding."""
        while self._tasks or self._promises:
            if self._idle_waiter is None or self._idle_waiter.done():
                self._idle_waiter = self._loop.create_future()
            await shielded(self._idle_waiter)

    def _on_resolved(self, promise: Promise[Any]) -> None:
        self._resolved.append(promise)
        if not self._is_scheduled:
            self._is_scheduled = True
            self._loop.call_soon(self._scheduled_callback)

    def _deliver(self, *, was_scheduled: bool = False) -> None:
        if was_scheduled:
            self._is_scheduled = False
        # The promises that are resolved during a delivery have scheduled the next one.
        if self._is_delivering or not (self._resolved or self._after_delivery):
            return
        resolved, self._resolved, self._is_delivering = self._resolved, [], True
        earlier, self._after_delivery = self._after_delivery, []
        for promise in resolved:
            try:
                self._promises.pop(promise)(promise)
            except Exception as error:  # the remaining promises must still be delivered
                self._on_error(error)
        # Clients wait for their responses, so these go before the output of other connections.
        callbacks, self._after_delivery, self._is_delivering = self._after_delivery + earlier, [], False
        for callback in callbacks:
            try:
                callback()
            except Exception as error:  # one connection must not block the responses of others
                self._on_error(error)
        if self._idle_waiter is not None:
            self._wake_if_idle()

    def _on_task_done(self, task: asyncio.Task[Any]) -> None:
        begun = self._tasks.pop(task)
        if not task.cancelled():
            error = task.exception()
            if error is not None:
                self._on_error(error)
        else:
            _clear_traceback(task)
            if isinstance(begun, Coroutine):
                begun.close()
        self._wake_if_idle()

    def _wake_if_idle(self) -> None:
        waiter = self._idle_waiter
        if waiter is not None and not waiter.done() and not len(self):
            waiter.set_result(None)


def _clear_traceback(task: asyncio.Task[Any]) -> None:
    """Drop the traceback of a cancelled task's CancelledError, to break a reference cycle.

    The traceback refers to the task's stack frames, and a TaskGroup in such a frame refers back to
    the error. The cycle would keep all of a stream's memory until the next full garbage collection.
    """
    try:
        task.result()
    except asyncio.CancelledError as error:
        error.__traceback__ = None
