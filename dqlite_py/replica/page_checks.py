"""Every page of every database file is looked at now and then, whether somebody wants it or not.

A damaged page that nobody reads is found while others still have a whole one. The first round also
learns what no checkpoint has written: of a data directory whose files had no checksums.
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

_FIRST_S = 10.0  # after the start, when everybody is busy with something else
_OF_TREES = "*** in database"  # how SQLite begins
_STRUCTURE_BYTES_MAX = 64 << 20  # SQLite looks at all of such a database at once, in a second


def damage_of(session: Session) -> str:
    """Return what is wrong with the trees of a database's pages, first of all; empty if nothing.

    SQLite looks at them before it looks at rows. What it says of these is the users' affair: a
    CHECK that does not hold, a full-text index that lags behind its table.
    """
    ((found,),) = session.execute("PRAGMA quick_check(1)")
    return str(found) if str(found).startswith(_OF_TREES) else ""


class PageChecks:
    """Reads database files in the background, slowly. Event loop only."""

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
        """Go round and round until cancelled."""
        if not self._env.limits.check_bytes_per_s:
            return
        await self._changes.replay()
        await asyncio.sleep(_FIRST_S)
        while True:
            await self.round()
            await asyncio.sleep(self._env.limits.check_pause_s)

    async def round(self) -> None:
        """Look at all pages of all databases once."""
        for hosted in list(self._databases.hosted):
            if hosted not in self._databases.hosted or hosted.damage.pages:
                continue  # dropped meanwhile, or about to have another file
            try:
                await self._structure(hosted)
                await self._pages(hosted)
            except CorruptFile as error:
                if not self._databases.heals(error):
                    raise
            except DiskFull:
                continue  # the checksums that were learned are stored with the next checkpoint
        self._env.counters.checked_wall_s = self._env.clock.wall_s()

    async def _structure(self, hosted: HostedDatabase) -> None:
        """Ask SQLite whether a file makes sense before it gets checksums that it lacks."""
        size_bytes = hosted.db.size_bytes
        if size_bytes > _STRUCTURE_BYTES_MAX:  # first: the event loop looks at all of the sums
            return
        if hosted.db.sums.know(size_bytes // hosted.record.page_size):
            return
        try:
            damage = await hosted.read(damage_of)
        except (ReadInterrupted, ReadOvertaken, RequestTimeout, StatementFailed):
            # Closed, written to too much, or a CHECK can not be computed: summed up as it is.
            return
        if damage:
            raise CorruptFile(path=hosted.db.path, detail=damage)

    async def _pages(self, hosted: HostedDatabase) -> None:
        pages = max(1, READ_BYTES_MAX // hosted.record.page_size)
        first, checked = 1, pages
        while checked == pages:
            async with self._checkpointer.lock:  # whoever checkpoints or copies has the file
                if hosted not in self._databases.hosted or hosted.damage.pages:
                    return
                checked = await hosted.check_pages(first, pages)
            first += checked
            self._env.counters.pages_checked += checked
            size_bytes = checked * hosted.record.page_size
            await asyncio.sleep(size_bytes / self._env.limits.check_bytes_per_s)
