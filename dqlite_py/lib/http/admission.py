"""Decides which large requests the server receives now, and which wait under flow control."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from typing import Final

from dqlite_py.lib.loop.client_context import ClientState

MODEST_CLIENT_BYTES: Final = 256 << 10  # a client that stays below this never waits for others
CLIENT_SHARE_DIVISOR: Final = 8  # one client may send this fraction of the limit at a time
ADMISSION_PERIOD_S: Final = 2.0  # a request that takes longer to arrive stops delaying others


class _ClientRequests:
    """The requests of one client connection that count against the limit or wait for it."""

    __slots__ = ("admitted_bytes", "client", "held_bytes", "waiting")

    def __init__(self, client: ClientState) -> None:
        self.client = client
        self.admitted_bytes = 0  # of requests that are arriving
        self.held_bytes = 0  # of complete requests that wait in the application
        self.waiting: OrderedDict[Ticket, None] = OrderedDict()


class Ticket:
    """A large request's place in the queue of a ``RequestAdmission``. Its owner must release it."""

    __slots__ = ("admission", "is_admitted", "on_admitted", "requests", "size_bytes", "timer")

    def __init__(
        self, admission: RequestAdmission, requests: _ClientRequests, size_bytes: int, on_admitted: Callable[[], None]
    ) -> None:
        self.admission = admission
        self.requests = requests
        self.size_bytes = size_bytes
        self.on_admitted: Callable[[], None] | None = on_admitted  # None once it no longer waits
        self.is_admitted = False
        self.timer: asyncio.TimerHandle | None = None  # set while it counts against the limit

    def release(self) -> None:
        """Give up the ticket, because its request has arrived or was abandoned. Idempotent."""
        self.admission.release(self)


class RequestAdmission:
    """Limits the total size of the large requests that are arriving or wait to be executed.

    A request is admitted with its whole size, so admitted requests can always finish. Each client's
    requests are admitted in order of arrival, and the clients take turns. The last one admitted
    may exceed the limit, so that a request of any size gets its turn.

    The limits on streams and connections bound the number of waiting requests.
    ``ClientState.is_congested`` is set while a client should send as little as possible.
    """

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self.used_bytes = 0
        self._by_client: dict[ClientState, _ClientRequests] = {}
        # The clients whose first waiting request may fit into their own share, in round-robin order.
        self._next_clients: OrderedDict[_ClientRequests, None] = OrderedDict()

    def request(self, client: ClientState, size_bytes: int, on_admitted: Callable[[], None]) -> Ticket:
        """Ask to receive a request of ``size_bytes``.

        ``on_admitted`` is called when the request may be received, which can be before this method
        returns. It must not raise or release a ticket.
        """
        requests = self._requests_of(client)
        ticket = Ticket(self, requests, size_bytes, on_admitted)
        if not requests.waiting and requests.admitted_bytes + requests.held_bytes + size_bytes <= MODEST_CLIENT_BYTES:
            self._admit(ticket)
            return ticket
        requests.waiting[ticket] = None
        self._update(requests)
        client.is_congested |= not ticket.is_admitted
        return ticket

    def release(self, ticket: Ticket) -> None:
        """Stop counting a ticket against the limit, or remove it from the queue. Idempotent."""
        requests = ticket.requests
        if ticket.timer is not None:
            ticket.timer.cancel()
            ticket.timer = None
            requests.admitted_bytes -= ticket.size_bytes
            self.used_bytes -= ticket.size_bytes
        elif ticket.on_admitted is not None:
            ticket.on_admitted = None
            del requests.waiting[ticket]
        else:
            return
        self._update(requests)

    def hold(self, client: ClientState, size_bytes: int) -> Callable[[], None]:
        """Count a complete request that waits in the application; return the function that ends this."""
        if not size_bytes:
            return lambda: None
        requests = self._requests_of(client)
        requests.held_bytes += size_bytes
        self.used_bytes += size_bytes
        client.is_congested |= self.used_bytes > self._max_bytes and requests.held_bytes > MODEST_CLIENT_BYTES
        return partial(self._end_hold, requests, size_bytes)

    def _end_hold(self, requests: _ClientRequests, size_bytes: int) -> None:
        requests.held_bytes -= size_bytes
        self.used_bytes -= size_bytes
        self._update(requests)

    def _requests_of(self, client: ClientState) -> _ClientRequests:
        requests = self._by_client.get(client)
        if requests is None:
            requests = self._by_client[client] = _ClientRequests(client)
        return requests

    def _update(self, requests: _ClientRequests) -> None:
        """Account for a change in one client's requests, and admit the requests that now fit."""
        if requests.waiting:
            self._next_clients.setdefault(requests)
        else:
            self._next_clients.pop(requests, None)
            requests.client.is_congested &= requests.held_bytes > MODEST_CLIENT_BYTES
            if not (requests.admitted_bytes or requests.held_bytes):
                del self._by_client[requests.client]
        self._admit_waiting()

    def _admit_waiting(self) -> None:
        clients = self._next_clients
        while clients:
            requests = next(iter(clients))
            if requests.admitted_bytes > self._max_bytes // CLIENT_SHARE_DIVISOR:
                del clients[requests]  # until one of its admitted requests is released
                continue
            if self.used_bytes > self._max_bytes:
                return
            ticket, _ = requests.waiting.popitem(last=False)
            del clients[requests]
            if requests.waiting:
                clients[requests] = None
            self._admit(ticket)

    def _admit(self, ticket: Ticket) -> None:
        ticket.requests.admitted_bytes += ticket.size_bytes
        self.used_bytes += ticket.size_bytes
        ticket.is_admitted = True
        ticket.timer = asyncio.get_running_loop().call_later(ADMISSION_PERIOD_S, self.release, ticket)
        on_admitted, ticket.on_admitted = ticket.on_admitted, None
        assert on_admitted is not None
        on_admitted()
