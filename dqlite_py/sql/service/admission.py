"""Admission control: limits on the memory that all SQL requests and results of a member hold.

Each limit is shared fairly among tenants (pairs of a user and a database), so that one tenant
cannot take all of it. These limits are separate from those of etcd's API.
"""

from __future__ import annotations

import threading
from collections.abc import Awaitable, Callable
from typing import Final, TypeVar

from dqlite_py.etcd.auth.state import Caller
from dqlite_py.lib.loop.client_context import CURRENT_CLIENT, UNIDENTIFIED_TENANT, ClientState
from dqlite_py.lib.loop.share import LoopShare
from dqlite_py.lib.loop.tenants import FairQuota, Tenant

T = TypeVar("T")

MAX_REQUESTS_BYTES = 48 << 20
REQUEST_OVERHEAD_BYTES: Final = 16 << 10
"""The memory charged for each request in addition to its size.

It also limits the requests that a member forwards to the leader to 3,072, which leaves a quarter of
the peer transport's concurrent calls to etcd's writes.
"""
MAX_RESULTS_BYTES = 64 << 20  # whole results and changes that wait for their commit or their client, in any protocol
MAX_BUFFERED_ROWS_BYTES = 16 << 20  # further rows are spooled to files
MAX_UNSPOOLED_ROWS_BYTES = 16 << 20  # large chunks that were read back from these files
SMALL_RESULT_BYTES: Final = 16 << 10  # covered by the request's overhead
MAX_FEEDS = 4096
MAX_SNAPSHOTS = 1024  # of read transactions
MAX_SNAPSHOT_PAGES_BYTES = 64 << 20  # old pages that checkpoints have saved for them
MAX_TEMPORARY_HOLDS = 1024  # connections of this member that have temporary tables
MAX_TEMPORARY_MEMORY_BYTES = 32 << 20  # on the leader, for such connections between their transactions
MAX_TEMPORARY_DISK_BYTES = 2 << 30
_UNASSIGNED: Final = (None, UNIDENTIFIED_TENANT)
STREAMS_BUDGET_S: Final = 0.0005  # per event loop iteration, for sending rows and changes


def tenant_of(caller: Caller | None, database: str) -> Tenant:
    """Return the tenant, a pair of user name and database, whose resource limits a request counts
    against.
    """
    return Tenant(caller.name if caller else "", database)


def mark_connection_as_sql_client(caller: Caller | None, database: str) -> None:
    """Mark the current client connection as one that sends SQL, so that the server gives etcd
    clients priority over it.
    """
    client = CURRENT_CLIENT.get()
    if isinstance(client, ClientState) and client.tenant in _UNASSIGNED:
        client.set_tenant(tenant_of(caller, database).name)


class AdmissionTicket:
    """The share of a quota, such as bytes of memory, that one admitted request holds.

    Event loop only.

    Release it with ``close``, or use the ticket as a context manager.
    """

    __slots__ = ("_amount", "_quota", "tenant")

    def __init__(self, quota: FairQuota, tenant: Tenant, amount: int) -> None:
        """Take ``amount`` from ``quota`` on behalf of ``tenant``, a pair of user and database.

        Raises TooManyRequests if the tenant's share is used up.
        """
        quota.acquire_or_raise(tenant, amount)
        self._quota, self.tenant, self._amount = quota, tenant, amount

    def __enter__(self) -> Tenant:
        return self.tenant

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Release the request's share; further calls do nothing."""
        amount, self._amount = self._amount, 0
        if amount:
            self._quota.release(self.tenant, amount)


class ResultMemory:
    """A counter of the memory that one request's results hold, which is charged to a shared quota.

    Thread-safe.

    The first 16 KiB are not charged, so a small result is never refused or spilled to disk.
    """

    __slots__ = ("_charged_bytes", "_is_closed", "_lock", "_quota", "_tenant", "held_bytes")

    def __init__(self, quota: FairQuota, lock: threading.Lock, tenant: Tenant) -> None:
        """Create a counter for the memory of one request's results, starting at zero.

        The memory is charged to the share of ``quota`` that belongs to ``tenant``, a pair of user
        and database. ``lock`` guards the quota, which threads share.
        """
        self._quota, self._lock, self._tenant = quota, lock, tenant
        self.held_bytes = self._charged_bytes = 0
        self._is_closed = False

    def try_reserve(self, size_bytes: int, *, force: bool = False) -> bool:
        """Reserve ``size_bytes`` more for the request's results.

        Return False if the memory quota of the request's user and database is used up. ``force``
        exceeds the quota instead, for a result that must not be lost.
        """
        with self._lock:
            held_bytes = self.held_bytes + size_bytes
            due_bytes = held_bytes - SMALL_RESULT_BYTES - self._charged_bytes
            if due_bytes > 0:
                if self._is_closed or not self._quota.try_acquire(self._tenant, due_bytes, force=force):
                    return False
                self._charged_bytes += due_bytes
            self.held_bytes = held_bytes
            return True

    def try_cover(self, size_bytes: int) -> bool:
        """Ensure that a result of ``size_bytes`` is reserved, without releasing any. Return False if none is free."""
        return size_bytes <= SMALL_RESULT_BYTES or self.try_reserve(max(0, size_bytes - self.held_bytes))

    async def reserve(self, size_bytes: int) -> None:
        """(on the event loop) Reserve ``size_bytes`` more, and wait for other results to be sent if necessary."""
        if not self.try_reserve(size_bytes):
            await self._quota.acquire(self._tenant, size_bytes, self._lock)
            self.try_reserve(size_bytes, force=True)
            with self._lock:
                self._quota.release(self._tenant, size_bytes)

    async def hold(self, read: Callable[[], Awaitable[T]], size_of: Callable[[T], int]) -> T:
        """(on the event loop) Return the result of ``read``, and reserve its size in place of the previous result's.

        If no memory is free, the result is discarded, and ``read`` is called again once there is some.
        It must therefore have no effect.
        """
        self.release_all()
        result = await read()
        if not self.try_reserve(size_bytes := size_of(result)):
            del result
            await self.reserve(size_bytes)
            result = await read()
            self.try_reserve(size_of(result), force=True)
            self.release(size_bytes)
        return result

    def try_resize(self, size_bytes: int) -> bool:
        """Change the reserved amount to ``size_bytes``. Return False if the quota allows no growth."""
        if size_bytes > self.held_bytes:
            return self.try_reserve(size_bytes - self.held_bytes)
        self.release(self.held_bytes - size_bytes)
        return True

    def release(self, size_bytes: int) -> None:
        """Release ``size_bytes`` of the reserved memory."""
        with self._lock:
            self.held_bytes = max(0, self.held_bytes - size_bytes)
            freed_bytes = self._charged_bytes - max(0, self.held_bytes - SMALL_RESULT_BYTES)
            if freed_bytes:
                self._charged_bytes -= freed_bytes
                self._quota.release(self._tenant, freed_bytes)

    def release_all(self) -> None:
        """Release all reserved memory."""
        if self.held_bytes:
            self.release(self.held_bytes)

    def close(self) -> None:
        """Release all reserved memory, and refuse further reservations.

        The request's thread may still be running, and could otherwise reserve memory that is never
        released.
        """
        with self._lock:
            self._is_closed = True
        if self._charged_bytes:
            self.release_all()


class SqlAdmission:
    """The quotas for the SQL requests, results and change feeds of one member. Event loop only."""

    def __init__(self) -> None:
        self.request_quota = FairQuota(MAX_REQUESTS_BYTES)
        self.feed_quota = FairQuota(MAX_FEEDS)
        self.snapshot_quota = FairQuota(MAX_SNAPSHOTS)
        self.snapshot_page_quota = FairQuota(MAX_SNAPSHOT_PAGES_BYTES)
        self.temporary_hold_quota = FairQuota(MAX_TEMPORARY_HOLDS)
        self.temporary_memory_quota = FairQuota(MAX_TEMPORARY_MEMORY_BYTES)
        self.temporary_disk_quota = FairQuota(MAX_TEMPORARY_DISK_BYTES)
        self.result_quota = FairQuota(MAX_RESULTS_BYTES)
        self.buffered_row_quota = FairQuota(MAX_BUFFERED_ROWS_BYTES)
        self.unspooled_row_quota = FairQuota(MAX_UNSPOOLED_ROWS_BYTES)
        self.stream_time_share = LoopShare(STREAMS_BUDGET_S)
        self._lock = threading.Lock()

    def admit(self, caller: Caller | None, database: str, size_bytes: int) -> AdmissionTicket:
        """Reserve memory for an SQL request of ``size_bytes``, and return a ticket that releases
        it.

        Raises TooManyRequests, which clients may retry.
        """
        amount = size_bytes + REQUEST_OVERHEAD_BYTES
        return AdmissionTicket(self.request_quota, tenant_of(caller, database), amount)

    def admit_feed(self, caller: Caller | None, database: str) -> AdmissionTicket:
        """Count a new change feed against this member's limit, and return a ticket that releases
        it.

        Raises TooManyRequests if this user has too many open feeds on the database.
        """
        return AdmissionTicket(self.feed_quota, tenant_of(caller, database), 1)

    def admit_snapshot(self, caller: Caller | None, database: str) -> AdmissionTicket:
        """Count a read transaction against this member's limit, and return a ticket that releases it.

        Raises TooManyRequests if this user has too many read transactions on the database.
        """
        return AdmissionTicket(self.snapshot_quota, tenant_of(caller, database), 1)

    def snapshot_memory_counter(self, tenant: Tenant) -> ResultMemory:
        """Return a counter that charges the saved pages of one snapshot to the memory quota."""
        return ResultMemory(self.snapshot_page_quota, self._lock, tenant)

    def admit_temporary_hold(self, caller: Caller | None, database: str) -> AdmissionTicket:
        """Count a connection with temporary tables against this member's limit. Raises TooManyRequests."""
        return AdmissionTicket(self.temporary_hold_quota, tenant_of(caller, database), 1)

    def temporary_table_counters(self, tenant: Tenant) -> tuple[ResultMemory, ResultMemory]:
        """Return the counters for the memory and the disk space of one connection's temporary tables.

        The caller must close them. Thread-safe.
        """
        memory, disk = self.temporary_memory_quota, self.temporary_disk_quota
        return ResultMemory(memory, self._lock, tenant), ResultMemory(disk, self._lock, tenant)

    def result_memory_counter(self, tenant: Tenant) -> ResultMemory:
        """Return a counter that charges the whole results of one request, feed or webhook to the memory quota.

        The caller must close it. Other threads may only enlarge it.
        """
        return ResultMemory(self.result_quota, self._lock, tenant)

    def query_rows_memory_counter(self, tenant: Tenant) -> ResultMemory:
        """Return a counter that charges the buffered rows of one query to the memory quota.

        The caller must close it.
        """
        return ResultMemory(self.buffered_row_quota, self._lock, tenant)
