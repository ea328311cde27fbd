"""The scrubber, which periodically verifies every page of every database file.

It finds damage in rarely read pages while other members still have an intact copy. Its first pass
also computes the missing checksums of files that an older release wrote.
"""

from __future__ import annotations

import asyncio

from dqlite_py.errors import (
    CorruptFile,
    DiskFull,
    ReadInterrupted,
    ReadOvertaken,
    RequestTimeout,
    StatementFailed,
)
from dqlite_py.replica.checkpoints import Checkpointer
from dqlite_py.replica.contract import Session
from dqlite_py.replica.databases import DatabaseSet
from dqlite_py.replica.env import ReplicaEnv
from dqlite_py.replica.hosted import HostedDatabase
from dqlite_py.replica.state_changes import StateChanges
from dqlite_py.sqlite.database import READ_BYTES_MAX

_FIRST_S = 10.0  # the server is busy right after its start
_OF_TREES = "*** in database"  # the start of SQLite's messages about B-tree damage
# SQLite checks a database in one call, which takes a second at this size.
_STRUCTURE_BYTES_MAX = 64 << 20


def damage_of(session: Session) -> str:
    """Return the first structural error that SQLite's quick check finds, or an empty string.

    SQLite checks B-trees before rows. Errors in rows, such as a violated CHECK constraint or an
    outdated full-text index, concern the application and are ignored.
    """
    ((found,),) = session.execute("PRAGMA quick_check(1)")
    return str(found) if str(found).startswith(_OF_TREES) else ""


class PageChecks:
    """Verifies the database files in the background, at a limited rate. Event loop only."""

    def __init__(
        self,
        env: ReplicaEnv,
        databases: DatabaseSet,
        changes: StateChanges,
        checkpointer: Checkpointer,
    ) -> None:
        self._env = env
        self._databases = databases
        self._changes = changes
        self._checkpointer = checkpointer

    async def run(self) -> None:
        """Scrub all databases periodically, until cancelled."""
        if not self._env.limits.check_bytes_per_s:  # pragma: no cover - tested on real servers
            return
        await self._changes.replay()
        await asyncio.sleep(_FIRST_S)
        while True:
            await self.round()
            await asyncio.sleep(self._env.limits.check_pause_s)

    async def round(self) -> None:
        """Verify every page of every database once."""
        for hosted in list(self._databases.hosted):
            if hosted not in self._databases.hosted or hosted.damage.pages:
                continue  # dropped meanwhile, or already being repaired
            try:
                await self._structure(hosted)
                await self._pages(hosted)
            except CorruptFile as error:
                if not self._databases.heals(error):  # pragma: no cover - tested on real servers
                    raise
            except DiskFull:
                continue  # the next checkpoint stores the new checksums
        self._env.counters.checked_wall_s = self._env.clock.wall_s()

    async def _structure(self, hosted: HostedDatabase) -> None:
        """Check a file's B-trees before its missing checksums are computed from its content."""
        size_bytes = hosted.db.size_bytes
        # Tested first, as the next test scans all checksums.
        if size_bytes > _STRUCTURE_BYTES_MAX:  # pragma: no cover - huge database
            return
        if hosted.db.sums.know(size_bytes // hosted.record.page_size):
            return
        try:
            damage = await hosted.read(damage_of)
        except (ReadInterrupted, ReadOvertaken, RequestTimeout, StatementFailed):
            # The check cannot run: the database is closed, too busy, or has a failing CHECK
            # expression. The checksums are then computed without it.
            return  # pragma: no cover - rare race
        if damage:  # pragma: no cover - rare corruption
            raise CorruptFile(path=hosted.db.path, detail=damage)

    async def _pages(self, hosted: HostedDatabase) -> None:
        pages = max(1, READ_BYTES_MAX // hosted.record.page_size)
        first, checked = 1, pages
        while checked == pages:
            async with self._checkpointer.lock:  # exclude checkpoints and copies
                # Not covered: concurrent drop.
                if hosted not in self._databases.hosted or hosted.damage.pages:  # pragma: no cover
                    return
                checked = await hosted.check_pages(first, pages)
            first += checked
            self._env.counters.pages_checked += checked
            size_bytes = checked * hosted.record.page_size
            await asyncio.sleep(size_bytes / self._env.limits.check_bytes_per_s)
