"""The member's side of ``system.handoff``: it takes over connections from the proxy for k3s."""

from __future__ import annotations

import asyncio
import json
import logging
import socket
from collections.abc import Callable

from dqlite_py.http.acceptor import ACCEPT_BATCH_SIZE, ACCEPT_RETRY_S
from dqlite_py.replica.replica import Replica
from dqlite_py.system.handoff import handoff_address, handoff_socket, is_same_user

log = logging.getLogger(__name__)


class ProxyLink:
    """Serves one proxy at a time, which must run as this process's user.

    ``adopt`` receives each connection before its TLS handshake, and then owns the socket.
    """

    def __init__(self, replica: Replica, adopt: Callable[[socket.socket], None]) -> None:
        self._replica = replica
        self._adopt = adopt
        self._loop = asyncio.get_running_loop()
        self._listener: socket.socket | None = None
        self._link: socket.socket | None = None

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

    def report_members(self) -> None:
        """Send the other voters' client URLs to the proxy, if it is connected."""
        if self._link is None or not (members := self._replica.members()):
            return
        # A learner, such as a read replica, accepts connections but refuses k3s's calls.
        others = [one for one in members if one.id != self._replica.member_id and not one.is_learner]
        urls = [url for one in others for url in one.client_urls if url.startswith("https://")]
        try:
            self._link.send(json.dumps(urls).encode(), socket.MSG_NOSIGNAL)
        except OSError:  # the proxy gets the list when it connects again
            self._drop_link()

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
        self.report_members()

    def _receive(self, link: socket.socket) -> None:
        for _ in range(ACCEPT_BATCH_SIZE):
            try:
                message, descriptors, _, _ = socket.recv_fds(link, 1, 1)
                for descriptor in descriptors:  # there is none if this process is at its limit
                    connection = socket.socket(fileno=descriptor)
                    connection.set_inheritable(False)
                    self._adopt(connection)
            except BlockingIOError:
                return
            except OSError:
                message = b""
            if not message:
                self._drop_link()
                return

    def _drop_link(self) -> None:
        self._discard(self._link)
        self._link = None

    def _discard(self, unix_socket: socket.socket | None) -> None:
        if unix_socket is not None:
            self._loop.remove_reader(unix_socket.fileno())
            unix_socket.close()
