"""Point-in-time copies of database files, for backups, clients and the repair of other members.

A copy is made like a snapshot: a checkpoint brings the file up to one log index, and no other
checkpoint runs while the file is copied. Writers wait neither for the copy nor for a client that
downloads it slowly.

Administrators, other members and tenants (users of SQL databases) each have their own limit on open
copies, so none of these groups can lock out another.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeVar

from dqlite_py.errors import (
    CopyRefused,
    CorruptFile,
    DatabaseNotFound,
    DiskFailed,
    DiskFull,
    NoLeader,
    ReadInterrupted,
    RequestTimeout,
    TooManyRequests,
)
from dqlite_py.journal.datadir import EXPORT_DIRECTORY
from dqlite_py.journal.raft_storage import RaftStorage
from dqlite_py.loop.tenants import CURRENT_TENANT, FairQuota, Tenant
from dqlite_py.replica.apply.checkpoints import Checkpointer
from dqlite_py.replica.contract import DatabaseCopy
from dqlite_py.replica.core.catalog import DatabaseRecord
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.core.free_space import NO_SPACE_ERRNOS, require_temporary_space
from dqlite_py.replica.storage.database_set import DatabaseSet
from dqlite_py.replica.storage.file_copy import copy_database_file, copy_error_from
from dqlite_py.replica.storage.hosted_database import HostedDatabase
from dqlite_py.seams import Worker

CopyT = TypeVar("CopyT")


# Each open copy uses as much disk space as its database.
MAX_OPEN_COPIES = 2  # for administrators, and the same number for other members
MAX_TENANT_COPIES = 4  # for all tenants together; one tenant may use half of them
_RETRY_S: Final = 0.05
CHUNK_BYTES = 256 << 10  # small, because handling a chunk blocks the event loop
REPAIR_WAIT_S: Final = 120.0  # long enough to replace a damaged file of a gigabyte


@dataclass(frozen=True, slots=True)
class AllDatabasesCopy:
    """Immutable copies of all database files, including etcd's, at one log index.

    The caller must always close this object.
    """

    index: int  # the files reflect exactly the log entries up to this index
    term: int  # the term of that entry
    partial_transaction_index: int  # the first part of a multi-part transaction in progress, or 0
    files: tuple[tuple[DatabaseRecord, str], ...]  # each database with the path of its copy
    close: Callable[[], None]  # deletes the files in the background
    sha256: Mapping[str, bytes]  # of each file, by path


def _require_database(find: Callable[[], HostedDatabase | None]) -> HostedDatabase:
    hosted = find()
    if hosted is None:
        raise NoLeader
    return hosted


class _CopySlots:
    """Limits how many database copies one group of callers, such as administrators, may have open at once."""

    def __init__(self) -> None:
        self._open = 0

    def take(self) -> Callable[[], None]:
        """Count one more open copy, and return the function that releases it.

        Raises TooManyRequests at the limit.
        """
        if self._open >= MAX_OPEN_COPIES:
            raise TooManyRequests
        self._open += 1
        return self._free

    def _free(self) -> None:
        self._open -= 1


class DatabaseExporter:
    """Makes point-in-time copies of database files. Event loop only."""

    def __init__(
        self, env: ReplicaEnv, databases: DatabaseSet, storage: RaftStorage, checkpointer: Checkpointer
    ) -> None:
        self._env = env
        self._databases = databases
        self._storage = storage
        self._checkpointer = checkpointer
        self._directory = f"{env.directory}/{EXPORT_DIRECTORY}"
        self._for_administrators, self._for_members = _CopySlots(), _CopySlots()
        self._for_tenants = FairQuota(MAX_TENANT_COPIES)
        self._tenant_lock = asyncio.Lock()  # so that a snapshot waits for at most one tenant's copy
        self._number = 0

    async def retry_after_repair(self, make: Callable[[], Awaitable[CopyT]]) -> CopyT:
        """Return the copy made by ``make``; if a file is damaged, retry after its repair.

        Raises the original CorruptFile if the repair does not finish within ``REPAIR_WAIT_S``.
        """
        while True:
            try:
                return await make()
            except CorruptFile as error:
                hosted = self._databases.find_by_path(error.path)
                if hosted is None:  # pragma: no cover - rare corruption
                    raise
                try:
                    await hosted.wait_for_repair_then_raise(error, REPAIR_WAIT_S)
                except ReadInterrupted:
                    continue
                except RequestTimeout:
                    raise error from None

    async def copy(self, find: Callable[[], HostedDatabase | None], *, for_member: bool = False) -> DatabaseCopy:
        """Return a copy of one database's file, as of the current applied index or a later one.

        ``find`` returns the database to copy. It is called once copying can start, and its errors
        propagate.

        Raises:
            TooManyRequests: too many copies are open, or a SQL client's copy delays etcd's writes.
            NoLeader: ``find`` returned None.
            CopyRefused: the disk lacks space for the copy.
            DiskFailed: a disk operation failed.
        """
        tenant = CURRENT_TENANT.get()
        free_slot = self._take_slot(tenant, for_member=for_member)
        checkpointed = self._checkpointed if tenant is None else self._checkpointed_for_tenant
        may_continue = None if tenant is None else self._databases.primary_wal_capacity.is_set
        path, worker = self.new_temporary_path(), self._env.file_worker
        try:
            async with checkpointed(find) as (hosted, index):
                if find() is not hosted:  # pragma: no cover - concurrent drop
                    raise DatabaseNotFound  # dropped meanwhile, so its file was not checkpointed
                last_write_index = hosted.base_write_index
                worker = hosted.checkpoint_worker
                size_bytes, digest = await worker.run(partial(self._write, hosted, path, may_continue))
        except BaseException:
            # The job outlives a cancelled caller, so remove the file on the same worker, after it.
            self._env.tasks.spawn(self._close(path, worker, free_slot))
            raise
        return DatabaseCopy(
            index,
            size_bytes,
            digest,
            partial(self._read, path),
            lambda: self._env.tasks.spawn(self._close(path, self._env.file_worker, free_slot)),
            last_write_index,
        )

    def _take_slot(self, tenant: Tenant | None, *, for_member: bool) -> Callable[[], None]:
        if tenant is None:
            return (self._for_members if for_member else self._for_administrators).take()
        self._for_tenants.acquire_or_raise(tenant)
        return partial(self._for_tenants.release, tenant)

    @asynccontextmanager
    async def _checkpointed(
        self, find: Callable[[], HostedDatabase | None]
    ) -> AsyncIterator[tuple[HostedDatabase, int]]:
        """Checkpoint a database, and yield it with the log index that its file now reflects.

        No other checkpoint runs until the block ends, so the file stays unchanged.
        """
        async with self._checkpointer.exclusive():
            hosted = _require_database(find)
            yield hosted, await self._checkpointer.checkpoint_until_complete([hosted])

    @asynccontextmanager
    async def _checkpointed_for_tenant(
        self, find: Callable[[], HostedDatabase | None]
    ) -> AsyncIterator[tuple[HostedDatabase, int]]:
        """Checkpoint a database for a SQL client to copy; yield it with its file's log index.

        No other checkpoint runs until the ``with`` block ends, so the file stays unchanged. If
        readers keep the checkpoint from completing, it is retried. Other checkpoints may run
        between the attempts.
        """
        while True:
            async with self._tenant_lock, self._checkpointer.exclusive():
                hosted = _require_database(find)
                try:
                    index = await self._checkpointer.checkpoint([hosted])
                except DiskFull as error:
                    raise CopyRefused from error
                if index is not None:
                    yield hosted, index
                    return
            await asyncio.sleep(_RETRY_S)

    async def copy_all(self) -> AllDatabasesCopy:
        """Return copies of all databases at one index, the current applied index or a later one.

        Raises the same errors as ``copy``. No checkpoint runs meanwhile, so writes wait if they
        fill the WALs.
        """
        free_slot = self._for_administrators.take()
        directory, worker = self.new_temporary_path(), self._env.file_worker
        files, digests = [], {}
        try:
            async with self._checkpointer.exclusive():
                if self._databases.primary is None:  # pragma: no cover - no database yet
                    raise NoLeader
                index = await self._checkpointer.checkpoint_until_complete()
                term, catalog = (self._storage.term(index), self._env.history.version_at(index).catalog)
                present = self._databases.databases_in_catalog(catalog)
                begun = [one.part_indexes_at_base[0] for one in present if one.part_indexes_at_base]
                size_bytes = sum(one.db.size_bytes for one in present)
                await worker.run(partial(self._prepare, directory, size_bytes))
                for hosted in present:
                    path = f"{directory}/{hosted.record.file_name}"
                    worker = hosted.checkpoint_worker
                    _, digests[path] = await worker.run(partial(self._write, hosted, path))
                    files.append((hosted.record, path))
        except BaseException:
            self._env.tasks.spawn(self._close(directory, worker, free_slot))
            raise
        close = partial(self._close, directory, self._env.file_worker, free_slot)
        first = min(begun, default=0)
        return AllDatabasesCopy(index, term, first, tuple(files), lambda: self._env.tasks.spawn(close()), digests)

    def new_temporary_path(self) -> str:
        """Return an unused path in the data directory. The next start deletes any leftovers."""
        self._number += 1
        return f"{self._directory}/{self._number}"

    async def _close(self, path: str, worker: Worker, free_slot: Callable[[], None]) -> None:
        free_slot()
        await worker.run(partial(self._remove, path))

    async def _read(self, path: str, offset: int) -> bytes:
        return await self._env.file_worker.run(partial(self._read_file, path, offset))

    def _prepare(self, directory: str, size_bytes: int) -> None:
        """Create a directory for copies, and check that ``size_bytes`` fit into it."""
        try:
            self._env.disk.mkdir(directory)
            require_temporary_space(self._env.disk, directory, size_bytes)
        except OSError as error:
            raise copy_error_from(directory, error) from error

    def _write(
        self, hosted: HostedDatabase, path: str, may_continue: Callable[[], bool] | None = None
    ) -> tuple[int, bytes]:
        try:
            self._env.disk.mkdir(path.rpartition("/")[0])
            return copy_database_file(hosted.db, self._env.disk, path, CHUNK_BYTES, may_continue)
        except OSError as error:
            raise copy_error_from(path, error) from error

    def _read_file(self, path: str, offset: int) -> bytes:
        try:
            with closing(self._env.disk.open(path)) as file:
                return file.pread(CHUNK_BYTES, offset)
        except OSError as error:
            raise DiskFailed(path=path, detail=str(error)) from error

    def _remove(self, path: str) -> None:
        """Delete a copy, or a directory of copies."""
        try:
            if not self._env.disk.exists(path):
                return
            try:
                self._env.disk.rmtree(path)
            except NotADirectoryError:
                self._env.disk.unlink(path)
        except OSError as error:
            if error.errno not in NO_SPACE_ERRNOS:  # otherwise the next start deletes it
                raise DiskFailed(path=path, detail=str(error)) from error
