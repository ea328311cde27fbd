"""The state of the backup that a server with ``--auto-restore`` must complete before it stops."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterator
from contextlib import contextmanager

from dqlite_py.backup.storage.files import WRITE_PROGRESS, Overtaken, SnapshotRefused

log = logging.getLogger(__name__)


class FinalBackup:
    """Decides whether a stop is clean, and holds back its time limits while the backup is saved."""

    def __init__(self) -> None:
        self.failure: SnapshotRefused | None = None  # the result of the stop, if the server ended now
        self.has_begun = False
        self._ended = asyncio.Event()

    @property
    def is_required(self) -> bool:
        """Whether the backups may lack acknowledged writes."""
        return self.failure is not None

    def require(self) -> None:
        """Make the stop fail unless a ``saving`` block completes."""
        self.failure = _incomplete("the server was stopped before it had finished starting")

    @contextmanager
    def saving(self) -> Iterator[None]:
        """Enclose the backup. If the block raises SnapshotRefused, that becomes ``failure``."""
        log.info("completing the backups before shutdown")
        self.has_begun = True
        try:
            yield
        except SnapshotRefused as error:
            self.failure = error if isinstance(error, Overtaken) else _incomplete(error.reason)
        else:
            self.failure = None
        finally:
            self._ended.set()

    def take_progress(self) -> bool:
        """Return whether the backup is running, and has advanced since the last call."""
        has_advanced = WRITE_PROGRESS.is_set()
        WRITE_PROGRESS.clear()
        return has_advanced and self.has_begun and not self._ended.is_set()

    async def wait(self) -> None:
        """Wait for the end of the backup, if it has begun."""
        if self.has_begun:
            await self._ended.wait()


def _incomplete(why: str) -> SnapshotRefused:
    return SnapshotRefused(
        reason=f"the backups may lack acknowledged writes: {why.rstrip('.')}. Keep the data directory, and start "
        "the server on it again when the destination works; --auto-restore would lose those writes. After a "
        "restore drill, delete the data directory instead"
    )
