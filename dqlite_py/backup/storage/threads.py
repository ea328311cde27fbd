"""Daemon threads for blocking I/O on a backup destination, which may hang."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Callable
from typing import Final, TypeVar

from dqlite_py.backup.storage.files import SnapshotRefused
from dqlite_py.errors import DqliteError
from dqlite_py.lib.loop.executor import run_in_daemon_thread

T = TypeVar("T")
_CLEANUP_GRACE_S: Final = 0.3  # for cancelled work to remove its temporary files

log = logging.getLogger(__name__)


async def run_in_backup_thread(work: Callable[[Callable[[], None]], T], stall_timeout_s: float | None = None) -> T:
    """Run ``work`` in a daemon thread, so that a hung mount or bucket cannot delay the exit.

    ``work`` receives a progress callback, which it must call regularly. The callback raises
    SnapshotRefused once the awaiting task has been cancelled. If the callback is not called for
    ``stall_timeout_s``, the thread is abandoned and SnapshotRefused is raised. Any error other than
    a DqliteError is converted to SnapshotRefused.
    """
    is_wanted, ticks = True, 0

    def tick() -> None:
        nonlocal ticks
        ticks += 1
        if not is_wanted:
            raise SnapshotRefused(reason="the operation was cancelled")

    outcome = run_in_daemon_thread(lambda: work(tick), "backup")
    try:
        while not outcome.done():
            ticks_before = ticks
            await asyncio.wait([outcome], timeout=stall_timeout_s)
            if not outcome.done() and ticks == ticks_before:
                raise SnapshotRefused(reason=f"the destination made no progress for {stall_timeout_s} s")
    finally:
        is_wanted = False
        if not outcome.done():
            await asyncio.wait([outcome], timeout=_CLEANUP_GRACE_S)
        outcome.cancel()  # an error of abandoned work is not reported
    error = outcome.exception()
    if error is None or isinstance(error, DqliteError):
        return outcome.result()
    # Whatever a destination or its library does, it must not end the server.
    if not isinstance(error, OSError):
        log.error("unexpected error in a backup operation", exc_info=error)
    detail = error.strerror if isinstance(error, OSError) and error.strerror else str(error) or "unexpected error"
    raise SnapshotRefused(reason=f"the backup operation failed: {detail}") from error
