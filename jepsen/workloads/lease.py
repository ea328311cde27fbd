"""The ``lease`` workload: keys must live exactly as long as their lease."""

from __future__ import annotations

import itertools
import threading
from collections.abc import Sequence
from random import Random
from typing import Any

from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import EtcdClient
from jepsen.checkers.leases import check_leases
from jepsen.checkers.result import Result
from jepsen.history import Event, Operation
from jepsen.workloads.session import TIMEOUT_S, Reply, Session, kv_json
from jepsen.workloads.workload import RunSize, Workload

TTLS_S = (2, 3, 5)
KNOWN_LEASES = 12
RECENT_KEYS = 30
OLD_SHARE = 0.3
CLOSING_S = 18.0
CLOSING_KEYS = 100
CLOSING_PAUSE_S = 0.5


class Leases(Workload):
    """Grants, renews and revokes leases, attaches keys to them, and reads the keys."""

    name = "lease"

    def __init__(self, random: Random, scale: RunSize) -> None:
        super().__init__(random, scale)
        self._ids = itertools.count(random.randrange(1 << 40) + 1)
        self._names = itertools.count()
        self._lock = threading.Lock()
        self._leases: list[int] = []
        self._keys: list[str] = []

    def step(self, session: Session) -> None:
        random = session.random
        with self._lock:
            lease = random.choice(self._leases) if self._leases else None
            old = random.random() < OLD_SHARE
            recent = self._keys if old else self._keys[-RECENT_KEYS:]
            key = random.choice(recent) if recent else None
        kind = random.random()
        if lease is None or kind < 0.12:
            self._grant(session)
        elif kind < 0.35:
            self._put(session, lease)
        elif kind < 0.5:
            keep_alive(session, lease)
        elif kind < 0.54:
            revoke(session, lease)
        elif key is not None:
            _observe(session, key)

    def _grant(self, session: Session) -> None:
        lease = next(self._ids)
        if grant(session, lease, session.random.choice(TTLS_S)) is not None:
            with self._lock:
                self._leases = [*self._leases[-KNOWN_LEASES + 1 :], lease]

    def _put(self, session: Session, lease: int) -> None:
        key = f"l{next(self._names)}"

        def call(client: EtcdClient) -> Reply:
            response = client.put(key.encode(), b"x", lease=lease, timeout_s=TIMEOUT_S)
            return Reply({"id": lease, "value": "x"}, {"revision": response.header.revision})

        session.perform("put", call, key=key, value={"id": lease, "value": "x"})
        with self._lock:
            self._keys.append(key)

    def close(self, session: Session) -> None:
        """Poll the newest keys until they are gone, or well past their expiry."""
        left = self._keys[-CLOSING_KEYS:]

        def look() -> bool:
            for key in list(left):
                response = _observe(session, key)
                if response is not None and response.value is None:
                    left.remove(key)
            session.stopping.wait(CLOSING_PAUSE_S)
            return not left

        session.retry_until(look, within_s=CLOSING_S)

    def check(self, operations: Sequence[Operation], events: Sequence[Event]) -> list[Result]:
        return [check_leases(operations, events)]


def grant(session: Session, lease: int, ttl_s: int) -> Reply | None:
    """Grant a lease. Returns None unless the grant was acknowledged."""

    def call(client: EtcdClient) -> Reply:
        response = client.call(rpc.LeaseGrantRequest(TTL=ttl_s, ID=lease), TIMEOUT_S)
        return Reply({"id": response.ID, "ttl_s": response.TTL}, {"revision": response.header.revision})

    return session.perform("grant", call, value={"id": lease, "ttl_s": ttl_s})


def revoke(session: Session, lease: int) -> None:
    """Revoke a lease, which deletes its keys."""

    def call(client: EtcdClient) -> Reply:
        response = client.call(rpc.LeaseRevokeRequest(ID=lease), TIMEOUT_S)
        return Reply({"id": lease}, {"revision": response.header.revision})

    session.perform("revoke", call, value={"id": lease})


def keep_alive(session: Session, lease: int) -> Reply | None:
    """Renew a lease. The TTL in the response is 0 if the lease does not exist."""

    def call(client: EtcdClient) -> Reply:
        response = client.keep_alive(lease, TIMEOUT_S)
        return Reply({"id": response.ID, "ttl_s": response.TTL}, {"revision": response.header.revision})

    return session.perform("keepalive", call, value={"id": lease})


def _observe(session: Session, key: str) -> Reply | None:
    def call(client: EtcdClient) -> Reply:
        response = client.range(key.encode(), timeout_s=TIMEOUT_S)
        pair: Any = kv_json(response.kvs[0]) if response.kvs else None
        return Reply(pair, {"revision": response.header.revision})

    return session.perform("observe", call, key=key, reads_only=True)
