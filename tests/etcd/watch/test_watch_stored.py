"""Watching the real tables."""

from __future__ import annotations

import asyncio
import random

import pytest

from dqlite_py.etcd.kv.commands import KvCommand, KvCommandKind
from dqlite_py.etcd.kv.machine import EtcdStateMachine
from dqlite_py.etcd.watch.history import (
    LARGE_VALUE_BYTES,
    HistoryReader,
    WatchFilter,
    read_bulk_event_chunk,
    read_event_chunk,
)
from dqlite_py.etcd.watch.hub import WatchHub, WatchLimits
from dqlite_py.pb import kv_pb2
from dqlite_py.pb import rpc_pb2 as rpc
from tests.kit.fakes.single_etcd import SingleEtcd, op_delete, op_put
from tests.kit.fakes.single_replica import SingleReplica
from tests.kit.fakes.watching import WatchClient
from tests.kit.simulation.loop import run_virtual


def put(key: bytes, value: bytes) -> KvCommand:
    return KvCommand(KvCommandKind.PUT, rpc.PutRequest(key=key, value=value))


def delete(key: bytes, end: bytes = b"") -> KvCommand:
    return KvCommand(KvCommandKind.DELETE_RANGE, rpc.DeleteRangeRequest(key=key, range_end=end))


def test_past_and_live_events_come_from_the_tables_with_prev_kv() -> None:
    async def main() -> None:
        machine = EtcdStateMachine()
        replica = SingleReplica(machine)
        hub = WatchHub(replica, machine, HistoryReader(), WatchLimits(), random.Random(1))
        machine.subscribe_revision(hub.on_revision)
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(hub.run())]
            await replica.write(put(b"a", b"1"))
            await replica.write(put(b"b", b"2"))
            await asyncio.sleep(1)
            client = WatchClient(hub)
            tasks.append(group.create_task(client.run()))
            client.create(b"a", b"z", start_revision=2, prev_kv=True)
            client.create(b"b", start_revision=3)
            await client.received(4)
            await replica.write(put(b"b", b"3"))
            await replica.write(delete(b"a", b"z"))
            await client.received(8)
            for task in tasks:
                task.cancel()
        assert client.events(0) == [(2, b"a", b"1"), (3, b"b", b"2"), (4, b"b", b"3"), (5, b"a", None), (5, b"b", None)]
        assert client.events(1) == [(3, b"b", b"2"), (4, b"b", b"3"), (5, b"b", None)]
        events = [e for r in client.responses if r.watch_id == 0 for e in r.events]
        assert [event.prev_kv.value for event in events] == [b"", b"", b"2", b"1", b"3"]
        assert events[2].kv == kv_pb2.KeyValue(key=b"b", value=b"3", create_revision=3, mod_revision=4, version=2)

    run_virtual(main)


@pytest.mark.parametrize("seed", range(2))
def test_bulk_encoded_events_equal_individually_encoded_ones(seed: int) -> None:
    """Both encodings give complete revisions in order."""
    rng, etcd, history = random.Random(seed), SingleEtcd(), HistoryReader()
    etcd.grant(7)
    sizes = [0, 1, 100, 127, 300, 5_000, *([17_000] if seed % 2 else [])]
    for _ in range(50):
        keys = rng.sample([b"a", b"b", b"c" * 130, b"d", b"\xff"], rng.randint(1, 4))
        ops = [
            op_delete(key)
            if rng.random() < 0.3
            else op_put(key, rng.randbytes(rng.choice(sizes)), lease=rng.choice([0, 7]))
            for key in keys
        ]
        etcd.txn(success=ops)
    last, session = etcd.machine.revision, etcd.replica.session
    for interest in (WatchFilter(b"a", b"d"), WatchFilter(b"\0", b"\0"), WatchFilter(b"b", b"\0")):
        whole = read_event_chunk(session, history, interest, (2, last), 1 << 30, 2).events
        for most_bytes in (1, 2_000, 1 << 20):
            first, events, found = 2, 0, []
            while first <= last:
                chunk = read_bulk_event_chunk(session, history, interest, (first, last), most_bytes)
                assert first < chunk.next_revision <= last + 1
                message = rpc.WatchResponse.FromString(chunk.data)
                assert len(message.events) == chunk.event_count
                revisions = {event.kv.mod_revision for event in message.events}
                assert all(first <= one < chunk.next_revision for one in revisions)
                first, events = chunk.next_revision, events + chunk.event_count
                found.append(chunk.data)
            assert (events, b"".join(found)) == (len(whole), b"".join(one.without_prev_kv for one in whole))
            assert len(found) == 1 or most_bytes < 1 << 20


def test_skipping_unwatched_keys_leaves_the_other_events_unchanged() -> None:
    etcd, history = SingleEtcd(), HistoryReader()
    etcd.grant(7)
    for size in (0, 1, LARGE_VALUE_BYTES - 1, LARGE_VALUE_BYTES, 30_000):
        etcd.txn(success=[op_put(key, key * size, lease=7 * (size % 2)) for key in (b"a", b"b", b"c")])
    etcd.delete(b"a", b"d")
    session, span = etcd.replica.session, (2, etcd.machine.revision)
    all_keys = WatchFilter(b"\0", b"\0", with_prev_kv=True)
    events, next_revision, _ = read_event_chunk(session, history, all_keys, span, 1 << 30, 0)
    assert len(events) == 18
    for watched in (set(), {b"b"}, {b"a", b"c"}):
        chunk = read_event_chunk(session, history, all_keys, span, 1 << 30, 0, is_watched=watched.__contains__)
        assert chunk == ([event for event in events if event.key in watched], next_revision, False)
    first = read_event_chunk(session, history, all_keys, span, 1, 0, is_watched=bool)
    assert first == (events[:3], 3, False)
    assert not session.txn_state(), "a read that ends early must close its cursor"
