"""Watching the real tables."""

from __future__ import annotations

import asyncio
import random

import pytest

from dqlite_py.etcd.kv.commands import KvCommand, KvCommandKind
from dqlite_py.etcd.kv.machine import EtcdStateMachine
from dqlite_py.etcd.kv.revision_scan import RowSpan
from dqlite_py.etcd.kv.store import MAIN_REVISION_SHIFT, UNBOUNDED_ID
from dqlite_py.etcd.watch import history
from dqlite_py.etcd.watch.bulk_history import read_bulk_event_chunk
from dqlite_py.etcd.watch.history import HistoryReader, WatchFilter, read_event_chunk, read_watched_chunk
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
def test_no_field_of_an_event_leaks_into_the_next(seed: int) -> None:
    """All events of a read pass through one message. Each must equal the responses to reads of its key."""
    rng, etcd = random.Random(seed), SingleEtcd()
    etcd.grant(-7)
    expected = []
    for _ in range(200):
        key = rng.choice([b"a", b"b" * 130, b"\xff"])
        before = etcd.range(key).kvs
        if before and rng.random() < 0.3:
            revision = etcd.delete(key).header.revision
            event = kv_pb2.Event(type="DELETE", kv=kv_pb2.KeyValue(key=key, mod_revision=revision))
        else:
            etcd.put(key, rng.randbytes(rng.choice([0, 1, 127, 17_000])), lease=rng.choice([0, -7]))
            event = kv_pb2.Event(kv=etcd.range(key).kvs[0])
        if before:
            event.prev_kv.CopyFrom(before[0])
        expected.append(rpc.WatchResponse(events=[event]).SerializeToString())
    all_keys, span = WatchFilter(b"\0", b"\0", with_prev_kv=True), (2, etcd.machine.revision)
    chunk = read_event_chunk(etcd.replica.session, HistoryReader(), all_keys, span, 1 << 30, 0)
    assert [field for _, _, field in chunk.events] == expected


def test_skipping_unwatched_keys_leaves_the_other_events_unchanged(monkeypatch: pytest.MonkeyPatch) -> None:
    etcd, reader = SingleEtcd(), HistoryReader()
    etcd.grant(7)
    for size in (0, 1, 4000, 30_000):
        etcd.txn(success=[op_put(key, key * size, lease=7 * (size % 2)) for key in (b"a", b"b", b"c")])
    etcd.delete(b"a", b"d")
    session, span = etcd.replica.session, (2, etcd.machine.revision)
    all_keys = WatchFilter(b"\0", b"\0", with_prev_kv=True)
    events, next_revision, _ = read_event_chunk(session, reader, all_keys, span, 1 << 30, 0)
    assert len(events) == 15
    for watched in (set(), {b"b"}, {b"a", b"c"}):
        chunk = read_watched_chunk(reader, watched.__contains__, *span, 0, session)
        assert chunk == ([event for event in events if event[1] in watched], next_revision, False)
    for limit, value in (("CHUNK_BYTES", 1), ("CHUNK_BYTES", 250), ("MAX_REVISION_EVENTS", 4)):
        with monkeypatch.context() as patches:
            patches.setattr(history, limit, value)
            assert read_watched_chunk(reader, bool, *span, 0, session) == (events[:3], 3, False)
    assert read_event_chunk(session, reader, all_keys, span, 1, 0) == (events[:3], 3, False)
    assert not session.txn_state(), "a read that ends early must close its cursor"


@pytest.mark.parametrize(("excluded", "revisions"), [({0}, [3]), ({1}, [2, 4]), ({0, 1}, []), ({7}, [2, 3, 4])])
def test_events_that_a_filter_excludes_are_never_encoded(excluded: set[int], revisions: list[int]) -> None:
    """They count toward no limit, so their values would otherwise take unbounded memory."""
    etcd = SingleEtcd()
    etcd.put(b"a", b"1")
    etcd.delete(b"a")
    etcd.put(b"a", b"2")
    for end in (b"", b"b", b"\0"):
        wanted = WatchFilter(b"a", end, frozenset(excluded), with_prev_kv=True)
        events = HistoryReader().read_events(etcd.replica.session, wanted, RowSpan(0, UNBOUNDED_ID), 0)
        assert [row_id >> MAIN_REVISION_SHIFT for row_id, _, _ in events] == revisions


def test_the_limit_for_a_read_on_the_event_loop_counts_the_rows_of_all_revisions(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    etcd = SingleEtcd()
    for keys in (3, 1, 5):
        etcd.txn(success=[op_put(b"%d" % number) for number in range(keys)])
    etcd.delete(b"0", b"4")
    for first, last, rows in ((2, 2, 3), (2, 5, 13), (3, 4, 6), (5, 5, 4), (1, 3, 4)):
        for limit in (rows - 1, rows):
            monkeypatch.setattr(history, "MAX_INLINE_ROWS", limit)
            assert HistoryReader().has_many_rows(etcd.replica.session, first, last) == (rows > limit)


@pytest.mark.parametrize(("key", "statements"), [(b"watched", 2), (b"other", 1)])
def test_an_entry_is_delivered_in_the_call_that_applies_it(key: bytes, statements: int) -> None:
    async def main() -> None:
        etcd = SingleEtcd()
        hub = WatchHub(etcd.replica, etcd.machine, HistoryReader(), WatchLimits(), random.Random(1))
        client = WatchClient(hub)
        tasks = [asyncio.create_task(hub.run()), asyncio.create_task(client.run())]
        client.create(b"watched", prev_kv=True)
        await client.received(1)
        executed: list[str] = []
        etcd.replica.session.exec_trace = lambda _cursor, sql, _bindings: not executed.append(sql)
        etcd.machine.subscribe_revision(lambda _: executed.clear())
        etcd.machine.subscribe_revision(hub.on_revision)
        etcd.replica.write_batch([put(key, b"%d" % number) for number in range(10)])
        assert (hub.delivered_revision, hub.events_total) == (11, 10 * (key == b"watched"))
        assert sum(sql.startswith("SELECT") for sql in executed) == statements
        for task in reversed(tasks):
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)

    run_virtual(main)


@pytest.mark.parametrize("seed", range(2))
def test_bulk_chunks_have_whole_revisions_of_the_same_events(seed: int) -> None:
    rng, etcd, reader = random.Random(seed), SingleEtcd(), HistoryReader()
    etcd.grant(7)
    for _ in range(150):
        keys = rng.sample([b"a", b"b", b"c" * 130, b"d", b"\xff"], rng.randint(1, 4))
        value, lease = rng.randbytes(rng.choice([0, 1, 100, 127, 300, 5_000])), rng.choice([0, 7])
        etcd.txn(success=[op_delete(key) if rng.random() < 0.3 else op_put(key, value, lease=lease) for key in keys])
    last, session = etcd.machine.revision, etcd.replica.session
    for wanted in (WatchFilter(b"a", b"d"), WatchFilter(b"\0", b"\0"), WatchFilter(b"b", b"\0")):
        for max_bytes in (1, 2_000, 1 << 20):
            first = 2
            while first <= last:
                count, data, end = read_bulk_event_chunk(session, reader, wanted, (first, last), max_bytes)
                assert first < end <= last + 1
                events = read_event_chunk(session, reader, wanted, (first, end - 1), 1 << 30, 0).events
                assert (count, data) == (len(events), b"".join(field for _, _, field in events))
                first = end
    etcd.put(b"a", bytes(17_000))
    assert read_bulk_event_chunk(session, reader, WatchFilter(b"a", b"d"), (2, last + 1), 1 << 20) is None
