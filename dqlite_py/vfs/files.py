"""The VFS of a replicated database, and the files on disk that it opens.

``VirtualWalVFS`` gives the virtual WAL to SQLite, and delegates everything else to SQLite's ``unix-excl``
VFS. That VFS keeps the wal-index in this process's heap and holds an fcntl lock on the database
file, so no other process can open it while the server runs.
"""

from __future__ import annotations

import ctypes
import errno
import itertools
import os
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any

import apsw

from dqlite_py.errors import CorruptFile, InvariantBroken
from dqlite_py.lib.disk_activity import SEEK_BYTES, DiskActivity
from dqlite_py.vfs.checksums import PageChecksums
from dqlite_py.vfs.wal import VirtualWal

BASE_VFS = "unix-excl"
MainFileOpener = Callable[[Any, list[int]], apsw.VFSFile]
MAX_TEMPORARY_FILE_BYTES = 4 << 30  # of one sort file
TRUNCATE_STEP_BYTES = 8 << 20  # for freeing a temporary file
_serial = itertools.count(1)
# Positions in sqlite3_io_methods after iVersion.
_WRITE, _SYNC = 2, 4
# These release the GIL, because they wait for the disk.
_WriteCall = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_char_p, ctypes.c_int, ctypes.c_int64)
_SyncCall = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.c_void_p, ctypes.c_int)


class NoDescriptor(apsw.FullError):
    """A database file cannot be opened for lack of descriptors. Like SQLITE_FULL, this fails only one operation."""

    extendedresult = apsw.SQLITE_FULL


def has_free_descriptor() -> bool:
    """Return whether this process can open another file."""
    try:
        os.close(os.open(os.devnull, os.O_RDONLY | os.O_CLOEXEC))
    except OSError:
        return False
    return True


@contextmanager
def _opening(path: str) -> Iterator[None]:
    """Raise NoDescriptor if SQLite cannot open a file that is accessible. SQLite does not report the reason."""
    try:
        yield
    except apsw.CantOpenError as error:
        if os.path.isfile(path) and os.access(path, os.R_OK | os.W_OK):
            raise NoDescriptor("the server has too many open files") from error
        raise


class MainDatabaseFile(apsw.VFSFile):
    """The main database file on the real file system, with writes and syncs that release the GIL.

    apsw holds the GIL during file operations, so a sync or a write that the kernel throttles would
    block all threads of the server. This class therefore bypasses apsw for writes and syncs. It
    calls SQLite's own file methods, through a connection that does nothing else.
    ``PageChecksums.attach_to_file`` can replace the methods of an instance.

    Writes and syncs are timed in ``activity``. The other calls hold the GIL, so no thread could observe
    their delay: if they stall, the other members replace this one as they would a frozen process.
    """

    def __init__(self, path: str, name: Any, flags: list[int], activity: DiskActivity) -> None:
        with _opening(path):
            super().__init__(BASE_VFS, name, flags)
        self._path = path
        self._activity = activity
        self._unsynced_bytes = self._next_offset = 0
        self._direct: apsw.Connection | None = None
        self._methods: tuple[int, Any, Any] = (0, None, None)  # file, write, sync

    def xWrite(self, data: bytes, offset: int) -> None:  # noqa: N802
        """Write ``data`` at ``offset``. Raises apsw.IOError, or FullError if the disk is full."""
        file, write, _ = self._direct_methods()
        size_bytes = len(data)
        self._unsynced_bytes += size_bytes + SEEK_BYTES * (offset != self._next_offset)
        self._next_offset = offset + size_bytes
        result = self._activity.run(write, file, data, size_bytes, offset)
        if result != apsw.SQLITE_OK:
            raise self._failure("written", result)

    def xSync(self, flags: int) -> None:  # noqa: N802
        """Make the file durable. Raises like ``xWrite``."""
        file, _, sync = self._direct_methods()
        operation, self._unsynced_bytes = self._activity.begin(self._unsynced_bytes), 0
        try:
            result = sync(file, flags)
        finally:
            self._activity.end(operation)
        if result != apsw.SQLITE_OK:
            raise self._failure("synced", result)

    def _failure(self, action: str, result: int) -> apsw.Error:
        """Return the error for a failed call, using errno to recognize a full disk.

        SQLite reports an exceeded quota, and a sync that lacks space, as plain I/O errors.
        """
        assert self._direct is not None
        code = ctypes.c_int()
        self._direct.file_control("main", apsw.SQLITE_FCNTL_LAST_ERRNO, ctypes.addressof(code))
        if result == apsw.SQLITE_FULL or code.value in (errno.ENOSPC, errno.EDQUOT):
            return apsw.FullError("not enough disk space for the database file")
        return apsw.IOError(f"the file cannot be {action}: SQLite error {result}")

    def _direct_methods(self) -> tuple[int, Any, Any]:
        if self._direct is None:
            with _opening(self._path):
                self._direct = apsw.Connection(self._path, flags=apsw.SQLITE_OPEN_READWRITE, vfs=BASE_VFS)
            file, methods = sqlite3_file_of(self._direct)
            self._methods = file, _WriteCall(methods[_WRITE]), _SyncCall(methods[_SYNC])
        return self._methods

    def xClose(self) -> None:  # noqa: N802
        """Close the file and the connection that writes to it."""
        direct, self._direct = self._direct, None
        if direct is not None:
            direct.close()
        super().xClose()


class _FileWithOtherIndex(apsw.VFSFile):
    """A database file whose locks and wal-index are those of another file.

    unix-excl has one wal-index for each inode, so only another file can provide a new one.
    """

    def __init__(self, file: apsw.VFSFile, index_path: str) -> None:
        flags = apsw.SQLITE_OPEN_MAIN_DB | apsw.SQLITE_OPEN_READWRITE
        super().__init__(BASE_VFS, index_path, [flags, 0])
        self._file = file
        for name in ("xRead", "xWrite", "xSync", "xTruncate", "xFileSize"):
            setattr(self, name, getattr(file, name))

    def xClose(self) -> None:  # noqa: N802
        """Close both files."""
        self._file.xClose()
        super().xClose()


def open_real_file(name: Any, flags: list[int], activity: DiskActivity | None = None) -> apsw.VFSFile:
    """Open the main database file on the real file system. ``activity`` is that of the file's disk."""
    path = name if isinstance(name, str) else name.filename()
    return MainDatabaseFile(path, name, flags, activity or DiskActivity(time.monotonic))


def sqlite3_file_of(connection: apsw.Connection) -> tuple[int, Any]:
    """Return the address of the ``sqlite3_file`` of a connection's database, and its methods.

    The methods are the function pointers of ``sqlite3_io_methods``, which follow its iVersion
    field.
    """
    pointer = ctypes.c_void_p()
    connection.file_control("main", apsw.SQLITE_FCNTL_FILE_POINTER, ctypes.addressof(pointer))
    if not pointer.value:  # pragma: no cover - defensive
        raise InvariantBroken(detail="SQLite returned no file pointer")
    methods = ctypes.cast(pointer, ctypes.POINTER(ctypes.c_void_p))[0]
    if not methods or ctypes.c_int.from_address(methods).value < 2:  # pragma: no cover - defensive
        raise InvariantBroken(detail="the file has no shared memory methods")
    return pointer.value, (ctypes.c_void_p * 17).from_address(methods + ctypes.sizeof(ctypes.c_void_p))


class VirtualWalVFS(apsw.VFS):
    """The SQLite VFS through which a database's connections share its in-memory WAL.

    It also verifies the page checksums of the main database file. ``open_main_file`` opens that
    file, and tests with a simulated disk substitute their own function. The function must return a
    subclass of ``apsw.VFSFile`` over ``unix-excl``, whose locks and shared memory are needed.
    """

    def __init__(self, wal: VirtualWal, open_main_file: MainFileOpener, checksums: PageChecksums) -> None:
        self.vfs_name = f"dqlite-{next(_serial)}"
        super().__init__(self.vfs_name, BASE_VFS)
        self._wal = wal
        self.latest_main_file: apsw.VFSFile | None = None
        self._open_main_file = open_main_file
        self._checksums = checksums
        self._index_path = ""

    def use_wal(self, wal: VirtualWal) -> None:
        """Give ``wal`` to the connections that are opened from now on."""
        self._wal = wal

    def use_index_of(self, path: str) -> None:
        """Give the connections that are opened from now on the wal-index of the file at ``path``."""
        self._index_path = path

    def xOpen(self, name: Any, flags: list[int]) -> Any:  # noqa: N802
        """Open the virtual WAL, the main database file or a temporary file."""
        if flags[0] & apsw.SQLITE_OPEN_WAL:
            flags[1] = flags[0]
            return self._wal
        if flags[0] & apsw.SQLITE_OPEN_MAIN_DB:
            self.latest_main_file = self._open_main_file(name, flags)
            self._checksums.attach_to_file(self.latest_main_file)
            if self._index_path:
                self.latest_main_file = _FileWithOtherIndex(self.latest_main_file, self._index_path)
            return self.latest_main_file
        return BoundedTemporaryFile(BASE_VFS, name, flags)

    def xFullPathname(self, name: str) -> str:  # noqa: N802
        """Return the absolute path of ``name``, with symbolic links resolved.

        SQLite's own method returns a special code for a symbolic link, which apsw treats as an
        error.
        """
        return os.path.realpath(name)

    def xAccess(self, pathname: str, flags: int) -> bool:  # noqa: N802
        """Return whether a file exists. The WAL is in memory, so a ``-wal`` file never does."""
        return not pathname.endswith("-wal") and super().xAccess(pathname, flags)

    def xDelete(self, filename: str, syncdir: bool) -> None:  # noqa: N802
        """Delete a file. Deleting the WAL does nothing, because it exists only in memory."""
        if not filename.endswith("-wal"):
            super().xDelete(filename, syncdir)


def require_no_leftover_journals(path: str) -> None:
    """Raise CorruptFile if another program left a WAL, wal-index or journal next to ``path``.

    A WAL may have commits that are not in the Raft log, so it is never removed silently. This
    function bypasses the disk seam, because other programs and SQLite's own VFS do so too.
    """
    for suffix in ("-wal", "-shm", "-journal"):
        if os.path.exists(path + suffix) and os.path.getsize(path + suffix):  # SQLite ignores empty ones
            raise CorruptFile(path=path + suffix, detail="another program has opened the database file")


class TemporaryFileFull(apsw.FullError):
    """SQLITE_FULL for a temporary file that exceeds its size limit."""

    extendedresult = apsw.SQLITE_FULL


class BoundedTemporaryFile(apsw.VFSFile):
    """A temporary file for large sorts, with a size limit so that it cannot fill the disk."""

    def xWrite(self, data: bytes, offset: int) -> None:  # noqa: N802
        """Write ``data``, or fail the statement with SQLITE_FULL at the size limit."""
        if offset + len(data) > MAX_TEMPORARY_FILE_BYTES:
            raise TemporaryFileFull(
                "the statement exceeds the size limit for temporary files: add an index, or sort fewer rows"
            )
        super().xWrite(data, offset)

    def xClose(self) -> None:  # noqa: N802
        """Close the file after truncating it in small steps.

        apsw holds the GIL during file operations, so freeing a large file at once would block all
        threads.
        """
        size = self.xFileSize()
        while size > TRUNCATE_STEP_BYTES:
            size -= TRUNCATE_STEP_BYTES
            self.xTruncate(size)
        super().xClose()
