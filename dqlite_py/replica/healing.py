"""Online repair: a damaged database file is replaced by a copy from another member.

The log and the vote of the affected member are intact, so it remains a member. It transfers
leadership, serves the reads that it can, and retains its log from the moment of detection. The copy
equals what the member's own checkpoint would have written at some index, and its own log provides
everything after that. A member of an older release refuses the request for a copy, and the next
member is tried.
"""

from __future__ import annotations

import asyncio
from contextlib import closing
from datetime import UTC, datetime
from functools import partial
from hashlib import sha256
from typing import Final

import msgpack

from dqlite_py.errors import (
    ConnectionLost,
    CorruptFile,
    DamagedPage,
    DatabaseNotFound,
    DiskFull,
    DqliteError,
    NoSoundCopy,
    OutcomeUnknown,
    PeerFailed,
    PeerUnreachable,
    RequestRefused,
    RequestTimeout,
    SnapshotDamaged,
)
from dqlite_py.journal.base_index import BaseIndex
from dqlite_py.journal.datadir import REPAIR_DIRECTORY
from dqlite_py.journal.raft_storage import RaftStorage
from dqlite_py.peers.transport import PeerTransport
from dqlite_py.raft import RawNode, Role
from dqlite_py.records import dataclass
from dqlite_py.replica.applier import Applier
from dqlite_py.replica.checkpoints import Checkpointer
from dqlite_py.replica.contract import DatabaseCopy
from dqlite_py.replica.databases import DatabaseSet
from dqlite_py.replica.driver import Driver
from dqlite_py.replica.env import ReplicaEnv
from dqlite_py.replica.export import Exporter
from dqlite_py.replica.file_copy import failure, keep_pace
from dqlite_py.replica.full_disk import when_space_allows
from dqlite_py.replica.hosted import HostedDatabase
from dqlite_py.replica.leadership import Leadership
from dqlite_py.replica.membership import Membership
from dqlite_py.replica.space import require_room
from dqlite_py.replica.state_changes import StateChanges
from dqlite_py.vfs.sums import ImageSums

_COPY_S: Final = 600.0  # for another member to copy the database
_LEVEL_S: Final = 10.0  # for the source to catch up with the requester's log
_PIECE_S: Final = 15.0
_RETRY_S: Final = 5.0
_UNUSED_S: Final = 60.0  # an open copy is deleted after this long without a request
_LOOK_S: Final = 0.5  # between checks whether this member has become leader again
# These errors reveal nothing about the member's file. It may have stopped over its own damage.
_SILENT: Final = (ConnectionLost, PeerUnreachable, RequestTimeout)
_AGAIN_S: Final = 600.0  # corruption that recurs this soon after a repair is not the disk's fault


class CopiesForMembers:
    """Serves copies of local databases to members that repair theirs. Event loop only."""

    def __init__(self, env: ReplicaEnv, databases: DatabaseSet, exporter: Exporter) -> None:
        self._env = env
        self._databases = databases
        self._exporter = exporter
        self._open: dict[int, tuple[DatabaseCopy, float]] = {}  # each with the time of its last use
        self._number = 0

    async def begin(self, payload: bytes) -> bytes:
        """Copy a database at the requested index or a later one, and return the copy's description.

        Raises SnapshotDamaged if the local file is damaged too, or RequestTimeout if this member
        does not reach the index in time.
        """
        creation_index, index = msgpack.unpackb(payload)
        try:
            async with asyncio.timeout(_LEVEL_S):
                await self._env.applied.wait(index)
        except TimeoutError:
            raise RequestTimeout from None

        def find() -> HostedDatabase:
            hosted = self._databases.created_at(creation_index)
            if hosted is None:  # pragma: no cover - concurrent drop
                raise DatabaseNotFound
            return hosted

        try:
            with self._env.tasks.stopping():
                copy = await self._exporter.copy(find, for_member=True)
        except CorruptFile as error:
            raise SnapshotDamaged(detail=str(error)) from error
        self._number += 1
        self._open[self._number] = copy, self._env.clock.now_s()
        self._env.tasks.spawn(self._forget_unused(self._number))
        answer = [self._number, copy.index, copy.last_frames, copy.size_bytes, copy.sha256]
        packed: bytes = msgpack.packb(answer)
        return packed

    async def piece(self, payload: bytes) -> bytes:
        """Return the chunk of a copy at an offset. At the end, close it and return no bytes."""
        number, offset = msgpack.unpackb(payload)
        if number not in self._open:  # pragma: no cover - timeout
            raise PeerFailed(detail="the copy has been given up")
        copy = self._open[number][0]
        self._open[number] = copy, self._env.clock.now_s()
        if offset < copy.size_bytes:
            return await copy.read(offset)
        self._close(number)
        return b""

    async def _forget_unused(self, number: int) -> None:
        while number in self._open:
            await asyncio.sleep(_UNUSED_S / 2)
            if number in self._open and self._env.clock.now_s() - self._open[number][1] > _UNUSED_S:
                self._close(number)

    def _close(self, number: int) -> None:
        self._open.pop(number)[0].close()


@dataclass(slots=True)
class Received:
    """Another member's database file, stored at ``path`` and complete up to ``base``."""

    path: str
    base: BaseIndex
    image: ImageSums


class Healer:
    """Replaces damaged database files by copies from other members. Event loop only."""

    def __init__(
        self,
        env: ReplicaEnv,
        raw: RawNode,
        storage: RaftStorage,
        databases: DatabaseSet,
        applier: Applier,
        changes: StateChanges,
        checkpointer: Checkpointer,
        leadership: Leadership,
        membership: Membership,
        driver: Driver,
        transport: PeerTransport,
    ) -> None:
        self._env = env
        self._raw = raw
        self._storage = storage
        self._databases = databases
        self._applier = applier
        self._changes = changes
        self._checkpointer = checkpointer
        self._leadership = leadership
        self._membership = membership
        self._driver = driver
        self._transport = transport
        self._directory = f"{env.directory}/{REPAIR_DIRECTORY}"
        self._healed_s: dict[int, float] = {}  # the time of the last repair, by creation index
        self._handing_over = asyncio.Lock()

    def found(self, error: CorruptFile) -> bool:
        """Start repairing the database file that ``error`` names, unless a repair is running.

        Returns False if a repair cannot help, because the path is not a database file or the same
        corruption came back right after a repair. The caller must then treat the error as fatal.
        """
        hosted = self._databases.with_file(error.path)
        if hosted is None:
            return False
        page = error.page if isinstance(error, DamagedPage) else 0
        if page in hosted.damage.pages:
            return True
        number = hosted.record.creation_index
        healed_s = self._healed_s.get(number)
        if not page and healed_s is not None and self._env.clock.now_s() - healed_s < _AGAIN_S:
            return False  # pragma: no cover - rare corruption
        first = not hosted.damage.pages
        hosted.damage.pages.add(page)
        self._env.counters.damaged_pages += 1
        fields = {"file": error.path, "database": hosted.record.name, "page": page}
        self._env.warn("database file damaged", fields | {"detail": error.detail})
        if first:  # pragma: no branch - rare corruption
            index = self._env.applied.index + 1
            hosted.damage.kept_from = min([index, *(hosted.unfinished or ())])
            self._env.tasks.spawn(self._heal(hosted, error, hosted.db.size_bytes))
        return True

    async def _lead_elsewhere(self, asked: set[int]) -> bool:
        """If this member leads, transfer leadership, preferably to a member not in ``tried``.

        Returns True if a transfer was attempted and this member is still the leader.
        """
        async with self._handing_over:
            if self._raw.role is not Role.LEADER:
                return False
            heard = await self._membership.lead_elsewhere(0, avoid=asked)
            if heard and self._raw.leader_id:
                asked.add(self._raw.leader_id)
            return heard and self._raw.role is Role.LEADER

    async def _stay_behind(self, hosted: HostedDatabase) -> None:
        """Transfer leadership whenever this member regains it before the repair has finished.

        Each other server is tried once, because one that hands leadership back may be damaged too.
        """
        asked = {self._raw.id}
        servers = self._membership.other_servers
        while hosted in self._databases.hosted and not asked.issuperset(servers()):
            if await self._lead_elsewhere(asked):
                return  # each attempt blocks writes, and ``_repair`` retries periodically
            await asyncio.sleep(_LOOK_S)

    async def _heal(self, hosted: HostedDatabase, error: CorruptFile, size_bytes: int) -> None:
        told, unsound = "", set[int]()  # members whose file is damaged too
        self._env.tasks.spawn(self._stay_behind(hosted))
        while hosted in self._databases.hosted:
            await self._lead_elsewhere(set())
            # Try the leader last: it cannot checkpoint while it copies, which may block writes.
            servers = self._transport.peers() & self._membership.other_servers()
            others = sorted(servers, key=lambda one: one == self._raw.leader_id)
            refusals: list[DqliteError] = []
            for member_id in others:
                try:
                    received = await self._fetch(member_id, hosted, size_bytes)
                except (OutcomeUnknown, RequestRefused, DiskFull) as refusal:
                    refusals.append(refusal)
                    if isinstance(refusal, SnapshotDamaged) or (
                        isinstance(refusal, RequestTimeout) and self._waits_for_us(member_id)
                    ):
                        unsound.add(member_id)
                    elif not isinstance(refusal, _SILENT):  # it may have been repaired since
                        unsound.discard(member_id)
                    continue
                await self._replace(hosted, received)
                return await self._clean_up(hosted)
            if unsound.issuperset(others):  # some of them may have stopped since
                reason = (
                    f"{error.path} is damaged ({error.detail}), and no other server has a whole "
                    "one: restore the cluster from a snapshot (docs/recovery.md)"
                )
                hosted.stays_damaged()
                return self._env.tasks.fail(NoSoundCopy(reason=reason))
            reason = "; ".join(map(str, refusals))
            if reason != told:
                self._env.warn("no other member gives a copy yet", {"reason": reason})
                told = reason
            await asyncio.sleep(_RETRY_S)
        return await self._clean_up(hosted)

    async def _clean_up(self, hosted: HostedDatabase) -> None:
        await when_space_allows(lambda: self._env.files.run(partial(self._remove, hosted)))

    def _waits_for_us(self, member_id: int) -> bool:
        """Return whether a member needs a snapshot that this damaged leader cannot make."""
        progress = self._raw.progress.get(member_id)
        if progress is None or self._raw.role is not Role.LEADER:  # only a leader tracks progress
            return False
        return progress.match + 1 < self._storage.first_index()

    # --- fetching the copy ------------------------------------------------------------------------
    async def _fetch(self, member_id: int, hosted: HostedDatabase, about_bytes: int) -> Received:
        """Download a database file from a member and verify its SHA-256."""
        record, call = hosted.record, self._transport.call
        path = f"{self._directory}/{record.file_name}"
        # Check the space first, or the source would copy the whole file on every futile attempt.
        await self._env.files.run(partial(self._prepare, path, about_bytes))
        question = msgpack.packb([record.creation_index, self._env.applied.index])
        answer = await call(member_id, "copy.begin", question, _COPY_S)
        number, index, last_frames, size_bytes, digest = msgpack.unpackb(answer)
        received = Received(
            path, BaseIndex(index=index, last_frames=last_frames), ImageSums(record.page_size)
        )
        await self._env.files.run(partial(self._prepare, path, size_bytes))
        offset, found = 0, sha256()
        while True:
            question = msgpack.packb([number, offset])
            data = await call(member_id, "copy.piece", question, _PIECE_S)
            if not data:
                break
            found.update(data)
            await self._env.files.run(partial(self._write, received, data, offset))
            offset += len(data)
        # Not covered: corrupted in transit.
        if offset != size_bytes or found.digest() != digest:  # pragma: no cover
            raise PeerFailed(detail=f"the copy of {record.name} has another SHA-256")
        await self._env.files.run(partial(self._sync, path))
        return received

    def _prepare(self, path: str, size_bytes: int) -> None:
        self._env.file_disk.mkdir(self._directory)
        if self._env.file_disk.exists(path):
            self._env.file_disk.unlink(path)
        try:
            self._make_room(size_bytes)
        except OSError as error:
            raise failure(path, error) from error
        self._env.file_disk.open(path, create=True).close()

    def _make_room(self, size_bytes: int) -> None:
        """Delete retained damaged files, oldest first, until a copy of this size fits."""
        folder = self._databases.damaged_directory
        kept = self._env.file_disk.listdir(folder) if self._env.file_disk.exists(folder) else []
        while True:
            try:
                require_room(self._env.file_disk, self._directory, size_bytes)
            except OSError:
                if not kept:
                    raise
                self._env.file_disk.unlink(f"{folder}/{kept.pop(0)}")
            else:
                return

    def _remove(self, hosted: HostedDatabase) -> None:
        """Delete what remains of a download for this database."""
        path = f"{self._directory}/{hosted.record.file_name}"
        if self._env.file_disk.exists(path):
            self._env.file_disk.unlink(path)

    def _write(self, received: Received, data: bytes, offset: int) -> None:
        file = self._env.file_disk.open(received.path)
        try:
            file.pwrite(data, offset)
            keep_pace(file, offset + len(data), len(data))
        except OSError as error:  # pragma: no cover - disk error
            raise failure(received.path, error) from error
        finally:
            file.close()
        received.image.add(data)

    def _sync(self, path: str) -> None:
        with closing(self._env.file_disk.open(path)) as file:
            file.fdatasync()
        self._env.file_disk.sync_dir(self._directory)

    # --- installing the copy ----------------------------------------------------------------------
    async def _replace(self, hosted: HostedDatabase, received: Received) -> None:
        """Replace the damaged file by the downloaded one, and replay the log into it.

        For the log, the new file looks like the result of a local checkpoint. A crash at any moment
        is therefore recovered like a crash during a checkpoint.
        """
        await self._env.applied.wait(received.base.index)
        async with self._checkpointer.lock, self._env.applied.lock:
            if hosted not in self._databases.hosted:  # pragma: no cover - concurrent drop
                return  # the database was dropped, or a snapshot has replaced it
            await self._driver.make_commit_durable(self._env.applied.index)
            self._leadership.replacing(hosted)
            await hosted.rolled_back()
            await hosted.close()
            when = datetime.fromtimestamp(self._env.clock.wall_s(), UTC)
            stamp = when.strftime("%Y%m%dT%H%M%SZ")
            fresh = await self._databases.exchange(
                hosted, received.path, received.base, received.image.sums, stamp
            )
            await self._applier.bring_up(fresh, hosted.damage.kept_from)
            # Any proposals of this member were executed on the old file, so wait for them.
            await self._changes.open(fresh, self._raw.last_index)
            self._healed_s[hosted.record.creation_index] = self._env.clock.now_s()
        self._env.counters.healed_databases += 1
        self._env.warn("database file replaced", {"database": hosted.record.name})
