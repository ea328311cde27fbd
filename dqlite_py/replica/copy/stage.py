"""The stage: the frozen database files at one log index, from which a leader sends snapshots."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import closing
from dataclasses import replace
from functools import partial
from hashlib import sha256

from dqlite_py.errors import CorruptFile
from dqlite_py.replica.apply.checkpoints import Checkpointer
from dqlite_py.replica.consensus.driver import RaftDriver
from dqlite_py.replica.copy.frozen_set import FrozenSet
from dqlite_py.replica.copy.snapshot_format import SnapshotFile, SnapshotHeader
from dqlite_py.replica.core import catalog as catalogs
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.core.free_space import FreeSpaceFloors
from dqlite_py.replica.core.full_disk import retry_while_disk_full
from dqlite_py.replica.journal.datadir import STAGING_DIRECTORY
from dqlite_py.replica.sqlite.frozen_file import FrozenFile
from dqlite_py.replica.storage.database_set import DatabaseSet
from dqlite_py.replica.storage.hosted_database import HostedDatabase
from dqlite_py.replica.storage.partial_transactions import (
    pack_transaction_part,
    partial_transaction_file_record,
    read_transaction_part,
)


def describe_file(hosted: HostedDatabase, size_bytes: int) -> SnapshotFile:
    """Return the description of a database's file at its base, without a digest."""
    record = hosted.record
    last_write_index, metadata = hosted.base_write_index, hosted.base_metadata
    return SnapshotFile(
        record.name, record.creation_index, record.page_size, last_write_index, size_bytes, b"", metadata
    )


class Stage:
    """The content of one snapshot. Call ``freeze``, then ``compute_digests``, and always ``close``. Event loop only."""

    header: SnapshotHeader

    def __init__(self, env: ReplicaEnv, driver: RaftDriver, floor_bytes: Callable[[FreeSpaceFloors], int]) -> None:
        self._env = env
        self._driver = driver
        self._directory = f"{env.directory}/{STAGING_DIRECTORY}"
        self.frozen = FrozenSet(env, f"{self._directory}/pages", floor_bytes)
        self._views: list[FrozenFile] = []  # of the header's first files; the others hold parts of transactions

    async def freeze(self, checkpointer: Checkpointer, databases: DatabaseSet) -> None:
        """Checkpoint all databases at one index, and freeze their files (invariant "atomic snapshot").

        Writes pause only until that index is chosen. Raises CopyRefused, DiskFailed or CorruptFile.
        """
        async with checkpointer.exclusive():
            # A joining member may not support deltas. None were made after its addition, so
            # draining ensures that none follow the snapshot.
            index = await checkpointer.checkpoint_until_complete(drained=True)
            version, term = self._env.history.version_at(index), self._driver.storage.term(index)
            present = databases.databases_in_catalog(version.catalog)
            self._views = [self.frozen.freeze(hosted) for hosted in present]
            files = [describe_file(hosted, view.size()) for hosted, view in zip(present, self._views, strict=True)]
            files += [await self._copy_parts(hosted) for hosted in present if hosted.part_indexes_at_base]
        catalog = catalogs.encode(self._driver.stamper.catalog_with_last_stamp(version.catalog))
        self.header = SnapshotHeader(index, term, version.conf_state, catalog, tuple(files))

    async def _copy_parts(self, hosted: HostedDatabase) -> SnapshotFile:
        """Copy the log entries (parts) of a large, still incomplete transaction into a file of the snapshot."""
        record, storage = partial_transaction_file_record(hosted.record), self._driver.storage
        path, digest, size_bytes = f"{self._directory}/{record.name}", sha256(), 0

        def write(data: bytes) -> None:
            self.frozen.require_space(len(data))
            with closing(self._env.disk.open(path, create=not size_bytes)) as file:
                file.pwrite(data, size_bytes)
            digest.update(data)

        for index in hosted.part_indexes_at_base:
            data = pack_transaction_part(index, read_transaction_part(index, hosted.snapshot_parts, storage))
            await self._env.file_worker.run(partial(write, data))
            size_bytes += len(data)
        return SnapshotFile(record.name, record.creation_index, record.page_size, 0, size_bytes, digest.digest())

    async def compute_digests(self) -> None:
        """Complete the header by reading all files once. Raises the errors of ``FrozenFile.pread``."""
        files = list(self.header.files)
        for number, view in enumerate(self._views):
            files[number] = replace(files[number], sha256=await self.frozen.digest(view))
        self.header = replace(self.header, files=tuple(files))

    def read(self, file_number: int, offset: int, length: int) -> bytes:
        """(on the file worker) Return bytes of one of the header's files. Raises like ``FrozenFile.pread``."""
        if file_number < len(self._views):
            return self._views[file_number].pread(length, offset)
        path = f"{self._directory}/{self.header.files[file_number].name}"
        with closing(self._env.disk.open(path)) as file:
            data = file.pread(length, offset)
        if not data:
            raise CorruptFile(path=path, detail=f"the copy is truncated at byte {offset}")
        return data

    async def close(self) -> None:
        """Free the stage's disk space."""
        await self.frozen.close()
        await retry_while_disk_full(lambda: self._env.file_worker.run(partial(self._env.disk.rmtree, self._directory)))
