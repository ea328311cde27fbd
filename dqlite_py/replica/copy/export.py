"""Point-in-time copies of database files, for backups, clients and the repair of other members.

A copy is made like a snapshot: a checkpoint brings the file up to one log index, and the file is
frozen there. It needs disk space only for the pages that change while it is open. Neither writers nor
checkpoints wait for a client that downloads it slowly.

Administrators, other members and tenants (users of SQL databases) each have their own limit on open
copies, so none of these groups can lock out another.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager, closing
from dataclasses import dataclass
from functools import partial
from typing import Final, TypeVar

from dqlite_py.errors import (
    CopyAborted,
    CopyRefused,
    CorruptFile,
    DatabaseNotFound,
    DiskFull,
    NoLeader,
    ReadInterrupted,
    RequestTimeout,
    TooManyRequests,
)
from dqlite_py.lib.disk_activity import COPY_STALL_S, DiskActivity
from dqlite_py.lib.loop.tenants import CURRENT_TENANT, FairQuota, Tenant
from dqlite_py.replica.apply.checkpoints import Checkpointer
from dqlite_py.replica.contract import DatabaseCopy
from dqlite_py.replica.copy.frozen_set import FrozenSet
from dqlite_py.replica.core.catalog import DatabaseRecord
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.journal.datadir import EXPORT_DIRECTORY
from dqlite_py.replica.journal.raft_storage import RaftStorage
from dqlite_py.replica.sqlite.frozen_file import FrozenFile
from dqlite_py.replica.sqlite.image_vfs import DatabaseImage
from dqlite_py.replica.sqlite.sanitized_image import SanitizedImage
from dqlite_py.replica.storage.database_set import DatabaseSet
from dqlite_py.replica.storage.hosted_database import HostedDatabase

CopyT = TypeVar("CopyT")


# Each open copy may come to use as much disk space as its database.
MAX_OPEN_COPIES = 2  # for administrators, and the same number for other members
MAX_TENANT_COPIES = 4  # for all tenants together; one tenant may use half of them
_RETRY_S: Final = 0.05
_STALL_CHECK_S: Final = 1.0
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
    files: tuple[tuple[DatabaseRecord, FrozenFile], ...]
    close: Callable[[], None]  # frees the disk space in the background


def _require_database(find: Callable[[], HostedDatabase | None]) -> HostedDatabase:
    hosted = find()
    if hosted is None:
        raise NoLeader
    return hosted


@asynccontextmanager
async def _abort_on_stall(activity: DiskActivity) -> AsyncIterator[None]:
    """Cancel the block and raise CopyAborted if the disk has stalled, so that the caller can use another member."""
    loop, timeout = asyncio.get_running_loop(), asyncio.timeout(None)
    timer: asyncio.TimerHandle

    def check() -> None:
        nonlocal timer
        if activity.pending_s >= COPY_STALL_S:
            timeout.reschedule(0)
        else:
            timer = loop.call_later(_STALL_CHECK_S, check)

    timer = loop.call_later(_STALL_CHECK_S, check)
    try:
        async with timeout:
            yield
    except TimeoutError:  # only from this timeout: checkpoints and file jobs raise DqliteError
        raise CopyAborted(detail="the server's disk has stalled") from None
    finally:
        timer.cancel()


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

    async def copy(
        self, find: Callable[[], HostedDatabase | None], *, for_member: bool = False, sanitize: bool = False
    ) -> DatabaseCopy:
        """Return a copy of one database's file, as of the current applied index or a later one.

        ``find`` returns the database to copy. It is called once copying can start, and its errors
        propagate. With ``sanitize``, the copy is a ``SanitizedImage``, to which no log entry can be applied.

        Raises:
            TooManyRequests: too many copies are open, or SQLite lacks the memory to sanitize this one.
            NoLeader: ``find`` returned None.
            CopyRefused: the disk lacks space for a checkpoint, or for the pages that change meanwhile.
            CopyAborted: the file was replaced meanwhile, or the disk has stalled.
            DiskFailed: a disk operation failed.
        """
        tenant = CURRENT_TENANT.get()
        frozen, close = self._new_frozen_set(self._take_slot(tenant, for_member=for_member))
        checkpointed = self._checkpointed if tenant is None else self._checkpointed_for_tenant
        try:
            async with _abort_on_stall(self._env.disk.activity):
                async with checkpointed(find) as (hosted, index):
                    if find() is not hosted:  # pragma: no cover - concurrent drop
                        raise DatabaseNotFound  # dropped meanwhile, so its file was not checkpointed
                    last_write_index, file = hosted.base_write_index, frozen.freeze(hosted)
                image = await self._sanitize(frozen, file) if sanitize else file
                digest = await frozen.digest(image)
        except BaseException:
            close()
            raise
        return DatabaseCopy(index, image.size(), digest, partial(self._read, frozen, image), close, last_write_index)

    async def _sanitize(self, frozen: FrozenSet, file: FrozenFile) -> DatabaseImage:
        # The job is too long for the shared file worker. If the copy is closed, it ends at its next read.
        with frozen.reading(), closing(self._env.workers.create_worker("sanitize")) as worker:
            return await worker.run(partial(SanitizedImage, file))

    def _new_frozen_set(self, free_slot: Callable[[], None]) -> tuple[FrozenSet, Callable[[], None]]:
        """Return an empty set, and a function that closes it in the background and frees its slot."""
        frozen = FrozenSet(self._env, self.new_temporary_path(), lambda floors: floors.temporary_bytes)

        def close() -> None:
            free_slot()
            self._env.tasks.spawn(frozen.close())

        return frozen, close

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

        Raises the same errors as ``copy``.
        """
        frozen, close = self._new_frozen_set(self._for_administrators.take())
        try:
            async with _abort_on_stall(self._env.disk.activity), self._checkpointer.exclusive():
                if self._databases.primary is None:
                    raise NoLeader
                index = await self._checkpointer.checkpoint_until_complete()
                term, catalog = (self._storage.term(index), self._env.history.version_at(index).catalog)
                present = self._databases.databases_in_catalog(catalog)
                begun = [one.part_indexes_at_base[0] for one in present if one.part_indexes_at_base]
                files = tuple((hosted.record, frozen.freeze(hosted)) for hosted in present)
            async with _abort_on_stall(self._env.disk.activity):
                for _, file in files:
                    await frozen.digest(file)  # damage that is found now can be repaired before the backup begins
        except BaseException:
            close()
            raise
        return AllDatabasesCopy(index, term, min(begun, default=0), files, close)

    def new_temporary_path(self) -> str:
        """Return an unused path in the data directory. The next start deletes any leftovers."""
        self._number += 1
        return f"{self._directory}/{self._number}"

    async def _read(self, frozen: FrozenSet, file: DatabaseImage, offset: int) -> bytes:
        with self._env.tasks.stop_on_fatal(), frozen.reading():
            async with _abort_on_stall(self._env.disk.activity):
                return await self._env.file_worker.run(partial(file.pread, CHUNK_BYTES, offset))
