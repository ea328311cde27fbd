"""Snapshots for members that are too far behind: made, streamed, received, installed (rule 6).

A stage is a copy of all database files right after a complete checkpoint, so it stands at exactly
one applied index. Writers are held up only until the checkpoint has its base; checkpoints
are held off while the files are copied. One stage serves all who need it.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable
from dataclasses import field
from functools import partial
from hashlib import sha256
from typing import Any, TypeVar

from dqlite_py.errors import (
    CopyRefused,
    CorruptFile,
    DiskFailed,
    DiskFull,
    DqliteError,
    Fatal,
    PeerFailed,
    SnapshotDamaged,
)
from dqlite_py.journal import base_index
from dqlite_py.journal.base_index import BaseIndex
from dqlite_py.journal.manifest import Manifest
from dqlite_py.journal.raft_storage import RaftStorage
from dqlite_py.peers.contract import FeatureVersion
from dqlite_py.peers.transport import PeerTransport
from dqlite_py.raft import Message, Snapshot, SnapshotTemporarilyUnavailable
from dqlite_py.records import dataclass
from dqlite_py.replica import catalog as catalogs
from dqlite_py.replica import own_pages
from dqlite_py.replica.applier import Applier, StateChanges
from dqlite_py.replica.catalog import CatalogHistory, Version
from dqlite_py.replica.catch_up import CatchUps
from dqlite_py.replica.checkpoints import Checkpointer
from dqlite_py.replica.databases import DatabaseSet
from dqlite_py.replica.driver import Driver
from dqlite_py.replica.export import keep_pace
from dqlite_py.replica.figures import ReplicaCounters
from dqlite_py.replica.full_disk import when_space_allows
from dqlite_py.replica.hosted import HostedDatabase
from dqlite_py.replica.leadership import Leadership
from dqlite_py.replica.limits import ReplicaLimits
from dqlite_py.replica.membership import Membership
from dqlite_py.replica.owned_tasks import OwnedTasks
from dqlite_py.replica.read_index import AppliedIndex
from dqlite_py.replica.snapshot_messages import (
    SnapshotChunk,
    SnapshotFile,
    SnapshotHead,
    decode_chunk,
    decode_head,
    decode_place,
    encode_chunk,
    encode_head,
    encode_place,
)
from dqlite_py.replica.space import NO_ROOM, require_room
from dqlite_py.replica.unfinished import SUFFIX as PARTS_SUFFIX
from dqlite_py.replica.unfinished import packed, part_at, parts_record
from dqlite_py.seams import Clock, Disk, DiskFile, Worker
from dqlite_py.vfs.sums import ImageSums

T = TypeVar("T")

# In the data directory; what a crash leaves there goes at the next start.
_NO_ROOM_S = 30.0  # before a copy is tried again on a disk that had no room for it
_KEEP_STAGE_S = 60.0
_RETRY_STREAM_S = 10.0  # for which a stage stays usable without a stream
_OFFER_TICKS = 3  # for which a new stage is not replaced


@dataclass(slots=True)
class _Stage:
    head: SnapshotHead
    directory: str
    used_s: float
    streams: int = 0
    spoiled: bool = False  # a receiver found other bytes than were copied: make another


class SnapshotSource:
    """Makes and sends snapshots. Event loop only."""

    def __init__(
        self,
        databases: DatabaseSet,
        checkpointer: Checkpointer,
        history: CatalogHistory,
        storage: RaftStorage,
        driver: Driver,
        transport: PeerTransport,
        membership: Membership,
        catch_ups: CatchUps,
        disk: Disk,
        files: Worker,
        clock: Clock,
        limits: ReplicaLimits,
        staging_directory: str,
        tasks: OwnedTasks,
        counters: ReplicaCounters,
    ) -> None:
        self._databases = databases
        self._checkpointer = checkpointer
        self._disk = disk
        self._files = files
        self._clock = clock
        self._limits = limits
        self._directory = staging_directory
        self._history = history
        self._storage = storage
        self._driver = driver
        self._transport = transport
        self._membership = membership
        self._catch_ups = catch_ups
        self._tasks = tasks
        self._counters = counters
        self._stage: _Stage | None = None
        self._wanted = checkpointer.snapshot_wanted
        self._streaming: set[int] = set()
        self._full_until_s: dict[int, float] = {}  # members that had no space for a snapshot
        self.sent = 0

    @property
    def floor(self) -> int | None:
        """The index beyond which the log must not be trimmed, for the recipients of snapshots."""
        floors, stage = self._catch_ups.floors(), self._stage
        if stage and (stage.streams or self._clock.now_s() - stage.used_s < _RETRY_STREAM_S):
            floors.append(stage.head.index)
        return min(floors, default=None)

    def _log_start(self, witness_id: int) -> Snapshot:
        """Return what a witness begins its log with: as early as the log here goes on from.

        It has no databases, so there is nothing to stage.
        """
        first_with = self._history.first_with(witness_id)  # a core refuses one that it is not in
        index = max(self._storage.first_index() - 1, first_with)
        version = self._history.at(index)
        data = catalogs.encode(version.catalog)
        return Snapshot(index, self._storage.term(index), version.conf_state, data)

    def current(self, to: int) -> Snapshot:
        """Return the staged snapshot for a member; called by the core.

        Raises SnapshotTemporarilyUnavailable, and has one made, when there is none from which
        the log continues.
        """
        if self._is_witness(to):
            return self._log_start(to)
        if self._clock.now_s() < self._full_until_s.get(to, 0.0):
            raise SnapshotTemporarilyUnavailable
        self._full_until_s.pop(to, None)
        stage = self._stage
        # A core refuses a snapshot whose configuration does not contain it. All other changes of
        # the catalogue after the snapshot reach the member through the log.
        oldest = max(self._storage.first_index() - 1, self._history.first_with(to))
        if stage is None or stage.spoiled or stage.head.index < oldest:
            self._wanted.set()
            raise SnapshotTemporarilyUnavailable
        stage.used_s = self._clock.now_s()
        head = stage.head
        return Snapshot(index=head.index, term=head.term, conf_state=head.conf_state, data=b"")

    def _is_witness(self, member_id: int) -> bool:
        member = self._history.latest.catalog.member(member_id)
        return member is not None and member.is_witness

    async def run(self) -> None:
        """Stage snapshots when asked, and drop stages no longer used, until cancelled."""
        while True:
            try:
                async with asyncio.timeout(_KEEP_STAGE_S / 2):
                    await self._wanted.wait()
            except TimeoutError:
                await self._drop_unused()
                continue
            await self._make_stage()
            # Waiting members ask again with the next heartbeat. Let their streams begin before
            # a member that was added during the copy has this stage replaced.
            self._wanted.clear()
            await asyncio.sleep(_OFFER_TICKS * self._limits.tick_interval_s)

    async def _drop_unused(self) -> None:
        stage = self._stage
        if stage is None or stage.streams:
            return
        if self._clock.now_s() - stage.used_s > _KEEP_STAGE_S:
            self._stage = None
            await self._remove(stage.directory)

    async def _remove(self, directory: str) -> None:
        await when_space_allows(lambda: self._files.run(partial(self._disk.rmtree, directory)))

    async def _make_stage(self) -> None:
        old = self._stage
        if old is not None and old.streams:
            return  # asked again by the core until the stream has ended
        self._stage = None  # no stream may begin on what is about to be removed
        async with self._checkpointer.still():
            copies: list[SnapshotFile] | None
            try:
                # Who joins may not read deltas: they ended when it was added, see ``Leadership``.
                index = await self._checkpointer.completed_at(drained=True)
                version = self._history.at(index)
                term = self._storage.term(index)
                directory = f"{self._directory}/{index}"
                await self._files.run(lambda: self._prepare(directory))
                copies = await self._copies(version.catalog, directory)
            except CorruptFile as error:
                if not self._databases.heals(error):
                    raise
                copies = None
            except (CopyRefused, DiskFull):
                copies = None
        if copies is None:
            # No room, or a damaged file. Who waits for it may be needed for a majority, so let
            # another try. To stop would take one leader after the other away.
            await self._remove(self._directory)
            await self._membership.lead_elsewhere(self._storage.first_index())
            await asyncio.sleep(_NO_ROOM_S)
            return
        catalog = catalogs.encode(self._driver.stamper.recorded_in(version.catalog))
        head = SnapshotHead(index, term, version.conf_state, catalog, tuple(copies))
        self._stage = _Stage(head, directory, self._clock.now_s())

    async def _copies(self, wanted: catalogs.Catalog, directory: str) -> list[SnapshotFile] | None:
        """Copy all databases of a catalogue; None if the disk has no room for it."""
        # No checkpoint runs while the lock is held, so the files do not change.
        present = self._databases.as_of(wanted)
        try:
            copies = [await self._copy(hosted, directory) for hosted in present]
            begun = [hosted for hosted in present if hosted.unfinished_at_base]
            copies += [await self._copy_parts(hosted, directory) for hosted in begun]
        except OSError as error:
            if error.errno not in NO_ROOM:
                raise DiskFailed(path=directory, detail=str(error)) from error
            return None
        return copies

    def _prepare(self, directory: str) -> None:
        self._disk.rmtree(self._directory)
        self._disk.mkdir(directory)

    async def _copy(self, hosted: HostedDatabase, directory: str) -> SnapshotFile:
        record = hosted.record
        last_frames, note = hosted.base_frames, hosted.base_note
        path = f"{directory}/{record.name}"

        def job() -> SnapshotFile:
            digest = sha256()
            size_bytes = 0
            require_room(self._disk, directory, hosted.db.size_bytes)
            file = self._disk.open(path, create=True)

            def write(chunk: bytes) -> None:
                nonlocal size_bytes
                file.pwrite(chunk, size_bytes)
                digest.update(chunk)
                size_bytes += len(chunk)
                keep_pace(file, size_bytes, len(chunk))

            try:
                hosted.db.copy_image(write, self._limits.snapshot_chunk_bytes)
            finally:
                file.close()
            return SnapshotFile(
                record.name,
                record.creation_index,
                record.page_size,
                last_frames,
                size_bytes,
                digest.digest(),
                note,
            )

        return await hosted.checkpointer.run(job)

    async def _copy_parts(self, hosted: HostedDatabase, directory: str) -> SnapshotFile:
        """Copy what the log has, up to here, of a transaction that is to end behind it."""
        record = parts_record(hosted.record)
        path, digest, size_bytes = f"{directory}/{record.name}", sha256(), 0

        def write(data: bytes) -> None:
            require_room(self._disk, directory, len(data))
            file = self._disk.open(path, create=not size_bytes)
            try:
                file.pwrite(data, size_bytes)
            finally:
                file.close()
            digest.update(data)

        for index in hosted.unfinished_at_base:
            data = packed(index, part_at(index, hosted.received, self._storage))
            await self._files.run(partial(write, data))
            size_bytes += len(data)
        return SnapshotFile(
            record.name, record.creation_index, record.page_size, 0, size_bytes, digest.digest()
        )

    # --- streaming --------------------------------------------------------------------------
    def send(self, message: Message) -> None:
        """Stream the staged files to ``message.to``, then send it the message itself."""
        stage, snapshot = self._stage, message.snapshot
        assert snapshot is not None
        if self._is_witness(message.to):
            self._transport.send(message)
            self._driver.snapshot_sent(message.to, True)
            return
        if message.to in self._streaming or stage is None or stage.head.index != snapshot.index:
            self._driver.snapshot_sent(message.to, False)
            return
        self._streaming.add(message.to)
        stage.streams += 1
        self._tasks.spawn(self._stream(message, stage))

    async def _stream(self, message: Message, stage: _Stage) -> None:
        ok = is_refused = False
        counters, began_s = self._counters, self._clock.now_s()
        counters.snapshots_sending[message.to] += 1
        try:
            await self._transfer(message.to, stage)
            ok = True
        except Fatal as error:
            self._tasks.fail(error)
        except SnapshotDamaged:
            stage.spoiled = True
        except CopyRefused:
            is_refused = True
        except DqliteError:
            ok = False  # reported below: the core probes this member again and asks anew
        except OSError as error:
            self._tasks.fail(DiskFailed(path=stage.directory, detail=str(error)))
        finally:
            counters.snapshots_sending[message.to] -= 1
            (counters.snapshots_sent if ok else counters.snapshots_not_sent)[message.to] += 1
            if ok:
                counters.snapshot_send_s[message.to].observe(self._clock.now_s() - began_s)
            self._streaming.discard(message.to)
            stage.streams -= 1
            stage.used_s = self._clock.now_s()
        if is_refused:  # the recipient's disk is full: do not hold the log for it meanwhile
            self._full_until_s[message.to] = stage.used_s + _NO_ROOM_S
            stage.used_s -= _RETRY_STREAM_S
        if ok:
            self.sent += 1
            self._catch_ups.snapshot_sent(message.to, stage.head.index, stage.used_s - began_s)
            self._transport.send(message)
        self._driver.snapshot_sent(message.to, ok)

    async def _transfer(self, to: int, stage: _Stage) -> None:
        timeout_s = self._limits.snapshot_call_timeout_s
        head = stage.head
        call = self._transport.call
        said = self._transport.introductions().get(to)
        with_notes = said is not None and said.version >= FeatureVersion.SNAPSHOT_METADATA
        begin = encode_head(head, with_notes=with_notes)
        answer = await call(to, "snapshot.begin", begin, timeout_s)
        file_number, offset = decode_place(answer)
        while file_number < len(head.files):
            size_bytes = head.files[file_number].size_bytes
            while offset < size_bytes:
                own = await self._own(to, stage, file_number, offset)
                page_size = head.files[file_number].page_size
                asked_end = min(size_bytes, offset + len(own) * page_size) if own else size_bytes
                lacking = own_pages.lacking(own, offset, page_size, asked_end)
                for start, end in lacking if own else [(offset, size_bytes)]:
                    await self._send(to, stage, file_number, start, end)
                offset = asked_end
            file_number, offset = file_number + 1, 0
        await call(to, "snapshot.finish", encode_place(head.index, head.term), timeout_s)

    async def _own(self, to: int, stage: _Stage, file_number: int, offset: int) -> bytes:
        """Ask which of the next pages a member has; nothing if it can not tell."""
        head, file = stage.head, stage.head.files[file_number]
        if file.name.endswith(PARTS_SUFFIX) or offset % file.page_size:
            return b""
        path = f"{stage.directory}/{file.name}"

        def name() -> bytes:
            image = self._read(path, offset, own_pages.ASKED_BYTES)
            return own_pages.digests(image, file.page_size)

        named = await self._files.run(name)
        question = SnapshotChunk(head.index, head.term, file_number, offset, named)
        timeout_s = self._limits.snapshot_call_timeout_s
        try:
            return await self._transport.call(to, own_pages.CALL, encode_chunk(question), timeout_s)
        except PeerFailed:
            return b""  # its version does not know the call

    async def _send(self, to: int, stage: _Stage, file_number: int, start: int, end: int) -> None:
        """Send a member some of a file."""
        head, limits = stage.head, self._limits
        path = f"{stage.directory}/{head.files[file_number].name}"
        while start < end:
            length = min(limits.snapshot_chunk_bytes, end - start)
            data = await self._files.run(partial(self._read, path, start, length))
            if not data:
                raise CorruptFile(path=path, detail=f"the copy ends at {start}")
            chunk = encode_chunk(SnapshotChunk(head.index, head.term, file_number, start, data))
            await self._transport.call(to, "snapshot.chunk", chunk, limits.snapshot_call_timeout_s)
            start += len(data)

    def _read(self, path: str, offset: int, length: int) -> bytes:
        file = self._disk.open(path)
        try:
            return file.pread(length, offset)
        finally:
            file.close()


@dataclass(slots=True)
class Incoming:
    """A snapshot being received into a new generation, which one rename activates (rule 6)."""

    head: SnapshotHead
    generation: int
    begun_s: float
    taken_s: float = 0.0  # until it was whole
    file_number: int = 0
    offset: int = 0
    complete: bool = False
    lacks_space: bool = False  # a write or a sync has failed: the files must not be continued
    file: DiskFile | None = None
    own: dict[int, bytes] = field(default_factory=dict)  # pages of the file that were here already
    digest: Any = field(default_factory=sha256)
    sums: dict[str, ImageSums] = field(default_factory=dict)  # by the name in the head


class SnapshotSink:
    """Takes the calls of a SnapshotSource. Event loop only; file work on the files worker.

    Each call raises CopyRefused if the snapshot does not fit. What has arrived of it is deleted.
    """

    def __init__(
        self,
        databases: DatabaseSet,
        disk: Disk,
        file_disk: Disk,
        files: Worker,
        clock: Clock,
        counters: ReplicaCounters,
    ) -> None:
        self._clock = clock
        self._counters = counters
        self._databases = databases
        self._disk = disk
        self._file_disk = file_disk
        self._files = files
        self._incoming: Incoming | None = None
        self._beginning = asyncio.Lock()
        # While a snapshot is being installed its generation must not be touched.
        self.busy = False
        self.received = 0

    async def begin(self, payload: bytes) -> bytes:
        """Answer where to go on: a number into the list of files and an offset."""
        head = decode_head(payload)
        async with self._beginning:  # two leaders may offer theirs, or one repeat itself
            if self.busy:
                raise PeerFailed(detail="a snapshot is being installed here")
            incoming = self._incoming
            if incoming is None or incoming.head != head or incoming.lacks_space:
                generation = self._databases.generation + 1
                self._incoming = None
                try:
                    await self._files.run(lambda: self._start(generation, incoming, head))
                except DiskFull as error:
                    raise CopyRefused from error
                incoming = self._incoming = Incoming(head, generation, self._clock.now_s())
            incoming.own.clear()  # the sender asks anew, or not at all
            return encode_place(incoming.file_number, incoming.offset)

    async def forget(self, applied: int) -> None:
        """Delete what has arrived of a snapshot that the log has overtaken."""
        async with self._beginning:
            incoming = self._incoming
            if incoming is None or self.busy or incoming.head.index > applied:
                return
            self._incoming = None
            await self._files.run(lambda: self._remove(incoming.generation, incoming))

    async def _store(self, incoming: Incoming, job: Callable[[], T]) -> T:
        """Run a job that writes the files of ``incoming``, and give them up if it lacks space."""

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
            return await self._files.run(guarded)
        except CopyRefused:
            async with self._beginning:
                if incoming is self._incoming and not self.busy:
                    self._incoming = None
                    remove = partial(self._remove, incoming.generation, incoming)
                    await when_space_allows(lambda: self._files.run(remove))
            raise

    def _start(self, generation: int, abandoned: Incoming | None, head: SnapshotHead) -> None:
        self._remove(generation, abandoned)
        directory = self._databases.directory(generation)
        for disk in self._disks():
            disk.mkdir(directory)
            disk.sync_dir(directory.rpartition("/")[0])
        if self._file_disk.free_bytes(directory) < sum(file.size_bytes for file in head.files):
            raise CopyRefused

    def _remove(self, generation: int, abandoned: Incoming | None) -> None:
        if abandoned is not None and abandoned.file is not None:
            abandoned.file.close()
        for disk in self._disks():
            disk.rmtree(self._databases.directory(generation))

    def _disks(self) -> Iterable[Disk]:
        return {id(self._disk): self._disk, id(self._file_disk): self._file_disk}.values()

    async def chunk(self, payload: bytes) -> bytes:
        """Write one chunk; it must be the next one."""
        chunk = decode_chunk(payload)
        incoming = self._matching(chunk.index, chunk.term)
        here = (chunk.file_number, chunk.offset)
        if here == (incoming.file_number, incoming.offset - len(chunk.data)):
            return b""  # a repeat of the chunk whose answer was lost
        whole = incoming.file_number == len(incoming.head.files)
        if whole or here != (incoming.file_number, incoming.offset):
            raise PeerFailed(detail=f"snapshot chunk {here[0]}/{here[1]} out of order")
        await self._store(incoming, lambda: self._take(incoming, here, chunk.data))
        return b""

    async def own(self, payload: bytes) -> bytes:
        """Take the named pages that this member has; answer with a byte for each, 1 for those."""
        named = decode_chunk(payload)
        incoming = self._matching(named.index, named.term)
        here = (named.file_number, named.offset)
        if here != (incoming.file_number, incoming.offset):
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
        """Take pages that were here already, unless a call before has taken them.

        Whoever lost its connection asks again while the first search may still be under way.
        """
        if incoming is not self._incoming or here != (incoming.file_number, incoming.offset):
            return False
        incoming.own = own
        self._take(incoming, here, b"")
        return True

    def _take(self, incoming: Incoming, here: tuple[int, int], data: bytes) -> None:
        """Write a chunk, and what comes next and was here already."""
        if data:
            self._write(incoming, here, data)
        run, at = [], incoming.offset
        while (page := incoming.own.pop(at, None)) is not None:
            run.append(page)
            at += len(page)
        if run:
            self._write(incoming, (incoming.file_number, incoming.offset), b"".join(run))

    def _write(self, incoming: Incoming, here: tuple[int, int], data: bytes) -> None:
        if here != (incoming.file_number, incoming.offset):
            return  # sent again while the first one waited for the disk
        expected = incoming.head.files[incoming.file_number]
        if incoming.file is None:
            path = self._databases.file_path(incoming.generation, expected.record)
            incoming.file = self._file_disk.open(path, create=True)
            incoming.digest = sha256()
            incoming.sums[expected.name] = ImageSums(expected.page_size)
        incoming.file.pwrite(data, incoming.offset)
        incoming.digest.update(data)
        incoming.sums[expected.name].add(data)
        incoming.offset += len(data)
        if incoming.offset < expected.size_bytes:
            keep_pace(incoming.file, incoming.offset, len(data))
        else:
            began_s = self._clock.now_s()
            incoming.file.fdatasync()
            self._counters.snapshot_fsync_s.observe(self._clock.now_s() - began_s)
            incoming.file.close()
            incoming.file = None
            if incoming.digest.digest() != expected.sha256:
                self._incoming = None
                raise SnapshotDamaged(detail=f"the image of {expected.name} has another SHA-256")
            incoming.file_number += 1
            incoming.offset = 0
            incoming.own.clear()

    async def finish(self, payload: bytes) -> bytes:
        """All chunks are here: make bases and directory durable."""
        index, term = decode_place(payload)
        incoming = self._matching(index, term)
        if incoming.file_number != len(incoming.head.files):
            raise PeerFailed(detail="snapshot is not complete")
        await self._store(incoming, lambda: self._seal(incoming))
        if not incoming.complete:  # otherwise the answer was lost
            incoming.taken_s = self._clock.now_s() - incoming.begun_s
        incoming.complete = True
        return b""

    def _seal(self, incoming: Incoming) -> None:
        for file in incoming.head.files:
            base = BaseIndex(incoming.head.index, file.last_frames, file.note)
            sums_file = self._databases.sums_file(incoming.generation, file.record)
            sums_file.store(base, incoming.sums[file.name].finish(), ())
            path = self._databases.base_path(incoming.generation, file.record)
            base_index.store(self._disk, path, base)
        directory = self._databases.directory(incoming.generation)
        self._file_disk.sync_dir(directory)

    def _matching(self, index: int, term: int) -> Incoming:
        incoming = self._incoming
        if incoming is None or (incoming.head.index, incoming.head.term) != (index, term):
            raise PeerFailed(detail="no such snapshot is being received")
        return incoming

    def accepts(self, message: Message) -> bool:
        """Whether the files that a snapshot message speaks of are here, whole."""
        snapshot, incoming = message.snapshot, self._incoming
        return (
            snapshot is not None
            and incoming is not None
            and incoming.complete
            and (incoming.head.index, incoming.head.term) == (snapshot.index, snapshot.term)
        )

    def take(self, message: Message) -> Incoming:
        """Hand over the received snapshot for installation."""
        assert self.accepts(message)
        incoming, self._incoming = self._incoming, None
        assert incoming is not None
        self.received += 1
        self._counters.snapshots_received[message.from_] += 1
        self._counters.snapshot_save_s.observe(incoming.taken_s)
        self._counters.snapshot_receive_s[message.from_].observe(incoming.taken_s)
        return incoming


class Installer:
    """Replaces databases, log start and configuration by a received snapshot."""

    def __init__(
        self,
        sink: SnapshotSink,
        databases: DatabaseSet,
        checkpointer: Checkpointer,
        applier: Applier,
        applied: AppliedIndex,
        changes: StateChanges,
        leadership: Leadership,
        counters: ReplicaCounters,
    ) -> None:
        self._sink = sink
        self._databases = databases
        self._checkpointer = checkpointer
        self._applier = applier
        self._applied = applied
        self._changes = changes
        self._leadership = leadership
        self._counters = counters

    async def install(self, message: Message) -> None:
        """Install the snapshot that ``message`` names; durable on return.

        Ordering: the new generation's files are durable (the sink sealed them); the manifest's
        replacement switches; only then the log restarts and the old generation goes.
        """
        await self._applier.idle()
        self._counters.installing = True
        try:
            await self._install(message)
        finally:
            self._counters.installing = False

    async def _install(self, message: Message) -> None:
        async with self._checkpointer.lock, self._applied.lock:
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
            self._applied.advance(head.index)
        await self._databases.remove_generation(old_generation)
        self._sink.busy = False
