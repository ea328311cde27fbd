"""Watchers get the same events whether a revision is read at once or as they consume it."""

from __future__ import annotations

import asyncio
import random
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import asynccontextmanager
from typing import Any

import pytest

from dqlite_py.errors import RequestTimeout
from dqlite_py.etcd.kv.commands import KvCommand, KvCommandKind
from dqlite_py.etcd.watch import bulk_history, history, hub
from dqlite_py.etcd.watch.hub import WatchHub, WatchLimits
from dqlite_py.lib.http.grpc.messages import LazilyEncodedMessage
from dqlite_py.pb import rpc_pb2 as rpc
from tests.kit.fakes.single_etcd import ALL, SingleEtcd, op_delete, op_put
from tests.kit.fakes.watching import WatchClient
from tests.kit.simulation.loop import run_virtual

FRAGMENT_BYTES = 1500


class LazyClient(WatchClient):
    """A client whose transport accepts lazily encoded messages, as gRPC does."""

    lazy_messages = 0

    async def run(self) -> None:
        await self._hub.watch(self._incoming(), self._send_any, allow_lazy=True)

    async def _send_any(self, sent: Any) -> None:
        if isinstance(sent, LazilyEncodedMessage):
            self.lazy_messages += 1
            await self.open.wait()
            data = b"".join([chunk async for part in sent.parts for chunk in part])
            assert len(data) == sent.size_bytes
            sent = data
        await self._send(sent)


def lower_limits(monkeypatch: pytest.MonkeyPatch, events: int = 8, size_bytes: int = 3000) -> None:
    monkeypatch.setattr(history, "MAX_REVISION_EVENTS", events)
    monkeypatch.setattr(history, "MAX_REVISION_BYTES", size_bytes)
    monkeypatch.setattr(history, "MAX_INLINE_ROWS", 20)
    monkeypatch.setattr(bulk_history, "MAX_REVISION_BYTES", size_bytes)
    monkeypatch.setattr(bulk_history, "MAX_BULK_EVENTS", 5)
    monkeypatch.setattr(hub, "CHUNK_BYTES", 400)
    monkeypatch.setattr(hub, "MIN_LARGE_CHUNK_BYTES", 200)


@asynccontextmanager
async def serving(etcd: SingleEtcd, limits: WatchLimits, kind: type[WatchClient]) -> AsyncIterator[tuple[Any, Any]]:
    """Yield a client of a new hub, and the task of its stream."""
    served = WatchHub(etcd.replica, etcd.machine, history.HistoryReader(), limits, random.Random(1))
    etcd.machine.subscribe_revision(served.on_revision)
    client = kind(served, delay_s=lambda: 0.01)
    tasks = [asyncio.create_task(served.run()), asyncio.create_task(client.run())]
    yield client, tasks[1]
    for task in reversed(tasks):
        task.cancel()
    await asyncio.gather(*tasks, return_exceptions=True)


def write(etcd: SingleEtcd, *operations: rpc.RequestOp) -> None:
    etcd.replica.write_batch([KvCommand(KvCommandKind.TXN, rpc.TxnRequest(success=operations))])


def random_watch(rng: random.Random, revision: int) -> dict[str, Any]:
    key, end = rng.choice(((b"\0", b"\0"), (b"20", b"40"), (b"30", b"\0"), (b"25", b""), (b"0", b"10")))
    return {
        "key": key,
        "range_end": end,
        "start_revision": rng.choice((0, rng.randint(1, revision + 3))),
        "prev_kv": rng.random() < 0.5,
        "fragment": rng.random() < 0.3,
        "filters": rng.choice(([], [], [0], [1])),
    }


def scenario(seed: int, limits: WatchLimits, kind: type[WatchClient]) -> Callable[[], Awaitable[Any]]:
    async def main() -> Any:
        rng, etcd = random.Random(seed), SingleEtcd()
        async with serving(etcd, limits, kind) as (client, _):
            for watch_id in range(1, 25):
                fields = random_watch(rng, etcd.machine.revision)
                client.create(watch_id=watch_id, **fields)
                while not any(one.created and one.watch_id == watch_id for one in client.responses):
                    await asyncio.sleep(0.1)
                keys = rng.sample(range(60), rng.choice((1, 3, 40)))
                write(etcd, *(op_put(b"%02d" % key, rng.randbytes(rng.choice((0, 20, 1600)))) for key in keys))
                write(etcd, op_delete(b"%02d" % rng.randrange(60), rng.choice((b"", b"50", b"\0"))))
                client.request_progress()
            await asyncio.sleep(1000.0)
        return client

    return main


def events_by_watcher(client: WatchClient) -> dict[int, list[Any]]:
    """Join fragments, check that no revision is split or follows a later progress, and return the events."""
    events: dict[int, list[Any]] = {}
    pending: list[rpc.WatchResponse] = []
    progress = 0
    for response in client.responses:
        assert not response.canceled
        pending.append(response)
        assert {one.watch_id for one in pending} == {response.watch_id}
        if response.fragment:
            assert response.ByteSize() < FRAGMENT_BYTES or len(response.events) == 1
            continue
        new, known = [event for one in pending for event in one.events], events.setdefault(response.watch_id, [])
        pending.clear()
        if response.watch_id == -1:
            progress = response.header.revision
        elif response.created:
            known.clear()
            progress = 0  # the new watcher may start in the past
        else:
            assert new, response
            assert new[0].kv.mod_revision > max(progress, known[-1].kv.mod_revision if known else 0)
            known += new
    assert not pending
    return {watch_id: found for watch_id, found in events.items() if watch_id != -1}


@pytest.mark.parametrize("seed", range(4))
def test_large_revisions_yield_the_same_events_as_small_ones(seed: int, monkeypatch: pytest.MonkeyPatch) -> None:
    limits = WatchLimits(fragment_bytes=FRAGMENT_BYTES, stream_max_bytes=4 << 20 if seed % 2 else 20_000)
    expected = events_by_watcher(run_virtual(scenario(seed, limits, WatchClient)))
    lower_limits(monkeypatch)
    client = run_virtual(scenario(seed, limits, LazyClient if seed > 1 else WatchClient))
    assert events_by_watcher(client) == expected
    assert seed <= 1 or client.lazy_messages


@pytest.mark.parametrize("with_prev_kv", [False, True])
def test_a_compaction_under_a_large_revision_ends_the_stream_without_a_gap(
    with_prev_kv: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    lower_limits(monkeypatch)

    async def main() -> None:
        etcd = SingleEtcd()
        write(etcd, *(op_put(b"%03d" % number) for number in range(100)))
        async with serving(etcd, WatchLimits(), LazyClient) as (client, stream):
            client.create(**ALL, prev_kv=with_prev_kv)
            await client.received(1)
            client.open.clear()
            write(etcd, op_delete(**ALL))
            write(etcd, op_put(b"later"))
            await asyncio.sleep(1.0)
            target = rpc.CompactionRequest(revision=etcd.machine.revision - with_prev_kv)
            for kind in (KvCommandKind.COMPACT, KvCommandKind.COMPACT_STEP):
                etcd.replica.write_batch([KvCommand(kind, target)])
            client.open.set()
            with pytest.raises(RequestTimeout):
                await stream
            assert not client.events()

    run_virtual(main)
