"""Answers that come later, for callers that want no task to wait for them.

A coroutine that waits for a future costs a task, and the news of the future two turns of the event
loop. Calls that come by the ten thousand a second go without: what serves them returns an
`Answer`, and whoever asked has one callback called. Anybody else can await it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Generator
from typing import Any, Generic, TypeVar

T = TypeVar("T")
U = TypeVar("U")


class Answer(Generic[T]):
    """The result of one request, given once. Event loop only.

    It is asked and given like an ``asyncio.Future``, with two differences: there is one callback,
    and it is called at once, in the middle of whatever gives the answer. So it must not raise, and
    should only take note.
    """

    __slots__ = (
        "_again",
        "_again_after",
        "_callback",
        "_done",
        "_steps",
        "_value",
        "deliver",
        "error",
    )

    def __init__(self) -> None:
        self._done = False
        self._value: Any = None
        self.error: BaseException | None = None  # that was given as the answer, or by a step
        self._steps: tuple[Callable[[Any], Any], ...] = ()
        self._callback: Callable[[Answer[Any]], object] | None = None
        self._again: Callable[[], Awaitable[Any]] | None = None
        self._again_after: tuple[type[BaseException], ...] = ()
        # Set by who asked, if its callback only takes note: passes on what was noted. Whoever gives
        # an answer may call it, and so spare the client a turn of the event loop.
        self.deliver: Callable[[], None] | None = None

    # --- who asked ---

    def then(self, step: Callable[[T], U]) -> Answer[U]:
        """Make ``step`` of the result part of the answer; what it raises is the answer's error.

        Steps run in the order in which they were added, when the result is asked for.
        """
        self._steps = (*self._steps, step) if self._steps else (step,)
        changed: Answer[Any] = self
        return changed

    def otherwise(
        self, errors: tuple[type[BaseException], ...], again: Callable[[], Awaitable[T]]
    ) -> None:
        """Let ``again`` bring the result if the answer is one of ``errors``: see `goes_on`."""
        self._again_after = errors
        self._again = again

    def add_done_callback(self, callback: Callable[[Answer[T]], object]) -> None:
        """Call ``callback(self)`` when there is an answer; at once if there is. Only one can be."""
        assert self._callback is None
        if self._done:
            callback(self)
        else:
            self._callback = callback

    def cancel(self) -> bool:
        """Give the request up; return whether it had no answer yet."""
        if self._done:
            return False
        self.set_exception(asyncio.CancelledError())
        return True

    @property
    def goes_on(self) -> bool:
        """Whether only awaiting will bring the result: the first attempt brought none."""
        return isinstance(self.error, self._again_after)

    def done(self) -> bool:
        """Whether there is an answer."""
        return self._done

    def cancelled(self) -> bool:
        """Whether `cancel` was the end of it."""
        return isinstance(self.error, asyncio.CancelledError)

    def exception(self) -> BaseException | None:
        """Return the error that was given, None for a result."""
        assert self._done
        return self.error

    def result(self) -> T:
        """Return the result after all steps; raise the error that was given, or that of a step."""
        assert self._done
        if self.error is not None:
            raise self.error
        steps = self._steps
        if steps:
            self._steps = ()
            try:
                for step in steps:
                    self._value = step(self._value)
            except Exception as error:
                self.error = error
                raise
        value: T = self._value
        return value

    def __await__(self) -> Generator[Any, None, T]:
        """Wait; cancelling the task that waits gives the request up."""
        if not self._done:
            waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self.add_done_callback(lambda _: _wake(waiter))
            try:
                yield from waiter
            except asyncio.CancelledError:
                self.cancel()
                raise
        if self.goes_on:
            assert self._again is not None
            self._value = yield from self._again().__await__()
            self.error = None
        return self.result()

    # --- who answers ---

    def set_result(self, value: T) -> None:
        """Give the result; there must be no answer yet."""
        assert not self._done
        self._done = True
        self._value = value
        callback, self._callback = self._callback, None
        if callback is not None:
            callback(self)

    def end(self, error: Exception | None) -> None:
        """Give None as the result, or ``error``, unless whoever asked has given up."""
        if not self._done:
            self.error = error
            nothing: Any = None
            self.set_result(nothing)

    def set_exception(self, error: BaseException) -> None:
        """Give an error as the answer; there must be none yet."""
        assert not self._done
        self.error = error
        nothing: Any = None
        self.set_result(nothing)


def _wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)
