"""Tenants, the users of SQL databases, and quotas that they share fairly."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Final, NamedTuple

from dqlite_py.errors import TooManyRequests

# Across all databases, one user may hold this multiple of the free capacity.
_USER_FACTOR: Final = 2


class Tenant(NamedTuple):
    """The account to which SQL work is charged. ``user`` is empty without authentication."""

    user: str
    database: str

    @property
    def name(self) -> str:
        """The unit of fair scheduling: the user, or the database if users are not known."""
        return f"user {self.user}" if self.user else f"database {self.database}"


CURRENT_TENANT: ContextVar[Tenant | None] = ContextVar("tenant", default=None)
"""The tenant whose query or backup is being requested from the replica; None for all other work."""


@contextmanager
def charged_to(tenant: Tenant) -> Iterator[None]:
    """Run the block, and the tasks that it starts, as the tenant's work.

    Keep the block narrow. A read of shared state inside it, such as that of users and roles, would
    queue behind the tenant's queries and delay every client that needs the result.
    """
    token = CURRENT_TENANT.set(tenant)
    try:
        yield
    finally:
        CURRENT_TENANT.reset(token)


class FairQuota:
    """A shared capacity that no single tenant can use up. Not thread-safe.

    A tenant may acquire more only while it holds less than the free capacity: the dynamic threshold
    of Choudhury and Hahne (1998). One tenant therefore gets half of the capacity, and one user two
    thirds across all databases. A tenant that holds nothing is admitted while anything is free. The
    total exceeds the capacity by less than the largest single amount.
    """

    def __init__(self, capacity: int) -> None:
        self.free_capacity = capacity  # negative after an acquisition larger than what was left
        self._held: dict[Tenant | str, int] = {}  # by tenant, and by the name of a user
        self._waiters: dict[Tenant, deque[tuple[int, asyncio.Future[None]]]] = {}

    def try_acquire(self, tenant: Tenant, amount: int = 1) -> bool:
        """Acquire ``amount`` if the tenant is below its share; return whether that succeeded."""
        held, free, user = self._held, self.free_capacity, tenant.user
        own = held.get(tenant, 0)
        if own >= free:
            return False
        if user:
            of_user = held.get(user, 0)
            if of_user >= _USER_FACTOR * free:
                return False
            held[user] = of_user + amount
        held[tenant] = own + amount
        self.free_capacity = free - amount
        return True

    def acquire_or_raise(self, tenant: Tenant, amount: int = 1) -> None:
        """Acquire ``amount``, or raise TooManyRequests if the tenant already has its share."""
        if not self.try_acquire(tenant, amount):
            raise TooManyRequests

    async def acquire(self, tenant: Tenant, amount: int = 1) -> None:
        """Wait until the tenant is below its share, then acquire ``amount``.

        Tenants wait round-robin.
        """
        if tenant not in self._waiters and self.try_acquire(tenant, amount):
            return
        granted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self._waiters.setdefault(tenant, deque()).append((amount, granted))
        try:
            await granted
        except asyncio.CancelledError:
            if not granted.cancelled():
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
        """Serve the tenant's first waiter if that is possible, and move the tenant to the end."""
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
