"""Waiting for disk space, for operations that a member cannot refuse."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from dqlite_py.errors import DiskFull

T = TypeVar("T")

SPACE_RETRY_S: Final = 0.5


async def retry_while_disk_full(operation: Callable[[], Awaitable[T]]) -> T:
    """Run ``operation`` until it does not raise DiskFull, and return its result.

    Each attempt must write everything that it syncs: a failed sync may have lost the data.
    """
    while True:
        try:
            return await operation()
        except DiskFull:
            await asyncio.sleep(SPACE_RETRY_S)
