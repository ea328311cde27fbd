"""A lightweight future for request paths that cannot afford a task per request.

Awaiting an ``asyncio.Future`` needs a task, and its result takes two event loop iterations to
arrive. Calls that come at tens of thousands per second avoid both: the service returns a
``Promise``, and the caller registers one callback. Other callers can simply await it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Generator
from typing import Any, Generic, TypeVar

T = TypeVar("T")
U = TypeVar("U")


class Promise(Generic[T]):
    """The eventual result of one request, set once. Use it only on the event loop.

    It works like an ``asyncio.Future``, with two differences: it has only one callback, and that
    callback runs synchronously inside the code that sets the result. The callback must therefore
    not raise, and should only queue further work.
    """

    __slots__ = ("_callback", "_retry", "_retry_errors", "_steps", "_value", "error", "flush_callbacks", "is_done")

    def __init__(self) -> None:
        self.is_done = False
        self._value: Any = None
        self.error: BaseException | None = None  # set by the producer, or raised by a ``then`` step
        self._steps: tuple[Callable[[Any], Any], ...] = ()
        self._callback: Callable[[Promise[Any]], object] | None = None
        self._retry: Callable[[], Awaitable[Any]] | None = None
        self._retry_errors: tuple[type[BaseException], ...] = ()
        # Set by a consumer whose callback only queues the result; it processes that queue. The
        # producer may call it, which saves the client one event loop iteration.
        self.flush_callbacks: Callable[[], None] | None = None

    # --- for the consumer -------------------------------------------------------------------------

    def then(self, step: Callable[[T], U]) -> Promise[U]:
        """Add the function ``step`` to transform the result, and return this same promise.

        The functions run in the order added, when the result is first read. An exception from one
        of them becomes the promise's error.
        """
        self._steps = (*self._steps, step) if self._steps else (step,)
        changed: Promise[Any] = self
        return changed

    def retry_on(self, errors: tuple[type[BaseException], ...], retry: Callable[[], Awaitable[T]]) -> None:
        """Register a fallback that supplies the result if the promise fails with one of ``errors``.

        The fallback is the async function ``retry``. It runs only when the promise is awaited. Code
        that uses a callback instead of awaiting must check ``needs_retry``, and await the promise
        if that is True.
        """
        self._retry_errors = errors
        self._retry = retry

    def add_done_callback(self, callback: Callable[[Promise[T]], object]) -> None:
        """Call ``callback(self)`` when the promise completes, or now if it already has.

        Only one callback is allowed.
        """
        assert self._callback is None
        if self.is_done:
            callback(self)
        else:
            self._callback = callback

    def cancel(self) -> bool:
        """Fail the promise with CancelledError; return False if it was already done."""
        if self.is_done:
            return False
        self.set_exception(asyncio.CancelledError())
        return True

    @property
    def needs_retry(self) -> bool:
        """Whether the promise failed with an error that was registered with ``retry_on``.

        If so, awaiting the promise runs the retry function and returns its result.
        """
        return isinstance(self.error, self._retry_errors)

    def done(self) -> bool:
        """Return whether the promise has a result or an error."""
        return self.is_done

    def cancelled(self) -> bool:
        """Return whether the promise was cancelled."""
        return isinstance(self.error, asyncio.CancelledError)

    def exception(self) -> BaseException | None:
        """Return the error of a completed promise, or None if it succeeded."""
        assert self.is_done
        return self.error

    def result(self) -> T:
        """Return the result, transformed by the functions added with ``then``.

        Raises the promise's error, or the exception of such a function. The promise must be done.
        """
        assert self.is_done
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
        """Wait for the result. Cancelling the waiting task cancels the promise."""
        if not self.is_done:
            waiter: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self.add_done_callback(lambda _: _wake(waiter))
            try:
                yield from waiter
            except asyncio.CancelledError:
                self.cancel()
                raise
        if self.needs_retry:
            assert self._retry is not None
            self._value = yield from self._retry().__await__()
            self.error = None
        return self.result()

    # --- for the producer -------------------------------------------------------------------------

    def set_result(self, value: T) -> None:
        """Set the result and run the callback. The promise must not be done yet."""
        assert not self.is_done
        self.is_done = True
        self._value = value
        callback, self._callback = self._callback, None
        if callback is not None:
            callback(self)

    def succeed_or_fail_if_pending(self, error: BaseException | None) -> None:
        """Fail the promise with ``error``, or give it the result None if ``error`` is None.

        Does nothing if it is done.
        """
        if not self.is_done:
            self.error = error
            nothing: Any = None
            self.set_result(nothing)

    def set_exception(self, error: BaseException) -> None:
        """Set the error and run the callback. The promise must not be done yet."""
        assert not self.is_done
        self.error = error
        nothing: Any = None
        self.set_result(nothing)


def _wake(waiter: asyncio.Future[None]) -> None:
    if not waiter.done():
        waiter.set_result(None)
