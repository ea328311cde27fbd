"""Large ranges are read two parts at a time, without leaking memory or tasks."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator
from typing import Any

import pytest

from dqlite_py.etcd.kv import ranges
from dqlite_py.etcd.kv.range_encoding import LazyRangeResponse
from dqlite_py.etcd.kv.range_pins import RevisionPin
from dqlite_py.etcd.kv.ranges import EncodedRangeRows, RangeBatchSize, RangeCursor
from dqlite_py.etcd.kv.store import RevisionView
from dqlite_py.lib.http.grpc.messages import ChunkedMessage
from dqlite_py.pb import rpc_pb2 as rpc
from tests.kit.fakes.single_etcd import ALL, SingleEtcd

SMALL, LARGE = 300, 40
FIRST = {"key": b"0000", "range_end": b"%04d" % SMALL}


@pytest.fixture
def etcd(monkeypatch: pytest.MonkeyPatch) -> SingleEtcd:
    """Return a store with many small values, about ten per part, followed by large ones."""
    monkeypatch.setattr(ranges, "MAX_BUFFERED_RESPONSE_BYTES", 1)
    monkeypatch.setattr(ranges, "RANGE_CHUNK_BYTES", 1000)
    monkeypatch.setattr(ranges, "ROWS_PER_MEASUREMENT", 20)
    etcd = SingleEtcd()
    for number in range(SMALL + LARGE):
        etcd.put(b"%04d" % number, bytes(20 if number < SMALL else 3000))
    return etcd


async def parts_of(etcd: SingleEtcd, fields: dict[str, Any]) -> AsyncGenerator[ChunkedMessage, None]:
    found = await etcd.kv.range_encoded(rpc.RangeRequest(**fields), allow_lazy=True)
    assert isinstance(found, LazyRangeResponse)
    return found.serialize().parts


def test_the_pin_is_renewed_before_each_part(etcd: SingleEtcd, monkeypatch: pytest.MonkeyPatch) -> None:
    renewals = []
    goes_on = RevisionPin.renew

    async def recording_renew(running: RevisionPin, revision: int) -> None:
        renewals.append(revision)
        await goes_on(running, revision)

    monkeypatch.setattr(RevisionPin, "renew", recording_renew)

    async def take() -> None:
        renewals_per_part = []
        async for _ in await parts_of(etcd, ALL):
            renewals_per_part.append(len(renewals))
            renewals.clear()
        assert len(renewals_per_part) > LARGE
        assert all(renewals_per_part[:-1]), "the last has no keys"

    asyncio.run(take())


@pytest.mark.ci
def test_nothing_is_buffered_while_the_client_does_not_read(etcd: SingleEtcd, monkeypatch: pytest.MonkeyPatch) -> None:
    read_bytes = []
    next_rows = ranges.read_next_rows

    def counted(request: rpc.RangeRequest, place: RangeCursor, view: RevisionView) -> EncodedRangeRows:
        rows = next_rows(request, place, view)
        read_bytes.append(sum(map(len, rows.chunks)))
        return rows

    monkeypatch.setattr(ranges, "read_next_rows", counted)

    async def take() -> None:
        parts = await parts_of(etcd, FIRST)
        for _ in range(5):
            part = await anext(parts)
            assert sum(map(len, part)) == sum(read_bytes) > 0
            read_bytes.clear()
        await parts.aclose()

    asyncio.run(take())


@pytest.mark.ci
def test_no_measurement_of_a_key_is_wasted(etcd: SingleEtcd, monkeypatch: pytest.MonkeyPatch) -> None:
    keys = []
    measure = ranges.measure_next_rows

    def counted(request: rpc.RangeRequest, place: RangeCursor, view: RevisionView) -> RangeBatchSize:
        found = measure(request, place, view)
        keys.append(found.keys_sent - place.keys_sent)
        return found

    monkeypatch.setattr(ranges, "measure_next_rows", counted)
    asyncio.run(parts_of(etcd, FIRST))
    assert sum(keys) == SMALL
    assert all(keys)


@pytest.mark.ci
def test_frequently_changed_keys_need_no_extra_reads(etcd: SingleEtcd, monkeypatch: pytest.MonkeyPatch) -> None:
    reads = []
    next_rows = ranges.read_next_rows

    def counted(request: rpc.RangeRequest, place: RangeCursor, view: RevisionView) -> EncodedRangeRows:
        reads.append(place)
        return next_rows(request, place, view)

    async def take() -> int:
        reads.clear()
        async for _ in await parts_of(etcd, FIRST):
            pass
        return len(reads)

    monkeypatch.setattr(ranges, "read_next_rows", counted)
    before = asyncio.run(take())
    for _ in range(20):
        for number in range(SMALL):
            etcd.put(b"%04d" % number, bytes(20))
    assert asyncio.run(take()) < 2 * before


def test_a_disconnected_client_leaves_no_task(etcd: SingleEtcd) -> None:
    async def go_away() -> None:
        parts = await parts_of(etcd, ALL)
        await anext(parts)
        made = []

        def make(loop: asyncio.AbstractEventLoop, work: Any, **rest: Any) -> asyncio.Task[Any]:
            made.append(work)
            return asyncio.Task(work, loop=loop, **rest)

        asyncio.get_running_loop().set_task_factory(make)
        await parts.aclose()
        del parts
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        assert not made

    asyncio.run(go_away())
