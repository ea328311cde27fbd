"""The proxy's side of ``system.handoff``: it passes connections to the local member, and can still end them."""

from __future__ import annotations

import select
import socket
from contextlib import suppress

from dqlite_py.lib.system.handoff import (
    CONNECTIONS_MESSAGE,
    MAX_DESCRIPTORS,
    MAX_MESSAGE_BYTES,
    Report,
    handoff_socket,
    is_same_user,
    peer_process_and_user,
    shut_down,
)


class MemberLink:
    """The link to the local member, and a descriptor of each connection that it has taken over. Nothing blocks."""

    def __init__(self, events: select.epoll) -> None:
        self._events = events
        self._link: socket.socket | None = None
        self._connections: dict[int, socket.socket] = {}  # by descriptor

    @property
    def is_open(self) -> bool:
        """Whether the member's process exists, even if it is frozen."""
        return self._link is not None

    def loop_cpu_s(self) -> float:
        """Return the CPU time of the member's main thread, which runs its event loop, or 0 if it is unknown."""
        if self._link is None:
            return 0.0
        pid, _ = peer_process_and_user(self._link)
        try:
            with open(f"/proc/{pid}/task/{pid}/schedstat", "rb") as file:
                return int(file.read().split()[0]) / 1e9
        except (OSError, LookupError):  # the process has ended or is hidden, or the kernel keeps no statistics
            return 0.0

    def try_open(self, address: str) -> bool:
        """Connect to the member, and return whether that succeeded."""
        with suppress(OSError), handoff_socket() as link:  # the member is down, or its release has no such socket
            link.connect(address)
            if is_same_user(link):
                self._link = link.dup()
                self._events.register(self._link, select.EPOLLIN)
        return self.is_open

    def try_hand_over(self, client: socket.socket) -> bool:
        """Pass a connection to the member. If the result is true, this object owns ``client``."""
        if self._link is None:
            return False
        try:
            socket.send_fds(self._link, [CONNECTIONS_MESSAGE], [client.fileno()])
        except OSError:  # the member has just stopped, or its queue is full
            return False
        self._keep(client)
        return True

    def handle_events(self, descriptors: set[int]) -> Report | None:
        """Return the member's next report, if there is one. Raises ConnectionError if the link has closed."""
        for descriptor in descriptors & self._connections.keys():
            self._release(self._connections.pop(descriptor))
        if self._link is None or self._link.fileno() not in descriptors:
            return None
        try:
            message, received, _, _ = socket.recv_fds(self._link, MAX_MESSAGE_BYTES, MAX_DESCRIPTORS)
            for descriptor in received:
                self._keep(socket.socket(fileno=descriptor))
            return None if message == CONNECTIONS_MESSAGE else Report.decode(message)
        except (OSError, ValueError) as error:  # the message is empty when the member has closed the link
            self._release(self._link)
            self._link = None
            # This ends the connections of a dead member, and lets a stopping one finish its requests.
            self._release_connections()
            raise ConnectionError("it has stopped") from error

    def disconnect_clients(self) -> None:
        """End the connections that the member has taken over, without its help."""
        for connection in self._connections.values():
            shut_down(connection)
        self._release_connections()

    def _keep(self, connection: socket.socket) -> None:
        self._connections[connection.fileno()] = connection
        self._events.register(connection, select.EPOLLRDHUP)  # data does not wake the proxy

    def _release_connections(self) -> None:
        while self._connections:
            self._release(self._connections.popitem()[1])

    def _release(self, connection: socket.socket) -> None:
        self._events.unregister(connection)  # closing does not, while the member has a descriptor too
        connection.close()
