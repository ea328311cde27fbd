"""The databases of one replica: their files, how they are created, opened and replaced.

A database's file lives in the directory of the current generation; a received snapshot brings a
new generation and the manifest's replacement switches to it (rule 6). Beside each file
stands its base: the index up to which the file itself, without the log, holds everything.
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
_KEPT_MAX = 3  # files there
_NEXT = "-next"  # behind the name of a file that is about to replace another
_SMALL_CACHES = {"writer_cache_kib": 2048, "reader_cache_kib": 512}  # there may be hundreds
_PART_ROOM_BYTES = 4 << 20  # of free disk space, from which on overflow files take pages again


@dataclass(frozen=True, slots=True)
class DatabaseSeams:
    """What databases need of the world."""

    disk: Disk  # base files and copies of images
    file_disk: Disk  # where SQLite's own files live; differs from ``disk`` only in simulations
    workers: Workers
    clock: Clock
    machine_for: Callable[[DatabaseRecord], Machine]
    warn: Callable[[str, dict[str, Any]], None]
    open_main_file: Callable[..., Any] | None = None


class DatabaseSet:
    """All hosted databases of one replica, by creation index. Event loop only."""

    def __init__(
        self,
        seams: DatabaseSeams,
        paths: DataDir,
        files: Worker,
        limits: ReplicaLimits,
        reserve: Reserve,
    ) -> None:
        """``files`` is the worker on which small durable file operations run."""
        self._overflow_disk = seams.disk  # the reserve is not for temporary files
        self._seams = replace(
            seams,
            disk=reserve.disk,
            file_disk=reserve.disk if seams.file_disk is seams.disk else seams.file_disk,
            open_main_file=opener_with_reserve(seams.open_main_file, reserve.release),
        )
        # Bases whose recording lacked space; for the threads that checkpoint.
        self._unconfirmed: WeakKeyDictionary[HostedDatabase, BaseIndex] = WeakKeyDictionary()
        self._paths = paths
        self._files = files
        self._limits = limits
        self.generation = 0
        self.waiting_for_space = 0  # operations on files; the applier may be behind one
        self.heals: Callable[[CorruptFile], bool] = lambda _: False  # see ``Healer.found``
        self.primary: HostedDatabase | None = None  # once it is open for SQL
        self.primary_open = asyncio.Event()
        self.room = asyncio.Event()  # set while the virtual WALs are below the hard limit
        self.room.set()
        # Also set beyond that limit, while etcd's writes have not used up their headroom.
        self.primary_room = asyncio.Event()
        self.primary_room.set()
        self.hosted: list[HostedDatabase] = []
        self._filled: dict[int, HostedDatabase] = {}  # whose virtual WAL may hold something
        self._leaving: list[HostedDatabase] = []  # dropped, but not closed yet
        self._emptied: list[tuple[int, DatabaseRecord]] = []  # by the index of the drop

    def named(self, name: str) -> HostedDatabase | None:
        """Return the database called ``name``, or None."""
        for hosted in self.hosted:
            if hosted.record.name == name:
                return hosted
        return None

    def created_at(self, index: int) -> HostedDatabase | None:
        """Return the database that the entry at ``index`` created, None if it is no more."""
        for hosted in self.hosted:  # the primary is the first, and nearly always the one
            if hosted.record.creation_index == index:
                return hosted
        return None

    def with_file(self, path: str) -> HostedDatabase | None:
        """Return the database whose file this is, or should be."""
        for hosted in self.present:
            if path in (hosted.db.path, self.file_path(self.generation, hosted.record)):
                return hosted
        return None

    def directory(self, generation: int) -> str:
        """Return the directory of one generation's database files."""
        return self._paths.generation_path(generation)

    @property
    def damaged_directory(self) -> str:
        """Return the directory of damaged files that have been replaced."""
        return f"{self._paths.path}/{DAMAGED_DIRECTORY}"

    def file_path(self, generation: int, record: DatabaseRecord) -> str:
        """Return the path of a database's file."""
        return self._paths.database_path(generation, record.file_name)

    def base_path(self, generation: int, record: DatabaseRecord) -> str:
        """Return the path of a database's base file."""
        return self._paths.base_path(generation, record.file_name)

    def sums_file(self, generation: int, record: DatabaseRecord) -> SumsFile:
        """Return the file of checksums of a database's pages."""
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

        Pages that find no space in an overflow file stay in memory; this bounds them.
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
        """They are of a file that is no longer there; durable."""
        self.sums_file(self.generation, record).remove()
        self._seams.disk.sync_dir(self.directory(self.generation))

    async def open_existing(
        self, record: DatabaseRecord, *, has_company: bool = False
    ) -> HostedDatabase:
        """Host a database whose file exists, in the replaying state.

        Raises CorruptFile when the file or its base is missing, or the file is no database. If the
        member ``has_company``, which has such a file too, the database is hosted without one: no
        SQL runs in it until that is here.
        """
        path = self.file_path(self.generation, record)
        base_path = self.base_path(self.generation, record)
        disk = self._seams.file_disk

        def job() -> tuple[BaseIndex | None, bool]:
            if disk.exists(path + _NEXT):  # a crash came while it took the old one's place
                if disk.exists(path):
                    disk.unlink(path + _NEXT)  # else it would be taken for a file that is lost
                else:
                    own = base_index.load(self._seams.disk, base_path + _NEXT)
                    self._undo_file(record).remove()
                    if own is not None:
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
            if error.path != path or not has_company:
                raise
            nothing = f"{self._paths.path}/{REPAIR_DIRECTORY}/{record.file_name}-nothing"
            image = Database.create_genesis(record.page_size)
            await self._when_space_allows(lambda: write_file(disk, nothing, image))
            hosted = await self._host(record, base, nothing)
            hosted.damage.lost = error
        self.hosted.append(hosted)
        return hosted

    async def take_received(self, hosted: HostedDatabase, start: int) -> None:
        """Find parts that came with the snapshot behind which the log begins, at ``start``."""
        record = parts_record(hosted.record)
        path = self.file_path(self.generation, record)
        base_path = self.base_path(self.generation, record)

        def job() -> ReceivedParts | None:
            base = base_index.load(self._seams.disk, base_path)
            if base is not None and base.index == start:
                sums = self.sums_file(self.generation, record).load(base)
                return ReceivedParts(self._seams.file_disk, path, record.page_size, sums)
            self._remove_files([record])  # the log has moved on since
            return None

        hosted.received = await self._when_space_allows(job)
        if hosted.received is not None:
            hosted.unfinished = hosted.received.indexes

    async def create(self, index: int, entry: CreateEntry) -> HostedDatabase:
        """Create the database that the entry at ``index`` describes, or reopen it in replay.

        Ordering: file, fdatasync, directory, then the base that makes it valid. In replay a damaged
        file does not matter if the database is dropped later on, and only behind the log is it
        known who else has one.
        """
        record = DatabaseRecord(entry.name, index, entry.page_size, entry.quota_bytes)
        path = self.file_path(self.generation, record)
        base_path = self.base_path(self.generation, record)
        directory = self.directory(self.generation)
        has_begun = False  # then a base that is there may not be durable

        def job() -> None:
            nonlocal has_begun
            base = base_index.load(self._seams.disk, base_path)
            if base is not None and base.index >= index and not has_begun:
                return
            if base is not None:  # no crash may find it beside a file that is being written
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
                    sums.unsaved.clear()  # so a start on a full disk keeps the checksums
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
        """No floor applies to the journals of etcd's database: deleting keys must not fail."""
        disk, directory = self._overflow_disk, f"{self._paths.path}/{TEMPORARY_DIRECTORY}"
        journals = (
            None if record.name == PRIMARY else partial(require_journal_room, disk, directory)
        )
        return TemporaryFiles(disk, directory, partial(require_room, disk, directory), journals)

    def _store_sums(
        self, record: DatabaseRecord, base: BaseIndex, sums: PageSums, sums_file: SumsFile
    ) -> None:
        """Make durable what the pages sum up to that were put back.

        Else those on the disk are of newer pages once the undo file is written anew.
        """
        if sums.unsaved:
            try:
                sums_file.store(base, sums.sums, sums.unsaved)
                sums.unsaved.clear()
            except DiskFailed:  # a full one keeps no server from starting
                self._forget_sums(record)

    async def exchange(
        self,
        hosted: HostedDatabase,
        received: str,
        base: BaseIndex,
        sums: array[int],
        stamp: str,
    ) -> HostedDatabase:
        """Put the file at ``received`` in the place of a damaged one; host that, replaying.

        Ordering: its base beside the damaged one's; that file goes; sums, base and file take the
        places. So whichever file a crash leaves there has its own base, and the log has what it
        lacks. The damaged one is kept under ``stamp``, and a few before it.
        """
        record = hosted.record
        if base.last_frames == hosted.last_frames:  # else the log has what is newer
            base = replace(base, note=hosted.last_note)
        steps = self._exchange_steps(record, received, base, sums, stamp)
        await self._when_space_allows(partial(_resume, steps))
        fresh = await self._host(record, base)
        fresh.received = hosted.received
        # Parts from before the log count only for a transaction that had not ended by then.
        begun = [] if fresh.received is None else fresh.received.indexes
        fresh.unfinished = begun if begun and begun[0] >= hosted.damage.kept_from else None
        self.hosted[self.hosted.index(hosted)] = fresh
        return fresh

    def _exchange_steps(
        self, record: DatabaseRecord, received: str, base: BaseIndex, sums: array[int], stamp: str
    ) -> deque[Callable[[], None]]:
        """Return the disk operations of ``exchange``, in steps that may each be repeated."""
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
            self._undo_file(record).remove()  # it is of the file that has gone
            sums_file.store(base, sums, ())
            base_index.store(seams.disk, base_path, base)
            disk.rename(path + _NEXT, path)

        def tidy() -> None:
            disk.sync_dir(directory)
            seams.disk.unlink(base_path + _NEXT)

        return deque([make_way, swap, tidy])

    async def store_base(self, hosted: HostedDatabase, base: BaseIndex) -> None:
        """Record durably that the file holds everything up to ``base`` (rule 3).

        On the thread that checkpoints: whoever waits may give up, and the next checkpoint saves
        pages for the base that is in the file by then. Raises DiskFull.
        """

        def job() -> None:
            self._unconfirmed[hosted] = base
            self.confirm_base(hosted)

        await hosted.checkpointer.run(job)
        hosted.saved(base)

    def confirm_base(self, hosted: HostedDatabase) -> None:
        """(checkpoint thread) Record the base that ``store_base`` was given, unless that is done.

        After a failure either base may be the durable one. No checkpoint may write before that is
        decided, because its undo file counts for one base only. Raises DiskFull.
        """
        base = self._unconfirmed.get(hosted)
        if base is not None:
            base_index.store(self._seams.disk, self.base_path(self.generation, hosted.record), base)
            del self._unconfirmed[hosted]
            hosted.recorded = base.index
            hosted.undo.clear()

    # --- the end of one database ------------------------------------------------------------
    def leave(self, hosted: HostedDatabase) -> None:
        """A database is dropped: nobody finds it any more, but a snapshot may still copy it."""
        self.hosted.remove(hosted)
        self._leaving.append(hosted)

    @property
    def present(self) -> list[HostedDatabase]:
        """All whose files are in use, dropped ones among them until they have been closed."""
        return [*self.hosted, *self._leaving]

    def as_of(self, catalog: Catalog) -> list[HostedDatabase]:
        """Return the databases of a catalogue, even if one has been dropped since.

        The catalogue is one at whose index, or behind it, the checkpointer's lock was taken.
        """
        wanted = {record.creation_index for record in catalog.databases}
        return [hosted for hosted in self.present if hosted.record.creation_index in wanted]

    async def discard(self, hosted: HostedDatabase, index: int) -> None:
        """Close a database that left, and give its room on the disk back.

        Its files stay, nearly empty, for the log may begin before ``index``, where it was dropped.
        The base says that they hold everything up to there, so a replay puts nothing into them.
        The caller holds the checkpointer's lock; a commit index covering ``index`` is durable.
        Raises DiskFull, and may be repeated then.
        """
        if hosted not in self._leaving:
            return  # a snapshot has replaced everything meanwhile
        await self.store_base(hosted, BaseIndex(index, hosted.last_frames))
        await hosted.close()
        self._leaving.remove(hosted)
        self._filled.pop(hosted.record.creation_index, None)
        record, disk = hosted.record, self._seams.file_disk
        path = self.file_path(self.generation, record)
        await self._when_space_allows(lambda: cut_file(disk, path, record.page_size))
        self._emptied.append((index, record))

    async def remove_emptied(self, start: int) -> None:
        """Delete the files of what was dropped up to ``start``, where the log begins now.

        And parts of transactions that came with a snapshot: it begins no later than one that lacks
        its end, or that a file lacks.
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
        """Delete all files of these; after a power cut any may be there without the others."""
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
        """Close every database; nothing is written."""
        hosted, self.hosted = [*self.hosted, *self._leaving], []
        self._leaving, self._emptied = [], []
        self._filled.clear()
        for one in hosted:
            await one.close()

    async def remove_generation(self, generation: int) -> None:
        """Delete the files of a generation that is no longer in force."""
        directory = self.directory(generation)

        def job() -> None:
            self._seams.disk.rmtree(directory)
            if self._seams.file_disk is not self._seams.disk:
                self._seams.file_disk.rmtree(directory)

        await self._when_space_allows(job)

    @property
    def wal_bytes(self) -> int:
        """Memory held by all virtual WALs together."""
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
    """Refuse a database file that holds more than the log says is committed."""
    if commit < base:
        raise CorruptFile(
            path=datadir.raft_path,
            detail=f"the durable commit index {commit} is below the base {base} of database "
            f"{name}: part of the log is missing",
        )


def cut_file(disk: Disk, path: str, length: int) -> None:
    """Leave only the first bytes of a file; after a crash it may have its old length.

    One that was lost, and that nobody needs any more, is not there.
    """
    if not disk.exists(path):
        return
    with closing(disk.open(path)) as file:
        file.truncate(length)


def put_back(
    disk: Disk, path: str, page_size: int, pages: Iterable[tuple[int, bytes]], sums: PageSums
) -> None:
    """Write pages into a database file that nobody has open, and what they sum up to; durable.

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
    """Create ``path`` anew with ``data``, durable on return; an older file is replaced."""
    directory = path.rpartition("/")[0]
    disk.mkdir(directory)
    if disk.exists(path):
        disk.unlink(path)
    with closing(disk.open(path, create=True)) as file:
        file.pwrite(data, 0)
        file.fdatasync()
    disk.sync_dir(directory)
