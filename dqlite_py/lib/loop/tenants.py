"""Tenants (the user and database that SQL work is charged to), and fair quotas for them."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext
from contextvars import ContextVar
from typing import Final, NamedTuple

from dqlite_py.errors import TooManyRequests

# Across all databases, one user may hold this multiple of the free capacity.
_USER_FACTOR: Final = 2
_NO_LOCK: Final = nullcontext()


class Tenant(NamedTuple):
    """The user and database that SQL work belongs to, for quotas and fair scheduling.

    ``user`` is empty if authentication is disabled.
    """

    user: str
    database: str

    @property
    def name(self) -> str:
        """The name under which the scheduler groups this tenant's SQL work.

        It is ``user NAME``, or ``database NAME`` if there is no user.
        """
        return f"user {self.user}" if self.user else f"database {self.database}"


CURRENT_TENANT: ContextVar[Tenant | None] = ContextVar("tenant", default=None)
"""The tenant whose query or backup is being requested from the replica; None for all other work."""


@contextmanager
def charged_to(tenant: Tenant) -> Iterator[None]:
    """Attribute the work in the ``with`` block to ``tenant``, for quotas and fair scheduling.

    A tenant is an SQL user and database. Tasks that the block starts are attributed to the tenant
    too.

    Keep the block narrow, and do not read shared state in it, such as the users and roles. Such a
    read would queue behind the tenant's queries, and delay every client that needs its result.
    """
    token = CURRENT_TENANT.set(tenant)
    try:
        yield
    finally:
        CURRENT_TENANT.reset(token)


class FairQuota:
    """A shared resource limit that no single tenant (an SQL user and database) can use up.

    Not thread-safe.

    A tenant may acquire more only while it holds less than what is still free. This is the dynamic
    threshold of Choudhury and Hahne (1998). One tenant alone therefore gets half of the capacity.
    One user, across all databases, gets two thirds.

    A tenant that holds nothing is admitted while anything is free. The last acquisition may be
    larger than what was free, so the total can exceed the capacity by less than one acquisition.
    """

    def __init__(self, capacity: int) -> None:
        self.free_capacity = capacity  # negative after an acquisition larger than what was left
        self._held: dict[Tenant | str, int] = {}  # by tenant, and by the name of a user
        self._waiters: dict[Tenant, deque[tuple[int, asyncio.Future[None]]]] = {}

    def is_available_to(self, tenant: Tenant) -> bool:
        """Return whether ``tenant`` holds less than its fair share."""
        held, free, user = self._held, self.free_capacity, tenant.user
        return held.get(tenant, 0) < free and not (user and held.get(user, 0) >= _USER_FACTOR * free)

    def try_acquire(self, tenant: Tenant, amount: int = 1, *, force: bool = False) -> bool:
        """Acquire ``amount`` of the quota; return False if ``tenant`` already has its fair share.

        ``force`` records an amount that is already in use, even beyond that share.
        """
        if not (force or self.is_available_to(tenant)):
            return False
        held = self._held
        if user := tenant.user:
            held[user] = held.get(user, 0) + amount
        held[tenant] = held.get(tenant, 0) + amount
        self.free_capacity -= amount
        return True

    def acquire_or_raise(self, tenant: Tenant, amount: int = 1) -> None:
        """Acquire ``amount``, or raise TooManyRequests if ``tenant`` has its share of the quota."""
        if not self.try_acquire(tenant, amount):
            raise TooManyRequests

    async def acquire(self, tenant: Tenant, amount: int = 1, lock: AbstractContextManager[object] = _NO_LOCK) -> None:
        """Acquire ``amount`` of the quota, waiting until ``tenant`` is below its fair share.

        Waiting tenants are served round-robin. If other threads acquire this quota, ``lock`` must
        guard it, and only the event loop may release it.
        """
        with lock:
            if tenant not in self._waiters and self.try_acquire(tenant, amount):
                return
            granted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
            self._waiters.setdefault(tenant, deque()).append((amount, granted))
        try:
            await granted
        except asyncio.CancelledError:
            if not granted.cancelled():
                with lock:
                    self.release(tenant, amount)
            raise

    def release(self, tenant: Tenant, amount: int = 1) -> None:
        """Release an amount that the tenant has acquired, and serve waiting tenants."""
        held = self._held
        for account in (tenant, tenant.user) if tenant.user else (tenant,):
            rest = held.pop(account, 0) - amount
            if rest:
                held[account] = rest
        self.free_capacity += amount
        while self._waiters and any(map(self._grant_next, list(self._waiters))):
            pass

    def _grant_next(self, tenant: Tenant) -> bool:
        """Give quota to the oldest waiting request of ``tenant`` (an SQL user and database).

        Returns False if the request must still wait. After a grant, the tenant moves to the end of
        the round-robin order.
        """
        queue = self._waiters[tenant]
        amount, granted = queue[0]
        if not granted.cancelled():
            if not self.try_acquire(tenant, amount):
                return False
            granted.set_result(None)
        queue.popleft()
        del self._waiters[tenant]
        if queue:
            self._waiters[tenant] = queue
        return True
