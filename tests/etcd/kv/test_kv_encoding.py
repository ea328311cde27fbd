"""Hand-encoded messages equal protobuf's byte for byte, because members compare their checksums."""

from __future__ import annotations

import asyncio
from itertools import product
from typing import Any

import pytest

from dqlite_py.etcd.kv import bulk_encoding, store
from dqlite_py.etcd.kv.range_encoding import EncodedRangeResponse
from dqlite_py.etcd.kv.store import KeyRow
from dqlite_py.lib.http.grpc.messages import ChunkedMessage
from dqlite_py.pb import rpc_pb2 as rpc
from tests.kit.fakes.single_etcd import SingleEtcd


def test_sqlite_encodes_as_protobuf_does() -> None:
    """Bulk encoding is checked at every varint length of each number and size."""
    etcd = SingleEtcd()
    session = etcd.replica.session
    # The last is the highest revision that a row id can hold.
    revisions = [2, 127, 128, 16_383, 16_384, 1 << 21, (1 << 28) - 1, 1 << 28, (1 << 40) - 1]
    sizes = [0, 1, 127, 128, 15_000]
    leases = [0, 0, 7, 1 << 28, (1 << 42) - 1, (1 << 56) - 1, (1 << 63) - 1]
    expected = rpc.RangeResponse()
    for number, (main, size) in enumerate(product(revisions, sizes)):
        key, lease = b"%03d" % number + b"k" * (size % 900), leases[number % len(leases)]
        row = KeyRow(key, store.row_id(main, number, 0), main // 2, main // 3 + 1, lease, b"v\0\xff" * size)
        row = row._replace(value=(row.value or b"")[:size])
        insert = "INSERT INTO revisions(key, id, create_revision, version, lease, value)"
        list(session.execute(f"{insert} VALUES(?, ?, ?, ?, ?, ?)", row))
        expected.kvs.append(store.to_key_value(row))
    found = bulk_encoding.read_range_as_protobuf(
        session, b"0", b"\0", store.UNBOUNDED_ID, limit=1000, max_bytes=1 << 20
    )
    assert found == (len(expected.kvs), expected.kvs[-1].key, expected.SerializeToString())


@pytest.mark.parametrize("put", [{"lease": -7}, {"value": bytes(bulk_encoding.MAX_KEY_VALUE_BYTES)}])
def test_an_unusual_row_is_left_to_python(put: dict[str, Any]) -> None:
    etcd = SingleEtcd()
    etcd.grant(-7)
    etcd.put(b"a", b"1")
    etcd.put(b"b", **put)
    limits = {"limit": 2, "max_bytes": 1 << 20}
    arguments = (etcd.replica.session, b"a", b"c", store.UNBOUNDED_ID)
    assert bulk_encoding.read_range_as_protobuf(*arguments, **limits) is None
    assert etcd.keys(b"a", b"c") == [b"a", b"b"]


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
