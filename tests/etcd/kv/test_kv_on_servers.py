"""Large ranges and compacted revisions on three real servers."""

from __future__ import annotations

import random

import grpc
import pytest

from dqlite_py.pb import rpc_pb2 as rpc
from harness.processes import Cluster, eventually

pytestmark = pytest.mark.process

VALUES = 70
VALUE_BYTES = 100_000  # in total, more than the server buffers for one response
# A small receive window.
SMALL_WINDOW_OPTIONS = (("grpc.http2.bdp_probe", 0), ("grpc.http2.lookahead_bytes", 65536))


def test_a_streaming_range_completes_although_its_revision_is_compacted() -> None:
    rng = random.Random(1)
    expected = {b"k/%02d" % number: rng.randbytes(VALUE_BYTES) for number in range(VALUES)}
    with Cluster(size=1) as cluster:
        (server,) = cluster.start().members
        for key, value in expected.items():
            server.client.put(key, value)
        found = server.client.prefix(b"k/", timeout_s=60.0)
        assert {pair.key: pair.value for pair in found.kvs} == expected
        assert (found.count, found.more) == (VALUES, False)
        page = server.client.prefix(b"k/", timeout_s=60.0, limit=VALUES - 10)
        assert (page.count, page.more, len(page.kvs)) == (VALUES, True, VALUES - 10)
        assert list(page.kvs) == list(found.kvs)[: VALUES - 10]
        with grpc.insecure_channel(server.address.client, options=SMALL_WINDOW_OPTIONS) as channel:
            stream = channel.unary_stream(
                "/etcdserverpb.KV/RangeStream",
                request_serializer=rpc.RangeRequest.SerializeToString,
                response_deserializer=rpc.RangeStreamResponse.FromString,
            )
            parts = stream(rpc.RangeRequest(key=b"k/", range_end=b"k0"), timeout=60.0)
            pairs = list(next(parts).range_response.kvs)
            assert len(pairs) < VALUES
            deleted = server.client.delete(b"k/", b"k0").header.revision
            compact = channel.unary_unary(
                "/etcdserverpb.KV/Compact",
                request_serializer=rpc.CompactionRequest.SerializeToString,
                response_deserializer=rpc.CompactionResponse.FromString,
            )
            request = rpc.CompactionRequest(revision=deleted, physical=True)
            rows_gone = compact.future(request, timeout=60.0)
            for number in range(100):  # time enough to delete all rows
                server.client.put(b"other", b"%d" % number)
            assert not rows_gone.done()
            for part in parts:
                pairs += part.range_response.kvs
            assert pairs == list(found.kvs)
            rows_gone.result()


def test_all_members_keep_the_hash_of_a_compact_revision() -> None:
    with Cluster() as cluster:
        client = cluster.start().wait_leader().client
        for number in range(40):
            client.put(b"k%d" % (number % 7), b"%d" % number)
        client.delete(b"k3")
        revision = cluster.wait_same_revision()
        client.put(b"later", b"")
        before = client.hash_kv(revision)
        client.compact(revision)

        def answers() -> set[tuple[int, int, int]]:
            cluster.wait_same_revision()
            found = [member.client.hash_kv(revision) for member in cluster.members]
            return {(one.hash, one.compact_revision, one.hash_revision) for one in found}

        expected = {(before.hash, before.compact_revision, revision)}
        eventually(lambda: answers() == expected, "equal hashes", 60.0)
        cluster.members[-1].restart()
        assert answers() == expected
        assert client.call(rpc.HashKVRequest()).compact_revision == revision
