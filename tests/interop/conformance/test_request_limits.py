"""The limits on request size and transaction length match etcd's, to the byte."""

from __future__ import annotations

from collections.abc import Iterator

import pytest

from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import EtcdClient, RpcFailed
from harness.processes import Cluster
from harness.products import VERSIONS, Etcd, Options, under_test
from tests.kit.requirements import real_etcd, requires

pytestmark = pytest.mark.process

LIMIT_BYTES = 9_000
OPS = 3
FLAGS = (f"--max-request-bytes={LIMIT_BYTES}", f"--max-txn-ops={OPS}")
SLACK_BYTES = 1  # the ID that etcd adds to a request takes nine or ten bytes


@pytest.fixture(scope="module", params=VERSIONS)
def clients(request: pytest.FixtureRequest, may_build: bool) -> Iterator[tuple[EtcdClient, EtcdClient]]:
    requires(real_etcd(request.param, build=may_build))
    options = Options(extra=FLAGS)
    with Cluster(under_test(), 1, options=options) as ours, Cluster(Etcd(request.param), 1, options=options) as theirs:
        yield ours.start().members[0].client, theirs.start().members[0].client


def put(size: int) -> object:
    return rpc.PutRequest(key=b"k", value=bytes(size))


def txn(size: int) -> object:
    operation = rpc.RequestOp(request_put=rpc.PutRequest(key=b"k", value=bytes(size)))
    return rpc.TxnRequest(success=[operation])


def delete(size: int) -> object:
    return rpc.DeleteRangeRequest(key=bytes(size))


def outcome(client: EtcdClient, request: object) -> str:
    try:
        client.call(request)
    except RpcFailed as refusal:
        return f"{refusal.code} {refusal.text}"
    return "done"


@pytest.mark.parametrize("make", [put, txn, delete])
def test_the_request_size_limit_matches_etcd(clients: tuple[EtcdClient, EtcdClient], make: object) -> None:
    assert callable(make)
    ours, theirs = clients
    largest = LIMIT_BYTES
    while outcome(theirs, make(largest)) != "done":
        largest -= 1
    for size in (largest - SLACK_BYTES, largest + 1 + SLACK_BYTES, LIMIT_BYTES):
        expected = outcome(theirs, make(size))
        assert outcome(ours, make(size)) == expected, size
    too_large = "INVALID_ARGUMENT etcdserver: request is too large"
    assert outcome(ours, make(LIMIT_BYTES)) == too_large


def test_reads_have_no_request_size_limit(clients: tuple[EtcdClient, EtcdClient]) -> None:
    for client in clients:
        assert outcome(client, rpc.RangeRequest(key=bytes(LIMIT_BYTES))) == "done"


def test_the_transport_rejects_requests_far_above_the_limit(clients: tuple[EtcdClient, EtcdClient]) -> None:
    for client in clients:
        refused = outcome(client, put(LIMIT_BYTES + 512 * 1024))
        assert refused.startswith("RESOURCE_EXHAUSTED grpc: received message larger than max")


def ranges(count: int) -> list[rpc.RequestOp]:
    return [rpc.RequestOp(request_range=rpc.RangeRequest(key=b"k"))] * count


@pytest.mark.parametrize("count", [OPS, OPS + 1])
def test_the_transaction_length_limit_matches_etcd(clients: tuple[EtcdClient, EtcdClient], count: int) -> None:
    ours, theirs = clients
    compares = [rpc.Compare(key=b"k")] * count
    nested = rpc.RequestOp(request_txn=rpc.TxnRequest(success=ranges(count - 1)))
    for request in (
        rpc.TxnRequest(success=ranges(count)),
        rpc.TxnRequest(failure=ranges(count)),
        rpc.TxnRequest(compare=compares),
        rpc.TxnRequest(success=[nested]),
    ):
        expected = outcome(theirs, request)
        assert outcome(ours, request) == expected
        assert (expected == "done") is (count == OPS)
