"""A memory budget for incomplete requests, shared by all connections of a server."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final, Protocol

from dqlite_py.lib.http.admission import RequestAdmission, Ticket
from dqlite_py.lib.loop.client_context import CURRENT_CLIENT, ClientState

UNCHARGED_UNREAD_BYTES: Final = 16 << 10  # the size limit of an HTTP/1.1 header
ADMISSION_DIVISOR: Final = 8  # the rest of the budget is for the first bytes of the requests that wait


class BudgetHolder(Protocol):
    """An incomplete request that has reserved bytes of a ``RequestMemoryBudget``."""

    def evict(self) -> None:
        """Fail the request, and release all of its reserved bytes before returning."""


class RequestMemoryBudget:
    """Limits the total memory of partly received requests across all connections.

    Large requests wait for admission, which normally keeps most of the budget free. It is used up
    only if requests stall, if a client ignores flow control, or if very many connections send at
    once. The oldest incomplete request is then evicted (failed), so a client that never finishes
    its requests cannot block other clients.

    Requests of tenants (SQL clients) wait in a queue of their own, can use at most ``tenant_bytes``,
    and are evicted first.
    """

    __slots__ = (
        "_admission",
        "_holders",
        "_tenant_admission",
        "_tenant_available_bytes",
        "_tenant_holders",
        "available_bytes",
    )

    def __init__(self, size_bytes: int, tenant_bytes: int | None = None) -> None:
        self.available_bytes = size_bytes  # can be reserved without evicting a request
        self._tenant_available_bytes = tenant_bytes or size_bytes
        self._holders: dict[BudgetHolder, None] = {}  # oldest first
        self._tenant_holders: dict[BudgetHolder, None] = {}
        self._admission = RequestAdmission(size_bytes // ADMISSION_DIVISOR)
        self._tenant_admission = RequestAdmission(self._tenant_available_bytes // ADMISSION_DIVISOR)

    def request_admission(self, client: ClientState, size_bytes: int, on_admitted: Callable[[], None]) -> Ticket:
        """Ask to receive a large request of ``client``; see ``RequestAdmission.request``."""
        return self._admission_of(client).request(client, size_bytes, on_admitted)

    def hold(self, client: ClientState, size_bytes: int) -> Callable[[], None]:
        """Count a complete request of ``client`` that has to wait; see ``RequestAdmission.hold``."""
        return self._admission_of(client).hold(client, size_bytes)

    def _admission_of(self, client: ClientState) -> RequestAdmission:
        return self._admission if client.tenant is None else self._tenant_admission

    def reserve(self, size_bytes: int, holder: BudgetHolder) -> bool:
        """Reserve ``size_bytes`` of the memory budget for the incomplete request ``holder``.

        If the budget is used up, older requests are failed to make space. A negative size releases
        bytes. Returns False if ``holder`` itself would be the next request to fail. Nothing is
        reserved then, and the caller must still release what ``holder`` reserved earlier.
        """
        is_new = size_bytes > 0 and holder not in self._holders
        if is_new:
            self._holders[holder] = None
            client = CURRENT_CLIENT.get()
            if isinstance(client, ClientState) and client.tenant is not None:
                self._tenant_holders[holder] = None
        is_tenant = holder in self._tenant_holders
        while size_bytes > self.available_bytes or (is_tenant and size_bytes > self._tenant_available_bytes):
            oldest = next(iter(self._tenant_holders or self._holders), holder)
            if oldest is holder:
                if is_new:
                    self.remove_holder(holder)
                return False
            oldest.evict()
            self.remove_holder(oldest)
        self.available_bytes -= size_bytes
        if is_tenant:
            self._tenant_available_bytes -= size_bytes
        return True

    def evict_last(self, holder: BudgetHolder) -> None:
        """Treat ``holder`` as the newest request, because the server itself has kept it waiting."""
        for holders in (self._holders, self._tenant_holders):
            if holder in holders:
                holders[holder] = holders.pop(holder)

    def remove_holder(self, holder: BudgetHolder) -> None:
        """Stop tracking ``holder``, which has released all of its bytes."""
        self._holders.pop(holder, None)
        self._tenant_holders.pop(holder, None)


class UnreadInputReservation:
    """Accounts for the memory of received bytes that no request handler has read yet.

    An example is a request body that waits for a password check. The bytes count against the
    server's memory budget for incomplete requests, unless the amount is small. ``abort`` is called
    when the budget needs the memory back. It must end the request or connection that holds the
    input.
    """

    __slots__ = ("_abort", "_budget", "_charged_bytes")

    def __init__(self, budget: RequestMemoryBudget | None, abort: Callable[[], None]) -> None:
        self._budget = budget
        self._abort: Callable[[], None] | None = abort
        self._charged_bytes = 0

    def set_reserved_bytes(self, size_bytes: int) -> None:
        """Reserve or release memory budget to match ``size_bytes`` of unread input."""
        if size_bytes <= UNCHARGED_UNREAD_BYTES:
            size_bytes = 0
        if self._budget is None or size_bytes == self._charged_bytes:
            return
        if not self._budget.reserve(size_bytes - self._charged_bytes, self):
            self.evict()
            return
        self._charged_bytes = size_bytes
        if not size_bytes:
            self._budget.remove_holder(self)

    def evict(self) -> None:
        """Release the reserved bytes and abort the request or connection that holds them."""
        abort = self._abort
        self.close()
        if abort is not None:
            abort()

    def close(self) -> None:
        """Return the reserved bytes to the memory budget, and reserve no more from now on."""
        self.set_reserved_bytes(0)
        self._budget = self._abort = None
