"""Authorization and read consistency checks that precede an SQL request.

Each database is authorized as if it were the etcd key ``dqlite/sql/NAME``; see docs/decisions/0009.
A read is linearizable, has bounded staleness, or is local.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import Any

from google.protobuf.message import Message

from dqlite_py.errors import RequestTimeout, ServerStopped
from dqlite_py.etcd.auth.cache import AuthCache
from dqlite_py.etcd.auth.grants import PermissionRevocationMonitor
from dqlite_py.etcd.auth.refusals import PermissionDenied
from dqlite_py.etcd.auth.state import SQL_KEY_PREFIX, AuthState, Caller
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.contract import ReplicaPort

APPLIED_INDEX_BYTES = 8  # of the applied index that precedes the leader's response to a write
# The driver sends it to connect and to learn the version.
CONNECTION_PROBE_SQL = "SELECT 1"


def require_read_permission(state: AuthState, caller: Caller | None, database: str) -> None:
    """Check that the caller may read the database.

    Raises UserEmpty, AuthOldRevision or PermissionDenied.
    """
    state.require_read(caller, SQL_KEY_PREFIX + database.encode(), b"")


def may_read(state: AuthState, caller: Caller | None, database: str) -> bool:
    """Return whether the caller may read the database. Write-only users receive no rows."""
    try:
        require_read_permission(state, caller, database)
    except PermissionDenied:
        return False
    return True


def require_write_permission(state: AuthState, caller: Caller | None, database: str) -> None:
    """Check that the caller may write the database, which includes changing its schema.

    Raises the same errors as ``require_read_permission``.
    """
    state.require_write(caller, SQL_KEY_PREFIX + database.encode(), b"")


def require_query_permission(state: AuthState, caller: Caller | None, request: pb.QueryRequest) -> None:
    """Check that the caller may run a query. A write-only user may run only ``SELECT 1``.

    Drivers send that query when they connect. It reads no table, and reveals only the database's
    version, which every write returns too.
    """
    is_probe = request.statement.sql == CONNECTION_PROBE_SQL and not request.more
    if is_probe and not may_read(state, caller, request.database):
        require_write_permission(state, caller, request.database)
    else:
        require_read_permission(state, caller, request.database)


def monitor_write_permission(
    auth_cache: AuthCache, caller: Caller | None, database: str, on_revoked: Callable[[], None]
) -> PermissionRevocationMonitor:
    """Monitor a user's permissions during a write, and call ``on_revoked`` if one is revoked.

    The write permission on the database is always monitored. The read permission is monitored too
    if the user has it now. The write must have been authorized just before this call.

    Return a ``PermissionRevocationMonitor``, which must be closed to end the monitoring.
    """
    reads = may_read(auth_cache.state, caller, database)

    def require(state: AuthState, current: Caller | None) -> None:
        require_write_permission(state, current, database)
        if reads:
            require_read_permission(state, current, database)

    return PermissionRevocationMonitor(auth_cache, caller, require, on_revoked)


def unpack_caller(packed: Any) -> Caller | None:
    """Decode the caller's identity from a request that another member has forwarded."""
    return None if packed is None else Caller(str(packed[0]), int(packed[1]), *packed[2:3])


def encode_write_reply(replica: ReplicaPort, response: Message) -> bytes:
    """Serialize the leader's response to a forwarded write, prefixed with the leader's applied log
    index.

    The forwarding member waits until it has applied that index, so that its client can read its own
    write.
    """
    return replica.applied_index.to_bytes(APPLIED_INDEX_BYTES, "big") + response.SerializeToString()


async def wait_for_own_write(replica: ReplicaPort, index: int, timeout_s: float) -> None:
    """Wait until this member has applied log entry ``index``, so that a client can read its own
    write.

    Even a read with local consistency then sees the write. After ``timeout_s``, a voter returns
    without an error: the write is committed and its result is known, and only this member lags. A
    read replica raises RequestTimeout instead, because it may lag for days, and its clients rely on
    local reads, even after a crash. A retry with the same idempotency key waits again.
    """
    is_read_replica = replica.is_learner and replica.is_read_replica  # the first test is the cheaper one
    if index <= replica.applied_index and not is_read_replica:  # always true on the leader
        return
    try:
        async with asyncio.timeout(timeout_s):
            await replica.wait_applied(index)
            if is_read_replica:
                await replica.persist_applied_index()
    except (TimeoutError, ServerStopped):
        if is_read_replica:
            raise RequestTimeout from None


class ReadFreshness:
    """A helper that delays a read until this member's data is as fresh as the read requires.

    A linearizable read waits for a read barrier (Raft's ReadIndex). A read with bounded staleness
    skips the barrier if the last successful barrier started recently enough.
    """

    def __init__(self, replica: ReplicaPort, now_s: Callable[[], float]) -> None:
        self._replica = replica
        self._now_s = now_s
        self._last_barrier_s = -math.inf  # writes acknowledged before this time are visible here

    @property
    def since_barrier_s(self) -> float:
        """The time since the last successful read barrier began; infinite if there was none."""
        return self._now_s() - self._last_barrier_s

    async def wait_linearizable(self) -> None:
        """Wait until this member has applied every write that was acknowledged before the call."""
        started_s = self._now_s()
        await self._replica.read_barrier()
        self._last_barrier_s = max(self._last_barrier_s, started_s)

    async def wait_bounded_staleness(self, staleness_s: float) -> None:
        """Wait until this member has applied every write that was acknowledged more than
        ``staleness_s`` seconds ago.
        """
        if self.since_barrier_s > staleness_s:
            await self.wait_linearizable()
