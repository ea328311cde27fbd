"""The scenarios for etcd3aio, which uses grpc.aio, run against each endpoint in turn."""

from __future__ import annotations

import asyncio
from pathlib import Path
from typing import Any

import grpc.aio
from etcd3aio import Etcd3Client, EtcdError, prefix_range_end

from tests.interop.clients.libraries.orders import Orders, Seen, orders, run_scenario

MEANWHILE_S = 0.5
SOON_S = 30.0


class Program:
    """The scenarios, implemented with etcd3aio."""

    def __init__(self, given: Orders) -> None:
        self._given = given

    def connect(self) -> Any:
        return Etcd3Client(
            [f"{host}:{port}" for host, port in self._given.endpoints],
            ca_cert=Path(self._given.authority).read_bytes(),
            cert_chain=Path(self._given.certificate).read_bytes(),
            cert_key=Path(self._given.key).read_bytes(),
            tls_server_name="localhost",
        )

    async def kv(self) -> Seen:
        async with self.connect() as client:
            kv = client.kv
            await kv.put("aio/a", "one")
            await kv.put("aio/b", b"\x00\xff")
            found = await kv.get("aio/a")
            listed = await kv.get("aio/", range_end=prefix_range_end("aio/"))
            return {
                "value": found.kvs[0].value.decode(),
                "bytes": (await kv.get("aio/b")).kvs[0].value.hex(),
                "version": found.kvs[0].version,
                "keys": [one.key.decode() for one in listed.kvs],
                "deleted": bool((await kv.delete("aio/a")).deleted),
                "missing": list((await kv.get("aio/a")).kvs),
            }

    async def txn(self) -> Seen:
        async with self.connect() as client:
            kv = client.kv
            await kv.delete("aio/t")

            async def create(value: str) -> bool:
                absent = kv.txn_compare_create_revision("aio/t", 0)
                done = await kv.txn([absent], [kv.txn_op_put("aio/t", value)])
                return bool(done.succeeded)

            async def replace(old: str, new: str) -> bool:
                same = kv.txn_compare_value("aio/t", old)
                done = await kv.txn([same], [kv.txn_op_put("aio/t", new)])
                return bool(done.succeeded)

            return {
                "created": await create("one"),
                "again": await create("two"),
                "moved": await replace("one", "three"),
                "late": await replace("one", "four"),
                "value": (await kv.get("aio/t")).kvs[0].value.decode(),
            }

    async def watch(self) -> Seen:
        async with self.connect() as client:
            revision = (await client.kv.get("aio/w")).header.revision
            await client.kv.put("aio/w", "one")
            await client.kv.put("aio/w", "two")
            await client.kv.delete("aio/w")
            seen: list[str] = []
            async for answer in client.watch.watch("aio/w", start_revision=revision + 1):
                for event in answer.events:
                    kind = "DELETE" if event.type else "PUT"
                    seen.append(f"{kind} {event.kv.value.decode()}".strip())
                if len(seen) == 3:
                    break
            return {"events": seen}

    async def lease(self) -> Seen:
        async with self.connect() as client:
            lease = (await client.lease.grant(ttl=60)).ID
            await client.kv.put("aio/l", "here", lease=lease)
            lease_info = await client.lease.time_to_live(lease, keys=True)
            renewals = client.lease.keep_alive(lease)
            refreshed = (await renewals.read()).TTL
            renewals.cancel()
            before = len((await client.kv.get("aio/l")).kvs)
            await client.lease.revoke(lease)
            return {
                "keys": [key.decode() for key in lease_info.keys],
                "refreshed": refreshed,
                "left": 50 < lease_info.TTL <= 60,
                "before": before,
                "after": len((await client.kv.get("aio/l")).kvs),
            }

    async def lock(self) -> Seen:
        async with self.connect() as one, self.connect() as other:
            first, second = one.lock("shared", ttl=60), other.lock("shared", ttl=60)
            await first.acquire()
            waiting = asyncio.ensure_future(second.acquire())
            done, _ = await asyncio.wait([waiting], timeout=MEANWHILE_S)
            meanwhile = bool(done)
            await first.release()
            await asyncio.wait_for(waiting, SOON_S)
            await second.release()
            return {"first": True, "meanwhile": meanwhile, "released": True, "later": True}

    async def auth(self) -> Seen:
        async with self.connect() as client:
            anonymous = await refusal(client.kv.get("mine/a"))
            wrong = await refusal(client.auth.authenticate(self._given.user, "wrong"))
            answer = await client.auth.authenticate(self._given.user, self._given.password)
            client.set_token(answer.token)
            await client.kv.put("mine/a", "allowed")
            return {
                "anonymous": anonymous == "OK",
                "wrong": wrong,
                "value": (await client.kv.get("mine/a")).kvs[0].value.decode(),
                "outside": await refusal(client.kv.put("other", "x")),
            }


async def refusal(call: Any) -> str:
    try:
        await call
    except (EtcdError, grpc.aio.AioRpcError) as error:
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
        run_scenario(name, lambda name=name: asyncio.run(getattr(program, name)()))


if __name__ == "__main__":
    main()
