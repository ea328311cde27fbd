"""Snapshots that a running member makes of the cluster."""

from __future__ import annotations

import asyncio
import os
from collections.abc import AsyncGenerator, AsyncIterator, Callable, Sequence
from contextlib import asynccontextmanager, suppress
from functools import partial
from typing import Final, TypeVar

from dqlite_py.backup import archive, s3
from dqlite_py.backup.archive import Manifest, Origin, SnapshotRefused, Source
from dqlite_py.errors import OutcomeUnknown, RequestRefused
from dqlite_py.loop.aside import Aside
from dqlite_py.replica.export import RESERVED_BYTES
from dqlite_py.replica.replica import Replica
from dqlite_py.system.disk import OsDisk

T = TypeVar("T")
_AT_ONCE: Final = 1  # packing takes a processor, and the server needs the others


async def beside(work: Callable[[Callable[[], None]], T]) -> T:
    """Run ``work`` in a thread, which ends soon when the caller is cancelled.

    ``work`` is given a function that it has to call many times a second: a thread can not be
    stopped, and a server that stops would wait for it.
    """
    is_wanted = True

    def tick() -> None:
        if not is_wanted:
            raise SnapshotRefused(reason="it was given up")

    try:
        return await asyncio.to_thread(work, tick)
    finally:
        is_wanted = False


def _write(
    path: str, origin: Origin, sources: Sequence[Source], tick: Callable[[], None]
) -> Manifest:
    """Write a snapshot where the log keeps its room, even if that is on the same disk."""
    if s3.is_in_bucket(path):
        return archive.write(path, origin, sources, tick)
    size_bytes = sum(os.path.getsize(one.path) for one in sources)
    folder = os.path.dirname(path) or "."
    try:
        free_bytes = OsDisk().free_bytes(folder)
    except OSError as error:
        raise SnapshotRefused(reason=f"{folder} can not be used: {error.strerror}") from error
    if free_bytes < size_bytes + RESERVED_BYTES:
        raise SnapshotRefused(reason=f"{folder} has no room for up to {size_bytes} bytes more")
    return archive.write(path, origin, sources, tick)


class Saver:
    """Makes snapshots of what a replica has. Event loop only; the work is done beside it.

    Everything that was acknowledged before one is asked for is in it. While there is no quorum it
    has what this member has.
    """

    def __init__(self, replica: Replica, product: str, wall_s: Callable[[], float]) -> None:
        """``product`` is the version of this program, ``wall_s`` the clock in Unix seconds."""
        self._replica = replica
        self._product = product
        self._wall_s = wall_s
        self._packing = Aside(_AT_ONCE)

    async def pieces(self) -> AsyncGenerator[bytes, None]:
        """Yield the bytes of a snapshot, none before the caller wants more.

        Close the iterator if it is not used up. Raises what ``Exporter.copy_all`` does.
        """
        async with self._copied() as (origin, sources):
            found = archive.pieces(origin, sources)
            while (piece := await self._packing.run(next, found, None)) is not None:
                yield piece

    async def save(self, path: str) -> Manifest:
        """Write a snapshot to ``path`` as ``archive.write`` does; raise as ``pieces`` and that."""
        async with self._copied() as (origin, sources):
            return await beside(partial(_write, path, origin, sources))

    @asynccontextmanager
    async def _copied(self) -> AsyncIterator[tuple[Origin, list[Source]]]:
        with suppress(OutcomeUnknown, RequestRefused):  # without a quorum it is needed most
            await self._replica.barrier()
        copy = await self._replica.copy_all()
        try:
            cluster_id = self._replica.cluster_id
            # The time is one at which all of it was there.
            log_position = copy.index, copy.term, self._wall_s(), copy.changes_from
            origin = Origin(self._product, cluster_id, *log_position)
            yield (
                origin,
                [
                    Source(one.name, path, one.quota_bytes, one.creation_index, copy.sha256[path])
                    for one, path in copy.files
                ],
            )
        finally:
            copy.close()
