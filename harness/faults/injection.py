"""The error of a fault without effect, and the loop that makes a fault last."""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from typing import Final

REPEAT_S: Final = 0.2


class NotInjected(RuntimeError):
    """A fault cannot be injected, or it had no effect."""


@contextmanager
def sustained(inject: Callable[[], None]) -> Iterator[None]:
    """Call ``inject`` now, and repeatedly on a thread until the block ends. A later error is raised on exit."""
    ended = threading.Event()

    def repeat() -> None:
        while not ended.wait(REPEAT_S):
            inject()

    inject()
    with ThreadPoolExecutor(1) as pool:
        repeating = pool.submit(repeat)
        try:
            yield
        finally:
            ended.set()
        repeating.result()
