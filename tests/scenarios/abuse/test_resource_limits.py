"""Limits that keep a few clients from exhausting a member's resources."""

from __future__ import annotations

from collections.abc import Iterator

import grpc
import pytest

from dqlite_py.replica.copy.export import MAX_OPEN_COPIES
from harness.processes import Cluster, ServerProcess, eventually
from tests.kit.altered import altered
from tests.kit.clients import raw_h2 as h2
from tests.kit.clients.raw_h2_client import RawConnection

pytestmark = pytest.mark.process

VALUE = bytes(1_000_000)  # more than a stalled connection can buffer
WATCHERS = 4
TIMEOUT_S = 30.0
SNAPSHOT = "/etcdserverpb.Maintenance/Snapshot"


@pytest.fixture(scope="module")
def member() -> Iterator[ServerProcess]:
    with Cluster(size=1) as cluster:
        (lone,) = cluster.members
        lone.command = altered("few-watchers", lone.command)
        lone.start()
        lone.client.put(b"large", VALUE)
        yield lone


def test_a_snapshot_waits_while_too_many_others_are_open(member: ServerProcess) -> None:
    with RawConnection(member.address.client_port) as slow:
        for number in range(MAX_OPEN_COPIES):
            stream = 2 * number + 1
            slow.send(h2.headers(stream, h2.request_fields(SNAPSHOT.encode())))
            slow.send(h2.data(stream, h2.message(b""), end_stream=True))

        def begun() -> bool:
            slow.listen(0.02)
            return sum(frame.kind == h2.HEADERS for frame in slow.kept) == MAX_OPEN_COPIES

        eventually(begun, "as many snapshots as there may be")
        with grpc.insecure_channel(member.address.client) as channel:
            impatient = channel.unary_stream(SNAPSHOT)(b"", timeout=0.5)
            patient = channel.unary_stream(SNAPSHOT)(b"", timeout=TIMEOUT_S)
            with pytest.raises(grpc.RpcError):
                next(impatient)
            assert impatient.code() is grpc.StatusCode.DEADLINE_EXCEEDED
            slow.send(h2.rst_stream(1))
            assert sum(map(len, patient)) > len(VALUE)


@pytest.mark.core
def test_the_number_of_watchers_is_limited(member: ServerProcess) -> None:
    with member.client.watch(TIMEOUT_S) as watch:
        answers = [watch.watch_key(b"k") for _ in range(WATCHERS + 1)]
    assert [answer.cancel_reason for answer in answers] == [""] * WATCHERS + [
        "rpc error: code = ResourceExhausted desc = etcdserver: too many requests"
    ]
