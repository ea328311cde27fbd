"""Load that runs in the background during a disaster."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any


@contextmanager
def run_repeatedly(work: Callable[[int], Any]) -> Iterator[list[Any]]:
    """Call ``work`` with 0, 1, 2 and so on in a thread; yield the growing list of its results."""
    done: list[Any] = []
    failed: list[BaseException] = []
    stop = threading.Event()

    def loop() -> None:
        try:
            while not stop.is_set():
                done.append(work(len(done)))
        except BaseException as error:
            failed.append(error)

    thread = threading.Thread(target=loop)
    thread.start()
    try:
        yield done
    finally:
        stop.set()
        thread.join()
    assert not failed, failed
