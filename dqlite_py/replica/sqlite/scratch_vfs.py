"""A SQLite VFS over temporary files that one connection at a time uses.

The files are accessed through the server's ``DiskFile`` interface. They need no locks and no
durability.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable
from typing import Any, Protocol

import apsw

from dqlite_py.lib.seams import DiskFile

_serial = itertools.count(1)


class ScratchFiles(Protocol):
    """A directory of temporary files. All calls block; errors are ``OSError``."""

    def create(self, name: str) -> DiskFile:
        """Create an empty file and open it."""

    def open(self, name: str) -> DiskFile:
        """Open an existing file."""

    def exists(self, name: str) -> bool:
        """Return whether a file exists."""

    def remove(self, name: str) -> None:
        """Delete a file."""


class ScratchVFS(apsw.VFS):
    """A SQLite VFS that keeps all files in a scratch directory. Its owner calls ``unregister``."""

    def __init__(self, files: ScratchFiles) -> None:
        self.vfs_name = f"dqlite-scratch-{next(_serial)}"
        super().__init__(self.vfs_name, "")
        self._files = files

    def xOpen(self, name: Any, flags: list[int]) -> Any:  # noqa: N802
        """Open or create a file. SQLite passes no name for a temporary file."""
        flags[1] = flags[0]
        files = self._files
        if name is None:
            temporary = f"temporary-{next(_serial)}"
            return NoLockVFSFile(files.create(temporary), lambda: files.remove(temporary))
        path = name if isinstance(name, str) else name.filename()
        return NoLockVFSFile(files.open(path) if files.exists(path) else files.create(path), None)

    def xFullPathname(self, name: str) -> str:  # noqa: N802
        """Return the name unchanged: all files are in one directory."""
        return name

    def xAccess(self, pathname: str, flags: int) -> bool:  # noqa: ARG002, N802
        """Return whether a file exists."""
        return self._files.exists(pathname)

    def xDelete(self, filename: str, syncdir: bool) -> None:  # noqa: ARG002, N802
        """Delete a file, if it exists."""
        if self._files.exists(filename):
            self._files.remove(filename)


class NoLockVFSFile:
    """Adapts a ``DiskFile`` to SQLite's VFS file interface, without locking or syncing."""

    def __init__(self, file: DiskFile, on_close: Callable[[], None] | None) -> None:
        self._file = file
        self._on_close = on_close
        self.xRead, self.xWrite = file.pread, file.pwrite
        self.xTruncate, self.xFileSize = file.truncate, file.size

    def xClose(self) -> None:  # noqa: N802
        """Close the file."""
        self._file.close()
        if self._on_close is not None:
            self._on_close()

    def xSync(self, flags: int) -> None:  # noqa: N802
        """Do nothing: the file does not outlive the process."""

    def xLock(self, level: int) -> None:  # noqa: N802
        """Do nothing: no other connection has the file open."""

    xUnlock = xLock  # noqa: N815

    def xCheckReservedLock(self) -> bool:  # noqa: N802
        """Return False: there are no locks."""
        return False

    def xFileControl(self, op: int, pointer: int) -> bool:  # noqa: ARG002, N802
        """Return False: no file control is supported."""
        return False

    def xSectorSize(self) -> int:  # noqa: N802
        """Return the smallest sector size."""
        return 512

    def xDeviceCharacteristics(self) -> int:  # noqa: N802
        """Return 0: the device makes no special guarantees."""
        return 0
