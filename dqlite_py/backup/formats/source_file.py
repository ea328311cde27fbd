"""The databases that go into a snapshot file: closed files, or frozen files of a running member."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass
from functools import partial
from urllib.parse import quote

import apsw

from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage.files import SnapshotRefused
from dqlite_py.errors import CorruptFile
from dqlite_py.replica.sqlite.frozen_file import FrozenFile
from dqlite_py.replica.sqlite.image_vfs import connect_image


def open_immutable(path: str) -> closing[apsw.Connection]:
    """Open a database that nothing writes to, read-only and without creating side files."""
    flags = apsw.SQLITE_OPEN_READONLY | apsw.SQLITE_OPEN_URI
    return closing(apsw.Connection(f"file:{quote(path)}?immutable=1", flags=flags))


@dataclass(frozen=True, slots=True)
class DatabaseSource:
    """A database to put in a snapshot. Its methods block, and raise SnapshotRefused.

    Without ``frozen``, ``path`` is a closed file without a WAL, which nothing writes to. With it, the
    methods also raise CopyRefused, CopyAborted and DiskFailed.
    """

    name: str
    path: str
    quota_bytes: int = 0  # 0: no quota
    creation_index: int = 0  # of the log entry that created it; archived changes refer to it
    frozen: FrozenFile | None = None

    def size_bytes(self) -> int:
        """Return the length of the file."""
        with self._translate_errors():
            return os.path.getsize(self.path) if self.frozen is None else self.frozen.size()

    @contextmanager
    def open(self) -> Iterator[Callable[[int, int], bytes]]:
        """Yield a function that reads the file, given a length and an offset."""
        with self._translate_errors():
            if self.frozen is not None:
                yield self.frozen.pread
            elif any(os.path.exists(self.path + ending) for ending in ("-wal", "-journal")):
                raise SnapshotRefused(
                    reason=f"{self.path} has a WAL or journal file: it is in use, or was not closed cleanly"
                )
            else:
                with open(self.path, "rb") as file:
                    yield partial(os.pread, file.fileno())

    @contextmanager
    def connect(self) -> Iterator[apsw.Connection]:
        """Yield a read-only connection to the database. Raises apsw.Error."""
        opened = open_immutable(self.path) if self.frozen is None else connect_image(self.frozen)
        with self._translate_errors(), opened as connection:
            yield connection

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        try:
            with storage.translate_os_errors(f"cannot read {self.path}"):
                yield
        except CorruptFile as error:  # the next copy verifies the file, which starts its repair
            reason = f"{self.path} was damaged on the server's disk ({error.detail}): retry, and check that disk"
            raise SnapshotRefused(reason=reason) from error
