"""The scrubber, which periodically verifies every page of every database file.

It finds damage in rarely read pages while other members still have an intact copy. Its first pass
also computes the checksums of database files that have none.
"""

from __future__ import annotations

import asyncio
from dataclasses import dataclass
from functools import partial

from dqlite_py.errors import (
    CorruptFile,
    DiskFull,
    ReadInterrupted,
    ReadOvertaken,
    RequestTimeout,
    StatementFailed,
    TooManyRequests,
)
from dqlite_py.replica.apply.checkpoints import Checkpointer
from dqlite_py.replica.apply.state_changes import CatalogChangeApplier
from dqlite_py.replica.contract import SqlConnection
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.sqlite.connections import schema_distrusted
from dqlite_py.replica.sqlite.frozen_file import MAX_FILE_READ_BYTES
from dqlite_py.replica.sqlite.integrity import STRUCTURAL_PROBLEM_PREFIX
from dqlite_py.replica.sqlite.supervised_query import StartDeadline, run_supervised
from dqlite_py.replica.storage.database_set import DatabaseSet
from dqlite_py.replica.storage.hosted_database import HostedDatabase

_START_DELAY_S = 10.0  # the server is busy right after its start
# SQLite checks a database in one call, which takes a second at this size.
_MAX_QUICK_CHECK_BYTES = 64 << 20
_MAX_QUICK_CHECK_CPU_S = 30.0  # the check also evaluates users' generated columns and constraints


def find_btree_damage(session: SqlConnection) -> str:
    """Return the first structural error that SQLite's quick check finds, or an empty string.

    SQLite checks B-trees before rows. Errors in rows, such as a violated CHECK constraint or an
    outdated full-text index, concern the application and are ignored.
    """
    with schema_distrusted(session):
        ((message,),) = session.execute("PRAGMA quick_check(1)")
    return str(message) if str(message).startswith(STRUCTURAL_PROBLEM_PREFIX) else ""


def _needs_quick_check(hosted: HostedDatabase) -> bool:
    """Return whether a database is small, and its file has pages without checksums."""
    size_bytes = hosted.db.size_bytes
    # Tested first, as the next test scans all checksums.
    if size_bytes > _MAX_QUICK_CHECK_BYTES:  # pragma: no cover - huge database
        return False
    # Pages beyond the end of the file are in the WAL, and get their checksums from a checkpoint.
    return not hosted.db.checksums.covers_pages(min(size_bytes, hosted.db.file_size_bytes) // hosted.record.page_size)


@dataclass(eq=False, repr=False)
class PageScrubber:
    """Verifies the database files in the background, at a limited rate. Event loop only."""

    _env: ReplicaEnv
    _databases: DatabaseSet
    _changes: CatalogChangeApplier
    _checkpointer: Checkpointer
    _start_deadline: StartDeadline

    async def run(self) -> None:
        """Scrub all databases periodically, until cancelled."""
        if not self._env.limits.scrub_bytes_per_s:  # pragma: no cover - tested on real servers
            return
        await self._changes.wait_for_replay()
        await asyncio.sleep(_START_DELAY_S)
        while True:
            await self.scrub_all()
            await asyncio.sleep(self._env.limits.scrub_pause_s)

    async def scrub_all(self) -> None:
        """Verify every page of every database once."""
        for hosted in list(self._databases.hosted):
            if self._should_skip(hosted):
                continue
            try:
                await self._check_structure(hosted)
                await self._check_pages(hosted)
            except CorruptFile as error:
                # Not covered: tested on real servers.
                if not hosted.try_repair(error):  # pragma: no cover
                    raise
            except DiskFull:
                continue  # the next checkpoint stores the new checksums
        self._env.counters.last_scrub_unix_s = self._env.clock.wall_s()

    def _should_skip(self, hosted: HostedDatabase) -> bool:
        """Return whether a database was dropped meanwhile, or is already being repaired."""
        return hosted not in self._databases.hosted or bool(hosted.damage.page_numbers)

    async def _check_structure(self, hosted: HostedDatabase) -> None:
        """Run SQLite's quick check on a small database file whose pages have no checksums yet.

        The scrubber computes the missing checksums from the file's content afterwards. Without this
        check, those checksums would make existing damage look valid.
        """
        check = partial(run_supervised, find_btree_damage, self._start_deadline, _MAX_QUICK_CHECK_CPU_S, bool)
        try:
            damage = await hosted.read(check) if _needs_quick_check(hosted) else ""
        except (ReadInterrupted, ReadOvertaken, RequestTimeout, StatementFailed, TooManyRequests):
            # The check cannot run: the database is closed, too busy, or has a failing or too
            # expensive expression. The checksums are then computed without it.
            return  # pragma: no cover - rare race
        if damage:  # pragma: no cover - rare corruption
            raise CorruptFile(path=hosted.db.path, detail=damage)

    async def _check_pages(self, hosted: HostedDatabase) -> None:
        pages = max(1, MAX_FILE_READ_BYTES // hosted.record.page_size)
        first, checked = 1, pages
        while checked == pages:
            async with self._checkpointer.lock:  # exclude checkpoints and copies
                # Not covered: concurrent drop.
                if self._should_skip(hosted):  # pragma: no cover
                    return
                checked = await hosted.check_pages(first, pages)
            first += checked
            self._env.counters.pages_checked += checked
            size_bytes = checked * hosted.record.page_size
            await asyncio.sleep(size_bytes / self._env.limits.scrub_bytes_per_s)
