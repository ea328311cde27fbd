"""The reader threads of one database, and the rules by which SQL clients' reads yield to its WAL."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from functools import partial
from typing import TypeVar

from dqlite_py.errors import ReadInterrupted
from dqlite_py.lib.loop.tenants import CURRENT_TENANT
from dqlite_py.lib.seams import Worker, WorkerFactory
from dqlite_py.replica.core.limits import ReplicaLimits
from dqlite_py.replica.sqlite.database import Database
from dqlite_py.replica.sqlite.readers import ReadCancellation
from dqlite_py.replica.storage.handles import DatabaseHandles
from dqlite_py.replica.storage.read_scheduler import ReadScheduler

T = TypeVar("T")
_SUSPENSION_S = 1.0  # how long tenants' reads pause so that a checkpoint can complete
_READER_SHARE = 1 / 4  # of the task limit; less than the writers', because clients can block their reads


class ReaderThreads:
    """Runs the reads of one database on its reader threads. Event loop only.

    In the primary database, SQL queries and etcd reads have separate pools.
    """

    def __init__(
        self,
        name: str,
        database: Database,
        handles: DatabaseHandles,
        workers: WorkerFactory,
        limits: ReplicaLimits,
        *,
        is_primary: bool,
    ) -> None:
        def pool(role: str, size: int) -> list[Worker]:
            share = 0.0 if is_primary else _READER_SHARE
            return [workers.create_worker(f"{name}-{role}-{n}", pool_share=share) for n in range(size)]

        self._database, self._limits, self._is_primary = database, limits, is_primary
        self._tenants_suspended: asyncio.TimerHandle | None = None
        size = limits.reader_threads
        if is_primary:
            own, for_sql = pool("reader", size), pool("sql-reader", size)
            self.workers = own + for_sql
            self.server_scheduler, self._tenant_scheduler = ReadScheduler(own, handles), ReadScheduler(for_sql, handles)
        else:
            self.workers = pool("reader", size + 1)  # one user may occupy all but one
            self.server_scheduler = self._tenant_scheduler = ReadScheduler(self.workers, handles)

    def run(self, job: Callable[[ReadCancellation], T]) -> Awaitable[T]:
        """Run ``job`` on a reader thread. A tenant's job raises ReadInterrupted during a suspension."""
        if CURRENT_TENANT.get() is None:
            return self.server_scheduler.run(job)

        def as_tenant(stop: ReadCancellation) -> T:
            if self._tenants_suspended is not None:
                raise ReadInterrupted
            stop.must_yield = partial(self._must_tenant_yield, self._database.wal_bytes)
            return job(stop)

        return self._tenant_scheduler.run(as_tenant)

    def _must_tenant_yield(self, wal_bytes_at_start: int) -> bool:
        """(on a reader thread) Return whether a SQL client's read transaction must end now.

        A read transaction keeps the in-memory WAL from being freed. It must end in two cases:

        - SQL queries are suspended, so that a checkpoint can finish.
        - The query reads etcd's database, whose WAL has grown by its soft size limit during the
          query and is at least half full. A full WAL would block etcd's writes.
        """
        if self._tenants_suspended is not None:
            return True
        if not self._is_primary:
            return False
        wal_bytes, limits = self._database.wal_bytes, self._limits
        has_grown = wal_bytes - wal_bytes_at_start >= limits.wal_soft_limit_bytes
        return has_grown and 2 * wal_bytes >= limits.wal_hard_limit_bytes

    def suspend_sql_client_reads(self) -> None:
        """Interrupt SQL clients' queries and briefly admit none, so that a checkpoint can finish."""
        if self._tenants_suspended is not None:
            self._tenants_suspended.cancel()
        loop = asyncio.get_running_loop()
        self._tenants_suspended = loop.call_later(_SUSPENSION_S, self._resume_tenant_reads)

    def _resume_tenant_reads(self) -> None:
        self._tenants_suspended = None
