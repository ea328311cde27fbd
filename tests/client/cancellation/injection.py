"""Fault injectors that interrupt the driver at the Nth possible cancellation or signal point."""

from __future__ import annotations

import asyncio
import inspect
import sys
import types

import pytest

BLOCKING_CALLS = {"recv", "sendall", "connect", "sleep", "do_handshake"}
EXPECTED_WARNINGS = pytest.mark.filterwarnings(
    # A signal between the creation of a coroutine and its first step leaves it unstarted.
    "ignore:coroutine .* was never awaited",
    # The standard library leaves the socket of an interrupted connect to the garbage collector.
    "ignore:unclosed <socket:ResourceWarning",
)


class Injector:
    """Counts the points that the driver passes while it is armed, and interrupts at one."""

    def __init__(self, point, error_type):
        self.error_type = error_type
        self.fired = False
        self.passed = []  # the code location of each point
        self._point = point

    def disarm(self):
        self._point = -1

    def _is_due(self, place):
        if self.fired:
            return False
        self.fired = len(self.passed) == self._point
        self.passed.append(place)
        return self.fired


class TaskCanceller(Injector):
    """Cancels the task at an await. Each await has two points: before and after its result."""

    exact = True  # every point is a wait, so the driver has handed nothing to the caller yet

    def __init__(self, point, loop):
        super().__init__(point, asyncio.CancelledError)
        self._loop = loop

    def armed(self, call):
        return call()

    def run(self, awaitable):
        """Run one call of the asyncio driver in a task of its own."""

        async def main():
            return await self._stepped(awaitable.__await__())

        return self._loop.run_until_complete(main())

    @types.coroutine
    def _stepped(self, steps):
        task, thrown = asyncio.current_task(), None
        while True:
            try:
                future = steps.send(None) if thrown is None else steps.throw(thrown)
            except StopIteration as done:
                return done.value
            if self._is_due(f"before await {len(self.passed)}"):
                task.cancel()
            elif future is not None and self._is_due(f"after await {len(self.passed)}"):
                future.add_done_callback(lambda _: task.cancel())
            try:
                thrown = None
                yield future
            except BaseException as error:
                thrown = error


class SignalAtBlockingCalls(Injector):
    """Raises as a signal handler does, before or after a blocking system call."""

    exact = True

    def armed(self, call):
        sys.setprofile(self._on_event)
        try:
            return call()
        finally:
            sys.setprofile(None)

    def _on_event(self, frame, event, function):
        if not self._is_point(frame, event, function) or _in_finalizer(frame):
            return
        if self._is_due(f"{event} in {frame.f_code.co_qualname}, line {frame.f_lineno}"):
            raise self.error_type

    def _is_point(self, frame, event, function):
        if event not in {"c_call", "c_return"}:
            return False
        name = function.__name__
        return name in BLOCKING_CALLS or (name, frame.f_code.co_name) == ("get", "result")  # in PendingCall


class SignalAnywhere(SignalAtBlockingCalls):
    """Raises where CPython runs signal handlers: at a function's entry and after a C call."""

    exact = False  # as in sqlite3, rows on their way to the caller may be dropped

    def _is_point(self, frame, event, function):
        is_ours = frame.f_globals.get("__name__", "").startswith("dqlite_py.")
        if event == "call" and frame.f_code.co_flags & inspect.CO_GENERATOR:
            return False  # the event also fires when a generator is finalized
        return is_ours and event in {"call", "c_return"}


def _in_finalizer(frame):
    """Return whether Python would discard an exception that is raised in this frame."""
    while frame is not None:
        if frame.f_code.co_name == "__del__" or frame.f_globals.get("__name__", "") == "weakref":
            return True
        frame = frame.f_back
    return False
