"""Disk space for an incoming snapshot: beside this member's databases if possible, and otherwise in their place.

Invariant "safe discard" says when a member may give up its databases.
"""

from __future__ import annotations

from contextlib import closing
from dataclasses import dataclass
from functools import partial
from typing import Final, NamedTuple, NoReturn

from dqlite_py.errors import CopyRefused, DiskFull, OutcomeUnknown, PeerFailed, RequestRefused, SnapshotDamaged
from dqlite_py.lib.seams import Disk
from dqlite_py.raft import RawNode, Role
from dqlite_py.replica.apply.checkpoints import Checkpointer
from dqlite_py.replica.consensus import log_extent
from dqlite_py.replica.copy.snapshot_format import SnapshotHeader, decode_header, encode_int_pair
from dqlite_py.replica.core import catalog as catalogs
from dqlite_py.replica.core.catch_up import REPORT_LIFETIME_S, Cause
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.core.free_space import FreeSpaceFloors, format_mib
from dqlite_py.replica.core.full_disk import retry_while_disk_full
from dqlite_py.replica.journal.datadir import REPAIR_DIRECTORY
from dqlite_py.replica.journal.discard_marker import MARKER_FILE, MissingEntry
from dqlite_py.replica.journal.log_writer import LogStorageLimits
from dqlite_py.replica.peers.transport import PeerTransport
from dqlite_py.replica.storage.database_set import DatabaseSet, total_size_bytes
from dqlite_py.replica.write.leadership import Leadership

_CHECKSUM_BYTES_PER_PAGE: Final = 8  # in both checksum files
_WITNESS_TIMEOUT_S: Final = 2.0
_EXPECT_S: Final = 10.0  # how long a snapshot is expected after the sender's latest call
_MAX_SERVERS_THAT_NEED_A_WITNESS: Final = 2  # with more, every quorum has two servers


class _Room(NamedTuple):
    """The space for a snapshot on this member's disk."""

    free_bytes: int  # including what an earlier transfer or a repair occupies
    own_bytes: int  # the additional space that discarding the databases would provide
    floors: FreeSpaceFloors

    def blocks_writes(self, size_bytes: int) -> bool:
        """Return whether a second copy would make the leader refuse writes that it accepts now."""
        floors = self.floors.sql_bytes, self.floors.keys_bytes
        return any(self.free_bytes >= floor > self.free_bytes - size_bytes for floor in floors)


@dataclass(eq=False, repr=False)
class SnapshotSpace:
    """Decides whether a snapshot fits on this member, and makes room for it. Event loop only."""

    _env: ReplicaEnv
    _raft: RawNode
    _transport: PeerTransport
    _databases: DatabaseSet
    _checkpointer: Checkpointer
    _leadership: Leadership
    _log_limits: LogStorageLimits

    def __post_init__(self) -> None:
        self._expected_index, self._expected_until_s = 0, 0.0
        if self._databases.discarded_for:
            self._report_discard()

    def expect(self, header: SnapshotHeader) -> None:
        """Record that a leader is offering or sending a snapshot."""
        self._expected_index, self._expected_until_s = header.index, self._env.clock.now_s() + _EXPECT_S

    def is_snapshot_expected(self) -> bool:
        """Return whether a snapshot is about to replace all databases. Repairs then give up their disk space."""
        return self._expected_index > self._raft.commit and self._env.clock.now_s() < self._expected_until_s

    def _report_discard(self) -> None:
        """Report the lack of databases until a snapshot is installed. The leader reports only a running transfer."""
        reason = "it has given up its databases to make room for a snapshot, and serves no data until that is complete"
        remedy = "wait; it needs a connection to a leader"
        self._env.catch_up.report(self._env.member_id, Cause.DISCARDED, reason, remedy)

    async def serve_offer(self, payload: bytes) -> bytes:
        """Tell the leader whether a snapshot of the offered size would fit; raise CopyRefused if not.

        A member without databases responds with the committed entry that it lacks, and any other with zeros.
        """
        await self._must_discard(decode_header(payload))
        return encode_int_pair(*self._databases.discarded_for or (0, 0))

    async def make_room(self, header: SnapshotHeader) -> None:
        """Ensure that a snapshot fits, by discarding the databases if that is necessary and safe.

        Raises CopyRefused if it does not fit, SnapshotDamaged if the leader must make a newer one, and
        PeerFailed if the leader should try again.
        """
        is_diverged = self._raft.log.contradicts_committed(header.index, header.term)  # the core then stops the member
        if self._databases.discarded_for and not (self._is_beyond_log(header) or is_diverged):
            raise SnapshotDamaged(detail="it is too old for a member that has discarded its databases")
        if await self._must_discard(header):
            async with self._checkpointer.exclusive(), self._env.applied.lock:
                if not self._databases.discarded_for:
                    await self._discard(header)

    async def _must_discard(self, header: SnapshotHeader) -> bool:
        """Return whether the snapshot is to take the place of the databases. Raises CopyRefused or PeerFailed."""
        if self._raft.has_unstable_snapshot:
            raise PeerFailed(detail="the member is still installing another snapshot")
        self.expect(header)
        pages = sum(file.size_bytes // file.page_size for file in header.files)
        needed_bytes, room = header.size_bytes + pages * _CHECKSUM_BYTES_PER_PAGE, await self._measure()
        if unwritten := self._raft.log.unstable:  # the installation waits for them, and they may need a new segment
            needed_bytes += self._log_limits.first_segment_bytes + sum(len(entry.data) for entry in unwritten)
        fits = needed_bytes <= room.free_bytes
        is_voter = self._env.member_id in header.conf_state.voters
        must_discard = bool(room.own_bytes) and (not fits or (is_voter and room.blocks_writes(needed_bytes)))
        if must_discard and (why_not := await self._why_databases_are_needed(header)):
            if not fits:
                note = f". It keeps its old databases meanwhile, because {why_not}"
                self._refuse(needed_bytes, room.free_bytes, room.floors, note)
            must_discard = False
        elif needed_bytes > room.free_bytes + room.own_bytes:
            note = ", including the space of its old databases" if room.own_bytes else ""
            self._refuse(needed_bytes, room.free_bytes + room.own_bytes, room.floors, note)
        self._env.catch_up.resolve(self._env.member_id, Cause.RECEIVER_SPACE)
        return must_discard

    def _refuse(self, needed_bytes: int, usable_bytes: int, floors: FreeSpaceFloors, note: str) -> NoReturn:
        """Report how much to free, and raise CopyRefused.

        The amount exceeds what the snapshot lacks. A new member's log is still allocating its files,
        and a voter that ends up below its floor stops the SQL writes of the whole cluster.
        """
        lacking_bytes = needed_bytes - usable_bytes
        log_bytes = 2 * self._log_limits.segment_bytes + self._log_limits.reserve_bytes
        advised_bytes = lacking_bytes + log_bytes + floors.sql_bytes + floors.sql_bytes // 4
        delays, own_id = self._env.catch_up, self._env.member_id
        delays.report(
            own_id,
            Cause.RECEIVER_SPACE,
            f"it needs {format_mib(needed_bytes)} for a snapshot, but has only {format_mib(usable_bytes)}{note}",
            f"free {format_mib(advised_bytes)} on the disk of {delays.name_of(own_id)} "
            f"({format_mib(lacking_bytes)} for the snapshot, and the rest for further writes); "
            "it then catches up by itself (see docs/disk-space.md)",
            REPORT_LIFETIME_S,
        )
        raise CopyRefused

    async def _measure(self) -> _Room:
        databases, disk, directory = self._databases, self._env.file_disk, self._env.directory
        own_bytes = sum(hosted.db.file_size_bytes for hosted in databases.hosted if not hosted.is_closed)
        # A file that cannot be opened is hosted on a placeholder.
        paths = {databases.file_path(databases.generation, hosted.record) for hosted in databases.hosted}
        unopened = sorted(paths - {hosted.db.path for hosted in databases.hosted})
        expendable = [databases.generation_directory(databases.generation + 1), f"{directory}/{REPAIR_DIRECTORY}"]
        if databases.discarded_for:
            expendable += [databases.generation_directory(databases.generation), databases.quarantine_directory]

        def job() -> _Room:
            free_bytes = disk.free_bytes(directory) + sum(_directory_bytes(disk, one) for one in expendable)
            damaged_bytes = _directory_bytes(disk, databases.quarantine_directory) if own_bytes else 0
            floors = FreeSpaceFloors.for_capacity(disk.capacity_bytes(directory))
            return _Room(free_bytes, own_bytes + damaged_bytes + total_size_bytes(disk, unopened), floors)

        return await self._env.file_worker.run(job)

    def _is_beyond_log(self, header: SnapshotHeader) -> bool:
        """Return whether the log lacks the snapshot's last entry, which a quorum of other members then has."""
        log = self._raft.log
        return header.index > log.committed and not log.matches_term(header.index, header.term)

    async def _why_databases_are_needed(self, header: SnapshotHeader) -> str:
        """Return why the cluster may still depend on this member's databases, or an empty string."""
        if not self._is_beyond_log(header):
            return "they are as new as the snapshot"
        catalog = catalogs.decode(header.catalog)
        servers = catalog.voting_server_ids()
        witness = next((member for member in catalog.members if member.is_witness), None)
        if witness is None or self._env.member_id not in servers or len(servers) > _MAX_SERVERS_THAT_NEED_A_WITNESS:
            return ""
        reason = "the cluster would need them and the witness's log if the other server failed"
        try:
            response = await self._transport.call(witness.id, log_extent.LOG_EXTENT_CALL, b"", _WITNESS_TIMEOUT_S)
        except (OutcomeUnknown, RequestRefused):
            return reason
        return reason if log_extent.decode(response).start_index <= self._raft.last_index else ""

    async def _discard(self, header: SnapshotHeader) -> None:
        """Close the databases for good. The caller excludes checkpoints and the applying of entries."""
        entry, marker = MissingEntry(header.index, header.term), self._databases.discard_marker
        run, raft = self._env.file_worker.run, self._raft
        try:
            await self._prepare_marker(entry)
        except DiskFull as error:
            raise CopyRefused from error
        # No await lies between this check and the flag, so the member never acknowledges that entry.
        if raft.role is not Role.FOLLOWER or raft.has_unstable_snapshot or not self._is_beyond_log(header):
            await retry_while_disk_full(partial(run, marker.withdraw))
            raise PeerFailed(detail="the member's log or role has changed")
        raft.needs_snapshot, self._databases.discarded_for = True, entry
        self._env.log_warning(
            "overwriting the outdated databases with a snapshot, because the disk has no room for both",
            {
                "snapshot_bytes": header.size_bytes,
                "effect": "this member serves no data until the snapshot is complete",
            },
        )
        self._report_discard()
        self._leadership.detach_all_databases()
        await self._databases.close()
        await retry_while_disk_full(partial(run, marker.commit))

    async def _prepare_marker(self, entry: MissingEntry) -> None:
        """Write the marker, even if the member's own files have used up the disk and its reserve."""
        prepare = partial(self._databases.discard_marker.prepare, entry)
        try:
            await self._env.file_worker.run(prepare)
        except DiskFull:
            for hosted in self._databases.hosted:
                await hosted.run_on_checkpoint_thread(hosted.checksum_file.remove_copy)
            await self._env.file_worker.run(prepare)

    def adopt_discarded_files(self, header: SnapshotHeader, generation: int) -> None:
        """(on the file worker) Move the discarded files that a snapshot will overwrite to its ``generation``.

        Their unchanged pages then need not be sent. All other discarded files are deleted.
        """
        databases, disk = self._databases, self._env.file_disk
        if databases.discard_marker.load() is None:
            return
        for file in header.files:
            old, new = (databases.file_path(one, file.record) for one in (databases.generation, generation))
            if disk.exists(old):
                disk.rename(old, new)
                with closing(disk.open(new)) as adopted:
                    adopted.truncate(min(adopted.size(), file.size_bytes))
        directory = databases.generation_directory(databases.generation)
        for name in disk.listdir(directory):
            if name != MARKER_FILE:
                disk.unlink(f"{directory}/{name}")
        disk.rmtree(databases.quarantine_directory)


def _directory_bytes(disk: Disk, directory: str) -> int:
    names = disk.listdir(directory) if disk.exists(directory) else ()
    return total_size_bytes(disk, [f"{directory}/{name}" for name in names])
