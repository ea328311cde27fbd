"""The ``register`` workload: reads, writes and compare-and-swap on single keys."""

from __future__ import annotations

import threading
from collections.abc import Sequence
from random import Random
from typing import Any

from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import EtcdClient
from jepsen.checkers.linearizable import check_registers
from jepsen.checkers.result import Result
from jepsen.history import Event, Operation
from jepsen.workloads.session import TIMEOUT_S, Reply, Session, get, kv_json, put
from jepsen.workloads.workload import RunSize, Workload

LIVE_KEYS = 3
OPERATIONS_PER_KEY = 200
VALUES = 5


class RotatingKeys:
    """A small set of active keys. Each is replaced after some operations, to keep checks cheap."""

    def __init__(self, prefix: str, live: int, operations_each: int) -> None:
        self._prefix = prefix
        self._each = operations_each
        self._lock = threading.Lock()
        self._next_number = live
        self._remaining_uses = {f"{prefix}{number}": operations_each for number in range(live)}

    def pick(self, random: Random) -> str:
        """Return a random active key and count one operation on it."""
        with self._lock:
            key = random.choice(list(self._remaining_uses))
            self._remaining_uses[key] -= 1
            if self._remaining_uses[key] <= 0:
                del self._remaining_uses[key]
                self._remaining_uses[f"{self._prefix}{self._next_number}"] = self._each
                self._next_number += 1
            return key

    def sample(self, random: Random, max_count: int) -> list[str]:
        """Return between one and ``max_count`` active keys, possibly with repetitions."""
        return [self.pick(random) for _ in range(random.randint(1, max_count))]


class Registers(Workload):
    """Reads, writes and swaps single keys, each of which must be linearizable."""

    name = "register"

    def __init__(self, random: Random, scale: RunSize) -> None:
        super().__init__(random, scale)
        self._keys = RotatingKeys("r", LIVE_KEYS, OPERATIONS_PER_KEY)

    def step(self, session: Session) -> None:
        random = session.random
        key = self._keys.pick(random)
        kind = random.random()
        if kind < 0.45:
            _read(session, key, serializable=random.random() < 0.25)
        elif kind < 0.75:
            _write(session, key, random.randrange(VALUES))
        else:
            _swap(session, key, random.randrange(VALUES), random.randrange(VALUES))

    def check(self, operations: Sequence[Operation], events: Sequence[Event]) -> list[Result]:
        return [check_registers(operations, time_limit_s=self.scale.check_limit_s)]


def _read(session: Session, key: str, *, serializable: bool) -> None:
    def call(client: EtcdClient) -> Reply:
        response = client.range(key.encode(), serializable=serializable, timeout_s=TIMEOUT_S)
        kv = response.kvs[0] if response.kvs else None
        extra = {
            "revision": response.header.revision,
            "mod_revision": kv.mod_revision if kv else 0,
            "version": kv.version if kv else 0,
        }
        return Reply(int(kv.value) if kv else None, extra)

    extra = {"serializable": True} if serializable else None
    session.perform("read", call, key=key, extra=extra, reads_only=True)


def _write(session: Session, key: str, value: int) -> None:
    def call(client: EtcdClient) -> Reply:
        response = client.put(key.encode(), b"%d" % value, prev_kv=True, timeout_s=TIMEOUT_S)
        prev = kv_json(response.prev_kv) if response.HasField("prev_kv") else None
        if prev is not None:
            prev["value"] = int(prev["value"])
        return Reply(value, {"revision": response.header.revision, "prev": prev})

    session.perform("write", call, key=key, value=value)


def _swap(session: Session, key: str, old: int, new: int) -> None:
    compare = rpc.Compare(key=key.encode(), target=rpc.Compare.VALUE, result=rpc.Compare.EQUAL, value=b"%d" % old)
    request = rpc.TxnRequest(compare=[compare], success=[put(key, str(new))], failure=[get(key)])

    def call(client: EtcdClient) -> Reply:
        response = client.call(request, TIMEOUT_S)
        extra: dict[str, Any] = {"revision": response.header.revision, "succeeded": response.succeeded}
        return Reply([old, new], extra)

    session.perform("cas", call, key=key, value=[old, new])
