"""Replay of archived log entries on the database files of a snapshot.

Entries hold pages, so no SQL runs, and the files become identical to a member's.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from dataclasses import replace

from dqlite_py.backup.formats.history import HistoryMismatch, WriteChain, mark_of
from dqlite_py.backup.formats.segments import ArchivedEntry
from dqlite_py.backup.formats.snapshot_file import (
    DatabaseSource,
    SnapshotFileReader,
    SnapshotOrigin,
    SnapshotRefused,
    Tick,
)
from dqlite_py.backup.storage.files import create_private_file
from dqlite_py.etcd.kv.commands import KvEntryMetadata, decode_kv_metadata
from dqlite_py.replica.core import entries
from dqlite_py.vfs import frames
from dqlite_py.vfs.checksums import page_checksum

_CatalogEntry = entries.CreateDatabaseEntry | entries.DropDatabaseEntry | entries.QuotaEntry


class LogReplayer:
    """Applies archived entries to a snapshot's databases in a scratch directory.

    All methods block and may raise OSError.
    """

    def __init__(self, base: SnapshotFileReader, scratch: str, tick: Tick, *, is_keyspace_only: bool = False) -> None:
        """Unpack and verify the snapshot, or only its keyspace. Raises SnapshotRefused if that is damaged."""
        databases = base.manifest.databases
        # Without a creation index, the keyspace's entries cannot be told from others.
        self._is_keyspace_only = is_keyspace_only and bool(databases[0].creation_index)
        databases = databases[:1] if self._is_keyspace_only else databases
        self._scratch = scratch
        self._base = base.manifest.origin
        self._etcd_creation_index = base.manifest.databases[0].creation_index
        self._sources: dict[int, DatabaseSource] = {}  # by the index of the entry that created each
        # The indexes of the parts that each database's unfinished transaction has so far.
        self._open_transactions: dict[int, list[int]] = {}
        self._position = self._base.index, self._base.term, self._base.unix_time_s
        self._has_reliable_time = self._base.has_reliable_time
        self._last_data = b""  # of the newest replayed entry that has any
        self._writes = WriteChain(self._base.index)
        self._unchecked = {database.creation_index for database in databases}
        self._dropped: set[int] = set()  # according to ``require_base_contains``
        self._decoded: tuple[ArchivedEntry | None, entries.EntryContent | None, KvEntryMetadata | None] = (None,) * 3
        self.is_base_proven = False  # set by a caller that has compared the base's history mark
        self.revision = base.manifest.revision
        self.next_revision = 0  # set by a caller that stops before an entry: the revision after it
        for number, database in enumerate(databases):
            path = os.path.join(scratch, f"base-{number}.sqlite")
            base.extract(database, path, tick, durable=False)
            source = DatabaseSource(database.name, path, database.quota_bytes, database.creation_index)
            self._sources[database.creation_index or -number] = source

    @property
    def sources(self) -> list[DatabaseSource]:
        """The database files in the state that the replay has reached."""
        return list(self._sources.values())

    @property
    def origin(self) -> SnapshotOrigin:
        """The cluster id, log position and time of the state that the replay has reached."""
        index, term, time_s = self._position
        if index == self._base.index:
            return replace(self._base, trigger="")
        first = min((parts[0] for parts in self._open_transactions.values()), default=0)
        return replace(
            self._base,
            index=index,
            term=term,
            unix_time_s=time_s,
            open_transaction_index=first,
            has_reliable_time=self._has_reliable_time,
            history_mark=mark_of(self._last_data) if self._last_data else self._base.history_mark,
            stale=False,
            trigger="",
            stopped_member="",
            unconfirmed_entries=0,
        )

    def require_base_contains(self, newest_first: Iterable[ArchivedEntry]) -> bool:
        """Check that the snapshot has the pages of each database's last write among earlier entries.

        Call this before ``apply``, first with the entries that end at the snapshot's index, and
        then with older ones. Returns True once all databases are checked. Raises HistoryMismatch.
        """
        if not self._etcd_creation_index:  # the snapshot does not say which entries concern which file
            return True
        for change in newest_first:
            content = entries.decode(change.data or b"")
            if isinstance(content, entries.DropDatabaseEntry):
                self._dropped.add(content.database_id)
            elif isinstance(content, entries.TransactionPartEntry):  # it may not have taken effect
                self._unchecked.discard(content.content.database_id)
            elif not self._base_has(change.log_index, content):
                raise HistoryMismatch(reason=f"the snapshot lacks the effect of entry {change.log_index}")
        return not self._unchecked

    def _base_has(self, index: int, content: entries.EntryContent | None) -> bool:
        if not isinstance(content, entries.CreateDatabaseEntry | entries.FramesEntry) or self._is_ignored(content):
            return True
        database = content.database_id if isinstance(content, entries.FramesEntry) else index
        if database in self._dropped or database not in self._sources:
            return database in self._dropped and database not in self._sources
        is_last_write = database in self._unchecked
        self._unchecked.discard(database)
        if isinstance(content, entries.CreateDatabaseEntry):
            return self._sources[database].name == content.name
        if not is_last_write:
            return True
        page_size = frames.encoded_page_size(content.frames)
        with open(self._sources[database].path, "rb") as file:
            for number, checksum in frames.resulting_checksums(content.frames).items():
                page = os.pread(file.fileno(), page_size, (number - 1) * page_size)
                if page and page_checksum(number, page) != checksum:  # a write may also truncate its pages
                    return False
        return True

    def etcd_revision_after_entry(self, change: ArchivedEntry) -> int:
        """Return the etcd revision that applying the log entry ``change`` would produce."""
        metadata = self.keyspace_metadata(change)
        return self.revision if metadata is None else metadata.revision

    def keyspace_metadata(self, change: ArchivedEntry) -> KvEntryMetadata | None:
        """Return the keyspace's state after the log entry ``change``; None if the entry does not change it."""
        return self._decode(change)[1]

    def _decode(self, change: ArchivedEntry) -> tuple[entries.EntryContent | None, KvEntryMetadata | None]:
        """Callers inspect an entry before they apply it, so the result is kept until the next entry."""
        if self._decoded[0] is not change:
            content, metadata = entries.decode(change.data or b""), None
            write = content.content if isinstance(content, entries.TransactionPartEntry) else content
            if isinstance(write, entries.FramesEntry) and write.database_id == self._etcd_creation_index:
                has_effect = write.metadata and change.log_index > self._base.index  # only a last part has metadata
                metadata = decode_kv_metadata(write.metadata) if has_effect else None
            self._decoded = change, content, metadata
        return self._decoded[1:]

    def apply(self, change: ArchivedEntry) -> None:
        """Apply one archived log entry to the database files that are being restored.

        The first entry must have the index ``first_replay_index`` of the snapshot. Raises
        SnapshotRefused if an entry does not fit the files, which are then unusable.
        """
        is_new = change.log_index > self._base.index
        if is_new and change.term < self._position[1]:
            raise HistoryMismatch(reason=f"entry {change.log_index} has a lower term than the entry before it")
        if change.data is not None:
            content, metadata = self._decode(change)
            self.revision = metadata.revision if metadata else self.revision
            if is_new:
                self._writes.add(change.log_index, content)
            if content is None or not self._is_ignored(content):
                self._apply_content(change.log_index, content, is_new)
        if is_new:
            self._last_data = change.data or self._last_data
            self._position = change.log_index, change.term, change.unix_s or self._position[2]
            self._has_reliable_time = change.unix_s is not None

    def _is_ignored(self, content: entries.EntryContent) -> bool:
        write = content.content if isinstance(content, entries.TransactionPartEntry) else content
        is_keyspace = isinstance(write, entries.FramesEntry) and write.database_id == self._etcd_creation_index
        return self._is_keyspace_only and not is_keyspace

    def _apply_content(self, index: int, content: entries.EntryContent | None, is_new: bool) -> None:
        if content is None:  # the first entry of a new leader voids unfinished transactions
            self._open_transactions.clear()
        elif isinstance(content, entries.TransactionPartEntry):
            self._apply_part(index, content, is_new)
        elif isinstance(content, entries.FramesEntry):
            self._open_transactions.pop(content.database_id, None)
            if is_new:
                self._write_pages(content)
        elif is_new:
            self._change_catalog(index, content)

    def _source(self, database: int) -> DatabaseSource:
        if database not in self._sources:
            raise SnapshotRefused(
                reason=f"the entry after {self._position[0]} changes a database that the snapshot does not have"
            )
        return self._sources[database]

    def _change_catalog(self, index: int, content: _CatalogEntry) -> None:
        if isinstance(content, entries.CreateDatabaseEntry):
            path = os.path.join(self._scratch, f"{index}.sqlite")
            with create_private_file(path) as file:
                file.write(content.first_page)
            self._sources[index] = DatabaseSource(content.name, path, content.quota_bytes, index)
            return
        source = self._source(content.database_id)
        if isinstance(content, entries.DropDatabaseEntry):
            os.unlink(source.path)
            del self._sources[content.database_id]
            self._open_transactions.pop(content.database_id, None)
        else:
            self._sources[content.database_id] = replace(source, quota_bytes=content.quota_bytes)

    def _apply_part(self, index: int, part: entries.TransactionPartEntry, is_new: bool) -> None:
        """Process one log entry of a transaction that spans several entries.

        Each part is kept in a temporary file until the last one arrives, because a transaction may
        be larger than memory. The last part applies all of them.
        """
        database = part.content.database_id
        if part.number == 0:
            self._open_transactions[database] = []
        earlier = self._open_transactions.get(database, [])
        if len(earlier) != part.number:
            if not is_new:  # it ended before the snapshot, while another one was under way
                return
            raise SnapshotRefused(reason=f"entry {index} belongs to a transaction whose beginning was not archived")
        if part.number + 1 < part.total:
            with open(self._part_path(index), "wb") as file:
                file.write(part.content.frames)
            earlier.append(index)
            return
        del self._open_transactions[database]
        takes_effect = bool(part.total) and is_new
        for number in earlier:
            if takes_effect:
                with open(self._part_path(number), "rb") as file:
                    self._write_pages(part.content._replace(frames=file.read()))
            os.unlink(self._part_path(number))
        if takes_effect:
            self._write_pages(part.content)

    def _part_path(self, index: int) -> str:
        return os.path.join(self._scratch, f"{index}.part")

    def _write_pages(self, content: entries.FramesEntry) -> None:
        source = self._source(content.database_id)
        page_size = frames.encoded_page_size(content.frames)
        file = os.open(source.path, os.O_RDWR)  # a buffered file would take a third of the time of a small entry
        try:
            batch = frames.decode(content.frames, lambda number: os.pread(file, page_size, (number - 1) * page_size))
            for number, image in batch.pages:
                if not image:
                    raise SnapshotRefused(
                        reason=f"page {number} of database {source.name} differs from the page that the next "
                        "change expects"
                    )
                written = 0
                while written < page_size:
                    written += os.pwrite(file, image[written:], (number - 1) * page_size + written)
            if os.lseek(file, 0, os.SEEK_END) != batch.page_count * page_size:
                os.ftruncate(file, batch.page_count * page_size)
        finally:
            os.close(file)
