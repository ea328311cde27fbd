"""Floods of connections and of logins."""

from __future__ import annotations

import resource
import socket
import struct
from collections import deque
from collections.abc import Iterator
from contextlib import suppress

from harness.etcd_client import Login, RpcFailed
from jepsen.noisy.accounts import ARCHIVE, GUEST, PASSWORD, TIMEOUT_S, WRITERS, etcd_client
from jepsen.noisy.senders import OK, Send, basic_authorization, http_call

MAX_CONNECTIONS = 5500
"""For each member: more than it accepts from one address."""
MAX_UPLOADS = 500
UPLOAD_BYTES = 1_400_000
CONNECTIONS_PER_BATCH = 100
SEND_BUFFER_BYTES = 1 << 16
RESET_ON_CLOSE = struct.pack("ii", 1, 0)  # leaves no socket in TIME_WAIT
HTTP2_PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n" + bytes([0, 0, 0, 4, 0, 0, 0, 0, 0])
IDLE_OPENINGS = (b"", HTTP2_PREFACE, b"GET /version HTTP/1.1\r\nHost: localhost\r\n")
WRONG_LOGINS_PER_MEMBER = 40
RIGHT_LOGINS_PER_MEMBER = 8


class ConnectionFlood:
    """Holds up to ``limit`` connections to one member, and keeps replacing the oldest.

    Each connection sends one of ``openings`` and then stays silent. It comes from the same address
    as Kubernetes, as it does when both run on one machine.
    """

    def __init__(self, address: str, openings: tuple[bytes, ...], limit: int) -> None:
        host, _, port = address.partition(":")
        self._address = host, int(port)
        self._openings = openings
        self._limit = limit
        self._open: deque[socket.socket] = deque()
        self._unsent: dict[socket.socket, memoryview] = {}

    def __call__(self) -> str:
        """Open one batch of connections, and continue the sends that are incomplete."""
        try:
            for number in range(CONNECTIONS_PER_BATCH):
                self._connect(self._openings[number % len(self._openings)])
        except OSError as error:
            return f"{type(error).__name__}: {error}"
        finally:
            for connection in list(self._unsent):
                self._send(connection)
        return OK

    def _connect(self, opening: bytes) -> None:
        if len(self._open) >= self._limit:
            oldest = self._open.popleft()
            self._unsent.pop(oldest, None)
            oldest.close()
        connection = socket.create_connection(self._address, TIMEOUT_S)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, RESET_ON_CLOSE)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_SNDBUF, SEND_BUFFER_BYTES)
        connection.setblocking(False)
        self._open.append(connection)
        self._unsent[connection] = memoryview(opening)

    def _send(self, connection: socket.socket) -> None:
        rest = self._unsent.pop(connection)
        with suppress(ConnectionError):  # the server may close any of these connections
            with suppress(BlockingIOError):
                while rest:
                    rest = rest[connection.send(rest) :]
            if rest:
                self._unsent[connection] = rest


def connection_floods(address: str, members: int) -> Iterator[tuple[str, Send]]:
    """Yield the named floods for one member: idle connections, and uploads that never end."""
    _, files = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (files, files))
    limit = min(MAX_CONNECTIONS, files * 3 // 4 // members)
    yield "idle connections", ConnectionFlood(address, IDLE_OPENINGS, limit)
    uploads = tuple(_unfinished_upload(user) for user in (GUEST, *WRITERS))
    yield "unfinished uploads", ConnectionFlood(address, uploads, min(MAX_UPLOADS, limit // 8))


def _unfinished_upload(user: str) -> bytes:
    ((name, value),) = basic_authorization(user, PASSWORD).items()
    head = (
        f"POST /db/query?database={ARCHIVE} HTTP/1.1\r\nHost: localhost\r\n{name}: {value}\r\n"
        f"Content-Length: {UPLOAD_BYTES + 1}\r\n\r\n"
    )
    return head.encode() + b" " * UPLOAD_BYTES


def login_floods(address: str) -> Iterator[tuple[str, Send]]:
    """Yield the named senders of right and wrong passwords for one member."""
    for number in range(WRONG_LOGINS_PER_MEMBER // 2):
        login = Login(GUEST if number % 4 else f"unknown-{number}", f"wrong-{number}")
        yield "wrong logins over grpc", _grpc_login(address, login)
        yield "wrong logins over http", _http_login(address, login)
    for number in range(RIGHT_LOGINS_PER_MEMBER):
        login = Login((GUEST, *WRITERS)[number % 3], PASSWORD)
        yield "right logins over grpc", _grpc_login(address, login)


def _grpc_login(address: str, login: Login) -> Send:
    client = etcd_client(address)
    client.wait_connected(TIMEOUT_S)

    def send() -> str:
        try:
            client.log_in(login, TIMEOUT_S)
        except RpcFailed as error:
            return str(error)
        return OK

    return send


def _http_login(address: str, login: Login) -> Send:
    headers = basic_authorization(login.name, login.password)
    return lambda: http_call(address, f"/db/query?database={ARCHIVE}", b'["SELECT 1"]', headers)
