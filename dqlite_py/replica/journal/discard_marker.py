"""The marker of a generation whose outdated database files a member has given up to make room for a snapshot.

The marker counts only while the primary database has no base file. Deleting that file is thus the
atomic step. Without the marker, a directory that lacks that file is refused.
"""

from __future__ import annotations

import struct
from typing import Final, NamedTuple

from dqlite_py.lib.seams import Disk
from dqlite_py.replica.journal.datadir import DataDir, load_checksummed, store_checksummed

MARKER_FILE: Final = "discarded"
_MAGIC: Final = b"DQPX"
_VERSION: Final = 1
_BODY: Final = struct.Struct("<QQ")


class MissingEntry(NamedTuple):
    """A committed entry that the member's log lacks, which proves that its databases are outdated."""

    log_index: int
    term: int


class DiscardMarker:
    """The marker file of one generation. All methods block, and raise OSError or DiskFailed."""

    def __init__(self, disk: Disk, datadir: DataDir, generation: int, primary_name: str) -> None:
        self._disk = disk
        self._directory = datadir.generation_path(generation)
        self._path = f"{self._directory}/{MARKER_FILE}"
        self._base_path = datadir.base_index_path(generation, primary_name)

    def load(self) -> MissingEntry | None:
        """Return the marker's entry if the generation is discarded, or else None. Raises CorruptFile."""
        if not self._disk.exists(self._path) or self._disk.exists(self._base_path):
            return None
        body = load_checksummed(self._disk, self._path, _MAGIC, _VERSION)
        return None if body is None else MissingEntry(*_BODY.unpack(body))

    def prepare(self, entry: MissingEntry) -> None:
        """Durably write the marker, which has no effect until ``commit``."""
        store_checksummed(self._disk, self._path, _MAGIC, _VERSION, _BODY.pack(*entry))

    def commit(self) -> None:
        """Durably make the prepared marker effective. The databases must be closed."""
        self._remove(self._base_path)

    def withdraw(self) -> None:
        """Remove a marker that was not committed, so that a lost base file still counts as damage."""
        if self._disk.exists(self._path):
            self._remove(self._path)

    def _remove(self, path: str) -> None:
        if self._disk.exists(path):
            self._disk.unlink(path)
        self._disk.sync_dir(self._directory)
