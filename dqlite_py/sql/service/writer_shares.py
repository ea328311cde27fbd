"""Fair sharing of a database's writer thread among its users, on the leader.

The writer takes requests in order of arrival, so a user with many connections could keep other
users waiting until they time out. A statement cannot be preempted, but a request that has not begun
can be sent to the end of the queue. Without authentication there are no users, and this module is
not used.
"""

from __future__ import annotations

import asyncio
import math
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from typing import Final

from dqlite_py.errors import RequestTimeout, TooManyRequests
from dqlite_py.lib.loop.tenants import Tenant
from dqlite_py.replica.write.write_queue import database_locked_error

MAX_WRITER_TIME_LEAD_S: Final = 0.05  # how much more writer time a user may have than a waiting user


class Postponed(TooManyRequests):
    """The request has not run, because another user must go first. Submit it again."""


@dataclass(eq=False, slots=True)
class _Account:
    """One user's usage of a database's writer thread.

    It consists of the seconds used so far and the user's outstanding write requests.
    """

    used_s: float  # changed by the writer's thread only
    outstanding_count: int = 0  # requests without a response
    waiting: set[WriterTimeMeter] = field(default_factory=set)  # open requests that have not begun


class WriterTimeMeter:
    """A context manager that charges the run time of one write request to its user.

    The writer thread runs the request inside the ``with`` block. Entering raises Postponed if
    another user must go first.
    """

    __slots__ = ("_account", "_accounts", "_began_s", "_now_s")

    def __init__(self, account: _Account, accounts: dict[str, _Account], now_s: Callable[[], float]) -> None:
        self._account, self._accounts, self._now_s = account, accounts, now_s
        self._began_s = 0.0

    def __enter__(self) -> None:
        """Start timing the request.

        Raise Postponed instead if its user has used the writer thread much longer than another user
        who is waiting.
        """
        account = self._account
        if len(self._accounts) > 1 and self in account.waiting:
            others = [one.used_s for one in list(self._accounts.values()) if one.waiting]
            if account.used_s - min(others, default=account.used_s) > MAX_WRITER_TIME_LEAD_S:
                raise Postponed
        account.waiting.discard(self)
        self._began_s = self._now_s()

    def __exit__(self, *_: object) -> None:
        self._account.used_s += self._now_s() - self._began_s


class WriterFairness:
    """A record of how long each user has occupied each database's writer thread, so that users
    share it fairly.

    Only users with outstanding writes are tracked. Event loop only.
    """

    def __init__(self, now_s: Callable[[], float], timeout_s: float) -> None:
        """Start with no users.

        ``timeout_s`` is how long a new transaction may wait for a database's write lock.
        """
        self._now_s = now_s
        self._timeout_s = timeout_s
        self._accounts: dict[str, dict[str, _Account]] = {}  # by database and user
        self._gates: dict[Tenant, tuple[asyncio.Lock, int]] = {}  # with the number of callers

    @contextmanager
    def register_write_request(self, tenant: Tenant) -> Iterator[WriterTimeMeter]:
        """Register a user's write request as waiting for the writer thread.

        Yield a ``WriterTimeMeter``, which measures the request's run time and charges it to the user.
        Keep the ``with`` block open until the response is known.
        """
        accounts = self._accounts.setdefault(tenant.database, {})
        account = accounts.get(tenant.user)
        if account is None:  # a user earns no credit while idle
            present_s = min((one.used_s for one in accounts.values()), default=0.0)
            account = accounts[tenant.user] = _Account(present_s)
        claim = WriterTimeMeter(account, accounts, self._now_s)
        account.outstanding_count += 1
        account.waiting.add(claim)
        try:
            yield claim
        finally:
            account.waiting.discard(claim)
            account.outstanding_count -= 1
            if not account.outstanding_count:
                del accounts[tenant.user]
                if not accounts:
                    del self._accounts[tenant.database]

    @asynccontextmanager
    async def transaction_queue_slot(self, tenant: Tenant, busy_timeout_s: float = math.inf) -> AsyncIterator[float]:
        """Let each user queue only one transaction at a time for a database's write lock.

        Users therefore take turns, however many connections they have. The caller acquires the
        write lock inside the ``async with`` block, which receives the rest of ``busy_timeout_s``.
        Raises SQLITE_BUSY if that time passes before the block is entered, and RequestTimeout if
        waiting to enter the block and running it together exceed the timeout.
        """
        lock, callers = self._gates.get(tenant) or (asyncio.Lock(), 0)
        self._gates[tenant] = lock, callers + 1
        busy_deadline_s, is_busy = self._now_s() + busy_timeout_s, busy_timeout_s < self._timeout_s
        ends_s = asyncio.get_running_loop().time() + self._timeout_s
        try:
            async with asyncio.timeout(min(busy_timeout_s, self._timeout_s)) as timeout, lock:
                is_busy = False
                timeout.reschedule(ends_s)
                yield busy_deadline_s - self._now_s()
        except TimeoutError:
            raise (database_locked_error() if is_busy else RequestTimeout()) from None
        finally:
            callers = self._gates.pop(tenant)[1] - 1
            if callers:
                self._gates[tenant] = lock, callers
