"""Fork safety: calls and sockets stay with the parent process, and the child opens its own."""

from __future__ import annotations

import ctypes
import os
from typing import Protocol
from weakref import WeakSet

from dqlite_py.sql.session.transport import CallFailed


class CallOwnedByParent(CallFailed):
    """The error for a call that was started before a fork and belongs to the parent process."""

    def __init__(self) -> None:
        super().__init__("CANCELLED", "it began before this process was forked, and belongs to the parent process")


class ForkListener(Protocol):
    """An object with resources that a parent process and its forked child must not share."""

    def leave_behind(self) -> None:
        """In a forked child, drop the parent's resources without any I/O on them."""


_listeners: WeakSet[ForkListener] = WeakSet()


def register_fork_listener(listener: ForkListener) -> None:
    """Arrange for ``listener.leave_behind`` to be called in the child process after every fork.

    Only a weak reference to the listener is stored.
    """
    _listeners.add(listener)


def leak_reference(inherited: object) -> None:
    """Prevent an object inherited from the parent from ever being collected, even at exit.

    Its destructors would act on event loops and databases that both processes have open.
    """
    ctypes.pythonapi.Py_IncRef(ctypes.py_object(inherited))


def _after_fork_in_child() -> None:
    for listener in list(_listeners):
        listener.leave_behind()


if hasattr(os, "register_at_fork"):  # Windows cannot fork
    os.register_at_fork(after_in_child=_after_fork_in_child)
