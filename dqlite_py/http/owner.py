"""Ownership of the tasks and promises that serve requests."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any

from dqlite_py.http.turns import Portions
from dqlite_py.loop.answers import Answer

Work = asyncio.Task[Any] | Answer[Any]


class TaskOwner:
    """Owns the tasks and promises of request handlers. Unlike in a TaskGroup, each can fail alone.

    A failed call must not stop the server, and a TaskGroup costs more per task than a small call
    does. ``failed`` receives any exception that escapes from a task, which indicates a bug.
    """

    def __init__(self, failed: Callable[[BaseException], None]) -> None:
        self._loop = asyncio.get_running_loop()
        self._failed = failed
        self.portions = Portions()
        self._tasks: dict[asyncio.Task[Any], Awaitable[Any] | None] = {}
        self._answers: dict[Answer[Any], Callable[[Answer[Any]], None]] = {}
        self._arrived: list[Answer[Any]] = []
        self._afterwards: list[Callable[[], None]] | None = None  # set during a delivery
        self._emptied: asyncio.Future[None] | None = None
        # Bind these methods once, because every call needs them.
        self._note, self._tell = self._given, self._deliver

    def __len__(self) -> int:
        return len(self._tasks) + len(self._answers)

    def create_task(
        self, work: Coroutine[Any, Any, Any], *, begun: Awaitable[Any] | None = None
    ) -> asyncio.Task[Any]:
        """Run ``work`` in a task until it ends or ``close`` cancels it.

        ``begun`` is an existing coroutine that ``work`` awaits first. It is closed if the task is
        cancelled before it starts.
        """
        task = self._loop.create_task(work)
        self._tasks[task] = begun
        task.add_done_callback(self._ended)
        return task

    def wait_for(self, answer: Answer[Any], ended: Callable[[Answer[Any]], None]) -> None:
        """Call ``on_done`` with the promise in the event loop iteration after it is resolved.

        All promises resolved in one iteration are delivered together. The resolver can deliver them
        sooner with ``Promise.flush_callbacks``. ``close`` cancels the promise.
        """
        self._answers[answer] = ended
        answer.deliver = self._tell
        answer.add_done_callback(self._note)

    def soon(self, callback: Callable[[], None]) -> None:
        """Call ``callback`` after the current batch of promises is delivered.

        Outside a delivery, it is called in the next event loop iteration.
        """
        if self._afterwards is None:
            self._loop.call_soon(callback)
        else:
            self._afterwards.append(callback)

    async def close(self) -> None:
        """Cancel all tasks and promises, and wait until they have ended."""
        while self._tasks or self._answers:
            for task in self._tasks:
                task.cancel()
            for answer in list(self._answers):
                answer.cancel()
            if self._tasks:
                await asyncio.wait(self._tasks)
            else:
                await asyncio.sleep(0)

    async def ended(self) -> None:
        """Wait until no task or promise is outstanding."""
        while self._tasks or self._answers:
            if self._emptied is None or self._emptied.done():
                self._emptied = self._loop.create_future()
            await asyncio.shield(self._emptied)

    def _given(self, answer: Answer[Any]) -> None:
        self._arrived.append(answer)
        if len(self._arrived) == 1:
            self._loop.call_soon(self._tell)

    def _deliver(self) -> None:
        if not self._arrived or self._afterwards is not None:
            return  # already delivered, or in a delivery; later promises are scheduled separately
        arrived, self._arrived = self._arrived, []
        afterwards: list[Callable[[], None]] = []
        self._afterwards = afterwards
        for answer in arrived:
            ended = self._answers.pop(answer)
            try:
                ended(answer)
            except Exception as error:  # the remaining promises must still be delivered
                self._failed(error)
        self._afterwards = None
        for callback in afterwards:
            try:
                callback()
            except Exception as error:  # one connection must not block the responses of others
                self._failed(error)
        if self._emptied is not None:
            self._check_emptied()

    def _ended(self, task: asyncio.Task[Any]) -> None:
        begun = self._tasks.pop(task)
        if not task.cancelled():
            error = task.exception()
            if error is not None:
                self._failed(error)
        else:
            _forget_frames(task)
            if isinstance(begun, Coroutine):
                begun.close()
        self._check_emptied()

    def _check_emptied(self) -> None:
        emptied = self._emptied
        if emptied is not None and not emptied.done() and not len(self):
            emptied.set_result(None)


def _forget_frames(task: asyncio.Task[Any]) -> None:
    """Drop the traceback of a cancelled task's CancelledError.

    The traceback refers to the frames, and a TaskGroup in one of them refers back to the error.
    That cycle would keep all of a stream's memory until the next full garbage collection.
    """
    try:
        task.result()
    except asyncio.CancelledError as error:
        error.__traceback__ = None
