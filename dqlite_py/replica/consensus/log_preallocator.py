"""Background allocation of the next log segment, and of the spare disk space kept for when the disk is full."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from dqlite_py.errors import DiskFull
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.core.full_disk import SPACE_RETRY_S
from dqlite_py.replica.journal.raft_storage import RaftStorage

_STEP_PAUSE_S: Final = 0.01


class LogPreallocator:
    """Preallocates the next log segment in small steps, and refills the space set aside for a full disk."""

    def __init__(self, env: ReplicaEnv, storage: RaftStorage) -> None:
        self._env = env
        self._storage = storage
        self._is_allocating = False
        self.lacks_space = False  # for the segment or for the reserve

    def allocate_if_needed(self) -> None:
        """Start allocating the next log segment, or the space set aside for a full disk, if either is missing.

        Call this every tick.
        """
        if not self._is_allocating and not (self._storage.has_spare() and self._storage.reserve.is_fully_allocated):
            self._is_allocating = True
            self._env.tasks.spawn(self._allocate())

    async def _allocate(self) -> None:
        refilled = self._storage.reserve.is_fully_allocated or await self._try_allocate(self._refill)
        prepared = await self._try_allocate(self._prepare)
        if not (refilled and prepared):
            await asyncio.sleep(SPACE_RETRY_S)
        elif self.lacks_space:
            self.lacks_space = False
            self._env.log_warning("the disk space reserve has been refilled", {})
        self._is_allocating = False

    async def _refill(self) -> None:
        await self._env.file_worker.run(self._storage.reserve.refill)

    async def _prepare(self) -> None:
        more = await self._env.file_worker.run(self._storage.prepare_spare)
        while more:
            await asyncio.sleep(_STEP_PAUSE_S)
            more = await self._env.file_worker.run(self._storage.prepare_spare)

    async def _try_allocate(self, allocate: Callable[[], Awaitable[None]]) -> bool:
        try:
            await allocate()
        except DiskFull as error:
            if not self.lacks_space:
                self.lacks_space = True
                remedy = "free some space, or drop a database; no restart is needed"
                fields = {"path": error.path, "detail": error.detail, "remedy": remedy}
                self._env.log_warning("the disk is full; this member is using its reserved space", fields)
            return False
        return True
