"""The deadline of the request that is being served, after which its caller no longer waits.

A queue uses it to drop work that nobody awaits, and a call to another member passes it on.

The deadline is not a context variable, because tasks and callbacks would inherit it. Those that a
request happens to start often serve other requests too, or must finish whatever becomes of it.
"""

from __future__ import annotations

import math
from asyncio import current_task, get_running_loop

from dqlite_py.errors import RequestTimeout

# The deadlines of the open blocks, by task, or by event loop for code outside a task.
_deadlines: dict[object, RequestDeadline] = {}


class RequestDeadline:
    """A deadline that applies inside each ``with`` block on it. It cancels nothing. Event loop only."""

    __slots__ = ("_loop", "_outer", "_owner", "at_s", "timeout_s")

    def __init__(self, left_s: float) -> None:
        """Create a deadline ``left_s`` from now, which may be infinite."""
        self._loop = get_running_loop()
        self.timeout_s = left_s
        self.at_s = self._loop.time() + left_s

    def __enter__(self) -> None:
        owner = self._owner = current_task(self._loop) or self._loop
        self._outer = _deadlines.get(owner)
        _deadlines[owner] = self

    def __exit__(self, *_: object) -> None:
        if self._outer is None:
            del _deadlines[self._owner]
        else:
            _deadlines[self._owner] = self._outer
        del self._owner  # a task's traceback may refer to this object


def time_left_s() -> float:
    """Return the time until the current request's deadline. It is negative afterwards.

    It is infinite without a deadline, and in a cancelled task, whose clean-up must not be dropped.
    """
    if not _deadlines:
        return math.inf
    loop = get_running_loop()
    task = current_task(loop)
    deadline = _deadlines.get(task or loop)
    if deadline is None or (task is not None and task.cancelling()):
        return math.inf
    return deadline.at_s - loop.time()


def current_timeout_s() -> float:
    """Return the time that the current request had on arrival. It must have a deadline."""
    return _deadlines[current_task() or get_running_loop()].timeout_s


def require_time_left() -> None:
    """Raise RequestTimeout if the current request's deadline has passed."""
    if time_left_s() <= 0:
        raise RequestTimeout
