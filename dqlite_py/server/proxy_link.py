"""The member's side of ``system.handoff``: it takes over connections from the proxy for k3s."""

from __future__ import annotations

import asyncio
import logging
import socket
from collections.abc import Callable
from functools import partial
from typing import Final

from dqlite_py.lib.http.acceptor import ACCEPT_BATCH_SIZE, ACCEPT_RETRY_S
from dqlite_py.lib.system.handoff import (
    CONNECTIONS_MESSAGE,
    MAX_DESCRIPTORS,
    REPORT_INTERVAL_S,
    URGENT_REPORT_INTERVAL_S,
    handoff_address,
    handoff_socket,
    is_same_user,
    shut_down,
)
from dqlite_py.replica.replica import Replica
from dqlite_py.server.proxy_reports import report_of

log = logging.getLogger(__name__)

MIN_AGE_AT_TICK_S: Final = 0.15  # of the last report, for the next one to share the wake-up of a Raft tick


class ProxyLink:
    """Serves one proxy at a time, which must run as this process's user.

    ``adopt`` receives each connection before its TLS handshake, and then owns the socket. It must
    call its second argument when the connection has closed.
    """

    def __init__(self, replica: Replica, adopt: Callable[[socket.socket, Callable[[], None]], None]) -> None:
        self._replica = replica
        self._adopt = adopt
        self._loop = asyncio.get_running_loop()
        self._listener: socket.socket | None = None
        self._link: socket.socket | None = None
        self._report_timer: asyncio.TimerHandle | None = None
        self._reported_at_s = 0.0
        self._message = b""  # the last report, which is encoded again only when this state changes
        self._reported_state: object = None
        self._connections: set[socket.socket] = set()  # a second descriptor of each adopted connection

    def open(self, data_directory: str) -> None:
        """Listen for the proxy. A failure is only logged, because the proxy can also relay."""
        try:
            self._listener = handoff_socket()
            self._listener.bind(handoff_address(data_directory))
            self._listener.listen()
        except OSError as error:
            log.info("cannot take over connections from a proxy for k3s", extra={"reason": str(error)})
            self.close()
        self._resume_accepting()

    def close(self) -> None:
        """Stop listening, and disconnect the proxy. Adopted connections stay open."""
        self._discard(self._listener)
        self._listener = None
        self._drop_link()

    def _report(self, link: socket.socket) -> None:
        """Send a report. It comes from the event loop, so its absence tells the proxy that the loop hangs."""
        state = problem, _ = self._replica.why_cannot_serve(), self._replica.members()
        if state != self._reported_state:
            self._reported_state, self._message = state, report_of(self._replica)._replace(problem=problem).encode()
        interval_s = URGENT_REPORT_INTERVAL_S if problem else REPORT_INTERVAL_S
        if self._report_timer is not None:
            self._report_timer.cancel()
        self._reported_at_s = self._loop.time()
        self._report_timer = self._loop.call_later(interval_s, self._report, link)
        try:
            link.send(self._message, socket.MSG_NOSIGNAL)
        except OSError:  # the proxy has stopped or hangs, and will connect again
            self._drop_link()

    def _on_tick(self, link: socket.socket) -> None:
        if self._loop.time() - self._reported_at_s >= MIN_AGE_AT_TICK_S:
            self._report(link)

    def _greet(self, link: socket.socket) -> None:
        descriptors = [connection.fileno() for connection in self._connections]
        try:
            for start in range(0, len(descriptors), MAX_DESCRIPTORS):
                socket.send_fds(link, [CONNECTIONS_MESSAGE], descriptors[start : start + MAX_DESCRIPTORS])
        except OSError as error:
            log.warning("cannot share the open connections with the proxy for k3s", extra={"reason": str(error)})
        self._report(link)

    def _resume_accepting(self) -> None:
        if self._listener is not None:
            self._loop.add_reader(self._listener.fileno(), self._accept, self._listener)

    def _accept(self, listener: socket.socket) -> None:
        # Any local user can connect, so the pause limits the cost of refusals and errors.
        self._loop.remove_reader(listener.fileno())
        self._loop.call_later(ACCEPT_RETRY_S, self._resume_accepting)
        try:
            link, _ = listener.accept()
        except OSError:  # the proxy stays in the accept queue
            return
        if not is_same_user(link):
            link.close()
            return
        self._drop_link()
        self._link = link
        link.setblocking(False)
        self._loop.add_reader(link.fileno(), self._receive, link)
        self._replica.set_tick_listener(partial(self._on_tick, link))
        self._greet(link)

    def _receive(self, link: socket.socket) -> None:
        for _ in range(ACCEPT_BATCH_SIZE):
            try:
                _, descriptors, _, _ = socket.recv_fds(link, 1, 1)
                for descriptor in descriptors:
                    self._take_over(socket.socket(fileno=descriptor))
            except BlockingIOError:
                return
            except OSError:
                descriptors = []
            # Either the proxy has stopped, or this process has no descriptor left. Without the link, the proxy
            # closes its copy of the lost connection.
            if not descriptors:
                self._drop_link()
                return

    def _take_over(self, connection: socket.socket) -> None:
        try:
            connection.set_inheritable(False)
            served = connection.dup()
        except OSError:
            connection.close()
            raise
        self._connections.add(connection)
        self._adopt(served, partial(self._on_closed, connection))

    def _on_closed(self, connection: socket.socket) -> None:
        self._connections.discard(connection)
        shut_down(connection)
        connection.close()

    def _drop_link(self) -> None:
        self._replica.set_tick_listener(None)
        if self._report_timer is not None:
            self._report_timer.cancel()
        self._discard(self._link)
        self._link = None

    def _discard(self, unix_socket: socket.socket | None) -> None:
        if unix_socket is not None:
            self._loop.remove_reader(unix_socket.fileno())
            unix_socket.close()
