"""Fair sharing of a database's writer thread among its users, on the leader.

The writer takes requests in order of arrival, so a user with many connections could keep other
users waiting until they time out. A statement cannot be preempted, but a request that has not begun
can be sent to the end of the queue. Without authentication there are no users, and this module is
not used.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass, field
from typing import Final

from dqlite_py.errors import RequestTimeout, TooManyRequests
from dqlite_py.loop.tenants import Tenant

MAX_WRITER_TIME_LEAD_S: Final = 0.05  # how much more writer time a user may have than a waiting user


class Postponed(TooManyRequests):
    """The request has not run, because another user must go first. Submit it again."""


@dataclass(eq=False, slots=True)
class _Account:
    """The writer time and the outstanding requests of one user in one database."""

    used_s: float  # changed by the writer's thread only
    outstanding_count: int = 0  # requests without a response
    waiting: set[WriterClaim] = field(default_factory=set)  # open requests that have not begun


class WriterClaim:
    """One request's claim on the writer. The writer thread runs the request inside ``with``."""

    __slots__ = ("_account", "_accounts", "_began_s", "_now_s")

    def __init__(self, account: _Account, accounts: dict[str, _Account], now_s: Callable[[], float]) -> None:
        self._account, self._accounts, self._now_s = account, accounts, now_s
        self._began_s = 0.0

    def __enter__(self) -> None:
        """Raise Postponed if the user has had much more writer time than a waiting user."""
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
    """The accounting of writer time for all users with outstanding writes. Event loop only."""

    def __init__(self, now_s: Callable[[], float], timeout_s: float) -> None:
        """``timeout_s`` is how long a transaction waits for the writer."""
        self._now_s = now_s
        self._timeout_s = timeout_s
        self._accounts: dict[str, dict[str, _Account]] = {}  # by database and user
        self._gates: dict[Tenant, tuple[asyncio.Lock, int]] = {}  # with the number of callers

    @contextmanager
    def claim_writer(self, tenant: Tenant) -> Iterator[WriterClaim]:
        """Yield a request's claim on the writer.

        Keep the block open until the response is known.
        """
        accounts = self._accounts.setdefault(tenant.database, {})
        account = accounts.get(tenant.user)
        if account is None:  # a user earns no credit while idle
            present_s = min((one.used_s for one in accounts.values()), default=0.0)
            account = accounts[tenant.user] = _Account(present_s)
        claim = WriterClaim(account, accounts, self._now_s)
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
    async def transaction_queue_slot(self, tenant: Tenant) -> AsyncIterator[None]:
        """Let one transaction per user at a time wait for the writer, so that users alternate.

        Raises RequestTimeout if waiting here and inside the block take too long together.
        """
        lock, callers = self._gates.get(tenant) or (asyncio.Lock(), 0)
        self._gates[tenant] = lock, callers + 1
        try:
            async with asyncio.timeout(self._timeout_s), lock:
                yield
        except TimeoutError:
            raise RequestTimeout from None
        finally:
            callers = self._gates.pop(tenant)[1] - 1
            if callers:
                self._gates[tenant] = lock, callers
