"""One client of a run, which sends one operation at a time to any member and records it."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from random import Random
from typing import Any

from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import EtcdClient, RpcFailed
from jepsen.history import FAIL, INFO, OK, HistoryWriter
from jepsen.nodes.cluster import Cluster
from jepsen.nodes.process import NodeProcess
from jepsen.workloads.outcome import classify, never_sent

TIMEOUT_S = 2.0
RECONNECT_DELAY_S = 0.05
PREFER_RUNNING = 0.9


class Aborted(Exception):
    """The operation was abandoned and certainly had no effect."""


@dataclass(frozen=True)
class Reply:
    """The result of a successful operation: the ``value`` and ``extra`` of its completion."""

    value: Any = None
    extra: Mapping[str, Any] | None = None


class Session:
    """A logical client; its process number changes after each operation of unknown outcome."""

    def __init__(
        self,
        number: int,
        count: int,
        cluster: Cluster,
        history: HistoryWriter,
        random: Random,
        stopping: threading.Event,
    ) -> None:
        self.number = number
        self.process = number
        self.cluster = cluster
        self.history = history
        self.random = random
        self.stopping = stopping
        self._count = count
        self._clients: dict[str, EtcdClient] = {}

    def pick_server(self) -> NodeProcess:
        """Return a random server, preferring those that are running."""
        nodes = self.cluster.servers
        running = [node for node in nodes if node.running]
        if running and self.random.random() < PREFER_RUNNING:
            return self.random.choice(running)
        return self.random.choice(nodes)

    def client(self, node: NodeProcess) -> EtcdClient:
        """Return this session's own connection to a member."""
        if node.name not in self._clients:
            self._clients[node.name] = node.connect()
        return self._clients[node.name]

    def perform(
        self,
        f: str,
        call: Callable[[EtcdClient], Reply],
        *,
        key: str | None = None,
        value: Any = None,
        extra: Mapping[str, Any] | None = None,
        reads_only: bool = False,
        node: NodeProcess | None = None,
    ) -> Reply | None:
        """Send one operation to one member and record it. Returns None unless it succeeded."""
        node = node or self.pick_server()
        return self.record(
            f, lambda: call(self.client(node)), key=key, value=value, extra=extra, reads_only=reads_only, node=node.name
        )

    def record(
        self,
        f: str,
        work: Callable[[], Reply],
        *,
        key: str | None = None,
        value: Any = None,
        extra: Mapping[str, Any] | None = None,
        reads_only: bool = False,
        node: str | None = None,
    ) -> Reply | None:
        """Run ``work`` as one operation and record it. Returns None unless it succeeded."""
        invocation = self.history.invoke(self.process, f, key=key, value=value, node=node, extra=extra)
        try:
            reply = work()
        except Aborted as reason:
            self.history.complete(invocation, FAIL, value, error=str(reason)[:200])
            return None
        except RpcFailed as error:
            outcome = classify(error, reads_only=reads_only)
            self.history.complete(invocation, outcome, value, error=str(error)[:200])
            if outcome == INFO:
                self.next_process()
            if never_sent(error):
                self.stopping.wait(RECONNECT_DELAY_S)
            return None
        self.history.complete(invocation, OK, reply.value, extra=reply.extra)
        return reply

    def next_process(self) -> None:
        """Continue under a new process number, as the last operation may still be in flight."""
        self.process += self._count

    def pace(self, rate_per_s: float) -> None:
        """Sleep for a random interval that gives this session its share of the rate."""
        mean_s = self._count / rate_per_s
        self.stopping.wait(min(self.random.expovariate(1 / mean_s), 4 * mean_s))

    def retry_until(self, work: Callable[[], bool], within_s: float) -> bool:
        """Call ``work`` until it returns true. Returns False if the time runs out."""
        deadline = time.monotonic() + within_s
        while time.monotonic() < deadline:
            if work():
                return True
            time.sleep(RECONNECT_DELAY_S)
        return False

    def close(self) -> None:
        """Close all connections."""
        for client in self._clients.values():
            client.close()


def kv_json(kv: Any) -> dict[str, Any]:
    """Convert a key-value pair to its history form."""
    return {
        "key": kv.key.decode(),
        "value": kv.value.decode(),
        "create_revision": kv.create_revision,
        "mod_revision": kv.mod_revision,
        "version": kv.version,
        "lease": kv.lease,
    }


def put(key: str, value: str, **fields: Any) -> rpc.RequestOp:
    """Return a put operation for a transaction."""
    request = rpc.PutRequest(key=key.encode(), value=value.encode(), **fields)
    return rpc.RequestOp(request_put=request)


def get(key: str, **fields: Any) -> rpc.RequestOp:
    """Return a single-key range operation for a transaction."""
    return rpc.RequestOp(request_range=rpc.RangeRequest(key=key.encode(), **fields))
