"""Responses that a real server splits: RangeStream, and watches with fragments."""

from __future__ import annotations

from collections.abc import Iterator
from random import Random
from typing import Any

import grpc
import pytest

from dqlite_py.pb import rpc_pb2 as rpc
from harness.processes import Cluster, ServerProcess
from harness.products import Options
from tests.kit.clients.workload import Writers

pytestmark = pytest.mark.process

KEYS = 4
VALUE = bytes(1_000_000)  # three of these exceed one chunk
TIMEOUT_S = 30.0


@pytest.fixture(scope="module")
def member() -> Iterator[ServerProcess]:
    with Cluster(size=1) as cluster:
        (lone,) = cluster.start().members
        lease = lone.client.grant(3600).ID
        for number in range(KEYS):
            lone.client.put(b"k/%d" % number, VALUE, lease=lease)
        yield lone


def streamed(member: ServerProcess, request: rpc.RangeRequest) -> list[Any]:
    with grpc.insecure_channel(member.address.client) as channel:
        stub = channel.unary_stream(
            "/etcdserverpb.KV/RangeStream",
            request_serializer=rpc.RangeRequest.SerializeToString,
            response_deserializer=rpc.RangeStreamResponse.FromString,
        )
        return [part.range_response for part in stub(request, timeout=TIMEOUT_S)]


@pytest.mark.parametrize(
    "fields",
    [{}, {"limit": 3}, {"revision": 3, "serializable": True}, {"keys_only": True}, {"count_only": True}],
    ids=str,
)
def test_the_chunks_of_a_range_stream_add_up_to_the_range_response(
    member: ServerProcess, fields: dict[str, Any]
) -> None:
    request = rpc.RangeRequest(key=b"k/", range_end=b"k0", **fields)
    parts = streamed(member, request)
    whole = rpc.RangeResponse()
    for part in parts:
        whole.MergeFrom(part)
    assert whole == member.client.call(request)
    assert (len(parts) > 1) == (sum(len(kv.value) for kv in whole.kvs) > 2 * len(VALUE))


@pytest.mark.parametrize(
    ("fields", "reason"),
    [
        ({"sort_order": rpc.RangeRequest.DESCEND}, "custom sort orders"),
        ({"sort_order": rpc.RangeRequest.ASCEND, "sort_target": rpc.RangeRequest.VALUE}, "custom sort orders"),
        ({"min_mod_revision": 1}, "revision filters"),
        ({"max_mod_revision": 1}, "revision filters"),
        ({"min_create_revision": 1}, "revision filters"),
        ({"max_create_revision": 1}, "revision filters"),
    ],
    ids=str,
)
def test_range_stream_rejects_sorting_and_revision_filters(
    member: ServerProcess, fields: dict[str, int], reason: str
) -> None:
    with pytest.raises(grpc.RpcError) as refused:
        streamed(member, rpc.RangeRequest(key=b"k/", **fields))  # type: ignore[arg-type]
    assert refused.value.code() is grpc.StatusCode.UNIMPLEMENTED
    assert refused.value.details() == f"RangeStream does not support {reason}"


def test_a_long_range_is_stable_during_writes_and_checkpoints() -> None:
    keys = [b"k/%06d" % number for number in range(4_000)]
    with Cluster(size=1, options=Options(snapshot_count=20)) as cluster:
        (lone,) = cluster.start().members
        random = Random(1)
        for at in range(0, len(keys), 100):
            ops = [
                rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=random.randbytes(2_000)))
                for key in keys[at : at + 100]
            ]
            lone.client.txn(rpc.TxnRequest(success=ops))
        request = rpc.RangeRequest(key=b"k/", range_end=b"k0", revision=lone.client.revision())
        before = lone.client.call(request)
        assert [kv.key for kv in before.kvs] == keys
        with Writers(cluster, b"k/", value_bytes=2_000) as writers:
            for _ in range(4):
                writers.wait_for(100)
                found = lone.client.call(request)
                assert found.kvs == before.kvs
                parts = streamed(lone, request)
                assert [kv for part in parts for kv in part.kvs] == list(before.kvs)
                assert found.count == parts[-1].count == len(keys)


@pytest.mark.core
def test_a_large_watch_response_is_fragmented_on_request(member: ServerProcess) -> None:
    keys = [b"watched/%d" % number for number in range(KEYS)]
    for key in keys:
        member.client.put(key, VALUE)
    with member.client.watch(TIMEOUT_S) as watch:
        watch.watch_key(b"watched/", b"watched0", prev_kv=True, fragment=True)
        member.client.delete(b"watched/", b"watched0")
        parts = [next(watch)]
        while parts[-1].fragment:
            parts.append(next(watch))
    assert len(parts) > 1
    events = [event for part in parts for event in part.events]
    assert [(event.kv.key, event.prev_kv.value) for event in events] == [(k, VALUE) for k in keys]
