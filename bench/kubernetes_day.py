"""Writes that resemble a Kubernetes cluster's, and a model of the keys that they leave."""

from __future__ import annotations

import sqlite3
import zlib
from collections import deque
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path
from random import Random
from typing import Final

from dqlite_py.pb import rpc_pb2 as rpc

OBJECT_BYTES: Final = 1900  # two fit into a page
DISK_BYTES_PER_OBJECT: Final = 2100  # with the key and its index entry
LEASE_BYTES, EVENT_BYTES = 500, 700
LEASES: Final = 40  # nodes and elected controllers
LEASE_SHARE, EVENT_SHARE = 0.8, 0.1
LIVE_EVENTS: Final = 1000
OBJECTS_PER_TXN: Final = 128


class KubernetesKeyspace:
    """Generates requests, and keeps the CRC-32 of each value that they leave in ``checksums``."""

    def __init__(self, size_bytes: int) -> None:
        self.checksums: dict[bytes, int] = {}
        self._objects = max(1, size_bytes // DISK_BYTES_PER_OBJECT)
        self._random = Random(1)
        self._events: deque[bytes] = deque()

    def initial_load(self) -> Iterator[rpc.TxnRequest]:
        """Yield transactions that create all objects."""
        for first in range(0, self._objects, OBJECTS_PER_TXN):
            numbers = range(first, min(self._objects, first + OBJECTS_PER_TXN))
            puts = [self._put(_object_key(number), OBJECT_BYTES) for number in numbers]
            yield rpc.TxnRequest(success=[rpc.RequestOp(request_put=put) for put in puts])

    def next_change(self) -> rpc.PutRequest | rpc.DeleteRangeRequest:
        """Return a lease renewal, a new or expired event, or an update of a random object."""
        draw = self._random.random()
        if draw < LEASE_SHARE:
            key = b"/registry/leases/kube-node-lease/node-%d" % self._random.randrange(LEASES)
            return self._put(key, LEASE_BYTES)
        if draw >= LEASE_SHARE + EVENT_SHARE:
            return self._put(_object_key(self._random.randrange(self._objects)), OBJECT_BYTES)
        if len(self._events) >= LIVE_EVENTS:
            del self.checksums[self._events[0]]
            return rpc.DeleteRangeRequest(key=self._events.popleft())
        self._events.append(b"/registry/events/default/%016x" % self._random.getrandbits(64))
        return self._put(self._events[-1], EVENT_BYTES)

    def _put(self, key: bytes, size_bytes: int) -> rpc.PutRequest:
        value = self._random.randbytes(size_bytes // 2).hex().encode()  # compresses to about half
        self.checksums[key] = zlib.crc32(value)
        return rpc.PutRequest(key=key, value=value)


def _object_key(number: int) -> bytes:
    return b"/registry/pods/default/pod-%07d" % number


def checksums_in(database: Path) -> dict[bytes, int]:
    """Return the CRC-32 of each live key's value in the ``etcd.sqlite`` of a snapshot."""
    checksums: dict[bytes, int] = {}
    with closing(sqlite3.connect(database)) as connection:
        changes = connection.execute("SELECT id & 1, key, value FROM revisions ORDER BY id")
        for is_deletion, key, value in changes:
            if is_deletion:
                checksums.pop(key, None)
            else:
                checksums[key] = zlib.crc32(value)
    return checksums
