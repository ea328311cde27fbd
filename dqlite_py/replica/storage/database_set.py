"""The set of databases on one replica: creating, opening, replacing and deleting their files.

All database files live in one numbered directory, called a generation. A received snapshot is
written into a new generation, and replacing the manifest file switches to it (invariant "atomic
snapshot"). Each database also has a base file, which records the log index up to which the database
file is complete.
"""

from __future__ import annotations

import asyncio
from array import array
from collections import deque
from collections.abc import Awaitable, Callable, Iterable
from contextlib import closing, suppress
from dataclasses import dataclass, replace
from functools import partial
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

from dqlite_py.errors import CorruptFile, DiskFailed, DiskFull, OutOfDescriptors, classify_disk_error
from dqlite_py.lib.seams import Clock, Disk, Worker, WorkerFactory
from dqlite_py.replica.contract import StateMachine
from dqlite_py.replica.core.catalog import PRIMARY_DATABASE, Catalog, DatabaseRecord
from dqlite_py.replica.core.entries import CreateDatabaseEntry
from dqlite_py.replica.core.free_space import require_statement_journal_space, require_temporary_space
from dqlite_py.replica.core.full_disk import retry_while_disk_full
from dqlite_py.replica.core.limits import ReplicaLimits
from dqlite_py.replica.journal import base_index
from dqlite_py.replica.journal.base_index import BaseIndex
from dqlite_py.replica.journal.checksum_file import ChecksumFile
from dqlite_py.replica.journal.datadir import DAMAGED_DIRECTORY, REPAIR_DIRECTORY, TEMPORARY_DIRECTORY, DataDir
from dqlite_py.replica.journal.discard_marker import DiscardMarker, MissingEntry
from dqlite_py.replica.journal.reserve import DiskReserve
from dqlite_py.replica.journal.undo_file import UndoFile
from dqlite_py.replica.sqlite.checkpoint import opener_retrying_on_disk_full
from dqlite_py.replica.sqlite.database import Database
from dqlite_py.replica.sqlite.extensions import NO_EXTENSIONS, Extensions
from dqlite_py.replica.sqlite.statement_errors import request_error
from dqlite_py.replica.sqlite.temporary_files import TemporaryFiles
from dqlite_py.replica.storage.handles import Phase
from dqlite_py.replica.storage.hosted_database import HostedDatabase, SharedDatabaseResources
from dqlite_py.replica.storage.open_databases import OpenDatabases
from dqlite_py.replica.storage.partial_transactions import PartialTransactionFile, partial_transaction_file_record
from dqlite_py.vfs.checksums import PageChecksums, StreamingChecksums, page_checksum
from dqlite_py.vfs.files import require_no_leftover_journals
from dqlite_py.vfs.overflow import WalOverflow

T = TypeVar("T")

_MAX_DAMAGED_FILES = 3  # kept for inspection in the directory of damaged files
_NEXT_SUFFIX = "-next"  # marks a file that is about to replace another
# There may be hundreds of databases.
_SMALL_CACHES = {"writer_cache_kib": 2048, "reader_cache_kib": 512}
_MIN_OVERFLOW_SPACE_BYTES = 4 << 20  # free space needed to write overflow files again


@dataclass(frozen=True, slots=True)
class DatabaseSeams:
    """The disks, threads and callbacks that a ``DatabaseSet`` needs to open databases."""

    disk: Disk  # holds base files and copies of database files
    file_disk: Disk  # holds SQLite's files; differs from ``disk`` only in simulations
    workers: WorkerFactory
    clock: Clock
    machine_for: Callable[[DatabaseRecord], StateMachine]
    warn: Callable[[str, dict[str, Any]], None]
    open_main_file: Callable[..., Any] | None = None
    extensions: Extensions = NO_EXTENSIONS  # for user databases


class DatabaseSet:
    """All databases that one replica hosts, and the operations on their files. Event loop only."""

    def __init__(
        self, seams: DatabaseSeams, paths: DataDir, files: Worker, limits: ReplicaLimits, reserve: DiskReserve
    ) -> None:
        """Create an empty set.

        ``files`` is the worker thread on which small durable file operations run.
        """
        self._overflow_disk = seams.disk  # temporary files must not use the reserve
        self._seams = replace(
            seams,
            disk=reserve.disk,
            file_disk=reserve.disk if seams.file_disk is seams.disk else seams.file_disk,
            open_main_file=opener_retrying_on_disk_full(seams.open_main_file, reserve.release_ballast),
        )
        # Bases that are not yet written for lack of space. Used by the checkpoint threads.
        self._pending_bases: WeakKeyDictionary[HostedDatabase, BaseIndex] = WeakKeyDictionary()
        self._paths = paths
        self._files = files
        self._limits = limits
        self.generation = 0
        # Set while this member has no databases, because a snapshot needed their space.
        self.discarded_for: MissingEntry | None = None
        self.operations_waiting_for_space = 0  # the applier may be blocked by one of them
        # See ``FileRepairer.try_repair``.
        self.try_repair: Callable[[CorruptFile], bool] = lambda _: False
        self.fail: Callable[[DiskFailed], None] = lambda _: None  # set before any SQL runs; stops the replica
        self.primary: HostedDatabase | None = None  # set once it is open for SQL
        self.primary_open = asyncio.Event()
        self.wal_capacity = asyncio.Event()  # set while the virtual WALs are below the hard limit
        self.wal_capacity.set()
        # Stays set beyond the hard limit until etcd's writes have used up their headroom.
        self.primary_wal_capacity = asyncio.Event()
        self.primary_wal_capacity.set()
        self.hosted: list[HostedDatabase] = []
        self._nonempty_wals: dict[int, HostedDatabase] = {}  # by creation index
        self.open_databases = OpenDatabases(limits, lambda: len(self.hosted))
        self._context = SharedDatabaseResources(
            seams.workers,
            limits,
            self._nonempty_wals,
            lambda error: self.try_repair(error),
            lambda error: self.fail(error),
            self.open_databases,
        )
        self._dropped: list[HostedDatabase] = []  # dropped or replaced, but not closed yet
        self._truncated: list[tuple[int, DatabaseRecord]] = []  # each with the index of its drop

    def find_by_name(self, name: str) -> HostedDatabase | None:
        """Return the database called ``name``, or None."""
        for hosted in self.hosted:
            if hosted.record.name == name:
                return hosted
        return None

    def find_by_creation_index(self, index: int) -> HostedDatabase | None:
        """Return the database that the entry at ``index`` created, or None if it was dropped."""
        for hosted in self.hosted:  # the primary database comes first and usually matches
            if hosted.record.creation_index == index:
                return hosted
        return None

    def find_by_path(self, path: str) -> HostedDatabase | None:
        """Return the database whose file is, or should be, at ``path``; None if there is none."""
        for hosted in self.databases_with_open_files:
            if path in (hosted.db.path, self.file_path(self.generation, hosted.record)):
                return hosted
        return None

    def generation_directory(self, generation: int) -> str:
        """Return the directory of the database files of a ``generation``.

        Each installed snapshot starts a new one.
        """
        return self._paths.generation_path(generation)

    @property
    def quarantine_directory(self) -> str:
        """The directory in which damaged files are kept after they have been replaced."""
        return f"{self._paths.path}/{DAMAGED_DIRECTORY}"

    @property
    def discard_marker(self) -> DiscardMarker:
        """The file that records whether the current generation is discarded."""
        return DiscardMarker(self._seams.disk, self._paths, self.generation, PRIMARY_DATABASE)

    def file_path(self, generation: int, record: DatabaseRecord) -> str:
        """Return the path of a database's file."""
        return self._paths.database_path(generation, record.file_name)

    def base_index_file_path(self, generation: int, record: DatabaseRecord) -> str:
        """Return the path of a database's base file, which records the log index that the database file reflects."""
        return self._paths.base_index_path(generation, record.file_name)

    def checksum_file(self, generation: int, record: DatabaseRecord) -> ChecksumFile:
        """Return the file that stores the checksums of a database's pages."""
        path = self._paths.checksums_path(generation, record.file_name)
        return ChecksumFile(self._seams.disk, path)

    async def _run_when_space_allows(self, job: Callable[[], T]) -> T:
        return await self.retry_while_disk_full(partial(self._files.run, job))

    async def retry_while_disk_full(self, operation: Callable[[], Awaitable[T]]) -> T:
        """Run ``operation`` until it lacks neither space nor a file descriptor, and return its result."""
        try:
            return await operation()
        except DiskFull as error:
            if isinstance(error, OutOfDescriptors):  # no report of free space shows this
                self._seams.warn("waiting for a file descriptor", {"error": str(error)})
        self.operations_waiting_for_space += 1
        try:
            return await retry_while_disk_full(operation)
        finally:
            self.operations_waiting_for_space -= 1

    async def wait_for_wal_spill_space(self) -> None:
        """Wait while the disk is full and the in-memory WALs hold twice their hard size limit.

        The pages of a large transaction normally spill to a file. On a full disk they stay in
        memory, so this wait limits memory use.
        """

        def require_space() -> None:
            if self._overflow_disk.free_bytes(self._paths.path) < _MIN_OVERFLOW_SPACE_BYTES:
                raise DiskFull(path=self._paths.path, detail="no space for a large transaction")

        if self.wal_bytes >= 2 * self._limits.wal_hard_limit_bytes:
            await self._run_when_space_allows(require_space)

    def _undo_file(self, record: DatabaseRecord) -> UndoFile:
        path = self._paths.undo_path(self.generation, record.file_name)
        return UndoFile(self._seams.disk, path, record.page_size)

    def _remove_checksums(self, record: DatabaseRecord) -> None:
        """Durably delete the checksums of a database file that has been replaced."""
        self.checksum_file(self.generation, record).remove()
        self._seams.disk.sync_dir(self.generation_directory(self.generation))

    async def open_existing(self, record: DatabaseRecord, *, has_other_servers: bool = False) -> HostedDatabase:
        """Open an existing database file so that the log can be replayed into it, and add the database to the set.

        Raises CorruptFile if the file is missing or is not a database, or if the base file that
        records its log index is missing. With ``has_other_servers``, a missing or invalid database
        file is not an error: an empty placeholder is opened instead, and no SQL runs until another
        server has supplied a copy.
        """
        path = self.file_path(self.generation, record)
        base_path = self.base_index_file_path(self.generation, record)
        disk = self._seams.file_disk

        def job() -> tuple[BaseIndex | None, bool]:
            if disk.exists(path + _NEXT_SUFFIX):  # a crash interrupted the replacement of the file
                if disk.exists(path):
                    # A later start could mistake this leftover for a lost file.
                    disk.unlink(path + _NEXT_SUFFIX)
                else:
                    own = base_index.load(self._seams.disk, base_path + _NEXT_SUFFIX)
                    self._undo_file(record).remove()
                    if own is not None:  # pragma: no branch - crash timing
                        self._remove_checksums(record)
                        base_index.store(self._seams.disk, base_path, own)
                    disk.rename(path + _NEXT_SUFFIX, path)
            return base_index.load(self._seams.disk, base_path), disk.exists(path)

        base, exists = await self._run_when_space_allows(job)
        if base is None or not (exists or has_other_servers):
            raise CorruptFile(path=path, detail="database file or base index is missing")
        try:
            if not exists:
                raise CorruptFile(path=path, detail="database file is missing")
            hosted = await self._host(record, base)
        except CorruptFile as error:
            if error.path != path or not has_other_servers:  # pragma: no cover - rare corruption
                raise
            placeholder = f"{self._paths.path}/{REPAIR_DIRECTORY}/{record.file_name}-nothing"
            image = Database.create_empty_image(record.page_size)
            await self._run_when_space_allows(lambda: write_file_durably(disk, placeholder, image))
            hosted = await self._host(record, base, placeholder)
            hosted.damage.unusable_file_error = error
        self.hosted.append(hosted)
        return hosted

    async def load_partial_transaction(self, hosted: HostedDatabase, start: int) -> None:
        """Load the first entries (parts) of a large transaction that was incomplete in the snapshot at ``start``.

        Such parts arrive in a separate file of the snapshot, because they precede the local log.
        Usually there are none.
        """
        record = partial_transaction_file_record(hosted.record)
        path = self.file_path(self.generation, record)
        base_path = self.base_index_file_path(self.generation, record)

        def job() -> PartialTransactionFile | None:
            base = base_index.load(self._seams.disk, base_path)
            if base is not None and base.index == start:
                checksums = self.checksum_file(self.generation, record).load(base)
                return PartialTransactionFile(self._seams.file_disk, path, record.page_size, checksums)
            self._remove_files([record])  # the log has been trimmed since that snapshot
            return None

        hosted.snapshot_parts = await self._run_when_space_allows(job)
        if hosted.snapshot_parts is not None:
            hosted.partial_indexes = hosted.snapshot_parts.log_indexes

    async def create(self, index: int, entry: CreateDatabaseEntry) -> HostedDatabase:
        """Create the database that the log entry at ``index`` describes, or reopen it during replay.

        The database file and its directory are synced first. Only then is the base file written,
        which records the file's log index and marks it as valid.

        A damaged file is tolerated during replay. A later entry may drop the database, and whether
        another server can supply a copy is known only at the end of the log.
        """
        record = DatabaseRecord(entry.name, index, entry.page_size, entry.quota_bytes)
        path = self.file_path(self.generation, record)
        base_path = self.base_index_file_path(self.generation, record)
        directory = self.generation_directory(self.generation)
        has_begun = False  # after a failed attempt, an existing base file may not be durable

        def job() -> None:
            nonlocal has_begun
            base = base_index.load(self._seams.disk, base_path)
            if base is not None and base.index >= index and not has_begun:
                return
            if base is not None:  # a crash must not leave a base next to an incomplete file
                self._seams.disk.unlink(base_path)
            if has_begun:
                self._seams.disk.sync_dir(directory)
            has_begun = True
            self._seams.disk.mkdir(directory)
            write_file_durably(self._seams.file_disk, path, entry.first_page)
            base = BaseIndex(index=index, last_write_index=index)
            image = StreamingChecksums(record.page_size)
            image.update(entry.first_page)
            self.checksum_file(self.generation, record).store(base, image.checksums, ())
            base_index.store(self._seams.disk, base_path, base)

        await self._run_when_space_allows(job)
        return await self.open_existing(record, has_other_servers=True)

    async def _host(self, record: DatabaseRecord, base: BaseIndex, path: str = "") -> HostedDatabase:
        own_path = self.file_path(self.generation, record)
        seams = self._seams
        machine = seams.machine_for(record)
        checksum_file = self.checksum_file(self.generation, record)
        undo = self._undo_file(record)

        def job() -> PageChecksums:
            nonlocal base
            stored = checksum_file.load(base)
            checksums = PageChecksums(record.page_size, None if stored is None else stored[:])
            base = replace(base, entry_metadata=checksum_file.entry_metadata)
            if not path:
                require_no_leftover_journals(own_path)  # another program's commits must stay recoverable
                restore_undo_pages(seams.file_disk, own_path, record.page_size, undo.saved_pages(base.index), checksums)
                if checksum_file.is_durable and checksums.checksums == stored:
                    checksums.unsaved_pages.clear()  # a full disk must not lose the checksums
                self._store_checksums(record, base, checksums, checksum_file)
                if checksum_file.is_durable:
                    undo.invalidate()
            return checksums

        checksums = await self._run_when_space_allows(job)
        if checksum_file.repair_action:
            fields = {"file": own_path, "database": record.name, "detail": checksum_file.repair_action}
            seams.warn("checksums of a database file damaged", fields)

        async def open_file() -> Database:
            return self._open_file(record, path or own_path, checksums, is_primary=machine.has_derived_state)

        database = await self.retry_while_disk_full(open_file)
        return HostedDatabase(self._context, record, database, checksum_file, undo, machine, base)

    def _open_file(self, record: DatabaseRecord, path: str, checksums: PageChecksums, *, is_primary: bool) -> Database:
        seams = self._seams
        return Database(
            path,
            page_size=record.page_size,
            clock=seams.clock,
            open_main_file=seams.open_main_file,
            overflow=WalOverflow(self._overflow_disk, f"{path}-overflow"),
            temporary=self._temporary_files(record),
            checksums=checksums,
            extensions=NO_EXTENSIONS if record.name == PRIMARY_DATABASE else seams.extensions,
            refuse=None if is_primary else request_error,
            large_commit_bytes=self._limits.multi_part_threshold_bytes,
            **({} if is_primary else _SMALL_CACHES),
        )

    def _temporary_files(self, record: DatabaseRecord) -> TemporaryFiles:
        """Return the object that creates SQLite's temporary files for a database, with their free-space checks.

        The statement journals of etcd's database are exempt from the check, because deleting keys
        must not fail.
        """
        disk, directory = self._overflow_disk, f"{self._paths.path}/{TEMPORARY_DIRECTORY}"
        journals = (
            None if record.name == PRIMARY_DATABASE else partial(require_statement_journal_space, disk, directory)
        )
        return TemporaryFiles(disk, directory, partial(require_temporary_space, disk, directory), journals)

    def _store_checksums(
        self, record: DatabaseRecord, base: BaseIndex, checksums: PageChecksums, checksum_file: ChecksumFile
    ) -> None:
        """Durably store the checksums of pages that crash recovery has restored.

        After an interrupted checkpoint, start-up restores the old pages from the undo file, in
        which the checkpoint had saved them. The next checkpoint overwrites the undo file. So the
        checksums of those pages must be stored now, or they would no longer match the database
        file. If storing them fails, the checksum file is deleted.
        """
        if checksums.unsaved_pages:
            try:
                checksum_file.store(base, checksums.checksums, checksums.unsaved_pages)
                checksums.unsaved_pages.clear()
            except DiskFailed:  # a full disk must not prevent the server from starting
                self._remove_checksums(record)

    async def replace_damaged_file(
        self, hosted: HostedDatabase, received: str, base: BaseIndex, checksums: array[int], timestamp: str
    ) -> HostedDatabase:
        """Replace a damaged database file by the file at ``received``, and open it for log replay.

        ``base`` has the log index that the new file reflects. The steps are:

        - Store the new file's log index on disk, without overwriting that of the old file.
        - Move the damaged file away.
        - Move the new checksums, log index and file into place.

        After a crash, whichever file remains has its matching log index, and the log has all later
        writes. The damaged file is kept under a name that starts with ``timestamp``. Only the most
        recent damaged files are kept.
        """
        record = hosted.record
        # If the file lacks the last write, the replay provides newer metadata.
        if base.last_write_index == hosted.last_write_index:
            base = replace(base, entry_metadata=hosted.last_metadata)
        steps = self._replacement_steps(record, received, base, checksums, timestamp)
        await self._run_when_space_allows(partial(_resume, steps))
        fresh = await self._host(record, base)
        fresh.snapshot_parts = hosted.snapshot_parts
        # Parts from a snapshot matter only if their transaction was still incomplete.
        begun = [] if fresh.snapshot_parts is None else fresh.snapshot_parts.log_indexes
        fresh.partial_indexes = begun if begun and begun[0] >= hosted.damage.retain_log_from else None
        self.hosted[self.hosted.index(hosted)] = fresh
        return fresh

    def _replacement_steps(
        self, record: DatabaseRecord, received: str, base: BaseIndex, checksums: array[int], timestamp: str
    ) -> deque[Callable[[], None]]:
        """Return the disk operations that replace a damaged database file, as a queue of steps.

        A step that fails can be retried. ``replace_damaged_file`` runs the steps.
        """
        seams = self._seams
        path = self.file_path(self.generation, record)
        base_path = self.base_index_file_path(self.generation, record)
        damaged_directory, directory = (self.quarantine_directory, self.generation_directory(self.generation))
        checksum_file = self.checksum_file(self.generation, record)
        disk = seams.file_disk

        def make_way() -> None:
            base_index.store(seams.disk, base_path + _NEXT_SUFFIX, base)
            disk.mkdir(damaged_directory)
            for name in disk.listdir(damaged_directory)[: 1 - _MAX_DAMAGED_FILES]:
                disk.unlink(f"{damaged_directory}/{name}")
            disk.rename(received, path + _NEXT_SUFFIX)

        def swap() -> None:
            disk.sync_dir(directory)
            if disk.exists(path):
                disk.rename(path, f"{damaged_directory}/{timestamp}-{record.file_name}.sqlite")
            disk.sync_dir(damaged_directory)
            disk.sync_dir(directory)
            self._undo_file(record).remove()  # it belongs to the damaged file
            checksum_file.store(base, checksums, ())
            base_index.store(seams.disk, base_path, base)
            disk.rename(path + _NEXT_SUFFIX, path)

        def tidy() -> None:
            disk.sync_dir(directory)
            seams.disk.unlink(base_path + _NEXT_SUFFIX)

        return deque([make_way, swap, tidy])

    async def persist_base_index(self, hosted: HostedDatabase, base: BaseIndex) -> None:
        """Durably record that the database file reflects the log up to the index in ``base``.

        The next checkpoint must know which index is on disk, because a crash during that checkpoint
        rolls the file back to that index. The write is therefore queued on the checkpoint thread.
        It then precedes the next checkpoint even if the caller is cancelled. Raises DiskFull. See
        invariant "durable base".
        """

        def job() -> None:
            self._pending_bases[hosted] = base
            self.write_pending_base_index(hosted)

        await hosted.run_on_checkpoint_thread(job)
        hosted.advance_base_index(base)

    def write_pending_base_index(self, hosted: HostedDatabase) -> None:
        """(on the checkpoint thread) Write to disk the log index that a database file reflects.

        That index is called the base. ``persist_base_index`` sets the value to write, and this method does
        nothing if no value is pending. After a failed write, either the old or the new base may be
        on disk. No checkpoint may write pages until a retry succeeds. The reason is that a
        checkpoint saves old pages for crash recovery, and these are valid for only one base. Raises
        DiskFull.
        """
        base = self._pending_bases.get(hosted)
        if base is not None:
            base_index.store(self._seams.disk, self.base_index_file_path(self.generation, hosted.record), base)
            del self._pending_bases[hosted]
            hosted.durable_base_index = base.index
            hosted.undo_file.clear()

    # --- dropping a database ----------------------------------------------------------------------
    def mark_dropped(self, hosted: HostedDatabase) -> None:
        """Hide a dropped database from lookups. A snapshot may still copy its file."""
        self.hosted.remove(hosted)
        self._dropped.append(hosted)

    @property
    def databases_with_open_files(self) -> list[HostedDatabase]:
        """All databases whose files are open, including dropped ones that are not closed yet."""
        return [*self.hosted, *self._dropped]

    def databases_in_catalog(self, catalog: Catalog) -> list[HostedDatabase]:
        """Return the open databases that ``catalog``, a list of members and databases, names.

        The result includes databases that were dropped after the list was made. The caller must
        have held the checkpointer's lock since then, because the lock keeps dropped databases open.
        """
        wanted = {record.creation_index for record in catalog.databases}
        return [hosted for hosted in self.databases_with_open_files if hosted.record.creation_index in wanted]

    async def seal_dropped(self, hosted: HostedDatabase, index: int) -> None:
        """Mark the file of the database dropped at ``index`` as complete, so that a replay writes nothing into it.

        The caller holds the checkpointer's lock, and the commit index on disk is at least
        ``index``. Raises DiskFull, after which the call may be retried.
        """
        if hosted in self._dropped:  # otherwise a snapshot has replaced all databases meanwhile
            await self.persist_base_index(hosted, BaseIndex(index, hosted.last_write_index))
            await hosted.detach_copies()

    async def close_dropped(self, hosted: HostedDatabase, index: int) -> None:
        """Close a database after ``seal_dropped``, and free its disk space.

        Its files remain, nearly empty, because a restart may still replay entries from before the drop.
        """
        await hosted.close()
        if hosted in self._dropped:
            self._dropped.remove(hosted)
            self._nonempty_wals.pop(hosted.record.creation_index, None)
            self._truncated.append((index, record := hosted.record))
            path = self.file_path(self.generation, record)
            await self._run_when_space_allows(partial(truncate_file, self._seams.file_disk, path, record.page_size))

    async def remove_obsolete_files(self, start: int) -> None:
        """Delete the files that are obsolete now that the log is trimmed up to the index ``start``.

        There are two kinds:

        - The files of databases that were dropped at or before ``start``.
        - The files in which a snapshot delivered the first log entries of an incomplete
          transaction. The log is never trimmed while such entries are still needed.
        """
        gone = [record for index, record in self._truncated if index <= start]
        for hosted in self.hosted:
            if hosted.snapshot_parts is not None:
                hosted.snapshot_parts = None
                gone.append(partial_transaction_file_record(hosted.record))
        if gone:
            self._truncated = [one for one in self._truncated if one[0] > start]
            await self._run_when_space_allows(lambda: self._remove_files(gone))

    def _remove_files(self, gone: list[DatabaseRecord]) -> None:
        """Delete all files of these databases. A power failure may leave any subset of them."""
        for record in gone:
            self.checksum_file(self.generation, record).remove()
            for disk, path in (
                (self._seams.disk, self.base_index_file_path(self.generation, record)),
                (self._seams.disk, self._paths.undo_path(self.generation, record.file_name)),
                (self._seams.file_disk, self.file_path(self.generation, record)),
            ):
                if disk.exists(path):
                    disk.unlink(path)

    async def close(self) -> None:
        """Close every database without writing anything. Their write pipelines must be stopped."""
        for one in self.databases_with_open_files:
            await one.wait_for_rollback()
        hosted, self.primary = self.databases_with_open_files, None
        self.hosted, self._dropped = [], hosted[:]  # if this call is cancelled, the shutdown still finds them
        self._nonempty_wals.clear()
        for one in hosted:
            one.handles.phase = Phase.CLOSED  # before the first wait, because these files can no longer be repaired
        for one in hosted:
            await one.close()
        self._dropped, self._truncated = [], []

    async def remove_generation(self, generation: int) -> None:
        """Delete an old directory of database files (a generation), after a snapshot has replaced it."""
        directory = self.generation_directory(generation)

        def job() -> None:
            self._seams.disk.rmtree(directory)
            if self._seams.file_disk is not self._seams.disk:  # pragma: no cover - simulation only
                self._seams.file_disk.rmtree(directory)

        await self._run_when_space_allows(job)

    @property
    def wal_bytes(self) -> int:
        """The bytes of memory that the in-memory WALs of all databases use together."""
        total = 0
        for number, hosted in list(self._nonempty_wals.items()):
            held = hosted.db.wal_bytes
            total += held
            if not held:
                del self._nonempty_wals[number]
        return total


def _resume(steps: deque[Callable[[], None]]) -> None:
    """Run ``steps`` in order, removing each one from the queue once it has succeeded.

    After an error, calling this again resumes at the failed step.
    """
    while steps:
        steps[0]()
        steps.popleft()


def require_base_index_committed(datadir: DataDir, name: str, base: int, commit: int) -> None:
    """Raise CorruptFile if a database file reflects a log index (``base``) beyond the stored commit index."""
    if commit < base:
        raise CorruptFile(
            path=datadir.raft_path,
            detail=f"the Raft log is committed up to entry {commit}, but database {name} already contains entry "
            f"{base}; part of the log is missing",
        )


def total_size_bytes(disk: Disk, paths: list[str]) -> int:
    """Return the total size of those files that exist. This releases any locks that SQLite has on them."""
    total_bytes = 0
    for path in paths:
        with suppress(FileNotFoundError), closing(disk.open(path)) as file:
            total_bytes += file.size()
    return total_bytes


def truncate_file(disk: Disk, path: str, length: int) -> None:
    """Truncate a file, without syncing it. A missing file is ignored."""
    if not disk.exists(path):
        return
    with closing(disk.open(path)) as file:
        file.truncate(length)


def restore_undo_pages(
    disk: Disk, path: str, page_size: int, pages: Iterable[tuple[int, bytes]], checksums: PageChecksums
) -> None:
    """Undo an interrupted checkpoint by writing the saved old ``pages`` back into a database file.

    The database must be closed. The pages are synced to disk, and their checksums are updated.
    Raises DiskFailed.
    """
    file = None
    try:
        for number, image in pages:
            file = file or disk.open(path)
            file.pwrite(image, (number - 1) * page_size)
            checksums.set_checksum(number, page_checksum(number, image))
        if file is not None:
            file.fdatasync()
    except OSError as error:
        raise classify_disk_error(path, error) from error
    finally:
        if file is not None:
            file.close()


def write_file_durably(disk: Disk, path: str, data: bytes) -> None:
    """Write ``data`` to a new file at ``path``, replacing any old one, and sync it to disk."""
    directory = path.rpartition("/")[0]
    disk.mkdir(directory)
    if disk.exists(path):
        disk.unlink(path)
    with closing(disk.open(path, create=True)) as file:
        file.pwrite(data, 0)
        file.fdatasync()
    disk.sync_dir(directory)
