"""Waiting for a future that belongs to someone else."""

from __future__ import annotations

import asyncio
from typing import TypeVar

_T = TypeVar("_T")


async def shielded(future: asyncio.Future[_T]) -> _T:
    """Return the result of ``future``, which goes on if the caller is cancelled.

    Its error is then left to its owner. Since Python 3.14, ``asyncio.shield`` logs it in any case.
    """
    try:
        if not future.done():
            await asyncio.wait([future])
        return future.result()
    finally:
        del future  # a cycle with its error's traceback would keep the memory of both
