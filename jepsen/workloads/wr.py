"""The ``wr`` workload: etcd transactions that read and write unique values."""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import Any

from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import EtcdClient
from jepsen.checkers.read_write import check_read_write
from jepsen.checkers.result import Result
from jepsen.history import Event, Operation
from jepsen.workloads.register import RotatingKeys
from jepsen.workloads.session import TIMEOUT_S, Reply, Session, get, put
from jepsen.workloads.workload import RunSize, Workload

LIVE_KEYS = 4
OPERATIONS_PER_KEY = 150
MAX_MICRO_OPERATIONS = 4


class ReadsAndWrites(Workload):
    """Runs transactions that write each key at most once, as etcd requires."""

    name = "wr"

    def __init__(self, random: Random, scale: RunSize) -> None:
        super().__init__(random, scale)
        self._keys = RotatingKeys("w", LIVE_KEYS, OPERATIONS_PER_KEY)
        self._values = iter(range(1, 1 << 40))

    def step(self, session: Session) -> None:
        random = session.random
        micro: list[list[Any]] = []
        written: set[str] = set()
        for key in self._keys.sample(random, MAX_MICRO_OPERATIONS):
            if key in written or random.random() < 0.5:
                micro.append(["r", key, None])
            else:
                written.add(key)
                micro.append(["w", key, next(self._values)])
        session.perform("txn", lambda client: transact(client, micro), value=micro, reads_only=not written)

    def check(self, operations: Sequence[Operation], events: Sequence[Event]) -> list[Result]:
        return [check_read_write(operations)]


def transact(client: EtcdClient, micro: Sequence[Sequence[Any]]) -> Reply:
    """Send one transaction."""
    ops = [put(key, str(value)) if name == "w" else get(key) for name, key, value in micro]
    txn_response = client.call(rpc.TxnRequest(success=ops), TIMEOUT_S)
    values: list[list[Any]] = []
    revisions: list[int | None] = []
    for (name, key, value), response in zip(micro, txn_response.responses, strict=True):
        if name == "w":
            values.append([name, key, value])
            revisions.append(None)
        else:
            kvs = response.response_range.kvs
            values.append([name, key, int(kvs[0].value) if kvs else None])
            revisions.append(kvs[0].mod_revision if kvs else 0)
    return Reply(values, {"revision": txn_response.header.revision, "mod_revisions": revisions})
