"""Creating snapshots, and sending them to members that need entries which the log no longer has.

A snapshot is sent from a temporary copy of all database files, which the code calls a stage. The
copy is made right after a complete checkpoint, so it reflects exactly one applied index (invariant
"atomic snapshot"). Writes pause only until the checkpoint has chosen that index. Other checkpoints
wait while the files are copied. One copy serves all members that need a snapshot.

A permanent learner may be slow for days, so it gets less than other members: the log is retained
for it only up to a limit, and its transfer is aborted if another member needs a newer stage.
"""

from __future__ import annotations

import asyncio
from contextlib import closing
from dataclasses import dataclass
from functools import partial
from hashlib import sha256

from dqlite_py.errors import (
    CopyRefused,
    CorruptFile,
    DiskFailed,
    DiskFull,
    DqliteError,
    Fatal,
    SnapshotDamaged,
)
from dqlite_py.journal.datadir import STAGING_DIRECTORY
from dqlite_py.peers.transport import PeerTransport
from dqlite_py.raft import Message, Snapshot, SnapshotTemporarilyUnavailable
from dqlite_py.replica.apply.checkpoints import Checkpointer
from dqlite_py.replica.consensus.driver import RaftDriver
from dqlite_py.replica.copy import page_reuse
from dqlite_py.replica.copy.log_retention import CatchUpRetention
from dqlite_py.replica.copy.snapshot_format import (
    SnapshotChunk,
    SnapshotFile,
    SnapshotHeader,
    decode_int_pair,
    encode_chunk,
    encode_header,
    encode_int_pair,
)
from dqlite_py.replica.core import catalog as catalogs
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.core.free_space import require_temporary_space
from dqlite_py.replica.core.full_disk import retry_while_disk_full
from dqlite_py.replica.members.membership import MembershipChanger
from dqlite_py.replica.storage.database_set import DatabaseSet
from dqlite_py.replica.storage.file_copy import copy_database_file, copy_error_from
from dqlite_py.replica.storage.hosted_database import HostedDatabase
from dqlite_py.replica.storage.partial_transactions import (
    PARTS_FILE_SUFFIX,
    pack_transaction_part,
    partial_transaction_file_record,
    read_transaction_part,
)

_NO_SPACE_BACKOFF_S = 30.0  # before a snapshot is retried after a disk was full
_LEARNER_NO_SPACE_BACKOFF_S = 600.0  # each retry may cost the leader a new stage
_KEEP_STAGE_S = 60.0
_RETRY_STREAM_S = 10.0  # how long the log is retained for a stage without a transfer
_OFFER_TICKS = 3  # how long a new stage is protected from replacement


@dataclass(slots=True)
class _Stage:
    header: SnapshotHeader
    directory: str
    used_s: float
    needed_s: float  # when it was made, or last used for a member that is not a permanent learner
    streams: int = 0
    is_obsolete: bool = False  # a receiver found a wrong SHA-256, or a member waits for a newer stage


@dataclass(eq=False, repr=False)
class SnapshotSender:
    """Copies the database files to make a snapshot, and streams the copy to other members.

    Event loop only.
    """

    _env: ReplicaEnv
    _databases: DatabaseSet
    _checkpointer: Checkpointer
    _driver: RaftDriver
    _transport: PeerTransport
    _membership: MembershipChanger

    def __post_init__(self) -> None:
        self._directory = f"{self._env.directory}/{STAGING_DIRECTORY}"
        self._storage = self._driver.storage
        self._retention = CatchUpRetention(self._driver.raft, self._transport, self._env.clock)
        self._learner_retention = CatchUpRetention(self._driver.raft, self._transport, self._env.clock)
        self._stage: _Stage | None = None
        self._wanted = self._checkpointer.snapshot_wanted
        self._is_needed = False  # a member that is not a permanent learner wants a new stage
        self._streaming: set[int] = set()
        self._abort_timers: set[asyncio.Timeout] = set()  # one for each running transfer
        self._full_until_s: dict[int, float] = {}  # the backoff of members with a full disk
        self.sent_count = 0

    @property
    def retention_index(self) -> int | None:
        """The log index after which entries must be retained for members that receive a snapshot; None if none do.

        Permanent learners do not count.
        """
        floors, stage = self._retention.retention_indexes(), self._stage
        if stage and (
            not self._streams_only_to_learners() or self._env.clock.now_s() - stage.needed_s < _RETRY_STREAM_S
        ):
            floors.append(stage.header.index)
        return min(floors, default=None)

    @property
    def learner_retention_index(self) -> int | None:
        """The log index after which permanent learners that receive a snapshot need the entries; None if none do."""
        floors, stage = self._learner_retention.retention_indexes(), self._stage
        if stage and (stage.streams or self._env.clock.now_s() - stage.used_s < _RETRY_STREAM_S):
            floors.append(stage.header.index)
        return min(floors, default=None)

    def _is_permanent_learner(self, member_id: int) -> bool:
        return self._env.history.latest.catalog.is_permanent_learner(member_id)

    def _streams_only_to_learners(self) -> bool:
        """Return whether every running transfer, if there is any, goes to a permanent learner or a removed member."""
        members = self._env.history.latest.catalog.members
        return all(member.stays_learner for member in members if member.id in self._streaming)

    def _record_use(self, stage: _Stage, to: int) -> None:
        stage.used_s = self._env.clock.now_s()
        if not self._is_permanent_learner(to):
            stage.needed_s = stage.used_s

    def _abort_learner_transfers(self) -> None:
        """Free the stage for its replacement, unless a member other than a permanent learner is receiving it."""
        if self._stage is not None and self._streaming and self._streams_only_to_learners():
            self._stage.is_obsolete = True  # or the learners would start again at once
            while self._abort_timers:
                self._abort_timers.pop().reschedule(0)

    def _witness_snapshot(self, witness_id: int) -> Snapshot:
        """Return the snapshot for a witness, a member that stores the log but no databases.

        The snapshot has no files, only the list of members and databases. It is made at the
        earliest possible log index, so that the witness receives as much of the log as possible.
        That index is the start of the local log, or the entry that added the witness if that is
        later.
        """
        # The witness must be in the configuration.
        first_with = self._env.history.first_index_with_member(witness_id)
        index = max(self._storage.first_index() - 1, first_with)
        version = self._env.history.version_at(index)
        data = catalogs.encode(version.catalog)
        return Snapshot(index, self._storage.term(index), version.conf_state, data)

    def snapshot_for(self, to: int) -> Snapshot:
        """Return the Raft metadata of the prepared snapshot for member ``to``.

        The Raft core calls this.

        If no copy of the database files is ready, or the copy is too old or damaged, this requests
        a new copy and raises SnapshotTemporarilyUnavailable.
        """
        if self._is_witness(to):
            return self._witness_snapshot(to)
        if self._env.clock.now_s() < self._full_until_s.get(to, 0.0):
            raise SnapshotTemporarilyUnavailable
        self._full_until_s.pop(to, None)
        stage = self._stage
        # A member refuses a snapshot whose configuration does not contain it. All other catalog
        # changes after the snapshot reach the member through the log.
        oldest = max(self._storage.first_index() - 1, self._env.history.first_index_with_member(to))
        if stage is None or stage.is_obsolete or stage.header.index < oldest:
            is_learner = self._is_permanent_learner(to)
            self._is_needed |= not is_learner
            # A new learner may be meant to replace a voter. It interrupts the others only once.
            if not is_learner or (stage is not None and to not in stage.header.conf_state.learners):
                self._abort_learner_transfers()
            self._wanted.set()
            raise SnapshotTemporarilyUnavailable
        self._record_use(stage, to)
        header = stage.header
        return Snapshot(index=header.index, term=header.term, conf_state=header.conf_state, data=b"")

    def _is_witness(self, member_id: int) -> bool:
        member = self._env.history.latest.catalog.member(member_id)
        return member is not None and member.is_witness

    async def run(self) -> None:
        """Copy the database files whenever a snapshot is requested, and delete unused copies, until cancelled."""
        while True:
            try:
                async with asyncio.timeout(_KEEP_STAGE_S / 2):
                    await self._wanted.wait()
            except TimeoutError:
                await self._drop_unused()
                continue
            await self._make_stage()
            # The core requests the snapshot again with the next heartbeat. Let those transfers
            # start before a member that was added during the copy causes this stage to be replaced.
            self._wanted.clear()
            self._is_needed = False
            await asyncio.sleep(_OFFER_TICKS * self._env.limits.tick_interval_s)

    async def _drop_unused(self) -> None:
        stage = self._stage
        if stage is None or stage.streams:
            return
        if self._env.clock.now_s() - stage.used_s > _KEEP_STAGE_S:
            self._stage = None
            await self._remove(stage.directory)

    async def _remove(self, directory: str) -> None:
        await retry_while_disk_full(lambda: self._env.file_worker.run(partial(self._env.disk.rmtree, directory)))

    async def _make_stage(self) -> None:
        old = self._stage
        if old is not None and old.streams:  # pragma: no cover - concurrent snapshot
            return  # the core repeats its request until the transfer has ended
        self._stage = None  # no transfer may start on a stage that is about to be deleted
        async with self._checkpointer.exclusive():
            copies: list[SnapshotFile] | None
            try:
                # A joining member may not support deltas. None were made after its addition, so
                # draining ensures that none follow the snapshot.
                index = await self._checkpointer.checkpoint_until_complete(drained=True)
                version = self._env.history.version_at(index)
                term = self._storage.term(index)
                directory = f"{self._directory}/{index}"
                await self._env.file_worker.run(lambda: self._prepare(directory))
                copies = await self._copies(version.catalog, directory)
            except CorruptFile as error:
                # Not covered: no peer to repair from.
                if not self._databases.try_repair(error):  # pragma: no cover
                    raise
                copies = None
            except (CopyRefused, DiskFull):
                copies = None
        if copies is None:
            # The disk is full or a file is damaged. The waiting member may be needed for a quorum,
            # so let another leader try. Stopping instead could take down one leader after another.
            await self._remove(self._directory)
            if self._is_needed:
                await self._membership.try_transfer_leadership(self._storage.first_index())
            await asyncio.sleep(_NO_SPACE_BACKOFF_S)
            return
        catalog = catalogs.encode(self._driver.stamper.catalog_with_last_stamp(version.catalog))
        header = SnapshotHeader(index, term, version.conf_state, catalog, tuple(copies))
        now_s = self._env.clock.now_s()
        self._stage = _Stage(header, directory, now_s, now_s)

    async def _copies(self, wanted: catalogs.Catalog, directory: str) -> list[SnapshotFile]:
        """Copy the files of a snapshot into ``directory``, and return their descriptions.

        ``wanted`` lists the databases to copy. Raises CopyRefused or DiskFailed.
        """
        # No checkpoint runs while the lock is held, so the files do not change.
        present = self._databases.databases_in_catalog(wanted)
        try:
            copies = [await self._copy(hosted, directory) for hosted in present]
            begun = [hosted for hosted in present if hosted.part_indexes_at_base]
            copies += [await self._copy_parts(hosted, directory) for hosted in begun]
        except OSError as error:
            raise copy_error_from(directory, error) from error
        return copies

    def _prepare(self, directory: str) -> None:
        self._env.disk.rmtree(self._directory)
        self._env.disk.mkdir(directory)

    async def _copy(self, hosted: HostedDatabase, directory: str) -> SnapshotFile:
        record = hosted.record
        last_write_index, metadata = hosted.base_write_index, hosted.base_metadata
        path = f"{directory}/{record.name}"
        chunk_bytes = self._env.limits.snapshot_chunk_bytes
        copy = partial(copy_database_file, hosted.db, self._env.disk, path, chunk_bytes)
        size_bytes, digest = await hosted.checkpoint_worker.run(copy)
        return SnapshotFile(
            record.name, record.creation_index, record.page_size, last_write_index, size_bytes, digest, metadata
        )

    async def _copy_parts(self, hosted: HostedDatabase, directory: str) -> SnapshotFile:
        """Copy the log entries (parts) of a large, still incomplete transaction into a file of the snapshot."""
        record = partial_transaction_file_record(hosted.record)
        path, digest, size_bytes = f"{directory}/{record.name}", sha256(), 0

        def write(data: bytes) -> None:
            require_temporary_space(self._env.disk, directory, len(data))
            with closing(self._env.disk.open(path, create=not size_bytes)) as file:
                file.pwrite(data, size_bytes)
            digest.update(data)

        for index in hosted.part_indexes_at_base:
            data = pack_transaction_part(index, read_transaction_part(index, hosted.snapshot_parts, self._storage))
            await self._env.file_worker.run(partial(write, data))
            size_bytes += len(data)
        return SnapshotFile(record.name, record.creation_index, record.page_size, 0, size_bytes, digest.digest())

    # --- streaming --------------------------------------------------------------------------
    def send(self, message: Message) -> None:
        """Stream the snapshot's files to the member ``message.to``, then send it the Raft snapshot message."""
        stage, snapshot = self._stage, message.snapshot
        assert snapshot is not None
        if self._is_witness(message.to):
            self._transport.send(message)
            self._driver.report_snapshot(message.to, True)
            return
        if message.to in self._streaming or stage is None or stage.header.index != snapshot.index:
            # Not covered: concurrent file swap.
            self._driver.report_snapshot(message.to, False)  # pragma: no cover
            return  # pragma: no cover
        self._streaming.add(message.to)
        stage.streams += 1
        self._env.tasks.spawn(self._stream(message, stage))

    async def _stream(self, message: Message, stage: _Stage) -> None:
        ok = is_refused = False
        counters, began_s = self._env.counters, self._env.clock.now_s()
        counters.snapshots_sending[message.to] += 1
        try:
            ok = await self._transfer_unless_aborted(message.to, stage)
        except Fatal as error:
            self._env.tasks.fail(error)
        except SnapshotDamaged:
            stage.is_obsolete = True
        except CopyRefused:
            is_refused = True
        except DqliteError:
            ok = False  # reported below; the core probes the member and retries
        except OSError as error:  # pragma: no cover - disk error
            self._env.tasks.fail(DiskFailed(path=stage.directory, detail=str(error)))
        finally:
            counters.snapshots_sending[message.to] -= 1
            (counters.snapshots_sent if ok else counters.snapshots_failed)[message.to] += 1
            if ok:
                counters.snapshot_send_s[message.to].observe(self._env.clock.now_s() - began_s)
            self._streaming.discard(message.to)
            stage.streams -= 1
            self._record_use(stage, message.to)
        is_learner = self._is_permanent_learner(message.to)
        if is_refused:  # the recipient's disk is full, so do not retain the log for it
            backoff_s = _LEARNER_NO_SPACE_BACKOFF_S if is_learner else _NO_SPACE_BACKOFF_S
            self._full_until_s[message.to] = stage.used_s + backoff_s
            stage.used_s -= _RETRY_STREAM_S
            stage.needed_s = min(stage.needed_s, stage.used_s)
        if ok:
            self.sent_count += 1
            retention = self._learner_retention if is_learner else self._retention
            retention.snapshot_sent(message.to, stage.header.index, stage.used_s - began_s)
            self._transport.send(message)
        self._driver.report_snapshot(message.to, ok)

    async def _transfer_unless_aborted(self, to: int, stage: _Stage) -> bool:
        """Send the stage's files, and return False if ``_abort_learner_transfers`` has ended that."""
        timer = asyncio.timeout(None)
        try:
            async with timer:
                self._abort_timers.add(timer)
                await self._transfer(to, stage)
        except TimeoutError:  # only from the timer: peer calls and file jobs raise DqliteError
            return False
        finally:
            self._abort_timers.discard(timer)
        return True

    async def _transfer(self, to: int, stage: _Stage) -> None:
        timeout_s = self._env.limits.snapshot_call_timeout_s
        header = stage.header
        call = self._transport.call
        response = await call(to, "snapshot.begin", encode_header(header), timeout_s)
        file_number, offset = decode_int_pair(response)
        while file_number < len(header.files):
            size_bytes = header.files[file_number].size_bytes
            while offset < size_bytes:
                reusable = await self._query_reusable_pages(to, stage, file_number, offset)
                page_size = header.files[file_number].page_size
                asked_end = min(size_bytes, offset + len(reusable) * page_size) if reusable else size_bytes
                lacking = page_reuse.missing_ranges(reusable, offset, page_size, asked_end)
                for start, end in lacking if reusable else [(offset, size_bytes)]:
                    await self._send(to, stage, file_number, start, end)
                offset = asked_end
            file_number, offset = file_number + 1, 0
        await call(to, "snapshot.finish", encode_int_pair(header.index, header.term), timeout_s)

    async def _query_reusable_pages(self, to: int, stage: _Stage, file_number: int, offset: int) -> bytes:
        """Ask a member which pages of a snapshot file, from ``offset`` on, it already has in its own database.

        Returns one byte per page, which is 1 if the member has the page. The result is empty if
        that cannot be determined.
        """
        header, file = stage.header, stage.header.files[file_number]
        if file.name.endswith(PARTS_FILE_SUFFIX) or offset % file.page_size:
            return b""
        path = f"{stage.directory}/{file.name}"

        def name() -> bytes:
            image = self._read(path, offset, page_reuse.DIGEST_WINDOW_BYTES)
            return page_reuse.page_digests(image, file.page_size)

        digests = await self._env.file_worker.run(name)
        request = SnapshotChunk(header.index, header.term, file_number, offset, digests)
        timeout_s = self._env.limits.snapshot_call_timeout_s
        return await self._transport.call(to, page_reuse.PAGE_DIGESTS_CALL, encode_chunk(request), timeout_s)

    async def _send(self, to: int, stage: _Stage, file_number: int, start: int, end: int) -> None:
        """Send a byte range of one snapshot file to a member, in chunks."""
        header, limits = stage.header, self._env.limits
        path = f"{stage.directory}/{header.files[file_number].name}"
        while start < end:
            length = min(limits.snapshot_chunk_bytes, end - start)
            data = await self._env.file_worker.run(partial(self._read, path, start, length))
            if not data:
                raise CorruptFile(path=path, detail=f"the copy is truncated at byte {start}")
            chunk = encode_chunk(SnapshotChunk(header.index, header.term, file_number, start, data))
            await self._transport.call(to, "snapshot.chunk", chunk, limits.snapshot_call_timeout_s)
            start += len(data)

    def _read(self, path: str, offset: int, length: int) -> bytes:
        with closing(self._env.disk.open(path)) as file:
            return file.pread(length, offset)
