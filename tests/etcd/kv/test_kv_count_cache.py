"""The caches of key counts and response sizes are bounded."""

from __future__ import annotations

from dqlite_py.etcd.kv.count_cache import (
    MAX_CACHED_RANGE_KEY_BYTES,
    MAX_CACHED_RANGES,
    MIN_KEYS_TO_CACHE,
    KeyCountCache,
    ResponseSizeCache,
)
from dqlite_py.pb import rpc_pb2 as rpc


def test_the_cache_limits_its_entries_and_their_key_size() -> None:
    counts, sizes = KeyCountCache(), ResponseSizeCache()
    keys = [b"%d" % number for number in range(2 * MAX_CACHED_RANGES)]
    for key in (*keys, bytes(MAX_CACHED_RANGE_KEY_BYTES)):
        counts.put(key, b"z", 1, MIN_KEYS_TO_CACHE)
        sizes.put(rpc.RangeRequest(key=key, range_end=b"z"), 1, 1, 1)
    for known in ([one[0] for one in counts._entries], [one[0] for one in sizes._entries]):
        assert known == keys[MAX_CACHED_RANGES:]
