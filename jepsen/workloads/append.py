"""The ``append`` workload: transactions on lists, for the search for dependency cycles.

Each list is the value of one key. A transaction reads its lists, then writes them in one etcd
transaction that compares their mod revisions. If the comparison fails, nothing happened. The
history records the reads inside that etcd transaction.
"""

from __future__ import annotations

from collections.abc import Sequence
from random import Random
from typing import Any

from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import EtcdClient, RpcFailed
from jepsen.checkers.list_append import check_list_append
from jepsen.checkers.result import Result
from jepsen.history import Event, Operation
from jepsen.workloads.register import RotatingKeys
from jepsen.workloads.session import TIMEOUT_S, Aborted, Reply, Session, get, put
from jepsen.workloads.workload import RunSize, Workload

LIVE_KEYS = 4
OPERATIONS_PER_KEY = 60
MAX_MICRO_OPERATIONS = 4
READ_SHARE = 0.45


class Appends(Workload):
    """Runs transactions of up to four reads and appends on lists."""

    name = "append"

    def __init__(self, random: Random, scale: RunSize) -> None:
        super().__init__(random, scale)
        self._keys = RotatingKeys("a", LIVE_KEYS, OPERATIONS_PER_KEY)
        self._values = iter(range(1, 1 << 40))

    def step(self, session: Session) -> None:
        random = session.random
        micro: list[list[Any]] = []
        for key in self._keys.sample(random, MAX_MICRO_OPERATIONS):
            if random.random() < READ_SHARE:
                micro.append(["r", key, None])
            else:
                micro.append(["append", key, next(self._values)])
        session.perform(
            "txn",
            lambda client: transact(client, micro),
            value=micro,
            reads_only=all(name == "r" for name, _, _ in micro),
        )

    def check(self, operations: Sequence[Operation], events: Sequence[Event]) -> list[Result]:
        return [check_list_append(operations)]


def transact(client: EtcdClient, micro: Sequence[Sequence[Any]]) -> Reply:
    """Run one transaction. Raises Aborted if a list changed between the read and the write."""
    keys = sorted({key for _, key, _ in micro})
    try:
        first = client.call(rpc.TxnRequest(success=[get(key) for key in keys]), TIMEOUT_S)
    except RpcFailed as error:
        raise Aborted(f"not read: {error}") from error
    lists, revisions = _read(keys, first.responses)
    appended = {key for name, key, _ in micro if name == "append"}
    if not appended:
        return Reply(_with_results(micro, lists), {"revision": first.header.revision})
    after = {key: list(values) for key, values in lists.items()}
    for name, key, value in micro:
        if name == "append":
            after[key].append(value)
    guards = [
        rpc.Compare(key=key.encode(), target=rpc.Compare.MOD, result=rpc.Compare.EQUAL, mod_revision=revisions[key])
        for key in keys
    ]
    writes = [put(key, " ".join(map(str, after[key]))) for key in sorted(appended)]
    request = rpc.TxnRequest(compare=guards, success=[*(get(key) for key in keys), *writes])
    response = client.call(request, TIMEOUT_S)
    if not response.succeeded:
        raise Aborted("the guard did not hold")
    seen, _ = _read(keys, response.responses[: len(keys)])
    return Reply(_with_results(micro, seen), {"revision": response.header.revision})


def _read(keys: Sequence[str], responses: Any) -> tuple[dict[str, list[int]], dict[str, int]]:
    lists: dict[str, list[int]] = {}
    revisions: dict[str, int] = {}
    for key, response in zip(keys, responses, strict=True):
        kvs = response.response_range.kvs
        lists[key] = [int(part) for part in kvs[0].value.split()] if kvs else []
        revisions[key] = kvs[0].mod_revision if kvs else 0
    return lists, revisions


def _with_results(micro: Sequence[Sequence[Any]], lists: dict[str, list[int]]) -> list[list[Any]]:
    """Return the micro-operations with the results of the reads, own appends included."""
    current = {key: list(values) for key, values in lists.items()}
    results = []
    for name, key, value in micro:
        if name == "append":
            current[key].append(value)
            results.append([name, key, value])
        else:
            results.append([name, key, list(current[key])])
    return results
