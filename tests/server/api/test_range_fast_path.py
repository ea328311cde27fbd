"""The fast path for a single-key Range responds in the same event loop iteration."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from dqlite_py import errors
from dqlite_py.lib.http.grpc.service import CallContext
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.server.api.gate import AccessGate
from dqlite_py.server.api.header import HeaderFiller
from dqlite_py.server.api.kv import routes
from tests.kit.fakes.single_auth import SingleAuth
from tests.kit.fakes.single_etcd import SingleEtcd


def test_the_single_key_fast_path_matches_the_general_path() -> None:
    etcd = SingleEtcd()
    etcd.put(b"a", b"1")
    etcd.put(b"large", bytes(20_000))
    read = routes(etcd.kv, HeaderFiller(etcd.replica))[0]

    async def main() -> None:
        def at_once(**fields: Any) -> Any:
            assert read.fast_path is not None
            request = rpc.RangeRequest(serializable=True, **fields)
            return read.fast_path(request.SerializeToString(), CallContext())

        wanted = await read.handler(rpc.RangeRequest(key=b"a", serializable=True), CallContext())
        assert wanted.kvs[0].value == b"1"
        assert at_once(key=b"a") == wanted.SerializeToString()
        assert at_once(key=b"a", range_end=b"b") is None
        assert await at_once(key=b"a") == wanted, "another came in the same turn"
        await asyncio.sleep(0)
        await at_once(key=b"large")  # the previous iteration had several reads
        large = at_once(key=b"large")
        assert large.done()
        assert (await large).kvs[0].value == bytes(20_000)
        with pytest.raises(errors.EmptyKey):
            at_once()

    asyncio.run(main())


def test_a_call_that_the_fast_path_declines_is_counted_once() -> None:
    etcd = SingleEtcd()
    gate = AccessGate(SingleAuth().auth)
    (read,) = gate.guard_routes(routes(etcd.kv, HeaderFiller(etcd.replica))[:1])
    listed = rpc.RangeRequest(key=b"a", range_end=b"b", serializable=True)

    async def main() -> None:
        assert read.fast_path is not None
        assert read.fast_path(listed.SerializeToString(), CallContext()) is None
        await read.handler(listed, CallContext())

    asyncio.run(main())
    assert gate.unary_calls_by_api_version.total() == 1
