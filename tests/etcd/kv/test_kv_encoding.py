"""Encoded rows equal protobuf's byte for byte, because a response's length is sent before its rows."""

from __future__ import annotations

import asyncio
from itertools import product
from typing import Any

import pytest

from dqlite_py.etcd.kv import store
from dqlite_py.etcd.kv.range_encoding import LARGE_VALUE_BYTES, EncodedRangeResponse, encode_rows
from dqlite_py.etcd.kv.store import KeyRow
from dqlite_py.lib.http.grpc.messages import ChunkedMessage
from dqlite_py.pb import rpc_pb2 as rpc
from tests.kit.fakes.single_etcd import SingleEtcd


def test_rows_are_encoded_and_measured_as_protobuf_does() -> None:
    """Both are checked at every varint length of each number and size."""
    etcd = SingleEtcd()
    session = etcd.replica.session
    # The last is the highest revision that a row id can hold.
    revisions = [2, 127, 128, 16_383, 16_384, 1 << 21, (1 << 28) - 1, 1 << 28, (1 << 40) - 1]
    sizes = [0, 1, 127, 128, LARGE_VALUE_BYTES - 1, LARGE_VALUE_BYTES, 17_000, 0]
    leases = [0, -7, 7, 1 << 28, (1 << 42) - 1, (1 << 56) - 1, (1 << 63) - 1]
    expected = rpc.RangeResponse()
    for number, (main, size) in enumerate(product(revisions, sizes)):
        key, lease = b"%03d" % number + b"k" * (size % 900), leases[number % len(leases)]
        row = KeyRow(key, store.row_id(main, number, 0), main // 2, main // 3, lease, b"v\0\xff" * size)
        row = row._replace(value=(row.value or b"")[:size])
        insert = "INSERT INTO revisions(key, id, create_revision, version, lease, value)"
        list(session.execute(f"{insert} VALUES(?, ?, ?, ?, ?, ?)", row))
        expected.kvs.append(store.to_key_value(row))
    arguments = session, b"0", b"\0", store.UNBOUNDED_ID
    assert b"".join(encode_rows(store.select_range(*arguments, with_value=True))) == expected.SerializeToString()
    size = store.encoded_range_size(*arguments, with_value=True)
    assert size == (len(expected.kvs), expected.ByteSize(), expected.kvs[-1].key)


@pytest.mark.parametrize("rare", [{"lease": -7}, {"value": bytes(5_000)}, {"value": bytes(20_000)}])
def test_an_unusual_row_among_many_does_not_change_the_response(rare: dict[str, Any]) -> None:
    etcd = SingleEtcd()
    etcd.grant(-7)
    for number in range(900):
        etcd.put(b"%04d" % number, **({"value": b"v" * 300} | (rare if number == 600 else {})))
    request = rpc.RangeRequest(key=b"0", range_end=b"1")
    found = asyncio.run(etcd.kv.range_encoded(request))
    assert isinstance(found, EncodedRangeResponse)
    encoded = found.serialize()
    assert isinstance(encoded, ChunkedMessage)
    assert rpc.RangeResponse.FromString(b"".join(encoded)) == etcd.range(b"0", b"1")
