"""Replacement of a wal-index in which abandoned statements hold locks.

SQLite changes the wal-index when such a statement finally ends, so breaking its locks would not be enough.
"""

from __future__ import annotations

import logging
from contextlib import ExitStack
from functools import partial
from typing import Final, NamedTuple

import apsw

from dqlite_py.errors import ReadersBusy
from dqlite_py.replica.sqlite.connections import open_unconfigured
from dqlite_py.replica.sqlite.supervisor import STATEMENT_SUPERVISOR
from dqlite_py.replica.sqlite.temporary_files import DatabaseVFS, TemporaryFiles
from dqlite_py.vfs.wal_index import WalIndex

log = logging.getLogger(__name__)

_NEW_INDEX_RETRY_MS: Final = 1000


class IndexOwner(NamedTuple):
    """The connection that keeps a new wal-index mapped, and the empty file to which the index belongs."""

    connection: apsw.Connection
    path: str


class AbandonedLocks:
    """Tracks the abandoned connections of one database, and provides wal-indexes without their locks."""

    def __init__(self, path: str, page_size: int, vfs: DatabaseVFS, temporary: TemporaryFiles | None) -> None:
        self._path, self._page_size, self._vfs, self._temporary = path, page_size, vfs, temporary
        self.holders: set[apsw.Connection] = set()  # of locks in the current wal-index; used by any thread
        self._owner: IndexOwner | None = None  # None until the wal-index is replaced

    @property
    def has_any(self) -> bool:
        """Whether a statement was ever abandoned with a lock, so that its connection may still be open."""
        return bool(self.holders) or self._owner is not None

    def open_new_index(self) -> tuple[IndexOwner, WalIndex]:
        """Return an empty wal-index with its owner. Connections that are opened later share it.

        Raises ReadersBusy if it cannot be created yet.
        """
        assert self._temporary is not None
        with ExitStack() as cleanup:
            try:
                path = self._temporary.create_named()
                cleanup.callback(self._temporary.remove, path)
                cleanup.callback(self._vfs.use_index_of, self._owner.path if self._owner else "")
                self._vfs.use_index_of(path)
                connection = STATEMENT_SUPERVISOR.retry_on_oom(partial(open_unconfigured, self._vfs, self._path))
                cleanup.callback(connection.close)
                assert self._vfs.latest_main_file is not None
                self._vfs.latest_main_file.xLock(apsw.SQLITE_LOCK_SHARED)
            except apsw.Error as error:
                log.warning("cannot create a new wal-index yet", extra={"path": self._path, "error": str(error)})
                apsw.sleep(_NEW_INDEX_RETRY_MS)
                raise ReadersBusy from error
            index = WalIndex(connection, self._page_size)
            cleanup.pop_all()
        return IndexOwner(connection, path), index

    def adopt(self, owner: IndexOwner) -> None:
        """Record that the database has unmapped its previous wal-index, and uses that of ``owner``."""
        self.close()
        self._owner = owner
        self.holders.clear()

    def close(self) -> None:
        """Close the owner of the current wal-index, if any, and remove its file. The index must be unmapped."""
        if self._owner is not None and self._temporary is not None:
            self._owner.connection.close()
            self._temporary.remove(self._owner.path)
