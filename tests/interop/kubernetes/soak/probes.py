"""Clients that check and time the datastore during a soak test."""

from __future__ import annotations

import http
import itertools
import random
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Any, Protocol

import dqlite_py
from harness.etcd_client import EtcdClient, RpcFailed
from harness.pki import Authority
from tests.interop.kubernetes.api_client import ApiClient, ApiError
from tests.interop.kubernetes.soak.checkers import ABSENT, Ledger, WatchOrder
from tests.interop.kubernetes.soak.records import Recorder
from tests.interop.kubernetes.workload import DEFAULT, config_map

REQUEST_ERRORS = (RpcFailed, ApiError, dqlite_py.OperationalError)


class Timings:
    """The latencies and failures of requests since the last sample. It is thread-safe."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._latencies_ms: defaultdict[str, list[float]] = defaultdict(list)
        self._failures: defaultdict[str, int] = defaultdict(int)

    @contextmanager
    def measure(self, name: str) -> Iterator[None]:
        """Time a request. A failed request is counted instead, and its error is raised."""
        began_s = time.monotonic()
        try:
            yield
        except REQUEST_ERRORS:
            with self._lock:
                self._failures[name] += 1
            raise
        with self._lock:
            self._latencies_ms[name].append(round(1000 * (time.monotonic() - began_s), 1))

    def drain(self) -> dict[str, Any]:
        with self._lock:
            fields = {"latencies_ms": dict(self._latencies_ms), "failures": dict(self._failures)}
            self._latencies_ms.clear()
            self._failures.clear()
        return fields


class Slots(Protocol):
    """A bounded set of numbers in some store. Its methods raise one of ``REQUEST_ERRORS``."""

    name: str
    count: int
    endpoints: int

    def write(self, endpoint: int, slot: int, value: int) -> None: ...

    def read(self, endpoint: int, slot: int) -> int: ...


class KeySlots:
    """Keys that are written and read directly on each member."""

    name, count = "key", 101

    def __init__(self, clients: Sequence[EtcdClient]) -> None:
        self._clients = clients
        self.endpoints = len(clients)

    def write(self, endpoint: int, slot: int, value: int) -> None:
        self._clients[endpoint].put(b"/soak/%d" % slot, b"%d" % value)

    def read(self, endpoint: int, slot: int) -> int:
        return int(self._clients[endpoint].get(b"/soak/%d" % slot) or ABSENT)


class ConfigMapSlots:
    """ConfigMaps that are written and read through the API server."""

    name, count, endpoints = "api", 53, 1

    def __init__(self, api: ApiClient) -> None:
        self._api = api

    def write(self, endpoint: int, slot: int, value: int) -> None:
        body = config_map(f"soak-{slot}", str(value))
        try:
            self._api.text("PUT", f"{DEFAULT}/configmaps/soak-{slot}", body)
        except ApiError as error:
            if error.status != http.HTTPStatus.NOT_FOUND:
                raise
            self._api.create(f"{DEFAULT}/configmaps", body)

    def read(self, endpoint: int, slot: int) -> int:
        try:
            return int(self._api.get(f"{DEFAULT}/configmaps/soak-{slot}")["data"]["k"])
        except ApiError as error:
            if error.status != http.HTTPStatus.NOT_FOUND:
                raise
            return ABSENT


class RowSlots:
    """The SQL tenant: indexed rows of 1 kB, written through the driver, which fails over."""

    name, count, endpoints = "sql", 1009, 1

    def __init__(self, addresses: Sequence[str], ca: Authority) -> None:
        pair = ca.issue("tenant")
        tls = {"cafile": str(ca.path), "certfile": str(pair.certificate), "keyfile": str(pair.key)}
        url = f"dqlite://{','.join(addresses)}/tenant"
        self._db = dqlite_py.connect(url, create=True, autocommit=True, check_same_thread=False, **tls)
        self._db.execute("CREATE TABLE item (slot INTEGER PRIMARY KEY, value INTEGER UNIQUE, payload BLOB)")

    def write(self, endpoint: int, slot: int, value: int) -> None:
        self._db.execute("REPLACE INTO item VALUES (?, ?, ?)", (slot, value, random.randbytes(1000)))

    def read(self, endpoint: int, slot: int) -> int:
        rows = self._db.execute("SELECT value FROM item WHERE slot = ?", (slot,)).fetchall()
        return rows[0][0] if rows else ABSENT


class SlotProbe:
    """Overwrites slots in turn, and checks every acknowledged write twice.

    It reads a slot on every endpoint right after the write, which finds stale reads. It reads the
    slot again before the next write to it or at the end of the run, which finds lost writes.
    """

    def __init__(self, slots: Slots, timings: Timings, violation: Callable[[str, str], None]) -> None:
        self.slots = slots
        self._timings = timings
        self._violation = violation
        self._ledger = Ledger()
        self._values = itertools.count(1)

    def step(self) -> None:
        """Write one slot. Raises one of ``REQUEST_ERRORS`` if the slot could not be written."""
        value = next(self._values)
        slot, endpoint = value % self.slots.count, value % self.slots.endpoints
        self._verify("lost write", endpoint, slot)
        self._ledger.attempt(slot, value)
        with self._timings.measure(f"{self.slots.name} write"):
            self.slots.write(endpoint, slot, value)
        self._ledger.acknowledge(slot, value)
        # The endpoint that acknowledged the write is the least likely to be stale, so it comes last.
        for offset in range(1, self.slots.endpoints + 1):
            try:
                self._verify("stale read", (endpoint + offset) % self.slots.endpoints, slot)
            except REQUEST_ERRORS:
                continue  # the failure has been counted, and the other members must still be read

    def verify_all(self) -> None:
        """Read every slot on every endpoint. Raises one of ``REQUEST_ERRORS``."""
        for slot, endpoint in itertools.product(self._ledger.acknowledged, range(self.slots.endpoints)):
            self._verify("lost write", endpoint, slot)

    def _verify(self, check: str, endpoint: int, slot: int) -> None:
        with self._timings.measure(f"{self.slots.name} read"):
            value = self.slots.read(endpoint, slot)
        self._ledger.observe(slot, value)
        if problem := self._ledger.mismatch(slot, value):
            self._violation(check, f"{self.slots.name}, endpoint {endpoint}: {problem}")


class WatchProbe:
    """A watch of all keys, which resumes on the next member whenever its stream breaks."""

    def __init__(self, clients: Sequence[EtcdClient], revision: int, recorder: Recorder) -> None:
        self._clients = itertools.cycle(clients)
        self._recorder = recorder
        self.order = WatchOrder(revision)
        self.streams = 0

    def follow(self) -> None:
        """Follow one stream until it breaks. Raises RpcFailed."""
        with next(self._clients).watch(timeout_s=None) as stream:
            created = stream.watch_key(b"\0", b"\0", start_revision=self.order.revision + 1)
            self.streams += 1
            for response in itertools.chain([created], stream):
                if response.canceled:
                    self._recorder.violation("watch", f"cancelled at revision {self.order.revision}: {response}")
                    self.order.revision = max(self.order.revision, response.compact_revision)
                    return
                for problem in self.order.mismatches([(e.kv.mod_revision, e.kv.key) for e in response.events]):
                    self._recorder.violation("watch", problem)
