"""A client that floods a server with large range reads does not starve other readers."""

from __future__ import annotations

from collections.abc import Iterator

import grpc
import pytest

from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import CHANNEL_OPTIONS
from harness.processes import Cluster, ServerProcess
from harness.products import under_test

pytestmark = [pytest.mark.process, pytest.mark.dqlite_only]

KEYS = 6_000
KEYS_A_PUT = 100
FLOOD = 120
READS = 5
TIMEOUT_S = 60.0
EVERYTHING = rpc.RangeRequest(key=b"k", range_end=b"l", serializable=True)
ONE = rpc.RangeRequest(key=b"k0000", range_end=b"k0001", serializable=True)


@pytest.fixture(scope="module")
def server() -> Iterator[ServerProcess]:
    with Cluster(under_test(), size=1) as cluster:
        (lone,) = cluster.start().members
        for first in range(0, KEYS, KEYS_A_PUT):
            keys = [b"k%04d" % number for number in range(first, first + KEYS_A_PUT)]
            lone.client.txn(rpc.TxnRequest(success=[put(key) for key in keys]))
        yield lone


def put(key: bytes) -> rpc.RequestOp:
    return rpc.RequestOp(request_put=rpc.PutRequest(key=key, value=bytes(200)))


def connection(server: ServerProcess) -> tuple[grpc.Channel, grpc.UnaryUnaryMultiCallable]:
    channel = grpc.insecure_channel(server.address.client, options=CHANNEL_OPTIONS)
    call = channel.unary_unary(
        "/etcdserverpb.KV/Range",
        request_serializer=rpc.RangeRequest.SerializeToString,
        response_deserializer=rpc.RangeResponse.FromString,
    )
    return channel, call


def test_small_reads_are_served_during_a_flood_of_large_reads(server: ServerProcess) -> None:
    (flooding, flood), (other, read) = connection(server), connection(server)
    try:
        assert len(flood(EVERYTHING, timeout=TIMEOUT_S).kvs) == KEYS
        futures = [flood.future(EVERYTHING, timeout=TIMEOUT_S) for _ in range(FLOOD)]
        next(iter(futures)).result()
        for _ in range(READS):
            assert len(read(ONE, timeout=TIMEOUT_S).kvs) == 1
        answered = sum(one.done() for one in futures)
        assert answered < FLOOD // 2, "the small reads waited for the large ones"
        for one in futures:
            one.cancel()
        assert len(read(ONE, timeout=TIMEOUT_S).kvs) == 1
    finally:
        flooding.close()
        other.close()
    assert b"Traceback" not in server.log()
