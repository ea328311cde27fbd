"""Background work that may hang, such as a call to a disk or a resolver. This module does not import asyncio."""

from __future__ import annotations

import threading
from collections.abc import Callable
from concurrent.futures import Future
from typing import TypeVar

T = TypeVar("T")


def start_daemon_thread(work: Callable[[], T], name: str) -> Future[T]:
    """Start ``work`` in a new thread. Unlike the threads of an executor, it does not delay the exit of the process."""
    outcome: Future[T] = Future()

    def run() -> None:
        try:
            outcome.set_result(work())
        except BaseException as error:
            outcome.set_exception(error)

    threading.Thread(target=run, name=name, daemon=True).start()
    return outcome
