"""Read-only access to the primary database of a stopped member, as of the end of its Raft log.

The database file is only as recent as the last checkpoint. The newer pages are taken from the log and
kept in memory, so no file is copied and a full disk is no obstacle.
"""

from __future__ import annotations

import os
from collections.abc import Iterable, Iterator, Sequence
from contextlib import closing, contextmanager
from typing import BinaryIO

import apsw

from dqlite_py.cluster import reset
from dqlite_py.errors import CorruptFile
from dqlite_py.lib.seams import Disk
from dqlite_py.raft import Entry, EntryKind
from dqlite_py.replica.core import catalog as catalogs
from dqlite_py.replica.core import entries
from dqlite_py.replica.core.catalog import PRIMARY_DATABASE, DatabaseRecord
from dqlite_py.replica.journal import base_index
from dqlite_py.replica.journal.checksum_file import ChecksumFile
from dqlite_py.replica.journal.datadir import DataDir
from dqlite_py.replica.journal.raft_storage import RaftStorage
from dqlite_py.replica.journal.undo_file import UndoFile
from dqlite_py.replica.sqlite.image_vfs import connect_image
from dqlite_py.vfs import frames
from dqlite_py.vfs.checksums import page_checksum


@contextmanager
def open_stopped_keyspace(datadir: DataDir, disk: Disk) -> Iterator[apsw.Connection]:
    """Yield a read-only connection that sees every write in the member's log. Blocks.

    Raises CorruptFile, DiskFailed, OSError or apsw.Error if the member's files are missing or damaged.
    """
    manifest = reset.load_manifest(datadir, disk)
    generation = manifest.generation
    path = datadir.database_path(generation, PRIMARY_DATABASE)
    base = base_index.load(disk, datadir.base_index_path(generation, PRIMARY_DATABASE))
    with open(path, "rb") as file:
        with closing(RaftStorage.open(disk, datadir.raft_path, manifest, create=False)) as storage:
            records = (*catalogs.decode(manifest.payload).databases, *_created(storage))
            record = next((one for one in records if one.name == PRIMARY_DATABASE), None)
            if record is None or base is None:
                raise CorruptFile(path=path, detail="its creation or its base index is not recorded")
            checksums = ChecksumFile(disk, datadir.checksums_path(generation, PRIMARY_DATABASE)).load(base)
            image = _Image(file, record.page_size, checksums or ())
            undo = UndoFile(disk, datadir.undo_path(generation, PRIMARY_DATABASE), record.page_size)
            image.pages.update(undo.saved_pages(base.index))
            log = storage.entries_from(max(storage.first_index(), base.index + 1))
            for encoded in _committed_frames(log, record.creation_index, path):
                image.apply(encoded)
        with connect_image(image) as session:
            yield session


def _created(storage: RaftStorage) -> Iterator[DatabaseRecord]:
    """Yield the databases that were created after the start of the log."""
    for entry in storage.entries_from(storage.first_index()):
        content = entries.decode(entry.data) if entry.kind is EntryKind.NORMAL else None
        if isinstance(content, entries.CreateDatabaseEntry):
            yield DatabaseRecord(content.name, entry.index, content.page_size, content.quota_bytes)


def _committed_frames(log: Iterable[Entry], database_id: int, path: str) -> Iterator[bytes]:
    """Yield the encoded pages of one database's transactions, except those that lack their last part."""
    parts: list[bytes] = []
    for entry in log:
        if entry.kind is not EntryKind.NORMAL or entries.database_id_of(entry.data) != database_id:
            continue
        content = entries.decode(entry.data)
        if isinstance(content, entries.FramesEntry):
            yield content.frames
        elif isinstance(content, entries.TransactionPartEntry) and content.total:  # 0 abandons the transaction
            parts = [*parts[: content.number], content.content.frames]
            if len(parts) != content.number + 1:
                raise CorruptFile(path=path, detail=f"the transaction of entry {entry.index} began before the base")
            if len(parts) == content.total:
                yield from parts


class _Image:
    """A database file, overlaid with newer pages."""

    def __init__(self, file: BinaryIO, page_size: int, checksums: Sequence[int]) -> None:
        self._file = file
        self._checksums = checksums  # of the file's pages, unless they are unknown
        self.page_size = page_size
        self.size_bytes = os.fstat(file.fileno()).st_size
        self.pages: dict[int, bytes] = {}

    def page(self, number: int) -> bytes:
        return self.pages.get(number) or os.pread(self._file.fileno(), self.page_size, (number - 1) * self.page_size)

    def apply(self, encoded: bytes) -> None:
        batch = frames.decode(encoded, self.page)
        if not all(image for _, image in batch.pages):
            raise CorruptFile(path=self._file.name, detail="a page does not match its delta in the log")
        self.pages.update(batch.pages)
        self.size_bytes = batch.page_count * self.page_size

    def pread(self, length: int, offset: int) -> bytes:
        number, start = divmod(offset, self.page_size)
        page, is_checked = self.page(number + 1), number + 1 not in self.pages and number < len(self._checksums)
        if is_checked and page_checksum(number + 1, page) != self._checksums[number]:
            raise CorruptFile(path=self._file.name, detail=f"page {number + 1} does not match its checksum")
        return page[start : start + length]

    def size(self) -> int:
        return self.size_bytes
