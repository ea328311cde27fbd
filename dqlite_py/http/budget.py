"""A number of bytes that all connections of a server share."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol

from dqlite_py.loop.askers import ASKER, Client

FREE_UNREAD_BYTES: Final = 16 << 10  # as much as a header may have


class Holder(Protocol):
    """An incomplete request that holds bytes."""

    def give_way(self) -> None:
        """Be refused, and give back all bytes before this returns."""


class Budget:
    """What may be held of incomplete requests, over all connections.

    When the budget is used up, the oldest incomplete request is refused, so a client that never
    finishes its requests cannot block other clients. Tenants' requests are refused first.
    """

    __slots__ = ("_holders", "_left_bytes", "_of_tenants")

    def __init__(self, size_bytes: int) -> None:
        self._left_bytes = size_bytes
        self._holders: dict[Holder, None] = {}  # the oldest first
        self._of_tenants: dict[Holder, None] = {}

    @property
    def left_bytes(self) -> int:
        """What can still be taken without anybody giving way."""
        return self._left_bytes

    def take(self, size_bytes: int, holder: Holder) -> bool:
        """Reserve bytes (or give back, if negative); return False if ``holder`` itself gives way.

        Nothing is reserved then, and what it held before is still its own to give back.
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
        """Take note that ``holder`` holds nothing any more."""
        self._holders.pop(holder, None)
        self._of_tenants.pop(holder, None)


class UnreadInput:
    """Input that no handler has taken yet, such as a body that waits for a password check.

    Small amounts are free. ``give_up`` must end the request or connection that holds the input.
    """

    __slots__ = ("_budget", "_charged_bytes", "_give_up")

    def __init__(self, budget: Budget | None, give_up: Callable[[], None]) -> None:
        self._budget = budget
        self._give_up: Callable[[], None] | None = give_up
        self._charged_bytes = 0

    def set(self, size_bytes: int) -> None:
        """Record how much is unread now."""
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
        """See ``Holder``."""
        give_up = self._give_up
        self.close()
        if give_up is not None:
            give_up()

    def close(self) -> None:
        """Give everything back, and count nothing from now on."""
        self.set(0)
        self._budget = self._give_up = None
