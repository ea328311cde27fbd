"""A memory budget for incomplete requests, shared by all connections of a server."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol

from dqlite_py.loop.askers import ASKER, Client

FREE_UNREAD_BYTES: Final = 16 << 10  # the size limit of an HTTP/1.1 header


class Holder(Protocol):
    """An incomplete request that has reserved bytes of a ``RequestMemoryBudget``."""

    def give_way(self) -> None:
        """Fail the request, and release all of its reserved bytes before returning."""


class Budget:
    """Limits the total memory of incomplete requests across all connections.

    When the budget is used up, the oldest incomplete request is evicted, so a client that never
    finishes its requests cannot block other clients. Tenants' requests are evicted first.
    """

    __slots__ = ("_holders", "_left_bytes", "_of_tenants")

    def __init__(self, size_bytes: int) -> None:
        self._left_bytes = size_bytes
        self._holders: dict[Holder, None] = {}  # oldest first
        self._of_tenants: dict[Holder, None] = {}

    @property
    def left_bytes(self) -> int:
        """The number of bytes that can be reserved without evicting a request."""
        return self._left_bytes

    def take(self, size_bytes: int, holder: Holder) -> bool:
        """Reserve bytes for ``holder``, evicting older requests if needed.

        A negative size releases bytes.

        Returns False if ``holder`` itself is next to be evicted. Nothing is reserved then, and the
        caller must still release what ``holder`` reserved earlier.
        """
        while size_bytes > self._left_bytes:
            has_other_tenants = len(self._of_tenants) > (holder in self._of_tenants)
            oldest = next(iter(self._of_tenants if has_other_tenants else self._holders), holder)
            if oldest is holder:
                return False
            oldest.give_way()
            self.forget(oldest)
        self._left_bytes -= size_bytes
        if size_bytes > 0 and holder not in self._holders:
            self._holders[holder] = None
            client = ASKER.get()
            if isinstance(client, Client) and client.tenant is not None:
                self._of_tenants[holder] = None
        return True

    def forget(self, holder: Holder) -> None:
        """Stop tracking ``holder``, which has released all of its bytes."""
        self._holders.pop(holder, None)
        self._of_tenants.pop(holder, None)


class UnreadInput:
    """Charges the budget for received bytes that no handler has read yet.

    An example is a request body that waits for a password check. Small amounts are not charged.
    ``abort`` must end the request or connection that holds the input.
    """

    __slots__ = ("_budget", "_charged_bytes", "_give_up")

    def __init__(self, budget: Budget | None, give_up: Callable[[], None]) -> None:
        self._budget = budget
        self._give_up: Callable[[], None] | None = give_up
        self._charged_bytes = 0

    def set(self, size_bytes: int) -> None:
        """Update the charge to match the number of bytes that are unread now."""
        if size_bytes <= FREE_UNREAD_BYTES:
            size_bytes = 0
        if self._budget is None or size_bytes == self._charged_bytes:
            return
        if not self._budget.take(size_bytes - self._charged_bytes, self):
            self.give_way()
            return
        self._charged_bytes = size_bytes
        if not size_bytes:
            self._budget.forget(self)

    def give_way(self) -> None:
        """Release the reserved bytes and abort the request or connection that holds them."""
        give_up = self._give_up
        self.close()
        if give_up is not None:
            give_up()

    def close(self) -> None:
        """Release the reserved bytes, and charge nothing from now on."""
        self.set(0)
        self._budget = self._give_up = None
