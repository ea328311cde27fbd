"""Read-only SQL on a database image that is not one file on disk."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any, Protocol

import apsw


class DatabaseImage(Protocol):
    """The unchanging content of a database file."""

    def pread(self, length: int, offset: int) -> bytes:
        """Return ``length`` bytes from ``offset``. SQLite never reads across pages."""

    def size(self) -> int:
        """Return the length of the content in bytes."""


class _ImageVFS(apsw.VFS):
    """A VFS with one immutable file, for which SQLite takes no locks and opens no journal."""

    def __init__(self, image: DatabaseImage) -> None:
        self.vfs_name = f"dqlite-image-{id(self)}"
        super().__init__(self.vfs_name, "")
        self._image = image

    def xOpen(self, _name: Any, flags: list[int]) -> Any:  # noqa: N802
        """Return a reader of the image."""
        flags[1] = flags[0]
        return _ImageReader(self._image)


class _ImageReader:
    def __init__(self, image: DatabaseImage) -> None:
        self.xRead, self.xFileSize = image.pread, image.size

    def xFileControl(self, _op: int, _pointer: int) -> bool:  # noqa: N802
        """Return False: no file control is supported."""
        return False

    def xDeviceCharacteristics(self) -> int:  # noqa: N802
        """Declare that the file never changes."""
        return apsw.SQLITE_IOCAP_IMMUTABLE

    def xClose(self) -> None:  # noqa: N802
        """Do nothing: the image belongs to the caller of ``connect_image``."""


@contextmanager
def connect_image(image: DatabaseImage) -> Iterator[apsw.Connection]:
    """Yield a read-only connection, whose statements raise apsw.Error or the errors of ``image.pread``."""
    vfs = _ImageVFS(image)
    try:
        with closing(apsw.Connection("/image", flags=apsw.SQLITE_OPEN_READONLY, vfs=vfs.vfs_name)) as connection:
            yield connection
    finally:
        vfs.unregister()
