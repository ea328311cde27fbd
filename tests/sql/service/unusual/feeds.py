"""Readers of a database's change feed."""

from __future__ import annotations

import socket
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress

from dqlite_py.pb import sql_pb2
from harness.etcd_client import RpcFailed


class FeedReader:
    """Reads a feed over HTTP and over gRPC until ``close``. A feed may end earlier, as when the log is off."""

    def __init__(self, servers, database, member):
        server = servers.cluster.members[member]
        self._socket = socket.create_connection((server.address.host, server.address.client_port))
        self._socket.sendall(f"GET /db/changes?database={database} HTTP/1.1\r\nHost: 127.0.0.1\r\n\r\n".encode())
        self._stream = server.client.changes(sql_pb2.ChangesRequest(database=database), None)
        self.transactions = 0
        self._threads = ThreadPoolExecutor(2)
        self._readers = [self._threads.submit(self._read_http), self._threads.submit(self._read_grpc)]

    def _read_http(self):
        with suppress(ConnectionError):
            while self._socket.recv(1 << 20):
                pass

    def _read_grpc(self):
        with suppress(RpcFailed):
            for response in self._stream:
                self.transactions += bool(response.packed_changes)

    def close(self):
        with self._socket, self._threads:
            self._stream.cancel()
            with suppress(OSError):  # the server has closed the connection
                self._socket.shutdown(socket.SHUT_RDWR)
        for reader in self._readers:
            reader.result()
