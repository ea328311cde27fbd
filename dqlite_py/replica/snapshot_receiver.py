"""Receiving a snapshot into a new generation of database files, and installing it."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import field
from functools import partial
from hashlib import sha256
from typing import Any, TypeVar

from dqlite_py.errors import CopyRefused, DiskFull, PeerFailed, SnapshotDamaged
from dqlite_py.journal import base_index
from dqlite_py.journal.base_index import BaseIndex
from dqlite_py.journal.manifest import Manifest
from dqlite_py.raft import Message
from dqlite_py.records import dataclass
from dqlite_py.replica import catalog as catalogs
from dqlite_py.replica import own_pages
from dqlite_py.replica.applier import Applier
from dqlite_py.replica.catalog import Version
from dqlite_py.replica.checkpoints import Checkpointer
from dqlite_py.replica.databases import DatabaseSet
from dqlite_py.replica.env import ReplicaEnv
from dqlite_py.replica.file_copy import keep_pace
from dqlite_py.replica.full_disk import when_space_allows
from dqlite_py.replica.leadership import Leadership
from dqlite_py.replica.snapshot_messages import (
    SnapshotHead,
    decode_chunk,
    decode_head,
    decode_place,
    encode_place,
)
from dqlite_py.replica.space import NO_ROOM
from dqlite_py.replica.state_changes import StateChanges
from dqlite_py.seams import Disk, DiskFile
from dqlite_py.vfs.sums import ImageSums

T = TypeVar("T")


@dataclass(slots=True)
class Incoming:
    """The state of a snapshot that is being received into a new generation of files."""

    head: SnapshotHead
    generation: int
    begun_s: float
    taken_s: float = 0.0  # set when the transfer is complete
    file_number: int = 0
    offset: int = 0
    complete: bool = False
    lacks_space: bool = False  # a write or sync has failed, so the transfer cannot resume
    file: DiskFile | None = None
    own: dict[int, bytes] = field(default_factory=dict)  # matching local pages, by offset
    digest: Any = field(default_factory=sha256)
    sums: dict[str, ImageSums] = field(default_factory=dict)  # by database name


class SnapshotSink:
    """Serves the calls of a ``SnapshotSender`` and writes the snapshot's files.

    Event loop only; file operations run on the file worker. If the snapshot does not fit on the
    disk, a call raises CopyRefused and the files received so far are deleted.
    """

    def __init__(self, env: ReplicaEnv, databases: DatabaseSet) -> None:
        self._env = env
        self._databases = databases
        self._incoming: Incoming | None = None
        self._beginning = asyncio.Lock()
        # While a snapshot is being installed, its files must not be changed.
        self.busy = False
        self.received = 0

    async def begin(self, payload: bytes) -> bytes:
        """Start or resume a transfer, and return the file number and offset to continue at."""
        head = decode_head(payload)
        async with self._beginning:  # two leaders may send snapshots, or one may retry
            if self.busy:
                raise PeerFailed(detail="a snapshot is being installed here")
            incoming = self._incoming
            if incoming is None or incoming.head != head or incoming.lacks_space:
                generation = self._databases.generation + 1
                self._incoming = None
                try:
                    await self._env.files.run(lambda: self._start(generation, incoming, head))
                except DiskFull as error:
                    raise CopyRefused from error
                incoming = self._incoming = Incoming(head, generation, self._env.clock.now_s())
            incoming.own.clear()  # the sender sends digests again if it wants page reuse
            return encode_place(incoming.file_number, incoming.offset)

    async def forget(self, applied: int) -> None:
        """Delete an incoming snapshot whose index the ``applied`` index has already reached."""
        async with self._beginning:
            incoming = self._incoming
            if incoming is None or self.busy or incoming.head.index > applied:
                return
            self._incoming = None
            await self._env.files.run(lambda: self._remove(incoming.generation, incoming))

    async def _store(self, incoming: Incoming, job: Callable[[], T]) -> T:
        """Run a job that writes the files of ``incoming``, and delete them if the disk is full."""

        def guarded() -> T:
            if incoming.lacks_space:
                raise CopyRefused
            try:
                return job()
            except (OSError, DiskFull) as error:
                if isinstance(error, OSError) and error.errno not in NO_ROOM:
                    raise
                incoming.lacks_space = True
                raise CopyRefused from error

        try:
            return await self._env.files.run(guarded)
        except CopyRefused:
            async with self._beginning:
                if incoming is self._incoming and not self.busy:
                    self._incoming = None
                    remove = partial(self._remove, incoming.generation, incoming)
                    await when_space_allows(lambda: self._env.files.run(remove))
            raise

    def _start(self, generation: int, abandoned: Incoming | None, head: SnapshotHead) -> None:
        self._remove(generation, abandoned)
        directory = self._databases.directory(generation)
        for disk in self._disks():
            disk.mkdir(directory)
            disk.sync_dir(directory.rpartition("/")[0])
        if self._env.file_disk.free_bytes(directory) < sum(file.size_bytes for file in head.files):
            raise CopyRefused

    def _remove(self, generation: int, abandoned: Incoming | None) -> None:
        # Not covered: concurrent snapshot.
        if abandoned is not None and abandoned.file is not None:  # pragma: no cover
            abandoned.file.close()
        for disk in self._disks():
            disk.rmtree(self._databases.directory(generation))

    def _disks(self) -> Iterable[Disk]:
        return {
            id(self._env.disk): self._env.disk,
            id(self._env.file_disk): self._env.file_disk,
        }.values()

    async def chunk(self, payload: bytes) -> bytes:
        """Write one chunk of the snapshot. Chunks must arrive in order."""
        chunk = decode_chunk(payload)
        incoming = self._matching(chunk.index, chunk.term)
        here = (chunk.file_number, chunk.offset)
        # Not covered: repeated message.
        if here == (incoming.file_number, incoming.offset - len(chunk.data)):  # pragma: no cover
            return b""  # a retry of the previous chunk, whose response was lost
        whole = incoming.file_number == len(incoming.head.files)
        if whole or here != (incoming.file_number, incoming.offset):
            raise PeerFailed(detail=f"snapshot chunk {here[0]}/{here[1]} out of order")
        await self._store(incoming, lambda: self._take(incoming, here, chunk.data))
        return b""

    async def own(self, payload: bytes) -> bytes:
        """Reuse the local pages that match the sender's digests.

        The response has one byte per page, which is 1 if the page need not be sent.
        """
        named = decode_chunk(payload)
        incoming = self._matching(named.index, named.term)
        here = (named.file_number, named.offset)
        if here != (incoming.file_number, incoming.offset):  # pragma: no cover - repeated message
            raise PeerFailed(detail=f"snapshot pages {here[0]}/{here[1]} out of order")
        file = incoming.head.files[named.file_number]
        hosted = self._databases.created_at(file.creation_index)
        if hosted is None or hosted.record.page_size != file.page_size:
            return b""
        search = partial(own_pages.found, hosted.db, named.offset, named.data)
        own = await hosted.writer.run(search)
        ends = range(0, len(named.data) // own_pages.DIGEST_BYTES * file.page_size, file.page_size)
        answer = bytes(named.offset + at in own for at in ends)
        if not await self._store(incoming, lambda: self._adopt(incoming, here, own)):
            raise PeerFailed(detail="the snapshot has gone on meanwhile")
        return answer

    def _adopt(self, incoming: Incoming, here: tuple[int, int], own: dict[int, bytes]) -> bool:
        """Accept matching local pages, and return False if the transfer has moved on meanwhile.

        A sender that lost its connection may repeat the call while the first search is still
        running.
        """
        if incoming is not self._incoming or here != (incoming.file_number, incoming.offset):
            return False
        incoming.own = own
        self._take(incoming, here, b"")
        return True

    def _take(self, incoming: Incoming, here: tuple[int, int], data: bytes) -> None:
        """Write a chunk, followed by any reused pages that come directly after it."""
        if data:
            self._write(incoming, here, data)
        run, at = [], incoming.offset
        while (page := incoming.own.pop(at, None)) is not None:
            run.append(page)
            at += len(page)
        if run:
            self._write(incoming, (incoming.file_number, incoming.offset), b"".join(run))

    def _write(self, incoming: Incoming, here: tuple[int, int], data: bytes) -> None:
        if here != (incoming.file_number, incoming.offset):  # pragma: no cover - repeated message
            return  # a retry that was queued behind the original
        expected = incoming.head.files[incoming.file_number]
        if incoming.file is None:
            path = self._databases.file_path(incoming.generation, expected.record)
            incoming.file = self._env.file_disk.open(path, create=True)
            incoming.digest = sha256()
            incoming.sums[expected.name] = ImageSums(expected.page_size)
        incoming.file.pwrite(data, incoming.offset)
        incoming.digest.update(data)
        incoming.sums[expected.name].add(data)
        incoming.offset += len(data)
        if incoming.offset < expected.size_bytes:
            keep_pace(incoming.file, incoming.offset, len(data))
        else:
            began_s = self._env.clock.now_s()
            incoming.file.fdatasync()
            self._env.counters.snapshot_fsync_s.observe(self._env.clock.now_s() - began_s)
            incoming.file.close()
            incoming.file = None
            if incoming.digest.digest() != expected.sha256:
                self._incoming = None
                raise SnapshotDamaged(detail=f"the image of {expected.name} has another SHA-256")
            incoming.file_number += 1
            incoming.offset = 0
            incoming.own.clear()

    async def finish(self, payload: bytes) -> bytes:
        """Complete the transfer: make the checksums, base files and directory durable."""
        index, term = decode_place(payload)
        incoming = self._matching(index, term)
        if incoming.file_number != len(incoming.head.files):
            raise PeerFailed(detail="snapshot is not complete")
        await self._store(incoming, lambda: self._seal(incoming))
        # Otherwise this is a retry.
        if not incoming.complete:  # pragma: no branch - repeated message
            incoming.taken_s = self._env.clock.now_s() - incoming.begun_s
        incoming.complete = True
        return b""

    def _seal(self, incoming: Incoming) -> None:
        for file in incoming.head.files:
            base = BaseIndex(incoming.head.index, file.last_frames, file.note)
            sums_file = self._databases.sums_file(incoming.generation, file.record)
            sums_file.store(base, incoming.sums[file.name].finish(), ())
            path = self._databases.base_path(incoming.generation, file.record)
            base_index.store(self._env.disk, path, base)
        directory = self._databases.directory(incoming.generation)
        self._env.file_disk.sync_dir(directory)

    def _matching(self, index: int, term: int) -> Incoming:
        incoming = self._incoming
        if incoming is None or (incoming.head.index, incoming.head.term) != (index, term):
            raise PeerFailed(detail="no such snapshot is being received")
        return incoming

    def accepts(self, message: Message) -> bool:
        """Return whether all files of the snapshot in a Raft message have been received."""
        snapshot, incoming = message.snapshot, self._incoming
        return (
            snapshot is not None
            and incoming is not None
            and incoming.complete
            and (incoming.head.index, incoming.head.term) == (snapshot.index, snapshot.term)
        )

    def take(self, message: Message) -> Incoming:
        """Remove and return the completely received snapshot, so that it can be installed."""
        assert self.accepts(message)
        incoming, self._incoming = self._incoming, None
        assert incoming is not None
        self.received += 1
        self._env.counters.snapshots_received[message.from_] += 1
        self._env.counters.snapshot_save_s.observe(incoming.taken_s)
        self._env.counters.snapshot_receive_s[message.from_].observe(incoming.taken_s)
        return incoming


class Installer:
    """Replaces the databases, the log and the configuration by a received snapshot."""

    def __init__(
        self,
        env: ReplicaEnv,
        sink: SnapshotSink,
        databases: DatabaseSet,
        checkpointer: Checkpointer,
        applier: Applier,
        changes: StateChanges,
        leadership: Leadership,
    ) -> None:
        self._env = env
        self._sink = sink
        self._databases = databases
        self._checkpointer = checkpointer
        self._applier = applier
        self._changes = changes
        self._leadership = leadership

    async def install(self, message: Message) -> None:
        """Install the snapshot that ``message`` refers to. The result is durable on return.

        The receiver has already made the new generation's files durable. Replacing the manifest
        switches to them atomically. Only then is the log restarted and the old generation deleted.
        """
        await self._applier.idle()
        self._env.counters.installing = True
        try:
            await self._install(message)
        finally:
            self._env.counters.installing = False

    async def _install(self, message: Message) -> None:
        async with self._checkpointer.lock, self._env.applied.lock:
            incoming = self._sink.take(message)
            head = incoming.head
            catalog = catalogs.decode(head.catalog)
            old_generation = self._databases.generation
            self._leadership.unhost()
            for hosted in self._databases.present:
                await hosted.rolled_back()
            await self._databases.close()
            manifest = Manifest(
                generation=incoming.generation,
                index=head.index,
                term=head.term,
                conf_state=head.conf_state,
                payload=head.catalog,
            )
            await when_space_allows(partial(self._changes.store_manifest, manifest))
            await self._changes.restart_log(manifest)
            self._databases.generation = incoming.generation
            for record in catalog.databases:
                hosted = await self._databases.open_existing(record)
                await self._databases.take_received(hosted, head.index)
                await hosted.open_sql()
                self._leadership.host(hosted)
            self._changes.reset(Version(head.index, head.conf_state, catalog))
            self._env.applied.advance(head.index)
        await self._databases.remove_generation(old_generation)
        self._sink.busy = False
