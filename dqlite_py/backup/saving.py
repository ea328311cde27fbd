"""Snapshots of the cluster, taken by a running member."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import replace
from functools import partial
from typing import Final

from dqlite_py.backup import archive, s3
from dqlite_py.backup.archive import Manifest, Origin, SnapshotRefused, Source
from dqlite_py.backup.encryption import Recipients
from dqlite_py.backup.threads import beside
from dqlite_py.errors import OutcomeUnknown, RequestRefused
from dqlite_py.loop.aside import Aside
from dqlite_py.replica.export import ClusterCopy
from dqlite_py.replica.replica import Replica
from dqlite_py.replica.space import SMALLEST_FLOORS
from dqlite_py.system.disk import OsDisk

_AT_ONCE: Final = 1  # compression takes a CPU, and the server needs the others
_STALLED_S: Final = 600.0  # without progress; then the copy is released for other snapshots


def _write(
    path: str,
    origin: Origin,
    sources: Sequence[Source],
    recipients: Recipients,
    tick: Callable[[], None],
) -> Manifest:
    """Write a snapshot without taking the space that the log needs, if they share a disk."""
    if not s3.is_in_bucket(path):
        size_bytes = sum(os.path.getsize(source.path) for source in sources)
        folder = os.path.dirname(path) or "."
        try:
            free_bytes = OsDisk().free_bytes(folder)
        except OSError as error:
            raise SnapshotRefused(reason=f"cannot use {folder}: {error.strerror}") from error
        kept_bytes = SMALLEST_FLOORS.temporary_bytes
        if free_bytes < size_bytes + kept_bytes:
            raise SnapshotRefused(
                reason=f"{folder} has no room: {free_bytes} bytes are free, but a snapshot needs "
                f"up to {size_bytes} and leaves {kept_bytes >> 20} MiB free"
            )
    return archive.write(path, origin, sources, tick, recipients)


def sources_of(copy: ClusterCopy) -> list[Source]:
    """Return the database files of a replica's copy, as input for a snapshot."""
    return [
        Source(record.name, path, record.quota_bytes, record.creation_index, copy.sha256[path])
        for record, path in copy.files
    ]


class Saver:
    """Takes snapshots of a replica. Event loop only; threads do the work.

    A snapshot has every write that was acknowledged before it was requested, unless it is marked
    stale: then the member could not confirm the leader, and the snapshot has its local state.
    """

    def __init__(self, replica: Replica, product: str) -> None:
        """``product`` is the version of this program."""
        self._replica = replica
        self._product = product
        self._packing = Aside(_AT_ONCE)
        # A replica allows two copies at a time. This lock leaves one of them for clients.
        self._saving = asyncio.Lock()

    async def is_current(self) -> bool:
        """Wait until every acknowledged write is applied here; False if there is no quorum."""
        try:
            await self._replica.barrier()
        except (OutcomeUnknown, RequestRefused):
            return False
        return True

    async def pieces(self) -> AsyncGenerator[bytes, None]:
        """Yield the bytes of a snapshot at the caller's pace.

        Close the iterator if it is not exhausted. Raises the errors of ``Replica.copy_all``.
        """
        # A stale snapshot is better than none: a backup matters most without a quorum.
        async with self._copied(stale=not await self.is_current()) as (origin, sources):
            found = archive.pieces(origin, sources)
            while (piece := await self._packing.run(next, found, None)) is not None:
                yield piece

    async def save(
        self, path: str, trigger: str, recipients: Recipients, *, stale: bool
    ) -> Manifest:
        """Write a snapshot to ``path``. Pass ``stale`` if ``confirm_up_to_date`` returned False.

        Raises the errors of ``Replica.copy_all`` and ``snapshot_file.write_snapshot``.
        """
        async with self._saving, self._copied(stale=stale, trigger=trigger) as (origin, sources):
            return await beside(partial(_write, path, origin, sources, recipients), _STALLED_S)

    @asynccontextmanager
    async def _copied(
        self, *, stale: bool, trigger: str = ""
    ) -> AsyncIterator[tuple[Origin, list[Source]]]:
        now = self._replica.cluster_time()  # the index is chosen now; copying may take long
        copy = await self._replica.copy_all()
        try:
            parent_id, branch_index = self._replica.lineage
            log_position = copy.index, copy.term, now.unix_s, copy.changes_from
            origin = replace(
                Origin(self._product, self._replica.cluster_id, *log_position),
                stale=stale,
                trigger=trigger,
                parent_id=parent_id,
                branch_index=branch_index,
                has_reliable_time=now.is_reliable,
            )
            yield origin, sources_of(copy)
        finally:
            copy.close()
