"""The scenarios for etcd3-py, which uses the JSON gateway, including its lock service."""

from __future__ import annotations

import threading
import time
from typing import Any

import etcd3
from etcd3.errors import Etcd3Exception
from etcd3.stateful.lock import EtcdLockAcquireTimeout

from tests.interop.clients.libraries.orders import Orders, Seen, orders, run_scenario

FIND_S = 20.0


class Program:
    """The scenarios, on the last endpoint."""

    def __init__(self, given: Orders) -> None:
        self._given = given
        self.client = self.connect()

    def connect(self) -> Any:
        """Return a client that has fetched the server's version, for which it allows only 0.3 s."""
        host, port = self._given.endpoints[-1]
        deadline = time.monotonic() + FIND_S
        while True:
            client = etcd3.Client(
                host,
                port,
                "https",
                cert=(self._given.certificate, self._given.key),
                verify=self._given.authority,
                timeout=30,
            )
            if client.api_prefix == "/v3" or time.monotonic() > deadline:
                return client

    def kv(self) -> Seen:
        client = self.client
        client.put("py/a", "one")
        client.put("py/b", b"\x00\xff")
        found = client.range("py/a").kvs[0]
        return {
            "value": found.value.decode(),
            "bytes": client.range("py/b").kvs[0].value.hex(),
            "version": found.version,
            "keys": [one.key.decode() for one in client.range("py/", prefix=True).kvs],
            "deleted": bool(client.delete_range("py/a").deleted),
            "missing": list(client.range("py/a").kvs or []),
        }

    def txn(self) -> Seen:
        client = self.client
        client.delete_range("py/t")

        def create(value: str) -> bool:
            txn = client.Txn()
            txn.If(txn.key("py/t").create == 0)
            txn.Then(txn.put("py/t", value))
            return bool(txn.commit().succeeded)

        def replace(old: str, new: str) -> bool:
            txn = client.Txn()
            txn.If(txn.key("py/t").value == old)
            txn.Then(txn.put("py/t", new))
            return bool(txn.commit().succeeded)

        return {
            "created": create("one"),
            "again": create("two"),
            "moved": replace("one", "three"),
            "late": replace("one", "four"),
            "value": client.range("py/t").kvs[0].value.decode(),
        }

    def watch(self) -> Seen:
        client = self.client
        revision = client.put("py/w", "one").header.revision
        client.put("py/w", "two")
        client.delete_range("py/w")
        watcher = client.Watcher(key="py/w", start_revision=revision, max_retries=3)
        seen = []
        for event in watcher:
            value = (event.value or b"").decode()
            seen.append(f"{event.type.name} {value}".strip())
            if len(seen) == 3:
                break
        watcher.stop()
        return {"events": seen}

    def lease(self) -> Seen:
        client = self.client
        lease = client.Lease(ttl=60)
        lease.grant()
        client.put("py/l", "here", lease=lease.ID)
        lease_info = lease.time_to_live(keys=True)
        renewed = lease.keepalive_once()
        before = len(client.range("py/l").kvs)
        lease.revoke()
        return {
            "keys": [key.decode() for key in lease_info.keys],
            "refreshed": int(renewed.TTL),
            "left": 50 < lease_info.TTL <= 60,
            "before": before,
            "after": len(client.range("py/l").kvs or []),
        }

    def lock(self) -> Seen:
        first = self.client.Lock("py-lock", lock_ttl=60)
        second = self.connect().Lock("py-lock", lock_ttl=60)
        first.acquire()
        taken = first.is_acquired
        try:
            second.acquire(timeout=1)
            meanwhile = True
        except EtcdLockAcquireTimeout:
            meanwhile = False
        first.release()
        second.acquire()
        later = second.is_acquired
        second.release()
        return {"first": taken, "meanwhile": meanwhile, "released": True, "later": later}

    def lock_service(self) -> Seen:
        """Take a lock by the service's own calls; the second call waits on the server."""
        client, other = self.client, self.connect()
        leases = [client.lease_grant(60).ID for _ in range(2)]
        first = client.lock("py-served", leases[0]).key
        later: list[bytes] = []
        waiting = threading.Thread(target=lambda: later.append(other.lock("py-served", leases[1]).key))
        waiting.start()
        waiting.join(1.0)
        meanwhile = bool(later)
        client.unlock(first)
        waiting.join(30.0)
        names = [f"py-served/{lease:x}".encode() for lease in leases]
        return {"first": first == names[0], "meanwhile": meanwhile, "later": later == names[1:]}

    def auth(self) -> Seen:
        client = self.client
        anonymous = refusal(lambda: client.range("mine/a"))
        wrong = refusal(lambda: client.auth(self._given.user, "wrong"))
        client.auth(self._given.user, self._given.password)
        client.put("mine/a", "allowed")
        return {
            "anonymous": anonymous == "OK",
            "wrong": wrong,
            "value": client.range("mine/a").kvs[0].value.decode(),
            "outside": refusal(lambda: client.put("other", "x")),
        }


def refusal(call: Any) -> str:
    try:
        call()
    except Etcd3Exception as error:
        text = str(error)
        for words in ("user name is empty", "authentication failed", "permission denied"):
            if words in text:
                return words
        return text
    return "OK"


def main() -> None:
    given = orders()
    program = Program(given)
    for name in given.scenarios:
        run_scenario(name, getattr(program, name))


if __name__ == "__main__":
    main()
