"""The Kubernetes-like load: the requests of kube-apiserver, the kubelet's probes, and backups.

Keys and watches are recorded as in the ``kv`` and ``watch`` workloads, so the same checker replays
them. No request is retried.
"""

from __future__ import annotations

import itertools
import threading
import time
from collections import deque
from collections.abc import Callable, Mapping
from http.client import HTTPConnection, HTTPException
from random import Random
from typing import Any

from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import EtcdClient, Login, RpcFailed, prefix_end
from jepsen.history import INFO, OK
from jepsen.noisy.accounts import KUBERNETES, REGISTRY, ROOT, etcd_client
from jepsen.noisy.child import messages
from jepsen.noisy.load import Load, Step
from jepsen.workloads.requests import send_op, send_txn
from jepsen.workloads.session import Reply
from jepsen.workloads.watch import watch_response_json

PODS = [f"{REGISTRY}pods/default/pod-{number:03}" for number in range(300)]
EVENTS = [f"{REGISTRY}events/default/event-{number:02}" for number in range(50)]
LAST_KEY = f"{REGISTRY}last"
REGISTRY_END = prefix_end(REGISTRY.encode()).decode()
PADDING = "." * 1500
"""Gives values the size of a small Kubernetes object. Histories leave it out."""
PAGE_KEYS = 100
LEASE_TTL_S = 60
COMPACTION_INTERVAL_S = 3.0
RETAINED_INTERVALS = 4
SNAPSHOT_INTERVAL_S = 8.0
SNAPSHOT_TIMEOUT_S = 90.0
SNAPSHOT_METHODS = ("/dqlite.v1.Admin/Snapshot", "/etcdserverpb.Maintenance/Snapshot")
CONVERGE_S = 20.0


class Kubernetes(Load):
    """One connection and one watch for each member, as an API server on each machine has."""

    def open(self) -> Mapping[Step, float]:
        self._values = itertools.count()
        self._mod_revisions: dict[str, int] = {}
        self._revision = 0
        self._clients, self._roots = (
            {name: _logged_in(member["client"], login) for name, member in self.members.items()}
            for login in (KUBERNETES, ROOT)
        )
        first = next(iter(self.members))
        grant = rpc.LeaseGrantRequest(TTL=LEASE_TTL_S * self.time_factor)
        self._lease = self._clients[first].call(grant, self.timeout_s).ID
        for start in range(0, len(PODS), PAGE_KEYS):
            puts = [self._put(key) for key in PODS[start : start + PAGE_KEYS]]
            self._txn(first, {"compare": [], "success": puts, "failure": []}, None)
        self._watches = [Watch(self, name, client) for name, client in self._clients.items()]
        self._maintenance = [_started(self._compact), _started(self._take_snapshots)]
        return {
            self._update: 40,
            self._delete: 4,
            self._create_event: 8,
            self._get: 32,
            self._list: 2,
            self._renew_lease: 4,
            self._grant_and_revoke: 2,
            self._probe: 8,
        }

    def close(self) -> None:
        for thread in self._maintenance:
            thread.join()
        last = {"compare": [], "success": [self._put(LAST_KEY)], "failure": []}
        self._txn(next(iter(self.members)), last, None)
        for name in self.members:
            self._range(name, {"key": REGISTRY, "range_end": REGISTRY_END}, None)
        deadline = time.monotonic() + CONVERGE_S * self.time_factor
        for watch in self._watches:
            watch.finish(self._mod_revisions.get(LAST_KEY, 0), deadline)

    def _member(self, random: Random) -> str:
        return random.choice(list(self.members))

    def _put(self, key: str, lease: int = 0) -> dict[str, Any]:
        value = f"v{next(self._values)}{PADDING}"
        return {"op": "put", "key": key, "value": value, "lease": lease}

    def _update(self, random: Random, due_ns: int) -> None:
        """Update a pod, or create it if it has been deleted."""
        self._guarded(random, self._put(random.choice(PODS)), due_ns)

    def _delete(self, random: Random, due_ns: int) -> None:
        self._guarded(random, {"op": "delete", "key": random.choice(PODS)}, due_ns)

    def _create_event(self, random: Random, due_ns: int) -> None:
        self._guarded(random, self._put(random.choice(EVENTS), self._lease), due_ns)

    def _guarded(self, random: Random, op: dict[str, Any], due_ns: int) -> None:
        key = op["key"]
        guard = [key, "mod", "=", self._mod_revisions.get(key, 0)]
        txn = {"compare": [guard], "success": [op], "failure": [{"op": "range", "key": key}]}
        self._txn(self._member(random), txn, due_ns)

    def _txn(self, member: str, txn: dict[str, Any], due_ns: int | None) -> None:
        def send() -> Reply:
            reply = send_txn(self._clients[member], txn, self.timeout_s)
            return Reply(unpadded(reply.value), reply.extra)

        reply = self.record("txn", send, due_ns, value=unpadded(txn), node=member)
        if reply is None or reply.extra is None:
            return
        self._revision = revision = reply.extra["revision"]
        if reply.value["succeeded"]:
            for op in txn["success"]:
                self._mod_revisions[op["key"]] = revision if op["op"] == "put" else 0
        else:
            kvs = reply.value["responses"][0]["kvs"]
            self._mod_revisions[txn["failure"][0]["key"]] = kvs[0]["mod_revision"] if kvs else 0

    def _get(self, random: Random, due_ns: int) -> None:
        self._range(self._member(random), {"key": random.choice(PODS)}, due_ns)

    def _list(self, random: Random, due_ns: int) -> None:
        member = self._member(random)
        page: dict[str, Any] = {"key": REGISTRY, "range_end": REGISTRY_END, "limit": PAGE_KEYS}
        while (reply := self._range(member, page, due_ns)) and reply.extra:
            (response,) = reply.value["responses"]
            if not response["more"]:
                return
            page.setdefault("revision", reply.extra["revision"])
            page["key"] = response["kvs"][-1]["key"] + "\0"
            due_ns = time.monotonic_ns()

    def _range(self, member: str, fields: Mapping[str, Any], due_ns: int | None) -> Reply | None:
        op = {"op": "range", **fields}

        def send() -> Reply:
            reply = send_op(self._clients[member], op, self.timeout_s)
            return Reply(unpadded(reply.value), reply.extra)

        return self.record("range", send, due_ns, value=op, node=member)

    def _renew_lease(self, random: Random, due_ns: int) -> None:
        member = self._member(random)

        def renew() -> Reply:
            if self._clients[member].keep_alive(self._lease, self.timeout_s).TTL <= 0:
                raise RpcFailed("NOT_FOUND", "the lease expired although it was kept alive")
            return Reply()

        self.record("keepalive", renew, due_ns, node=member)

    def _grant_and_revoke(self, random: Random, due_ns: int) -> None:
        member, lease = self._member(random), random.randrange(1, 1 << 62)
        request = rpc.LeaseGrantRequest(ID=lease, TTL=LEASE_TTL_S * self.time_factor)
        grant = _call(self._clients[member], request, self.timeout_s)
        if self.record("grant", grant, due_ns, node=member):
            revoke = _call(self._clients[member], rpc.LeaseRevokeRequest(ID=lease), self.timeout_s)
            self.record("revoke", revoke, time.monotonic_ns(), node=member)

    def _probe(self, random: Random, due_ns: int) -> None:
        member, check = self._member(random), random.choice(["livez", "readyz"])
        address = self.members[member][random.choice(["client", "metrics"])]
        self.record(check, lambda: _probe(address, check, self.timeout_s), due_ns, value=address, node=member)

    def _compact(self) -> None:
        revisions: deque[int] = deque(maxlen=RETAINED_INTERVALS)
        compacted = 0
        for member in itertools.cycle(self.members):
            if self.stopping.wait(COMPACTION_INTERVAL_S):
                return
            revisions.append(self._compactable_revision())
            if len(revisions) == RETAINED_INTERVALS and revisions[0] > compacted:
                compacted = revisions[0]
                compact = _call(self._roots[member], rpc.CompactionRequest(revision=compacted), self.timeout_s)
                self.record("compact", compact, time.monotonic_ns(), value=compacted, node=member)

    def _compactable_revision(self) -> int:
        """Return the latest revision or, on a slow machine, the latest that every watch has received."""
        return self._revision if self.time_factor == 1 else min(watch.newest for watch in self._watches)

    def _take_snapshots(self) -> None:
        for member, method in zip(itertools.cycle(self.members), itertools.cycle(SNAPSHOT_METHODS)):
            self._take_snapshot(member, method)
            if self.stopping.wait(SNAPSHOT_INTERVAL_S):
                return

    def _take_snapshot(self, member: str, method: str) -> None:
        """Connect, log in and download a snapshot, as a backup job does."""
        client = etcd_client(self.members[member]["client"])
        timeout_s = SNAPSHOT_TIMEOUT_S * self.time_factor

        def log_in() -> Reply:
            client.use_token(client.log_in(ROOT, timeout_s))
            return Reply()

        def download() -> Reply:
            with client.download(method, b"", timeout_s) as chunks:
                return Reply(sum(map(len, chunks)))

        if self.record("login", log_in, None, node=member):
            self.record("snapshot", download, None, value=method, node=member)
        client.close()


class Watch:
    """One watch of the whole registry, which must last for the whole run."""

    def __init__(self, load: Load, member: str, client: EtcdClient) -> None:
        self._history = load.history
        self._fields = {
            "watcher": member,
            "key": REGISTRY,
            "range_end": REGISTRY_END,
            "start_revision": 1,
            "prev_kv": True,
        }
        self._invocation = load.history.invoke(next(load.processes), "watch", value=self._fields, node=member)
        self._stream = client.watch(timeout_s=None)
        create = rpc.WatchCreateRequest(
            key=REGISTRY.encode(), range_end=REGISTRY_END.encode(), start_revision=1, prev_kv=True
        )
        self._stream.send(rpc.WatchRequest(create_request=create))
        self._until: int | None = None
        self.newest = 0
        self._thread = _started(self._receive)

    def _receive(self) -> None:
        responses = []
        error = "the server ended the watch"
        try:
            for response in self._stream:
                responses.append(unpadded(watch_response_json(response)))
                if response.canceled:
                    error = f"the server canceled the watch: {response}"
                    break
                if response.events:
                    self.newest = response.events[-1].kv.mod_revision
        except RpcFailed as refused:
            error = str(refused)
        value = {**self._fields, "responses": responses}
        if self._until is None:
            self._history.complete(self._invocation, INFO, value, error=error)
        else:
            self._history.complete(self._invocation, OK, value, extra={"until": self._until})

    def finish(self, revision: int, deadline: float) -> None:
        """End the watch. The checker requires every event up to ``revision``."""
        while self._thread.is_alive() and self.newest < revision and time.monotonic() < deadline:
            time.sleep(0.02)
        self._until = revision
        self._stream.cancel()
        self._thread.join()


def store_objects(root: EtcdClient, timeout_s: float) -> None:
    """Write the load's keys once, so that queries on a cluster without this load have as much to read."""
    for key in (*PODS, *EVENTS):
        root.call(rpc.PutRequest(key=key.encode(), value=PADDING.encode()), timeout_s)


def unpadded(value: Any) -> Any:
    """Return a copy of a JSON value without the padding. Damaged padding stays, and is noticed."""
    if isinstance(value, dict):
        return {name: unpadded(field) for name, field in value.items()}
    if isinstance(value, list):
        return [unpadded(item) for item in value]
    return value.removesuffix(PADDING) if isinstance(value, str) else value


def _logged_in(address: str, login: Login) -> EtcdClient:
    client = etcd_client(address)
    client.use_token(client.log_in(login, SNAPSHOT_TIMEOUT_S))
    return client


def _call(client: EtcdClient, request: Any, timeout_s: float) -> Callable[[], Reply]:
    return lambda: Reply(extra={"revision": client.call(request, timeout_s).header.revision})


def _probe(address: str, check: str, timeout_s: float) -> Reply:
    connection = HTTPConnection(address, timeout=timeout_s)
    try:
        connection.request("GET", f"/{check}")
        response = connection.getresponse()
        body = response.read().decode()
    except (OSError, HTTPException) as error:
        raise RpcFailed("UNAVAILABLE", repr(error)) from None
    finally:
        connection.close()
    if response.status != 200:
        raise RpcFailed(f"HTTP {response.status}", body)
    return Reply()


def _started(work: Callable[[], None]) -> threading.Thread:
    thread = threading.Thread(target=work, daemon=True)
    thread.start()
    return thread


if __name__ == "__main__":
    Kubernetes(next(messages())).serve()
