"""The scenarios for etcd3gw, which uses the JSON gateway through requests."""

from __future__ import annotations

from typing import Any

import etcd3gw
from etcd3gw.exceptions import Etcd3Exception

from tests.interop.clients.libraries.orders import Orders, Seen, orders, run_scenario


class Program:
    """The scenarios, on the first endpoint."""

    def __init__(self, given: Orders) -> None:
        self._given = given
        self.client = self.connect()

    def connect(self) -> Any:
        host, port = self._given.endpoints[0]
        return etcd3gw.client(
            host=host,
            port=port,
            protocol="https",
            ca_cert=self._given.authority,
            cert_cert=self._given.certificate,
            cert_key=self._given.key,
            timeout=30,
        )

    def kv(self) -> Seen:
        client = self.client
        client.put("gw/a", "one")
        client.put("gw/b", b"\x00\xff")
        value, meta = client.get("gw/a", metadata=True)[0]
        return {
            "value": value.decode(),
            "bytes": client.get("gw/b")[0].hex(),
            "version": int(meta["version"]),
            "keys": [meta["key"].decode() for _, meta in client.get_prefix("gw/")],
            "deleted": client.delete("gw/a"),
            "missing": client.get("gw/a"),
        }

    def txn(self) -> Seen:
        client = self.client
        client.delete("gw/t")
        return {
            "created": client.create("gw/t", "one"),
            "again": client.create("gw/t", "two"),
            "moved": client.replace("gw/t", "one", "three"),
            "late": client.replace("gw/t", "one", "four"),
            "value": client.get("gw/t")[0].decode(),
        }

    def watch(self) -> Seen:
        client = self.client
        revision = int(client.status()["header"]["revision"])
        events, cancel = client.watch("gw/w", start_revision=revision + 1)
        client.put("gw/w", "one")
        client.put("gw/w", "two")
        client.delete("gw/w")
        seen = []
        for event in events:
            value = event["kv"].get("value", b"")
            seen.append(f"{event.get('type', 'PUT')} {value.decode()}".strip())
            if len(seen) == 3:
                break
        cancel()
        return {"events": seen}

    def lease(self) -> Seen:
        client = self.client
        lease = client.lease(60)
        client.put("gw/l", "here", lease=lease)
        keys = [key.decode() for key in list(lease.keys())]
        refreshed, left = lease.refresh(), lease.ttl()
        before = len(client.get("gw/l"))
        lease.revoke()
        return {
            "keys": keys,
            "refreshed": refreshed,
            "left": 50 < left <= 60,
            "before": before,
            "after": len(client.get("gw/l")),
        }

    def lock(self) -> Seen:
        first = self.client.lock("gw-lock", ttl=60)
        second = self.connect().lock("gw-lock", ttl=60)
        taken, refused = first.acquire(), second.acquire()
        released = first.release()
        later = second.acquire()
        second.release()
        return {"first": taken, "meanwhile": refused, "released": released, "later": later}

    def auth(self) -> Seen:
        """Log in with a raw request, because the library has no call for it."""
        anonymous = refusal(lambda: self.client.get("mine/a"))
        url = self.client.get_url("/auth/authenticate")
        wrong = refusal(lambda: self.client.post(url, json={"name": self._given.user, "password": "wrong"}))
        answer = self.client.post(url, json={"name": self._given.user, "password": self._given.password})
        self.client.session.headers["Authorization"] = answer["token"]
        self.client.put("mine/a", "allowed")
        return {
            "anonymous": anonymous == "OK",
            "wrong": wrong,
            "value": self.client.get("mine/a")[0].decode(),
            "outside": refusal(lambda: self.client.put("other", "x")),
        }


def refusal(call: Any) -> str:
    try:
        call()
    except Etcd3Exception as error:
        text = str(error.detail_text)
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
