"""Connections that belong to a tenant, and how they yield to all other connections.

The product assigns a connection to a tenant (``askers.Client.set_tenant``) when it carries SQL.
"""

from __future__ import annotations

from typing import Final, Generic, TypeVar

from dqlite_py.loop.share import LoopShare

C = TypeVar("C")

# Time for reading tenants' requests in one iteration of the loop. Their handlers run afterwards,
# and take several times as long.
CONTENDED_BUDGET_S: Final = 0.00025
UNCONTENDED_BUDGET_S: Final = 0.002
CONTENDED_FOR_S: Final = 1.0  # after the last request on another connection
MAX_BACKLOGGED: Final = 64  # connections; each holds what one read has brought, up to 256 KiB


class TenantTurns(LoopShare):
    """Tenants' share of the event loop, which is smaller while other clients are active."""

    def __init__(self) -> None:
        super().__init__(UNCONTENDED_BUDGET_S)
        self.other_request_s = -CONTENDED_FOR_S  # when the last one arrived, by the loop's clock
        self.backlogged: set[object] = set()  # connections with much input that waits for a turn

    def is_contended(self, now_s: float) -> bool:
        """Tell whether other clients are active, and set the budget accordingly.

        Input that waits is memory, so a large backlog is worked off with the larger budget.
        """
        are_others_active = now_s - self.other_request_s < CONTENDED_FOR_S
        contended = are_others_active and len(self.backlogged) <= MAX_BACKLOGGED
        self.budget_s = CONTENDED_BUDGET_S if contended else UNCONTENDED_BUDGET_S
        return contended


class ByTenant(Generic[C]):
    """An amount for each of some connections, summed up by tenant."""

    def __init__(self) -> None:
        self.total = 0
        self._amounts: dict[str, dict[C, int]] = {}  # the oldest connection first
        self._sums: dict[str, int] = {}

    def set(self, tenant: str, connection: C, amount: int) -> None:
        """Record the amount of a connection; 0 forgets the connection."""
        amounts = self._amounts.setdefault(tenant, {})
        change = amount - amounts.pop(connection, 0)
        self.total += change
        self._sums[tenant] = self._sums.get(tenant, 0) + change
        if amount:
            amounts[connection] = amount
        elif not amounts:
            del self._amounts[tenant], self._sums[tenant]

    def largest(self) -> dict[C, int]:
        """Return the connections of the tenant with the largest sum; empty if there is none."""
        if not self._sums:
            return {}
        return self._amounts[max(self._sums, key=self._sums.__getitem__)]
