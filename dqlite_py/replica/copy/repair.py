"""Online repair: a damaged database file is replaced by a copy from another member.

The Raft log and the vote of the affected member are intact, so it remains a member. It gives up
leadership, serves the reads that it can, and stops trimming its log when it detects the damage. The
copy reflects some log index, and the member replays its own log from there. If a member refuses the
request for a copy, the next member is tried.
"""

from __future__ import annotations

import asyncio
from contextlib import closing, suppress
from dataclasses import dataclass
from functools import partial
from hashlib import sha256
from typing import Final

import msgpack

from dqlite_py.errors import (
    ConnectionLost,
    CopyAborted,
    CopyRefused,
    CorruptFile,
    DamagedPage,
    DatabaseNotFound,
    DiskFull,
    DqliteError,
    NoIntactCopy,
    OutcomeUnknown,
    PeerFailed,
    PeerUnreachable,
    RequestRefused,
    RequestTimeout,
    SnapshotDamaged,
)
from dqlite_py.raft import ProgressState, Role
from dqlite_py.replica.apply.applier import EntryApplier
from dqlite_py.replica.apply.checkpoints import Checkpointer
from dqlite_py.replica.consensus import log_extent
from dqlite_py.replica.consensus.driver import RaftDriver
from dqlite_py.replica.contract import DatabaseCopy
from dqlite_py.replica.copy.export import DatabaseExporter
from dqlite_py.replica.copy.repair_space import RepairSpace
from dqlite_py.replica.copy.snapshot_space import SnapshotSpace
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.core.full_disk import retry_while_disk_full
from dqlite_py.replica.journal.base_index import BaseIndex
from dqlite_py.replica.journal.datadir import REPAIR_DIRECTORY
from dqlite_py.replica.members.membership import MembershipChanger
from dqlite_py.replica.peers.transport import PeerTransport
from dqlite_py.replica.storage.database_set import DatabaseSet
from dqlite_py.replica.storage.file_copy import copy_error_from, sync_periodically
from dqlite_py.replica.storage.hosted_database import HostedDatabase
from dqlite_py.vfs.checksums import StreamingChecksums

_COPY_TIMEOUT_S: Final = 600.0  # for another member to copy the database
_CATCH_UP_TIMEOUT_S: Final = 10.0  # for the source to catch up with the requester's log
_CHUNK_TIMEOUT_S: Final = 15.0
_RETRY_S: Final = 5.0
_UNUSED_S: Final = 60.0  # an open copy is deleted after this long without a request
_LEADERSHIP_POLL_S: Final = 0.5  # between checks whether this member has become leader again
# These errors reveal nothing about the member's file. It may have stopped over its own damage.
_NO_RESPONSE: Final = (ConnectionLost, PeerUnreachable, RequestTimeout)
# Corruption that recurs this soon after a repair is not the disk's fault.
_RECURRENCE_WINDOW_S: Final = 600.0


class RepairSource:
    """Serves copies of local databases to members that repair theirs. Event loop only."""

    def __init__(self, env: ReplicaEnv, databases: DatabaseSet, exporter: DatabaseExporter) -> None:
        self._env = env
        self._databases = databases
        self._exporter = exporter
        self._open: dict[int, tuple[DatabaseCopy, float]] = {}  # each with the time of its last use
        self._number = 0

    async def serve_begin(self, payload: bytes) -> bytes:
        """Start serving a copy of a database file to a member that is repairing its own file.

        The request names a log index, and the copy reflects at least that index. The response has
        the copy's id, log indexes, size and SHA-256. Raises SnapshotDamaged if the local file is
        damaged too, or RequestTimeout if this member does not apply the requested index in time.
        """
        creation_index, index = msgpack.unpackb(payload)
        await self._env.applied.wait_within(index, _CATCH_UP_TIMEOUT_S)
        if self._databases.discarded_for:
            raise PeerFailed(detail="the member is receiving a snapshot")

        def find() -> HostedDatabase:
            hosted = self._databases.find_by_creation_index(creation_index)
            if hosted is None:  # pragma: no cover - concurrent drop
                raise DatabaseNotFound
            return hosted

        try:
            with self._env.tasks.stop_on_fatal():
                copy = await self._exporter.copy(find, for_member=True)
        except CorruptFile as error:
            raise SnapshotDamaged(detail=str(error)) from error
        self._number += 1
        self._open[self._number] = copy, self._env.clock.now_s()
        self._env.tasks.spawn(self._forget_unused(self._number))
        response = [self._number, copy.index, copy.last_write_index, copy.size_bytes, copy.sha256]
        return bytes(msgpack.packb(response))

    async def serve_chunk(self, payload: bytes) -> bytes:
        """Return the requested chunk of a database copy.

        A request past the end closes the copy and returns no bytes.
        """
        number, offset = msgpack.unpackb(payload)
        if number not in self._open:  # pragma: no cover - timeout
            raise PeerFailed(detail="the database copy is no longer available")
        copy = self._open[number][0]
        self._open[number] = copy, self._env.clock.now_s()
        if offset < copy.size_bytes:
            try:
                return await copy.read(offset)
            except CorruptFile as error:
                raise SnapshotDamaged(detail=str(error)) from error
        self._close(number)
        return b""

    async def _forget_unused(self, number: int) -> None:
        while number in self._open:
            await asyncio.sleep(_UNUSED_S / 2)
            if number in self._open and self._env.clock.now_s() - self._open[number][1] > _UNUSED_S:
                self._close(number)

    def _close(self, number: int) -> None:
        self._open.pop(number)[0].close()


@dataclass(frozen=True, slots=True)
class _RemoteCopy:
    """A database copy that another member holds open for this one."""

    member_id: int
    number: int
    size_bytes: int
    sha256: bytes


@dataclass(slots=True)
class FetchedDatabaseFile:
    """A database file that was downloaded from another member to replace a damaged one.

    The file is at ``path``. ``base`` has the log index up to which the file is complete.
    """

    path: str
    base: BaseIndex
    checksums: StreamingChecksums


@dataclass(eq=False, repr=False)
class FileRepairer:
    """Replaces damaged database files by copies from other members. Event loop only."""

    _env: ReplicaEnv
    _databases: DatabaseSet
    _applier: EntryApplier
    _checkpointer: Checkpointer
    _membership: MembershipChanger
    _driver: RaftDriver
    _transport: PeerTransport
    _snapshots: SnapshotSpace

    def __post_init__(self) -> None:
        self._directory = f"{self._env.directory}/{REPAIR_DIRECTORY}"
        self._repaired_s: dict[int, float] = {}  # the time of the last repair, by creation index
        self._space = RepairSpace(self._env, self._databases, self._checkpointer)
        self._transfer_lock = asyncio.Lock()

    def try_repair(self, error: CorruptFile) -> bool:
        """Start repairing the database file that ``error`` names, unless a repair is running.

        Returns False if a repair cannot help, because the path is not a database file or the same
        corruption came back right after a repair. The caller must then treat the error as fatal.
        """
        hosted = self._databases.find_by_path(error.path)
        if hosted is None:
            return False
        page = error.page if isinstance(error, DamagedPage) else 0
        if page in hosted.damage.page_numbers or (hosted.damage.page_numbers and hosted.damage.unusable_file_error):
            return True
        number = hosted.record.creation_index
        repaired_s = self._repaired_s.get(number)
        if not page and repaired_s is not None and self._env.clock.now_s() - repaired_s < _RECURRENCE_WINDOW_S:
            return False  # pragma: no cover - rare corruption
        first = not hosted.damage.page_numbers
        hosted.damage.page_numbers.add(page)
        self._env.counters.damaged_pages += 1
        fields = {"file": error.path, "database": hosted.record.name, "page": page}
        self._env.log_warning("database file damaged", fields | {"detail": error.detail})
        if first:  # pragma: no branch - rare corruption
            index = self._env.applied.index + 1
            hosted.damage.retain_log_from = min([index, *(hosted.partial_indexes or ())])
            self._env.tasks.spawn(self._repair(hosted, error, hosted.db.size_bytes))
        return True

    async def _transfer_leadership(self, tried: set[int]) -> bool:
        """If this member leads, transfer leadership, preferably to a member not in ``tried``.

        Returns True if a transfer was attempted and this member is still the leader.
        """
        async with self._transfer_lock:
            if self._driver.raft.role is not Role.LEADER:
                return False
            has_candidate = await self._membership.try_transfer_leadership(0, avoid=tried)
            if has_candidate and self._driver.raft.leader_id:
                tried.add(self._driver.raft.leader_id)
            return has_candidate and self._driver.raft.role is Role.LEADER

    async def _avoid_leadership(self, hosted: HostedDatabase) -> None:
        """Transfer leadership whenever this member regains it before the repair has finished.

        Each other server is tried once, because one that hands leadership back may be damaged too.
        """
        tried = {self._driver.raft.id}
        servers = self._membership.other_voting_server_ids
        while hosted in self._databases.hosted and not tried.issuperset(servers()):
            if await self._transfer_leadership(tried):
                return  # each attempt blocks writes, and ``_repair`` retries periodically
            await asyncio.sleep(_LEADERSHIP_POLL_S)

    async def _repair(self, hosted: HostedDatabase, error: CorruptFile, size_bytes: int) -> None:
        logged_reason, also_damaged = "", set[int]()  # members whose file is damaged too
        self._env.tasks.spawn(self._avoid_leadership(hosted))
        while hosted in self._databases.hosted:
            await self._transfer_leadership(set())
            # Try the leader last, because all writes depend on its disk.
            servers = self._transport.peer_ids() & self._membership.other_server_ids()
            # Only a permanent learner, which may be slow, comes after it.
            is_learner, leader_id = self._env.history.latest.catalog.is_permanent_learner, self._driver.raft.leader_id
            others = sorted(servers, key=lambda one: (is_learner(one), one == leader_id))
            refusals: list[DqliteError] = []
            for member_id in others:
                try:
                    received = await self._fetch(member_id, hosted, size_bytes)
                    await self._wait_until_applied(hosted, received.base.index, member_id)
                except (OutcomeUnknown, RequestRefused, DiskFull) as refusal:
                    await self._clean_up(hosted)
                    if hosted not in self._databases.hosted:
                        return None
                    refusals.append(refusal)
                    if isinstance(refusal, SnapshotDamaged) or (
                        isinstance(refusal, RequestTimeout) and self._needs_our_snapshot(member_id)
                    ):
                        also_damaged.add(member_id)
                    elif not isinstance(refusal, _NO_RESPONSE):  # it may have been repaired since
                        also_damaged.discard(member_id)
                    continue
                await self._replace(hosted, received)
                return await self._clean_up(hosted)
            if also_damaged.issuperset(others):  # some of them may have stopped since
                reason = (
                    f"{error.path} is damaged ({error.detail}), and no other server has an intact copy; "
                    "restore the cluster from a snapshot (see docs/disaster-recovery.md)"
                )
                hosted.mark_unrepairable()
                return self._env.tasks.fail(NoIntactCopy(reason=reason))
            reason = "; ".join(map(str, refusals))
            if reason != logged_reason:
                self._env.log_warning(
                    "cannot fetch an intact copy of the damaged database yet; retrying", {"reason": reason}
                )
                logged_reason = reason
            await asyncio.sleep(_RETRY_S)
        return await self._clean_up(hosted)

    async def _clean_up(self, hosted: HostedDatabase) -> None:
        remove = partial(self._remove, f"{self._directory}/{hosted.record.file_name}")
        await retry_while_disk_full(lambda: self._env.file_worker.run(remove))

    def _needs_our_snapshot(self, member_id: int) -> bool:
        """Return whether this member leads and the given member is so far behind that it needs a snapshot.

        A leader with a damaged database file cannot make that snapshot, but a running transfer may still succeed.
        """
        progress = self._driver.raft.progress.get(member_id)
        if progress is None or self._driver.raft.role is not Role.LEADER:  # only a leader tracks progress
            return False
        return progress.state is not ProgressState.SNAPSHOT and progress.match + 1 < self._driver.storage.first_index()

    # --- fetching the copy ------------------------------------------------------------------------
    async def _fetch(self, member_id: int, hosted: HostedDatabase, about_bytes: int) -> FetchedDatabaseFile:
        """Download a database file from a member and verify its SHA-256."""
        record, call = hosted.record, self._transport.call
        path = f"{self._directory}/{record.file_name}"
        self._yield_to_snapshot()
        # Check the space first, or the source would read the whole file on every futile attempt.
        await self._space.must_discard(hosted, path, about_bytes)
        request = msgpack.packb([record.creation_index, self._env.applied.index])
        response = await call(member_id, "copy.begin", request, _COPY_TIMEOUT_S)
        number, index, last_write_index, size_bytes, digest = msgpack.unpackb(response)
        received = FetchedDatabaseFile(
            path, BaseIndex(index=index, last_write_index=last_write_index), StreamingChecksums(record.page_size)
        )
        copy = _RemoteCopy(member_id, number, size_bytes, digest)
        try:
            await self._download(copy, hosted, received)
        except (CopyAborted, CopyRefused, DatabaseNotFound, DiskFull):
            self._env.tasks.spawn(self._abandon(copy))
            raise
        await self._env.file_worker.run(partial(self._sync, path))
        return received

    async def _download(self, copy: _RemoteCopy, hosted: HostedDatabase, received: FetchedDatabaseFile) -> None:
        path, size_bytes = received.path, copy.size_bytes
        self._yield_to_snapshot()
        if await self._space.must_discard(hosted, path, size_bytes):  # the source has just verified its file
            await self._space.discard(hosted)
        await self._env.file_worker.run(lambda: self._env.file_disk.open(path, create=True).close())
        offset, hasher = 0, sha256()
        while True:
            if hosted not in self._databases.hosted:
                raise DatabaseNotFound  # dropped, or discarded for a snapshot that needs this space
            data = await self._read_chunk(copy, offset)
            if not data:
                break
            self._yield_to_snapshot()
            hasher.update(data)
            await self._env.file_worker.run(partial(self._write, received, data, offset))
            offset += len(data)
        # Not covered: corrupted in transit.
        if offset != size_bytes or hasher.digest() != copy.sha256:  # pragma: no cover
            raise PeerFailed(detail=f"the copy of {hosted.record.name} does not match its SHA-256")

    async def _read_chunk(self, copy: _RemoteCopy, offset: int) -> bytes:
        request = msgpack.packb([copy.number, offset])
        return await self._transport.call(copy.member_id, "copy.piece", request, _CHUNK_TIMEOUT_S)

    async def _abandon(self, copy: _RemoteCopy) -> None:
        """Close a copy by reading past its end, so that the source's limit of open copies does not block a retry."""
        with suppress(OutcomeUnknown, RequestRefused):  # the source then closes it after ``_UNUSED_S``
            await self._read_chunk(copy, copy.size_bytes)

    def _yield_to_snapshot(self) -> None:
        """Raise CopyAborted if this member needs a snapshot. A copy would wait for it while occupying its space."""
        if self._snapshots.is_snapshot_expected():
            raise CopyAborted(detail="a snapshot is about to replace the damaged file")

    def _remove(self, path: str) -> None:
        """Delete the temporary file that a repair downloaded, if it still exists."""
        if self._env.file_disk.exists(path):
            self._env.file_disk.unlink(path)

    def _write(self, received: FetchedDatabaseFile, data: bytes, offset: int) -> None:
        with closing(self._env.file_disk.open(received.path)) as file:
            try:
                file.pwrite(data, offset)
                sync_periodically(file, offset + len(data), len(data))
            except OSError as error:  # pragma: no cover - disk error
                raise copy_error_from(received.path, error) from error
        received.checksums.update(data)

    def _sync(self, path: str) -> None:
        with closing(self._env.file_disk.open(path)) as file:
            file.fdatasync()
        self._env.file_disk.sync_dir(self._directory)

    # --- installing the copy ----------------------------------------------------------------------
    async def _wait_until_applied(self, hosted: HostedDatabase, index: int, source_id: int) -> None:
        """Wait until this member has applied ``index``, which the source of a copy has applied already.

        A new leader may be unable to commit without a voter whose snapshot waits for this repair. If
        its log has the source's last entry, both logs agree up to there, so its entry ``index`` is
        committed. The wait ends early if the database is dropped or discarded. Raises the errors of a peer call.
        """
        raft = self._driver.raft
        while self._env.applied.index < index and hosted in self._databases.hosted:
            self._yield_to_snapshot()
            if raft.role is Role.LEADER and raft.commit < index:
                response = await self._transport.call(source_id, log_extent.LOG_EXTENT_CALL, b"", _CHUNK_TIMEOUT_S)
                source = log_extent.decode(response)
                if source.last_index >= index and raft.log.matches_term(source.last_index, source.last_term):
                    raft.report_committed(index, raft.log.term_or_zero(index))
                    self._driver.schedule_outputs()
            with suppress(RequestTimeout):
                await self._env.applied.wait_within(index, _LEADERSHIP_POLL_S)

    async def _replace(self, hosted: HostedDatabase, received: FetchedDatabaseFile) -> None:
        """Replace the damaged file by the downloaded one, and replay the log into the new file.

        The new file looks like the result of a local checkpoint, so a crash at any moment is
        recovered like a crash during a checkpoint. The caller has waited until its base is applied.
        """
        async with self._checkpointer.lock, self._env.applied.lock:
            if hosted not in self._databases.hosted:
                return  # the database was dropped, or a snapshot has replaced it
            await self._driver.persist_commit_index_retrying(self._env.applied.index)
            await self._applier.replace_database(hosted, received.path, received.base, received.checksums.checksums)
            self._repaired_s[hosted.record.creation_index] = self._env.clock.now_s()
        self._env.counters.repaired_databases += 1
        self._env.log_warning("database file replaced", {"database": hosted.record.name})
