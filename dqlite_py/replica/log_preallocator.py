"""Background allocation of the next log segment and of the disk reserve."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Final

from dqlite_py.errors import DiskFull
from dqlite_py.journal.raft_storage import RaftStorage
from dqlite_py.replica.env import ReplicaEnv
from dqlite_py.replica.full_disk import SPACE_RETRY_S

_STEP_PAUSE_S: Final = 0.01


class NextSegment:
    """Preallocates the next log segment in small steps, and refills the disk reserve."""

    def __init__(self, env: ReplicaEnv, storage: RaftStorage) -> None:
        self._env = env
        self._storage = storage
        self._grows = False
        self.lacks_space = False  # for the segment or for the reserve

    def check(self) -> None:
        """Start allocating if the spare segment or the reserve is missing. Call this every tick."""
        if not self._grows and not (self._storage.has_spare() and self._storage.reserve.is_whole):
            self._grows = True
            self._env.tasks.spawn(self._grow())

    async def _grow(self) -> None:
        refilled = self._storage.reserve.is_whole or await self._has_space(self._refill)
        prepared = await self._has_space(self._prepare)
        if not (refilled and prepared):
            await asyncio.sleep(SPACE_RETRY_S)
        elif self.lacks_space:
            self.lacks_space = False
            self._env.warn("the reserve of disk space is complete again", {})
        self._grows = False

    async def _refill(self) -> None:
        await self._env.files.run(self._storage.reserve.refill)

    async def _prepare(self) -> None:
        more = await self._env.files.run(self._storage.prepare)
        while more:
            await asyncio.sleep(_STEP_PAUSE_S)
            more = await self._env.files.run(self._storage.prepare)

    async def _has_space(self, allocate: Callable[[], Awaitable[None]]) -> bool:
        try:
            await allocate()
        except DiskFull as error:
            if not self.lacks_space:
                self.lacks_space = True
                remedy = "free some space, or drop a database; no restart is needed"
                fields = {"path": error.path, "detail": error.detail, "remedy": remedy}
                self._env.warn("the disk is full; this member runs on its reserve", fields)
            return False
        return True
