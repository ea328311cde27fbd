"""Watch responses are fragmented exactly as etcd fragments them."""

from __future__ import annotations

import random

import pytest

from dqlite_py.etcd.watch.stream import fragment_response
from dqlite_py.pb import kv_pb2
from dqlite_py.pb import rpc_pb2 as rpc

HEADER = rpc.ResponseHeader(cluster_id=1 << 63, member_id=77, revision=5, raft_term=2)


def split(events: list[kv_pb2.Event], most_bytes: int) -> list[rpc.WatchResponse]:
    """Fragment by etcd's rule, using protobuf's own message sizes."""
    whole = rpc.WatchResponse(header=HEADER, watch_id=9, events=events)
    if whole.ByteSize() < most_bytes or len(events) < 2:
        return [whole]
    parts = []
    left = list(events)
    while left:
        part = rpc.WatchResponse(header=HEADER, watch_id=9, fragment=True)
        while left:
            part.events.append(left[0])
            if len(part.events) > 1 and part.ByteSize() >= most_bytes:
                del part.events[-1]
                break
            del left[0]
        part.fragment = bool(left)
        parts.append(part)
    return parts


@pytest.mark.parametrize("seed", range(30))
def test_fragments_match_those_of_etcd_byte_for_byte(seed: int) -> None:
    rng = random.Random(seed)
    most_bytes = rng.randrange(60, 600)
    events = [
        kv_pb2.Event(kv=kv_pb2.KeyValue(key=b"k", value=bytes(rng.choice((0, 10, 120, 700)))))
        for _ in range(rng.randrange(1, 30))
    ]
    prefix = rpc.WatchResponse(header=HEADER, watch_id=9).SerializeToString()
    fields = [rpc.WatchResponse(events=[event]).SerializeToString() for event in events]
    parts = [rpc.WatchResponse.FromString(p) for p in fragment_response(prefix, fields, most_bytes)]
    assert parts == split(events, most_bytes)


@pytest.mark.parametrize("spare", [0, 1])
def test_a_response_of_exactly_the_limit_is_split(spare: int) -> None:
    prefix = rpc.WatchResponse(header=HEADER).SerializeToString()
    events = [rpc.WatchResponse(events=[kv_pb2.Event()]).SerializeToString()] * 2
    size = len(prefix) + sum(map(len, events))
    assert len(fragment_response(prefix, events, size + spare)) == 2 - spare
