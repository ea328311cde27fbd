"""SQLite's temporary files (sorts, temporary tables, statement journals) in the data directory.

A failure of one of these files is the failure of one statement: no durable data is in them.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Any, Final

import apsw

from dqlite_py.lib.seams import Disk, DiskFile
from dqlite_py.lib.system.time_slices import wait_if_slice_expired
from dqlite_py.replica.sqlite.scratch_vfs import NoLockVFSFile
from dqlite_py.vfs.checksums import PageChecksums
from dqlite_py.vfs.files import MainFileOpener, VirtualWalVFS
from dqlite_py.vfs.wal import VirtualWal

MAX_TEMPORARY_BYTES: Final = 4 << 30  # of all temporary files of one database
_SPACE_CHECK_INTERVAL_BYTES: Final = 1 << 20  # growth between two checks of the free space
_JOURNAL_MEMORY_BYTES: Final = 2 << 20  # per statement journal; a longer one goes to disk
_serial = itertools.count(1)


class TemporaryFileFailed(apsw.FullError):
    """A temporary file could not be created, written or read."""

    extendedresult = apsw.SQLITE_FULL


class TemporaryFiles:
    """Creates SQLite's temporary files for one database and limits their size. Thread-safe."""

    def __init__(
        self,
        disk: Disk,
        directory: str,
        require_space: Callable[[int], None],
        require_journal_space: Callable[[int], None] | None = None,
    ) -> None:
        """Set up the creation of SQLite's temporary files in ``directory``.

        ``require_space(n)`` must raise OSError if writing n more bytes would leave too little free
        disk space. ``require_journal_space`` does the same for statement journals. Without it,
        their growth is not checked against the free space.

        Each file is unlinked right after it is created. The server empties the directory at
        startup, in case it crashed in between.
        """
        self._disk = disk
        self._directory = directory
        self._require_space, self._require_journal_space = require_space, require_journal_space
        self._sizes: dict[int, int] = {}  # of the open files, by their serial number

    def create(self, *, is_journal: bool = False) -> NoLockVFSFile:
        """Return a new file, which disappears when it is closed. Raises TemporaryFileFailed."""
        if is_journal:
            return NoLockVFSFile(_StatementJournal(partial(self._open, self._require_journal_space)), None)
        return NoLockVFSFile(self._open(self._require_space), None)

    def create_long_lived(self) -> NoLockVFSFile:
        """Like ``create``, but the file grows only while as much space stays free as all of these files take.

        Other temporary files may fill the disk until SQL writes are refused, which an idle client must not cause.
        """

        def require_space(size_bytes: int) -> None:
            self._require_space(size_bytes + sum(self._sizes.copy().values()))

        return NoLockVFSFile(self._open(require_space), None)

    def create_named(self) -> str:
        """Create an empty file, and return its path. The caller removes it. Raises TemporaryFileFailed."""
        path = f"{self._directory}/sqlite-{next(_serial)}"
        try:
            self._disk.mkdir(self._directory)
            self._disk.open(path, create=True).close()
        except OSError as error:
            raise _failure(error) from error
        return path

    def remove(self, path: str) -> None:
        """Remove a file that ``create_named`` has created."""
        with suppress(OSError):  # the next start removes it
            self._disk.unlink(path)

    def _open(self, require_space: Callable[[int], None] | None) -> DiskFile:
        serial = next(_serial)
        path = f"{self._directory}/sqlite-{serial}"
        try:
            self._disk.mkdir(self._directory)
            file = self._disk.open(path, create=True)
            try:
                self._disk.unlink(path)
            except OSError:
                file.close()
                raise
        except OSError as error:
            raise _failure(error) from error
        self._sizes[serial] = 0
        return _AccountedFile(self, serial, file, require_space)

    def reserve_growth(self, serial: int, size_bytes: int, require_space: Callable[[int], None] | None) -> None:
        """Check that a temporary file may grow to ``size_bytes``, and record its new size.

        Raises TemporaryFileFailed if the database's temporary files would exceed their total size
        limit. The callback ``require_space`` raises OSError if too little disk space is free.
        """
        before_bytes = self._sizes[serial]
        if size_bytes <= before_bytes:
            return
        total_bytes = sum(self._sizes.copy().values())
        grown_bytes = total_bytes + size_bytes - before_bytes
        if grown_bytes > MAX_TEMPORARY_BYTES:
            raise TemporaryFileFailed(
                f"the statement exceeds the limit of {MAX_TEMPORARY_BYTES >> 20} MiB for the temporary files of "
                "one database: add an index, or sort fewer rows"
            )
        if require_space and grown_bytes // _SPACE_CHECK_INTERVAL_BYTES != total_bytes // _SPACE_CHECK_INTERVAL_BYTES:
            require_space(size_bytes - before_bytes + _SPACE_CHECK_INTERVAL_BYTES)
        self._sizes[serial] = size_bytes

    def record_truncation(self, serial: int, size_bytes: int) -> None:
        """Stop counting the part of a file that was cut off."""
        self._sizes[serial] = min(size_bytes, self._sizes[serial])

    def release_file(self, serial: int) -> None:
        """Stop counting the size of a file that was closed."""
        del self._sizes[serial]


def _failure(error: OSError) -> TemporaryFileFailed:
    return TemporaryFileFailed(f"cannot use a temporary file in the server's data directory: {error.strerror or error}")


class _AccountedFile:
    """A temporary file whose size counts against its database's limit for temporary files.

    I/O errors are raised as SQLite errors.
    """

    def __init__(
        self, owner: TemporaryFiles, serial: int, file: DiskFile, require_space: Callable[[int], None] | None
    ) -> None:
        self._owner, self._serial, self._file = owner, serial, file
        self._require_space = require_space

    def pread(self, length: int, offset: int) -> bytes:
        try:
            return self._file.pread(length, offset)
        except OSError as error:
            raise _failure(error) from error

    def pwrite(self, data: bytes, offset: int) -> None:
        wait_if_slice_expired()  # a sorter can work for seconds between two progress reports
        try:
            self._owner.reserve_growth(self._serial, offset + len(data), self._require_space)
            self._file.pwrite(data, offset)
        except OSError as error:
            raise _failure(error) from error

    def truncate(self, length: int) -> None:
        try:
            self._file.truncate(length)
        except OSError as error:
            raise _failure(error) from error
        self._owner.record_truncation(self._serial, length)

    def fdatasync(self) -> None:
        """Do nothing: the file does not outlive the process."""

    def size(self) -> int:
        try:
            return self._file.size()
        except OSError as error:
            raise _failure(error) from error

    def close(self) -> None:
        self._owner.release_file(self._serial)
        self._file.close()


class _StatementJournal:
    """A SQLite statement journal that stays in memory until it grows large.

    This lets a DELETE succeed on a full disk.
    """

    def __init__(self, open_file: Callable[[], DiskFile]) -> None:
        self._open_file = open_file
        self._content = bytearray()
        self._file: DiskFile | None = None  # has all of the content, once it exists

    def pread(self, length: int, offset: int) -> bytes:
        if self._file is not None:
            return self._file.pread(length, offset)
        return bytes(self._content[offset : offset + length])

    def pwrite(self, data: bytes, offset: int) -> None:
        if self._file is None and offset + len(data) > _JOURNAL_MEMORY_BYTES:
            self._spill()
        if self._file is not None:
            self._file.pwrite(data, offset)
        else:
            self._content += bytes(max(0, offset - len(self._content)))
            self._content[offset : offset + len(data)] = data

    def _spill(self) -> None:
        """Move the journal from memory to a file.

        If that fails, the journal stays in memory, so SQLite can still roll back the statement.
        """
        file = self._open_file()
        try:
            file.pwrite(bytes(self._content), 0)
        except TemporaryFileFailed:
            file.close()
            raise
        self._file, self._content = file, bytearray()

    def truncate(self, length: int) -> None:
        if self._file is not None:
            self._file.truncate(length)
        del self._content[length:]

    def fdatasync(self) -> None:
        """Do nothing: the journal does not outlive the process."""

    def size(self) -> int:
        return len(self._content) if self._file is None else self._file.size()

    def close(self) -> None:
        if self._file is not None:
            self._file.close()


class DatabaseVFS(VirtualWalVFS):
    """The SQLite VFS of one replicated database: an in-memory WAL, plus temporary files.

    If ``temporary`` is given, it creates SQLite's temporary files and limits their size.
    """

    def __init__(
        self, wal: VirtualWal, open_main_file: MainFileOpener, sums: PageChecksums, temporary: TemporaryFiles | None
    ) -> None:
        super().__init__(wal, open_main_file, sums)
        self._temporary = temporary

    def xOpen(self, name: Any, flags: list[int]) -> Any:  # noqa: N802
        """Open a file. SQLite passes no name for a temporary one."""
        if name is not None or self._temporary is None:
            return super().xOpen(name, flags)
        flags[1] = flags[0]
        return self._temporary.create(is_journal=bool(flags[0] & apsw.SQLITE_OPEN_SUBJOURNAL))
