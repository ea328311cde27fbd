"""Receiving a snapshot into a new directory of database files (a generation), and installing it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from contextlib import closing
from dataclasses import dataclass, field
from functools import partial
from hashlib import sha256
from typing import Any, TypeVar

from dqlite_py.errors import CopyRefused, DiskFull, PeerFailed, ReadInterrupted, SnapshotDamaged
from dqlite_py.lib.seams import Disk, DiskFile
from dqlite_py.raft import Snapshot
from dqlite_py.replica.apply.applier import EntryApplier
from dqlite_py.replica.apply.checkpoints import Checkpointer
from dqlite_py.replica.apply.state_changes import CatalogChangeApplier
from dqlite_py.replica.copy import page_reuse
from dqlite_py.replica.copy.snapshot_format import (
    SnapshotChunk,
    SnapshotHeader,
    decode_chunk,
    decode_header,
    decode_int_pair,
    encode_int_pair,
)
from dqlite_py.replica.copy.snapshot_space import SnapshotSpace
from dqlite_py.replica.core import catalog as catalogs
from dqlite_py.replica.core.catalog import CatalogVersion
from dqlite_py.replica.core.catch_up import Cause
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.core.free_space import NO_SPACE_ERRNOS
from dqlite_py.replica.core.full_disk import retry_while_disk_full
from dqlite_py.replica.journal import base_index
from dqlite_py.replica.journal.base_index import BaseIndex
from dqlite_py.replica.journal.manifest import LogManifest
from dqlite_py.replica.storage.database_set import DatabaseSet
from dqlite_py.replica.storage.file_copy import sync_periodically
from dqlite_py.replica.write.leadership import Leadership
from dqlite_py.vfs.checksums import StreamingChecksums

T = TypeVar("T")


@dataclass(slots=True)
class IncomingSnapshot:
    """The progress of a snapshot that is being received into a new directory of database files."""

    header: SnapshotHeader
    generation: int
    begun_s: float
    duration_s: float = 0.0  # set when the transfer is complete
    file_number: int = 0
    offset: int = 0
    is_complete: bool = False
    lacks_space: bool = False  # a write or sync has failed, so the transfer cannot resume
    file: DiskFile | None = None
    reused_pages: dict[int, bytes] = field(default_factory=dict)  # matching local pages, by offset
    digest: Any = field(default_factory=sha256)
    checksums: dict[str, StreamingChecksums] = field(default_factory=dict)  # by database name

    @property
    def position(self) -> tuple[int, int]:
        """The file number and the offset at which the transfer continues."""
        return self.file_number, self.offset


class SnapshotReceiver:
    """Serves the calls of a ``SnapshotSender`` and writes the snapshot's files.

    Event loop only; file operations run on the file worker. If the snapshot does not fit on the
    disk, a call raises CopyRefused and the files received so far are deleted.
    """

    def __init__(self, env: ReplicaEnv, databases: DatabaseSet, space: SnapshotSpace) -> None:
        self._env = env
        self._space = space
        self._databases = databases
        self._incoming: IncomingSnapshot | None = None
        self._lock = asyncio.Lock()
        # While a snapshot is being installed, its files must not be changed.
        self.is_installing = False

    async def serve_begin(self, payload: bytes) -> bytes:
        """Start or resume a transfer, and return the file number and offset to continue at."""
        header = decode_header(payload)
        # This may wait for a checkpoint, which takes the lock below in ``discard_if_obsolete``.
        if self._incoming is None or self._incoming.header != header:
            await self._space.make_room(header)
        async with self._lock:  # two leaders may send snapshots, or one may retry
            if self.is_installing:
                raise PeerFailed(detail="the member is still installing another snapshot")
            incoming = self._incoming
            if incoming is None or incoming.header != header or incoming.lacks_space:
                generation = self._databases.generation + 1
                self._incoming = None
                try:
                    await self._env.file_worker.run(lambda: self._start(generation, incoming, header))
                except DiskFull as error:
                    raise CopyRefused from error
                incoming = self._incoming = IncomingSnapshot(header, generation, self._env.clock.now_s())
            incoming.reused_pages.clear()  # the sender sends digests again if it wants page reuse
            return encode_int_pair(incoming.file_number, incoming.offset)

    async def discard_if_obsolete(self, applied: int) -> None:
        """Delete a received or partly received snapshot if this member has already applied the log up to its index."""
        async with self._lock:
            incoming = self._incoming
            if incoming is None or self.is_installing or incoming.header.index > applied:
                return
            self._incoming = None
            await self._env.file_worker.run(lambda: self._remove(incoming.generation, incoming))

    async def _store(self, incoming: IncomingSnapshot, job: Callable[[], T]) -> T:
        """Run a job that writes the files of the snapshot ``incoming``, and return the job's result.

        If the disk is full, the snapshot's files are deleted and CopyRefused is raised.
        """

        def guarded() -> T:
            if incoming.lacks_space:
                raise CopyRefused
            try:
                return job()
            except (OSError, DiskFull) as error:
                if isinstance(error, OSError) and error.errno not in NO_SPACE_ERRNOS:
                    raise
                incoming.lacks_space = True
                raise CopyRefused from error

        try:
            return await self._env.file_worker.run(guarded)
        except CopyRefused:
            async with self._lock:
                if incoming is self._incoming and not self.is_installing:
                    self._incoming = None
                    remove = partial(self._remove, incoming.generation, incoming)
                    await retry_while_disk_full(lambda: self._env.file_worker.run(remove))
            raise

    def _start(self, generation: int, abandoned: IncomingSnapshot | None, header: SnapshotHeader) -> None:
        self._remove(generation, abandoned)
        directory = self._databases.generation_directory(generation)
        for disk in self._disks():
            disk.mkdir(directory)
            disk.sync_dir(directory.rpartition("/")[0])
        self._space.adopt_discarded_files(header, generation)

    def _remove(self, generation: int, abandoned: IncomingSnapshot | None) -> None:
        # Not covered: concurrent snapshot.
        if abandoned is not None and abandoned.file is not None:  # pragma: no cover
            abandoned.file.close()
        for disk in self._disks():
            disk.rmtree(self._databases.generation_directory(generation))

    def _disks(self) -> Iterable[Disk]:
        return dict.fromkeys((self._env.disk, self._env.file_disk))

    async def serve_chunk(self, payload: bytes) -> bytes:
        """Write one chunk of the snapshot. Chunks must arrive in order."""
        chunk = decode_chunk(payload)
        incoming = self._matching(chunk.index, chunk.term)
        position = (chunk.file_number, chunk.offset)
        previous = (incoming.file_number, incoming.offset - len(chunk.data))
        if position == previous:  # pragma: no cover - repeated message
            return b""  # a retry of the previous chunk, whose response was lost
        is_complete = incoming.file_number == len(incoming.header.files)
        if is_complete or position != incoming.position:
            raise PeerFailed(detail=f"snapshot chunk {position[0]}/{position[1]} out of order")
        await self._store(incoming, lambda: self._write_with_reused(incoming, position, chunk.data))
        return b""

    async def serve_reuse_matching_pages(self, payload: bytes) -> bytes:
        """Compare the snapshot sender's page digests with the local database file, and reuse the matching pages.

        The response has one byte per page, which is 1 if the page need not be sent.
        """
        request = decode_chunk(payload)
        incoming = self._matching(request.index, request.term)
        position = (request.file_number, request.offset)
        if position != incoming.position:  # pragma: no cover - repeated message
            raise PeerFailed(detail=f"snapshot pages {position[0]}/{position[1]} out of order")
        file = incoming.header.files[request.file_number]
        reused = await self._find_reusable_pages(incoming, request)
        if reused is None:
            return b""
        ends = range(0, len(request.data) // page_reuse.DIGEST_BYTES * file.page_size, file.page_size)
        response = bytes(request.offset + at in reused for at in ends)
        if not await self._store(incoming, lambda: self._adopt(incoming, position, reused)):
            raise PeerFailed(detail="the snapshot transfer advanced while pages were being compared")
        return response

    async def _find_reusable_pages(self, incoming: IncomingSnapshot, request: SnapshotChunk) -> dict[int, bytes] | None:
        """Return the local pages that match the request's digests; None if there is no older file to compare."""
        file, disk = incoming.header.files[request.file_number], self._env.file_disk
        search = partial(
            page_reuse.find_matching_pages, page_size=file.page_size, offset=request.offset, wanted_digests=request.data
        )
        hosted = self._databases.find_by_creation_index(file.creation_index)
        if hosted is not None and hosted.record.page_size == file.page_size:
            try:
                return await hosted.handles.run(hosted.writer, partial(search, hosted.db.read_file_bytes))
            except ReadInterrupted:
                return {}
        path = self._databases.file_path(incoming.generation, file.record)

        def search_overwritten_file() -> dict[int, bytes] | None:
            if not disk.exists(path):
                return None
            with closing(disk.open(path)) as old:
                return search(lambda at, length: old.pread(length, at)) if old.size() > request.offset else None

        return await self._store(incoming, search_overwritten_file)

    def _adopt(self, incoming: IncomingSnapshot, position: tuple[int, int], reused: dict[int, bytes]) -> bool:
        """Fill the next part of an incoming snapshot with matching pages from the local database.

        ``reused`` holds those pages, which the sender then need not send. ``position`` is the file
        number and offset for which they were looked up. Returns False, and does nothing, if the
        transfer has moved past that position. That happens when a sender reconnects and repeats a
        request that is still being served.
        """
        if incoming is not self._incoming or position != incoming.position:
            return False
        incoming.reused_pages = reused
        self._write_with_reused(incoming, position, b"")
        return True

    def _write_with_reused(self, incoming: IncomingSnapshot, position: tuple[int, int], data: bytes) -> None:
        """Write a received chunk to the snapshot's file, then any directly following pages that were found locally."""
        if data:
            self._write(incoming, position, data)
        run, at = [], incoming.offset
        while (page := incoming.reused_pages.pop(at, None)) is not None:
            run.append(page)
            at += len(page)
        if run:
            self._write(incoming, incoming.position, b"".join(run))

    def _write(self, incoming: IncomingSnapshot, position: tuple[int, int], data: bytes) -> None:
        if incoming is not self._incoming:
            raise PeerFailed(detail="the member is not receiving this snapshot")
        if position != incoming.position:  # pragma: no cover - repeated message
            return  # a retry that was queued behind the original
        expected = incoming.header.files[incoming.file_number]
        if incoming.file is None:
            path = self._databases.file_path(incoming.generation, expected.record)
            incoming.file = self._env.file_disk.open(path, create=not self._env.file_disk.exists(path))
            incoming.digest = sha256()
            incoming.checksums[expected.name] = StreamingChecksums(expected.page_size)
        incoming.file.pwrite(data, incoming.offset)
        incoming.digest.update(data)
        incoming.checksums[expected.name].update(data)
        incoming.offset += len(data)
        if incoming.offset < expected.size_bytes:
            sync_periodically(incoming.file, incoming.offset, len(data))
        else:
            began_s = self._env.clock.now_s()
            incoming.file.fdatasync()
            self._env.counters.snapshot_fsync_s.observe(self._env.clock.now_s() - began_s)
            incoming.file.close()
            incoming.file = None
            if incoming.digest.digest() != expected.sha256:
                self._incoming = None
                raise SnapshotDamaged(detail=f"the snapshot of database {expected.name} does not match its SHA-256")
            incoming.file_number += 1
            incoming.offset = 0
            incoming.reused_pages.clear()

    async def serve_finish(self, payload: bytes) -> bytes:
        """Complete a snapshot transfer by making it durable.

        This stores each file's page checksums and log index, and syncs the directory.
        """
        index, term = decode_int_pair(payload)
        incoming = self._matching(index, term)
        if incoming.file_number != len(incoming.header.files):
            raise PeerFailed(detail="the snapshot is incomplete")
        await self._store(incoming, lambda: self._seal(incoming))
        # Otherwise this is a retry.
        if not incoming.is_complete:  # pragma: no branch - repeated message
            incoming.duration_s = self._env.clock.now_s() - incoming.begun_s
        incoming.is_complete = True
        return b""

    def _seal(self, incoming: IncomingSnapshot) -> None:
        for file in incoming.header.files:
            base = BaseIndex(incoming.header.index, file.last_write_index, file.metadata)
            checksum_file = self._databases.checksum_file(incoming.generation, file.record)
            checksum_file.store(base, incoming.checksums[file.name].finish(), ())
            path = self._databases.base_index_file_path(incoming.generation, file.record)
            base_index.store(self._env.disk, path, base)
        directory = self._databases.generation_directory(incoming.generation)
        self._env.file_disk.sync_dir(directory)

    def _matching(self, index: int, term: int) -> IncomingSnapshot:
        incoming = self._incoming
        if incoming is None or (incoming.header.index, incoming.header.term) != (index, term):
            raise PeerFailed(detail="the member is not receiving this snapshot")
        self._space.expect(incoming.header)
        return incoming

    def can_install_snapshot(self, snapshot: Snapshot | None) -> bool:
        """Return whether all files of the snapshot in a Raft message have been received."""
        incoming = self._incoming
        return (
            snapshot is not None
            and incoming is not None
            and incoming.is_complete
            and (incoming.header.index, incoming.header.term) == (snapshot.index, snapshot.term)
        )

    def take_for_install(self, snapshot: Snapshot, leader_id: int) -> IncomingSnapshot:
        """Remove and return the completely received snapshot, so that it can be installed."""
        assert self.can_install_snapshot(snapshot)
        incoming, self._incoming = self._incoming, None
        assert incoming is not None
        self._env.counters.snapshots_received[leader_id] += 1
        self._env.counters.snapshot_save_s.observe(incoming.duration_s)
        self._env.counters.snapshot_receive_s[leader_id].observe(incoming.duration_s)
        return incoming


@dataclass(eq=False, repr=False)
class SnapshotInstaller:
    """Replaces the databases, the log and the configuration by a received snapshot."""

    _env: ReplicaEnv
    _receiver: SnapshotReceiver
    _databases: DatabaseSet
    _checkpointer: Checkpointer
    _applier: EntryApplier
    _changes: CatalogChangeApplier
    _leadership: Leadership

    async def install(self, snapshot: Snapshot, leader_id: int) -> None:
        """Install the snapshot that ``leader_id`` has sent. The result is durable on return.

        The snapshot's files are already durable in a new directory. Replacing the manifest, which
        names the current directory, switches to them atomically. Only then is the log restarted and
        the old directory deleted.
        """
        await self._applier.wait_idle()
        self._env.counters.is_installing_snapshot = True
        try:
            await self._install(snapshot, leader_id)
        finally:
            self._env.counters.is_installing_snapshot = False

    async def _install(self, snapshot: Snapshot, leader_id: int) -> None:
        async with self._checkpointer.lock, self._env.applied.lock:
            incoming = self._receiver.take_for_install(snapshot, leader_id)
            header = incoming.header
            catalog = catalogs.decode(header.catalog)
            old_generation = self._databases.generation
            self._leadership.detach_all_databases()
            for hosted in self._databases.databases_with_open_files:
                await hosted.detach_copies()
            await self._databases.close()
            manifest = LogManifest(
                generation=incoming.generation,
                index=header.index,
                term=header.term,
                conf_state=header.conf_state,
                payload=header.catalog,
            )
            await retry_while_disk_full(partial(self._changes.write_log_manifest, manifest))
            await self._changes.restart_log_at_snapshot(manifest)
            self._databases.generation, self._databases.discarded_for = incoming.generation, None
            self._env.catch_up.resolve(self._env.member_id, Cause.DISCARDED)
            for record in catalog.databases:
                hosted = await self._databases.open_existing(record)
                await self._databases.load_partial_transaction(hosted, header.index)
                await self._databases.retry_while_disk_full(hosted.open_sql)
            # Attaching the primary database wakes readers, which must find all databases and the new catalog.
            for hosted in self._databases.hosted:
                self._leadership.attach_database(hosted)
            self._changes.reset_to_snapshot(CatalogVersion(header.index, header.conf_state, catalog))
            self._env.applied.advance(header.index)
        await self._databases.remove_generation(old_generation)
        self._receiver.is_installing = False
