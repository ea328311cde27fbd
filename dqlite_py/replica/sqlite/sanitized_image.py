"""The copy of a database that a user downloads: without the server's tables, and without deleted data."""

from __future__ import annotations

from contextlib import closing
from typing import Any, Final

import apsw

from dqlite_py.errors import CopyAborted, TooManyRequests
from dqlite_py.lib.sqltext import quote_identifier
from dqlite_py.lib.sqltext.server_objects import is_server_object
from dqlite_py.replica.sqlite.connections import is_out_of_memory
from dqlite_py.replica.sqlite.frozen_file import FrozenFile
from dqlite_py.replica.sqlite.scratch_vfs import NoLockVFSFile
from dqlite_py.vfs.unused_space import UnusedSpace

_JOURNAL_FORMAT: Final = slice(18, 20)  # in the database header
_WAL, _ROLLBACK_JOURNAL = b"\2\2", b"\1\1"
# The empty table that names the leader's SQLite version stays: a restore needs it to find outdated indexes.
_TABLES: Final = """SELECT CAST(name AS BLOB) FROM sqlite_schema
    WHERE type = 'table' AND rootpage > 0 AND name NOT GLOB '_dqlite_sqlite_*'"""
_SETTINGS: Final = (
    "writable_schema=ON",  # SQLite then skips the definitions that it cannot load
    "journal_mode=OFF",
    "temp_store=MEMORY",
    "foreign_keys=OFF",
    "secure_delete=OFF",  # otherwise each freed page would be written, and so held in memory
)


class SanitizedImage:
    """A frozen file in which the server's tables are dropped, and all unused space is zero.

    It needs no disk space, and about 0.4 % of the file's size in memory. All methods block. They raise
    the errors of ``FrozenFile.pread``, and CopyAborted if the database is malformed.
    """

    def __init__(self, file: FrozenFile) -> None:
        """Drop the server's tables, which reads all their pages. Raises TooManyRequests if SQLite's heap is full."""
        self._page_size = file.page_size
        self._overlay = overlay = _Overlay(file)
        overlay.set_journal_format(_ROLLBACK_JOURNAL)
        _drop_server_tables(overlay)
        overlay.set_journal_format(_WAL)
        self._unused = UnusedSpace(overlay.read_page, overlay.page_count)

    def size(self) -> int:
        """Return the length of the content in bytes."""
        return self._overlay.size()

    def pread(self, length: int, offset: int) -> bytes:
        """Return up to ``length`` bytes from ``offset``. Both must be multiples of the page size."""
        data, size = self._overlay.pread(length, offset), self._page_size
        starts = range(0, len(data), size)
        return b"".join([self._unused.erase((offset + at) // size + 1, data[at : at + size]) for at in starts])


class _Overlay:
    """A writable file that keeps its changed pages in memory, and reads the others from a frozen file."""

    def __init__(self, file: FrozenFile) -> None:
        self._file, self._page_size, self.page_count = file, file.page_size, file.page_count
        self._changed: dict[int, bytes] = {}  # by offset

    def read_page(self, number: int) -> bytes:
        return self.pread(self._page_size, (number - 1) * self._page_size)

    def set_journal_format(self, value: bytes) -> None:
        page = bytearray(self.read_page(1))
        page[_JOURNAL_FORMAT] = value
        self.pwrite(bytes(page), 0)

    def pread(self, length: int, offset: int) -> bytes:
        size, skipped = self._page_size, offset % self._page_size
        starts = range(offset - skipped, min(offset + length, self.size()), size)
        data = self._file.pread(len(starts) * size, starts.start)
        pages = [self._changed.get(at) or data[index * size : (index + 1) * size] for index, at in enumerate(starts)]
        return b"".join([page or bytes(size) for page in pages])[skipped : skipped + length]

    def pwrite(self, data: bytes, offset: int) -> None:
        self._changed[offset] = data  # SQLite writes whole pages
        self.page_count = max(self.page_count, offset // self._page_size + 1)

    def truncate(self, length: int) -> None:
        self.page_count = length // self._page_size

    def size(self) -> int:
        return self.page_count * self._page_size

    def fdatasync(self) -> None:
        """Do nothing: the changes are never stored."""

    def close(self) -> None:
        """Do nothing: the changes outlive SQLite's connection."""


class _OverlayVFS(apsw.VFS):
    """A VFS whose only file is an overlay."""

    def __init__(self, overlay: _Overlay) -> None:
        self.vfs_name = f"dqlite-overlay-{id(self)}"
        super().__init__(self.vfs_name, "")
        self._overlay = overlay

    def xOpen(self, _name: Any, flags: list[int]) -> Any:  # noqa: N802
        """Open the overlay."""
        assert flags[0] & apsw.SQLITE_OPEN_MAIN_DB, "the connection has no journal and no temporary file"
        flags[1] = flags[0]
        return NoLockVFSFile(self._overlay, None)

    def xAccess(self, pathname: str, flags: int) -> bool:  # noqa: ARG002, N802
        """Return False: there is neither a journal nor a WAL."""
        return False


def _drop_server_tables(overlay: _Overlay) -> None:
    vfs = _OverlayVFS(overlay)
    try:
        with closing(apsw.Connection("/overlay", flags=apsw.SQLITE_OPEN_READWRITE, vfs=vfs.vfs_name)) as connection:
            for setting in _SETTINGS:
                connection.execute(f"PRAGMA {setting}").fetchall()
            tables = [name.decode(errors="replace") for (name,) in connection.execute(_TABLES)]
            for table in filter(is_server_object, tables):
                connection.execute(f"DROP TABLE {quote_identifier(table)}")
    except (apsw.Error, MemoryError) as error:
        if isinstance(error, MemoryError) or is_out_of_memory(error):
            raise TooManyRequests from error
        raise CopyAborted(detail=f"SQLite cannot read it ({error})") from error
    finally:
        vfs.unregister()
