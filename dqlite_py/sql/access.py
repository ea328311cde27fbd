"""What must hold before a request is served here: the caller may, and this member is new enough.

Who may read and write which database is judged as if each were a key of etcd's: see
docs/decisions/0009. A read is linearizable, behind by at most so much, or of whatever is here.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable
from typing import Any

from dqlite_py.auth.book import AuthBook
from dqlite_py.auth.grants import Grant
from dqlite_py.auth.refusals import PermissionDenied
from dqlite_py.auth.state import AuthState, Caller
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.contract import ReplicaPort

PREFIX = b"dqlite/sql/"
PROBE = "SELECT 1"  # every released driver sends it to connect and to learn the version


def require_read(state: AuthState, caller: Caller | None, database: str) -> None:
    """Raise UserEmpty, AuthOldRevision or PermissionDenied unless the caller may read it."""
    state.require_read(caller, PREFIX + database.encode(), b"")


def may_read(state: AuthState, caller: Caller | None, database: str) -> bool:
    """Tell whether who may write the database sees rows of it, too."""
    try:
        require_read(state, caller, database)
    except PermissionDenied:
        return False
    return True


def require_write(state: AuthState, caller: Caller | None, database: str) -> None:
    """Like ``require_read``, for writing; the schema is written like anything else."""
    state.require_write(caller, PREFIX + database.encode(), b"")


def require_query(state: AuthState, caller: Caller | None, request: pb.QueryRequest) -> None:
    """Like ``require_read``, but a write-only user may send the drivers' connection probe.

    The probe reads no table. It returns the database's version, as every write does.
    """
    is_probe = request.statement.sql == PROBE and not request.more
    if is_probe and not may_read(state, caller, request.database):
        require_write(state, caller, request.database)
    else:
        require_read(state, caller, request.database)


def write_grant(
    book: AuthBook, caller: Caller | None, database: str, on_revoked: Callable[[], None]
) -> Grant:
    """Return the grant of a write that was just authorized; it covers reading if that was too."""
    reads = may_read(book.state, caller, database)

    def require(state: AuthState, current: Caller | None) -> None:
        require_write(state, current, database)
        if reads:
            require_read(state, current, database)

    return Grant(book, caller, require, on_revoked)


def packed_caller(packed: Any) -> Caller | None:
    """Return who called the member that passed a request on."""
    return None if packed is None else Caller(str(packed[0]), int(packed[1]))


async def own_write_applied(replica: ReplicaPort, index: int, timeout_s: float) -> None:
    """Return when a client that reads here afterwards, even locally, sees what it has written.

    Or after ``timeout_s``: it is committed and its result known; only this member lags.
    """
    if index <= replica.applied_index:  # as on the leader
        return
    try:
        async with asyncio.timeout(timeout_s):
            await replica.wait_applied(index)
    except TimeoutError:
        return


class Freshness:
    """Remembers since when nothing can be missing here, so that bounded reads seldom ask."""

    def __init__(self, replica: ReplicaPort, now_s: Callable[[], float]) -> None:
        self._replica = replica
        self._now_s = now_s
        self._as_of_s = -math.inf  # what was acknowledged before is visible on this member

    async def newest(self) -> None:
        """Return when everything acknowledged before the call is visible here."""
        asked_s = self._now_s()
        await self._replica.barrier()
        self._as_of_s = max(self._as_of_s, asked_s)

    async def behind_at_most(self, staleness_s: float) -> None:
        """Return when everything acknowledged ``staleness_s`` before the call is visible here."""
        if self._now_s() - self._as_of_s > staleness_s:
            await self.newest()
