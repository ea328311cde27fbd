"""Scheduling and accounting for the connections of tenants (SQL users or databases).

These connections have a lower priority than all others, such as those of etcd clients. The
application assigns a connection to a tenant (``ClientState.set_tenant``) when it carries SQL.
"""

from __future__ import annotations

from typing import Final, Generic, TypeVar

from dqlite_py.lib.loop.share import LoopShare

C = TypeVar("C")

# Time for reading tenants' requests in one event loop iteration. Their handlers run afterwards, and
# take several times as long.
CONTENDED_BUDGET_S: Final = 0.00025
UNCONTENDED_BUDGET_S: Final = 0.002
CONTENDED_FOR_S: Final = 1.0  # after the last request of a non-tenant
MAX_BACKLOGGED_CONNECTIONS: Final = 64  # each holds the input of one read, up to 256 KiB


class TenantLoopShare(LoopShare):
    """The time that tenants (SQL clients) may use in each event loop iteration.

    The time is shorter while other clients are active.
    """

    def __init__(self) -> None:
        super().__init__(UNCONTENDED_BUDGET_S)
        self.last_non_tenant_request_s = -CONTENDED_FOR_S  # by the loop's clock
        self.backlogged: set[object] = set()  # connections with much unprocessed input

    def must_yield_to_non_sql_clients(self, now_s: float) -> bool:
        """Return whether SQL clients must give way to other clients on the event loop.

        That is the case if a non-SQL client has made a request recently. As a side effect, this
        sets the time that SQL clients may use per event loop iteration: short if the result is
        True, longer otherwise. The result is always False while many SQL connections have
        unprocessed input, because that input takes memory.
        """
        are_others_active = now_s - self.last_non_tenant_request_s < CONTENDED_FOR_S
        contended = are_others_active and len(self.backlogged) <= MAX_BACKLOGGED_CONNECTIONS
        self.budget_s = CONTENDED_BUDGET_S if contended else UNCONTENDED_BUDGET_S
        return contended


class UsageByTenant(Generic[C]):
    """Tracks a quantity, such as unsent bytes, per connection and per tenant.

    A tenant is an SQL user or database.
    """

    def __init__(self) -> None:
        self.total = 0
        self._amounts: dict[str, dict[C, int]] = {}  # oldest connection first
        self._sums: dict[str, int] = {}

    def set_usage(self, tenant: str, connection: C, amount: int) -> None:
        """Record how much of a resource a tenant's connection uses, such as unsent bytes.

        A tenant is an SQL user or database. An amount of 0 removes the connection.
        """
        amounts = self._amounts.setdefault(tenant, {})
        change = amount - amounts.pop(connection, 0)
        self.total += change
        self._sums[tenant] = self._sums.get(tenant, 0) + change
        if amount:
            amounts[connection] = amount
        elif not amounts:
            del self._amounts[tenant], self._sums[tenant]

    def top_tenant_usage_by_connection(self) -> dict[C, int]:
        """Return the per-connection usage of the tenant that uses the most of a resource.

        A tenant is an SQL user or database, and the resource may be unsent bytes, for example. The
        result maps each of that tenant's connections to its amount. It is empty if there are no
        tenants.
        """
        if not self._sums:
            return {}
        return self._amounts[max(self._sums, key=self._sums.__getitem__)]
