"""The writes that follow a read transaction's version, which decide whether it can use a newer snapshot."""

from __future__ import annotations

import asyncio
from collections.abc import Iterable
from typing import Final

from dqlite_py.errors import OutcomeUnknown, RequestRefused, SnapshotLost
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.raft import Entry, EntryKind, LogCompacted
from dqlite_py.replica.core import entries
from dqlite_py.replica.replica import Replica
from dqlite_py.sql.service.machine import SqlMachine
from dqlite_py.sql.service.versions import index_of, version_at
from dqlite_py.vfs.frames import resulting_checksums

CHECK_READS_CALL: Final = "sql.check_reads"
LEADER_TIMEOUT_S: Final = 2.0  # after that, a read transaction continues on its snapshot
_DISK_TIMEOUT_S: Final = 10.0
_SCAN_STEP_BYTES: Final = 64 << 10  # of the log, for each iteration of the event loop
_MAX_SCAN_BYTES: Final = 64 << 20
_MAX_CHANGED_PAGES: Final = 1 << 16


class LaterWrites:
    """Finds the tables or pages of a database that were written after a version. Event loop only."""

    def __init__(self, replica: Replica) -> None:
        self._replica = replica
        replica.register_call(CHECK_READS_CALL, self._serve_check_reads)

    def may_exist(self, name: str, index: int) -> bool:
        """Return whether this member has received an entry that may have written the database after ``index``."""
        return self._replica.has_unapplied_entries or self._replica.databases.last_write_index(name) > index

    @property
    def may_be_unapplied(self) -> bool:
        """Whether another member leads, and may have acknowledged writes that this one has not applied."""
        return not self._replica.is_leader and bool(self._replica.leader_id)

    async def are_reads_current(self, name: str, reads: Iterable[pb.Read], index: int) -> bool:
        """Return whether the leader confirms that no entry up to ``index`` has written the tables of ``reads``.

        The result is False if the leader does not respond.
        """
        payload = pb.ExecuteRequest(database=name, reads=reads, expected_version=version_at(index)).SerializeToString()
        if not (leader_id := self._replica.leader_id):
            return False
        try:
            return bool(await self._replica.call_member(leader_id, CHECK_READS_CALL, payload, LEADER_TIMEOUT_S))
        except (OutcomeUnknown, RequestRefused):
            return False

    async def _serve_check_reads(self, payload: bytes) -> bytes:
        request = pb.ExecuteRequest.FromString(payload)
        machine = self._replica.databases.leading_state_machine(request.database, index_of(request.expected_version))
        assert isinstance(machine, SqlMachine)
        return b"current" if machine.write_history.are_reads_current(request.reads) else b""

    async def changed_pages(self, old_index: int, new_index: int) -> set[int]:
        """Return the numbers of the pages that may differ between the states after two writes to one database.

        Raises SnapshotLost if the log lacks the entries between them, if these are too large, or if
        ``old_index`` is not an earlier write to the same database.
        """
        try:
            async with asyncio.timeout(_DISK_TIMEOUT_S):
                await self._replica.wait_applied_and_durable()
            return await self._scan_log(old_index, new_index)
        except (LogCompacted, TimeoutError):
            raise SnapshotLost from None

    async def _scan_log(self, old_index: int, new_index: int) -> set[int]:
        newest = self._replica.applied_entries_after(new_index - 1, 1)
        database_id = entries.database_id_of(newest[0].data) if newest else 0
        changed, index, scanned_bytes = set[int](), old_index, 0
        while index < new_index:
            step = self._replica.applied_entries_after(index, _SCAN_STEP_BYTES)[: new_index - index]
            if not (step and database_id) or scanned_bytes > _MAX_SCAN_BYTES or len(changed) > _MAX_CHANGED_PAGES:
                raise SnapshotLost
            for entry in step:
                index, scanned_bytes = entry.index, scanned_bytes + len(entry.data)
                if (write := _write_to(database_id, entry)) is not None:
                    if not changed and max(write.previous_index, database_id) != old_index:
                        raise SnapshotLost
                    changed.update(resulting_checksums(write.frames))
            await asyncio.sleep(0)
        if not changed:
            raise SnapshotLost
        return changed


def _write_to(database_id: int, entry: Entry) -> entries.FramesEntry | None:
    """Return the content of a log entry if it has pages of this database, even those of an aborted transaction."""
    if entry.kind is not EntryKind.NORMAL or entries.database_id_of(entry.data) != database_id:
        return None
    content = entries.decode(entry.data)
    write = content.content if isinstance(content, entries.TransactionPartEntry) else content
    return write if isinstance(write, entries.FramesEntry) and write.frames else None
