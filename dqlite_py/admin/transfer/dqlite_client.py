"""A client for the few requests of Canonical's dqlite protocol that an import needs.

A message is an 8-byte header and a body of little-endian 8-byte words. A text ends with a zero
byte and is padded to a word. Responses are read as streams, because a dump is as large as the
database.

Source: dqlite's wire protocol, version 1.
"""

from __future__ import annotations

import socket
import ssl
import struct
from collections.abc import Iterator
from contextlib import contextmanager
from typing import IO, Final

CONNECT_TIMEOUT_S: Final = 10.0
READ_TIMEOUT_S: Final = 120.0  # a server copies the whole database before it sends a dump
_PROTOCOL_VERSION: Final = 1
_WORD: Final = struct.Struct("<Q")
_HEADER: Final = struct.Struct("<IBxxx")  # words in the body, message type
_LEADER, _OPEN, _QUERY_SQL, _DUMP = 0, 3, 9, 15  # requests
_FAILURE, _SERVER, _DATABASE, _ROWS, _FILES = 0, 1, 4, 7, 9  # responses
_MAX_TEXT_BYTES: Final = 4096
_CHUNK_BYTES: Final = 1 << 20


class DqliteFailure(Exception):
    """A request failed: the server is unreachable, refused it, or sent an invalid response."""


@contextmanager
def _network_errors() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        raise DqliteFailure(error.strerror or str(error)) from error


@contextmanager
def connect(address: str, tls: ssl.SSLContext | None) -> Iterator[DqliteClient]:
    """Yield a client of the server at HOST:PORT. Raises DqliteFailure."""
    host, _, port = address.rpartition(":")
    if not host or not port.isdecimal() or int(port) > 0xFFFF:
        raise DqliteFailure("the address is not HOST:PORT")
    with _network_errors():
        connection = socket.create_connection((host.strip("[]"), int(port)), CONNECT_TIMEOUT_S)
        if tls is not None:
            connection = tls.wrap_socket(connection)
    with connection, connection.makefile("rb") as stream:
        yield DqliteClient(connection, stream)


def _text(text: str) -> bytes:
    encoded = text.encode()
    return encoded + bytes(_WORD.size - len(encoded) % _WORD.size)


class DqliteClient:
    """A connection to a server of Canonical's dqlite.

    Every method raises DqliteFailure if it fails. The client is unusable after that.
    """

    def __init__(self, connection: socket.socket, stream: IO[bytes]) -> None:
        """Start the dqlite protocol on a new ``connection`` by sending the protocol version.

        ``stream`` is a file object that reads from ``connection``.
        """
        self._connection = connection
        self._stream = stream
        self._unread_bytes = 0  # of the current response
        with _network_errors():
            connection.sendall(_WORD.pack(_PROTOCOL_VERSION))

    def leader(self) -> str:
        """Return the leader's address, or "" if the server knows no leader."""
        self._request(_LEADER, _WORD.pack(0), _SERVER)
        self._read_word()  # the leader's id
        return self._read_text()

    def dump(self, database: str) -> Iterator[Iterator[bytes]]:
        """Download a database. Yield two iterators of chunks: for the SQLite file, and for its WAL.

        The caller must exhaust the first iterator before it takes the second.
        """
        self._connection.settimeout(READ_TIMEOUT_S)
        self._request(_DUMP, _text(database), _FILES)
        if (files := self._read_word()) != 2:
            raise DqliteFailure(f"the dump has {files} files instead of a database and its WAL")
        for _ in range(files):
            self._read_text()  # the file's name
            yield self._read_chunks(self._read_word())

    def query_integer(self, database: str, query: str) -> int:
        """Run an SQL query whose result is a single integer, and return that integer.

        The server must be dqlite's leader, because only the leader runs queries.
        """
        self._request(_OPEN, _text(database) + _WORD.pack(0) + _text("volatile"), _DATABASE)
        database_id = self._read_word() & 0xFFFFFFFF
        self._request(_QUERY_SQL, _WORD.pack(database_id) + _text(query), _ROWS)
        self._read_word()  # the number of columns
        self._read_text()  # the column's name
        self._read_word()  # the value's type
        return self._read_word()

    def _request(self, kind: int, body: bytes, expected: int) -> None:
        for _ in self._read_chunks(self._unread_bytes):  # the rest of the previous response
            pass
        with _network_errors():
            self._connection.sendall(_HEADER.pack(len(body) // _WORD.size, kind) + body)
        self._unread_bytes = _HEADER.size
        words, received = _HEADER.unpack(self._read(_HEADER.size))
        self._unread_bytes = words * _WORD.size
        if received == _FAILURE:
            self._read_word()  # SQLite's result code
            raise DqliteFailure(self._read_text())
        if received != expected:
            raise DqliteFailure("the response is not in dqlite's protocol")

    def _read(self, size_bytes: int) -> bytes:
        if size_bytes > self._unread_bytes:
            raise DqliteFailure("the response is shorter than its contents")
        with _network_errors():
            data = self._stream.read(size_bytes)
        if len(data) < size_bytes:
            raise DqliteFailure("the server closed the connection before its response was complete")
        self._unread_bytes -= size_bytes
        return data

    def _read_chunks(self, size_bytes: int) -> Iterator[bytes]:
        for offset in range(0, size_bytes, _CHUNK_BYTES):
            yield self._read(min(_CHUNK_BYTES, size_bytes - offset))

    def _read_word(self) -> int:
        return int.from_bytes(self._read(_WORD.size), "little")

    def _read_text(self) -> str:
        data = b""
        while b"\0" not in data:
            if len(data) > _MAX_TEXT_BYTES:
                raise DqliteFailure("the response contains an unterminated string")
            data += self._read(_WORD.size)
        return " ".join(data.partition(b"\0")[0].decode(errors="replace").split())
