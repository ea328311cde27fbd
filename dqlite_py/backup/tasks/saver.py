"""Snapshots of the cluster, taken by a running member."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from typing import Final

from dqlite_py.backup.formats import history, snapshot_file
from dqlite_py.backup.formats.snapshot_file import DatabaseSource, SnapshotManifest, SnapshotOrigin, SnapshotRefused
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage import s3
from dqlite_py.backup.storage.encryption import AgeRecipients
from dqlite_py.backup.storage.threads import run_in_backup_thread
from dqlite_py.errors import OutcomeUnknown, RequestRefused
from dqlite_py.lib.loop.executor import BoundedExecutor
from dqlite_py.lib.system.disk import OsDisk
from dqlite_py.replica.copy.export import AllDatabasesCopy
from dqlite_py.replica.core.free_space import SMALLEST_FLOORS
from dqlite_py.replica.replica import Replica

_MAX_COMPRESSION_THREADS: Final = 1  # compression takes a CPU, and the server needs the others
_STALL_TIMEOUT_S: Final = 600.0  # without progress; then the copy is released for other snapshots


def _write(
    path: str,
    origin: SnapshotOrigin,
    sources: Sequence[DatabaseSource],
    recipients: AgeRecipients,
    tick: snapshot_file.Tick,
) -> SnapshotManifest:
    """Write a snapshot file, after checking that a local destination has enough free space.

    Some space must remain afterwards, because the Raft log may be on the same disk.
    """
    if not s3.is_s3_url(path):
        size_bytes = sum(source.size_bytes() for source in sources)
        directory = os.path.dirname(path) or "."
        with storage.translate_os_errors(f"cannot use {directory}"):
            free_bytes = OsDisk().free_bytes(directory)
        kept_bytes = SMALLEST_FLOORS.temporary_bytes
        if free_bytes < size_bytes + kept_bytes:
            raise SnapshotRefused(
                reason=f"not enough disk space in {directory} for a snapshot: {free_bytes >> 20} MiB free, but "
                f"it needs up to {(size_bytes >> 20) + 1} MiB plus a reserve of {kept_bytes >> 20} MiB"
            )
    return snapshot_file.write_snapshot(path, origin, sources, tick, recipients)


def sources_from_database_copies(copy: AllDatabasesCopy) -> list[DatabaseSource]:
    """Describe the database files that were copied from a replica, in the form that the snapshot
    writer takes.
    """
    return [
        DatabaseSource(record.name, file.path, record.quota_bytes, record.creation_index, file)
        for record, file in copy.files
    ]


class SnapshotSaver:
    """Takes snapshots of a running replica.

    Call its methods only on the event loop; they do the blocking work in threads.

    A snapshot contains every write that was acknowledged before the snapshot was requested. The
    exception is a member that cannot confirm that it is up to date. That member saves its local
    state, and marks the snapshot as stale.
    """

    def __init__(self, replica: Replica, product: str, backup_flags: Callable[[], tuple[str, ...]]) -> None:
        """Prepare to take snapshots of ``replica``, which record this program's version and its backup settings."""
        self._replica = replica
        self._product = product
        self._backup_flags = backup_flags
        self._compressor = BoundedExecutor(_MAX_COMPRESSION_THREADS)
        # A replica allows two copies at a time. This lock leaves one of them for clients.
        self._saving = asyncio.Lock()

    async def try_read_barrier(self) -> bool:
        """Wait until this member has applied every acknowledged write, and return True.

        Returns False if no quorum confirms that.
        """
        try:
            await self._replica.read_barrier()
        except (OutcomeUnknown, RequestRefused):
            return False
        return True

    async def stream_snapshot(self) -> AsyncGenerator[bytes, None]:
        """Yield the bytes of a snapshot at the caller's pace.

        Close the iterator if it is not exhausted. Raises the errors of ``Replica.copy_all``.
        """
        # A stale snapshot is better than none: a backup matters most without a quorum.
        async with self._copied(stale=not await self.try_read_barrier()) as (origin, sources):
            chunks = snapshot_file.snapshot_chunks(origin, sources)
            while (chunk := await self._compressor.run(next, chunks, None)) is not None:
                yield chunk

    async def save(self, path: str, trigger: str, recipients: AgeRecipients, *, stale: bool) -> SnapshotManifest:
        """Write a snapshot to ``path``. Pass ``stale`` if ``try_read_barrier`` returned False.

        Raises the errors of ``Replica.copy_all`` and ``snapshot_file.write_snapshot``.
        """
        async with self._saving, self._copied(stale=stale, trigger=trigger) as (origin, sources):
            return await run_in_backup_thread(partial(_write, path, origin, sources, recipients), _STALL_TIMEOUT_S)

    @asynccontextmanager
    async def _copied(
        self, *, stale: bool, trigger: str = ""
    ) -> AsyncIterator[tuple[SnapshotOrigin, list[DatabaseSource]]]:
        now = self._replica.cluster_time()  # the index is chosen now; copying may take long
        copy = await self._replica.copy_all()
        try:
            parent_id, branch_index = self._replica.branch_origin
            log_position = copy.index, copy.term, now.unix_s, copy.partial_transaction_index
            origin = replace(
                SnapshotOrigin(self._product, self._replica.cluster_id, *log_position),
                stale=stale,
                trigger=trigger,
                parent_cluster_id=parent_id,
                branch_index=branch_index,
                auto_restore_index=self._replica.auto_restore_index,
                has_reliable_time=now.is_reliable,
                history_mark=history.mark_in_log(self._replica, copy.index),
                backup_flags=self._backup_flags(),
            )
            yield origin, sources_from_database_copies(copy)
        finally:
            copy.close()
