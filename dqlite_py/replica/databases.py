"""The set of databases on one replica: creating, opening, replacing and deleting their files.

Database files live in the directory of the current generation. A received snapshot creates a new
generation, and replacing the manifest switches to it (invariant "atomic snapshot"). Each database
also has a base file, which records the log index up to which the database file is complete.
"""

from __future__ import annotations

import asyncio
from array import array
from collections import deque
from collections.abc import Callable, Iterable
from contextlib import closing, suppress
from dataclasses import replace
from functools import partial
from typing import Any, TypeVar
from weakref import WeakKeyDictionary

from dqlite_py.errors import CorruptFile, DiskFailed, DiskFull, disk_failure
from dqlite_py.journal import base_index
from dqlite_py.journal.base_index import BaseIndex
from dqlite_py.journal.datadir import (
    DAMAGED_DIRECTORY,
    REPAIR_DIRECTORY,
    TEMPORARY_DIRECTORY,
    DataDir,
)
from dqlite_py.journal.reserve import Reserve
from dqlite_py.journal.sums_file import SumsFile
from dqlite_py.journal.undo_file import UndoFile
from dqlite_py.records import dataclass
from dqlite_py.replica.catalog import PRIMARY, Catalog, DatabaseRecord
from dqlite_py.replica.contract import Machine
from dqlite_py.replica.entries import CreateEntry
from dqlite_py.replica.full_disk import when_space_allows
from dqlite_py.replica.hosted import HostedDatabase
from dqlite_py.replica.limits import ReplicaLimits
from dqlite_py.replica.space import require_journal_room, require_room
from dqlite_py.replica.unfinished import ReceivedParts, parts_record
from dqlite_py.seams import Clock, Disk, Worker, Workers
from dqlite_py.sqlite.checkpoint import opener_with_reserve
from dqlite_py.sqlite.database import Database
from dqlite_py.sqlite.temporary_files import TemporaryFiles
from dqlite_py.vfs.overflow import Overflow
from dqlite_py.vfs.sums import ImageSums, PageSums, page_sum

T = TypeVar("T")

# In the data directory; what a crash leaves there goes at the next start.
_KEPT_MAX = 3  # kept for inspection in the directory of damaged files
_NEXT = "-next"  # marks a file that is about to replace another
# There may be hundreds of databases.
_SMALL_CACHES = {"writer_cache_kib": 2048, "reader_cache_kib": 512}
_PART_ROOM_BYTES = 4 << 20  # free space needed to write overflow files again


@dataclass(frozen=True, slots=True)
class DatabaseSeams:
    """The disks, threads and callbacks that a ``DatabaseSet`` needs to open databases."""

    disk: Disk  # holds base files and copies of database files
    file_disk: Disk  # holds SQLite's files; differs from ``disk`` only in simulations
    workers: Workers
    clock: Clock
    machine_for: Callable[[DatabaseRecord], Machine]
    warn: Callable[[str, dict[str, Any]], None]
    open_main_file: Callable[..., Any] | None = None


class DatabaseSet:
    """All databases that one replica hosts, and the operations on their files. Event loop only."""

    def __init__(
        self,
        seams: DatabaseSeams,
        paths: DataDir,
        files: Worker,
        limits: ReplicaLimits,
        reserve: Reserve,
    ) -> None:
        """``files`` is the worker thread for small durable file operations."""
        self._overflow_disk = seams.disk  # temporary files must not use the reserve
        self._seams = replace(
            seams,
            disk=reserve.disk,
            file_disk=reserve.disk if seams.file_disk is seams.disk else seams.file_disk,
            open_main_file=opener_with_reserve(seams.open_main_file, reserve.release),
        )
        # Bases that are not yet written for lack of space. Used by the checkpoint threads.
        self._unconfirmed: WeakKeyDictionary[HostedDatabase, BaseIndex] = WeakKeyDictionary()
        self._paths = paths
        self._files = files
        self._limits = limits
        self.generation = 0
        self.waiting_for_space = 0  # the applier may be blocked by one of them
        # See ``FileRepairer.try_repair``.
        self.heals: Callable[[CorruptFile], bool] = lambda _: False
        self.primary: HostedDatabase | None = None  # set once it is open for SQL
        self.primary_open = asyncio.Event()
        self.room = asyncio.Event()  # set while the virtual WALs are below the hard limit
        self.room.set()
        # Stays set beyond the hard limit until etcd's writes have used up their headroom.
        self.primary_room = asyncio.Event()
        self.primary_room.set()
        self.hosted: list[HostedDatabase] = []
        self._filled: dict[int, HostedDatabase] = {}  # by creation index
        self._leaving: list[HostedDatabase] = []  # dropped, but not closed yet
        self._emptied: list[tuple[int, DatabaseRecord]] = []  # each with the index of its drop

    def named(self, name: str) -> HostedDatabase | None:
        """Return the database called ``name``, or None."""
        for hosted in self.hosted:
            if hosted.record.name == name:
                return hosted
        return None

    def created_at(self, index: int) -> HostedDatabase | None:
        """Return the database that the entry at ``index`` created, or None if it was dropped."""
        for hosted in self.hosted:  # the primary database comes first and usually matches
            if hosted.record.creation_index == index:
                return hosted
        return None

    def with_file(self, path: str) -> HostedDatabase | None:
        """Return the database whose file is, or should be, at ``path``; None if there is none."""
        for hosted in self.present:
            if path in (hosted.db.path, self.file_path(self.generation, hosted.record)):
                return hosted
        return None

    def directory(self, generation: int) -> str:
        """Return the directory of one generation's database files."""
        return self._paths.generation_path(generation)

    @property
    def damaged_directory(self) -> str:
        """The directory in which damaged files are kept after they have been replaced."""
        return f"{self._paths.path}/{DAMAGED_DIRECTORY}"

    def file_path(self, generation: int, record: DatabaseRecord) -> str:
        """Return the path of a database's file."""
        return self._paths.database_path(generation, record.file_name)

    def base_path(self, generation: int, record: DatabaseRecord) -> str:
        """Return the path of a database's base file."""
        return self._paths.base_path(generation, record.file_name)

    def sums_file(self, generation: int, record: DatabaseRecord) -> SumsFile:
        """Return the file that stores the checksums of a database's pages."""
        path = self._paths.sums_path(generation, record.file_name)
        return SumsFile(self._seams.disk, path)

    async def _when_space_allows(self, job: Callable[[], T]) -> T:
        with suppress(DiskFull):
            return await self._files.run(job)
        self.waiting_for_space += 1
        try:
            return await when_space_allows(partial(self._files.run, job))
        finally:
            self.waiting_for_space -= 1

    async def room_for_parts(self) -> None:
        """Wait while the disk is full and the virtual WALs hold twice their hard limit.

        Pages that do not fit in an overflow file stay in memory, so this wait limits memory use.
        """

        def require_space() -> None:
            if self._overflow_disk.free_bytes(self._paths.path) < _PART_ROOM_BYTES:
                raise DiskFull(path=self._paths.path, detail="no space for a large transaction")

        if self.wal_bytes >= 2 * self._limits.checkpoint_hard_bytes:
            await self._when_space_allows(require_space)

    def _undo_file(self, record: DatabaseRecord) -> UndoFile:
        path = self._paths.undo_path(self.generation, record.file_name)
        return UndoFile(self._seams.disk, path, record.page_size)

    def _forget_sums(self, record: DatabaseRecord) -> None:
        """Durably delete the checksums of a database file that has been replaced."""
        self.sums_file(self.generation, record).remove()
        self._seams.disk.sync_dir(self.directory(self.generation))

    async def open_existing(
        self, record: DatabaseRecord, *, has_company: bool = False
    ) -> HostedDatabase:
        """Open an existing database file for replay, and add the database to the set.

        Raises CorruptFile if the file or its base file is missing, or if the file is not a
        database. If the cluster ``has_other_servers``, a missing or invalid database file is not an
        error: the database is hosted on a placeholder, and runs no SQL until the file is repaired.
        """
        path = self.file_path(self.generation, record)
        base_path = self.base_path(self.generation, record)
        disk = self._seams.file_disk

        def job() -> tuple[BaseIndex | None, bool]:
            if disk.exists(path + _NEXT):  # a crash interrupted the replacement of the file
                if disk.exists(path):
                    disk.unlink(path + _NEXT)  # or a later start could mistake it for a lost file
                else:
                    own = base_index.load(self._seams.disk, base_path + _NEXT)
                    self._undo_file(record).remove()
                    if own is not None:  # pragma: no branch - crash timing
                        self._forget_sums(record)
                        base_index.store(self._seams.disk, base_path, own)
                    disk.rename(path + _NEXT, path)
            return base_index.load(self._seams.disk, base_path), disk.exists(path)

        base, is_there = await self._when_space_allows(job)
        if base is None or not (is_there or has_company):
            raise CorruptFile(path=path, detail="database file or base index is missing")
        try:
            if not is_there:
                raise CorruptFile(path=path, detail="database file is missing")
            hosted = await self._host(record, base)
        except CorruptFile as error:
            if error.path != path or not has_company:  # pragma: no cover - rare corruption
                raise
            nothing = f"{self._paths.path}/{REPAIR_DIRECTORY}/{record.file_name}-nothing"
            image = Database.create_genesis(record.page_size)
            await self._when_space_allows(lambda: write_file(disk, nothing, image))
            hosted = await self._host(record, base, nothing)
            hosted.damage.lost = error
        self.hosted.append(hosted)
        return hosted

    async def take_received(self, hosted: HostedDatabase, start: int) -> None:
        """Load the transaction parts, if any, that came with the snapshot at index ``start``."""
        record = parts_record(hosted.record)
        path = self.file_path(self.generation, record)
        base_path = self.base_path(self.generation, record)

        def job() -> ReceivedParts | None:
            base = base_index.load(self._seams.disk, base_path)
            if base is not None and base.index == start:
                sums = self.sums_file(self.generation, record).load(base)
                return ReceivedParts(self._seams.file_disk, path, record.page_size, sums)
            self._remove_files([record])  # the log has been trimmed since that snapshot
            return None

        hosted.received = await self._when_space_allows(job)
        if hosted.received is not None:
            hosted.unfinished = hosted.received.indexes

    async def create(self, index: int, entry: CreateEntry) -> HostedDatabase:
        """Create the database that the entry at ``index`` describes, or reopen it during replay.

        The file and its directory are synced before the base file that makes it valid is written. A
        damaged file is tolerated during replay: a later entry may drop the database, and the member
        list that says whether a repair is possible is known only at the end of the log.
        """
        record = DatabaseRecord(entry.name, index, entry.page_size, entry.quota_bytes)
        path = self.file_path(self.generation, record)
        base_path = self.base_path(self.generation, record)
        directory = self.directory(self.generation)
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
            write_file(self._seams.file_disk, path, entry.genesis)
            base = BaseIndex(index=index, last_frames=index)
            image = ImageSums(record.page_size)
            image.add(entry.genesis)
            self.sums_file(self.generation, record).store(base, image.sums, ())
            base_index.store(self._seams.disk, base_path, base)

        await self._when_space_allows(job)
        return await self.open_existing(record, has_company=True)

    async def _host(
        self, record: DatabaseRecord, base: BaseIndex, path: str = ""
    ) -> HostedDatabase:
        own_path = self.file_path(self.generation, record)
        seams = self._seams
        machine = seams.machine_for(record)
        sums_file = self.sums_file(self.generation, record)
        undo = self._undo_file(record)

        def job() -> PageSums:
            nonlocal base
            stored = sums_file.load(base)
            sums = PageSums(record.page_size, None if stored is None else stored[:])
            base = replace(base, note=sums_file.note)
            if not path:
                put_back(seams.file_disk, own_path, record.page_size, undo.images(base.index), sums)
                if sums_file.is_durable and sums.sums == stored:
                    sums.unsaved.clear()  # so that a start on a full disk keeps the checksums
                self._store_sums(record, base, sums, sums_file)
            return sums

        sums = await self._when_space_allows(job)
        if sums_file.damage:
            fields = {"file": own_path, "database": record.name, "detail": sums_file.damage}
            seams.warn("checksums of a database file damaged", fields)
        path = path or own_path
        database = Database(
            path,
            page_size=record.page_size,
            clock=seams.clock,
            open_main_file=seams.open_main_file,
            overflow=Overflow(self._overflow_disk, f"{path}-overflow"),
            temporary=self._temporary_files(record),
            sums=sums,
            large_bytes=self._limits.undivided_frames_bytes_max,
            **({} if machine.remembers else _SMALL_CACHES),
        )
        return HostedDatabase(
            record,
            database,
            sums_file,
            undo,
            machine,
            seams.workers,
            self._limits,
            base=base,
            filled=self._filled,
            heals=lambda error: self.heals(error),
        )

    def _temporary_files(self, record: DatabaseRecord) -> TemporaryFiles:
        """Return a database's temporary files.

        The primary database's journals have no free-space floor, because deleting keys must not
        fail.
        """
        disk, directory = self._overflow_disk, f"{self._paths.path}/{TEMPORARY_DIRECTORY}"
        journals = (
            None if record.name == PRIMARY else partial(require_journal_room, disk, directory)
        )
        return TemporaryFiles(disk, directory, partial(require_room, disk, directory), journals)

    def _store_sums(
        self, record: DatabaseRecord, base: BaseIndex, sums: PageSums, sums_file: SumsFile
    ) -> None:
        """Durably store the checksums of the pages that were restored from the undo file.

        Otherwise the stored checksums would describe newer pages once the undo file is rewritten.
        """
        if sums.unsaved:
            try:
                sums_file.store(base, sums.sums, sums.unsaved)
                sums.unsaved.clear()
            except DiskFailed:  # a full disk must not prevent the server from starting
                self._forget_sums(record)

    async def exchange(
        self,
        hosted: HostedDatabase,
        received: str,
        base: BaseIndex,
        sums: array[int],
        stamp: str,
    ) -> HostedDatabase:
        """Replace a damaged database file by the one at ``received``, and open that for replay.

        The new base is first written next to the old one. Then the damaged file is moved away, and
        the new checksums, base and file are moved into place. Whichever file a crash leaves
        therefore has its own base, and the log has the rest. The damaged file is kept under a name
        that starts with ``timestamp``, along with the most recent earlier ones.
        """
        record = hosted.record
        if base.last_frames == hosted.last_frames:  # otherwise the replay provides newer metadata
            base = replace(base, note=hosted.last_note)
        steps = self._exchange_steps(record, received, base, sums, stamp)
        await self._when_space_allows(partial(_resume, steps))
        fresh = await self._host(record, base)
        fresh.received = hosted.received
        # Parts from a snapshot matter only if their transaction was still incomplete.
        begun = [] if fresh.received is None else fresh.received.indexes
        fresh.unfinished = begun if begun and begun[0] >= hosted.damage.kept_from else None
        self.hosted[self.hosted.index(hosted)] = fresh
        return fresh

    def _exchange_steps(
        self, record: DatabaseRecord, received: str, base: BaseIndex, sums: array[int], stamp: str
    ) -> deque[Callable[[], None]]:
        """Return the disk operations of ``replace_damaged_file`` as steps that can be retried."""
        seams = self._seams
        path = self.file_path(self.generation, record)
        base_path = self.base_path(self.generation, record)
        folder, directory = self.damaged_directory, self.directory(self.generation)
        sums_file = self.sums_file(self.generation, record)
        disk = seams.file_disk

        def make_way() -> None:
            base_index.store(seams.disk, base_path + _NEXT, base)
            disk.mkdir(folder)
            for name in disk.listdir(folder)[: 1 - _KEPT_MAX]:
                disk.unlink(f"{folder}/{name}")
            disk.rename(received, path + _NEXT)

        def swap() -> None:
            disk.sync_dir(directory)
            if disk.exists(path):
                disk.rename(path, f"{folder}/{stamp}-{record.file_name}.sqlite")
            disk.sync_dir(folder)
            disk.sync_dir(directory)
            self._undo_file(record).remove()  # it belongs to the damaged file
            sums_file.store(base, sums, ())
            base_index.store(seams.disk, base_path, base)
            disk.rename(path + _NEXT, path)

        def tidy() -> None:
            disk.sync_dir(directory)
            seams.disk.unlink(base_path + _NEXT)

        return deque([make_way, swap, tidy])

    async def store_base(self, hosted: HostedDatabase, base: BaseIndex) -> None:
        """Durably record that the database file is complete up to ``base``. Raises DiskFull.

        This runs on the checkpoint thread, because the caller may be cancelled, and the next
        checkpoint must save undo pages for the base that is on disk by then. See invariant "durable
        base".
        """

        def job() -> None:
            self._unconfirmed[hosted] = base
            self.confirm_base(hosted)

        await hosted.checkpointer.run(job)
        hosted.saved(base)

    def confirm_base(self, hosted: HostedDatabase) -> None:
        """(checkpoint thread) Write the base given to ``store_base``, unless it is already written.

        After a failed write, either the old or the new base may be durable. No checkpoint may write
        pages until that is settled, because an undo file is valid for only one base. Raises
        DiskFull.
        """
        base = self._unconfirmed.get(hosted)
        if base is not None:
            base_index.store(self._seams.disk, self.base_path(self.generation, hosted.record), base)
            del self._unconfirmed[hosted]
            hosted.recorded = base.index
            hosted.undo.clear()

    # --- dropping a database ----------------------------------------------------------------------
    def leave(self, hosted: HostedDatabase) -> None:
        """Hide a dropped database from lookups. A snapshot may still copy its file."""
        self.hosted.remove(hosted)
        self._leaving.append(hosted)

    @property
    def present(self) -> list[HostedDatabase]:
        """All databases whose files are open, including dropped ones that are not closed yet."""
        return [*self.hosted, *self._leaving]

    def as_of(self, catalog: Catalog) -> list[HostedDatabase]:
        """Return the databases that ``catalog`` lists, including any that were dropped since.

        The caller must have held the checkpointer's lock since that catalog was current.
        """
        wanted = {record.creation_index for record in catalog.databases}
        return [hosted for hosted in self.present if hosted.record.creation_index in wanted]

    async def discard(self, hosted: HostedDatabase, index: int) -> None:
        """Close the database that was dropped at ``index``, and free its disk space.

        The files remain, nearly empty, because the log may still start before ``index``. Their base
        is set to ``index``, so a replay writes nothing into them. The caller holds the
        checkpointer's lock and has made a commit index that covers ``index`` durable. Raises
        DiskFull, after which the call may be retried.
        """
        if hosted not in self._leaving:  # pragma: no cover - concurrent drop
            return  # a snapshot has replaced all databases meanwhile
        await self.store_base(hosted, BaseIndex(index, hosted.last_frames))
        await hosted.close()
        self._leaving.remove(hosted)
        self._filled.pop(hosted.record.creation_index, None)
        record, disk = hosted.record, self._seams.file_disk
        path = self.file_path(self.generation, record)
        await self._when_space_allows(lambda: cut_file(disk, path, record.page_size))
        self._emptied.append((index, record))

    async def remove_emptied(self, start: int) -> None:
        """Delete the files that are obsolete now that the log is trimmed up to ``start``.

        These are the files of databases dropped up to ``start``, and the transaction parts that
        came with a snapshot. The log is never trimmed while such parts are still needed.
        """
        gone = [record for index, record in self._emptied if index <= start]
        for hosted in self.hosted:
            if hosted.received is not None:
                hosted.received = None
                gone.append(parts_record(hosted.record))
        if gone:
            self._emptied = [one for one in self._emptied if one[0] > start]
            await self._when_space_allows(lambda: self._remove_files(gone))

    def _remove_files(self, gone: list[DatabaseRecord]) -> None:
        """Delete all files of these databases. A power failure may leave any subset of them."""
        for record in gone:
            self.sums_file(self.generation, record).remove()
            for disk, path in (
                (self._seams.disk, self.base_path(self.generation, record)),
                (self._seams.disk, self._paths.undo_path(self.generation, record.file_name)),
                (self._seams.file_disk, self.file_path(self.generation, record)),
            ):
                if disk.exists(path):
                    disk.unlink(path)

    async def close(self) -> None:
        """Close every database without writing anything."""
        hosted, self.hosted = [*self.hosted, *self._leaving], []
        self._leaving, self._emptied = [], []
        self._filled.clear()
        for one in hosted:
            await one.close()

    async def remove_generation(self, generation: int) -> None:
        """Delete the files of a generation that has been superseded."""
        directory = self.directory(generation)

        def job() -> None:
            self._seams.disk.rmtree(directory)
            if self._seams.file_disk is not self._seams.disk:  # pragma: no cover - simulation only
                self._seams.file_disk.rmtree(directory)

        await self._when_space_allows(job)

    @property
    def wal_bytes(self) -> int:
        """The memory that all virtual WALs use together."""
        total = 0
        for number, hosted in list(self._filled.items()):
            held = hosted.db.wal_bytes
            total += held
            if not held:
                del self._filled[number]
        return total


def _resume(steps: deque[Callable[[], None]]) -> None:
    """Run and remove ``steps`` in order; after an error, another call repeats the failed one."""
    while steps:
        steps[0]()
        steps.popleft()


def check_base(datadir: DataDir, name: str, base: int, commit: int) -> None:
    """Raise CorruptFile if a database's base lies beyond the durable commit index."""
    if commit < base:
        raise CorruptFile(
            path=datadir.raft_path,
            detail=f"the durable commit index {commit} is below the base {base} of database "
            f"{name}: part of the log is missing",
        )


def cut_file(disk: Disk, path: str, length: int) -> None:
    """Truncate a file, without syncing it. A missing file is ignored."""
    if not disk.exists(path):
        return
    with closing(disk.open(path)) as file:
        file.truncate(length)


def put_back(
    disk: Disk, path: str, page_size: int, pages: Iterable[tuple[int, bytes]], sums: PageSums
) -> None:
    """Durably write undo pages into a closed database file, and update their checksums.

    Raises DiskFailed.
    """
    file = None
    try:
        for number, image in pages:
            file = file or disk.open(path)
            file.pwrite(image, (number - 1) * page_size)
            sums.note(number, page_sum(number, image))
        if file is not None:
            file.fdatasync()
    except OSError as error:
        raise disk_failure(path, error) from error
    finally:
        if file is not None:
            file.close()


def write_file(disk: Disk, path: str, data: bytes) -> None:
    """Write ``data`` to a new file at ``path``, replacing any old one, and sync it to disk."""
    directory = path.rpartition("/")[0]
    disk.mkdir(directory)
    if disk.exists(path):
        disk.unlink(path)
    with closing(disk.open(path, create=True)) as file:
        file.pwrite(data, 0)
        file.fdatasync()
    disk.sync_dir(directory)
