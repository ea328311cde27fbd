"""The deadline of the request that is being served, after which its caller no longer waits.

A queue uses it to drop work that nobody awaits, and a call to another member passes it on.

The deadline is not a context variable, because tasks and callbacks would inherit it. Those that a
request happens to start often serve other requests too, or must finish whatever becomes of it.
"""

from __future__ import annotations

import math
from asyncio import AbstractEventLoop, current_task, get_running_loop
from collections.abc import Callable
from typing import Any, TypeVar

from dqlite_py.errors import RequestTimeout

T = TypeVar("T")

# The deadlines of the open blocks in loop time, by task, or by event loop for code outside a task.
_deadlines_s: dict[object, float] = {}


class RequestDeadline:
    """A deadline that applies inside each ``with`` block on it. It cancels nothing. Event loop only."""

    __slots__ = ("_at_s", "_loop", "_outer_s", "_owner")

    def __init__(self, left_s: float) -> None:
        """Create a deadline ``left_s`` from now, which may be infinite."""
        self._loop = get_running_loop()
        self._at_s = self._loop.time() + left_s

    def __enter__(self) -> None:
        owner = self._owner = current_task(self._loop) or self._loop
        self._outer_s = _deadlines_s.get(owner)
        _deadlines_s[owner] = self._at_s

    def __exit__(self, *_: object) -> None:
        if self._outer_s is None:
            del _deadlines_s[self._owner]
        else:
            _deadlines_s[self._owner] = self._outer_s
        del self._owner  # a task's traceback may refer to this object


def call_with_deadline(loop: AbstractEventLoop, at_s: float, function: Callable[..., T], *arguments: Any) -> T:
    """Call ``function`` under a deadline in the time of the running ``loop``, without a ``RequestDeadline``."""
    owner = current_task(loop) or loop
    outer_s = _deadlines_s.get(owner)
    _deadlines_s[owner] = at_s
    try:
        return function(*arguments)
    finally:
        if outer_s is None:
            del _deadlines_s[owner]
        else:
            _deadlines_s[owner] = outer_s


def time_left_s() -> float:
    """Return the time until the current request's deadline. It is negative afterwards.

    It is infinite without a deadline, and in a cancelled task, whose clean-up must not be dropped.
    """
    if not _deadlines_s:
        return math.inf
    loop = get_running_loop()
    task = current_task(loop)
    if task is not None and task.cancelling():
        return math.inf
    return _deadlines_s.get(task or loop, math.inf) - loop.time()


def require_time_left() -> None:
    """Raise RequestTimeout if the current request's deadline has passed."""
    if time_left_s() <= 0:
        raise RequestTimeout
