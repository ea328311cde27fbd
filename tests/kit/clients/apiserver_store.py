"""The etcd requests that kube-apiserver makes, and its failover between members.

Only these forms are sent: a Range of one key (limit 1), paged Ranges of a prefix at a fixed
revision, a Txn with one comparison and one operation, LeaseGrant, Compact and Watch.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from typing import Any

import grpc
import grpc.aio

from dqlite_py.pb import rpc_pb2 as rpc
from harness.etcd_client import CHANNEL_OPTIONS, prefix_end

CALL_TIMEOUT_S = 5.0
FIRST_RETRY_S = 0.1
COMPACTED = "etcdserver: mvcc: required revision has been compacted"
NEEDS_LEADER = (("hasleader", "true"),)

Compare, Op = rpc.Compare, rpc.RequestOp


class FailoverConnection:
    """One connection to one member at a time; ``move`` goes to the next member."""

    def __init__(self, endpoints: Sequence[str], number: int) -> None:
        self._endpoints = endpoints
        self._at = number
        self.generation = 0
        self._left: list[grpc.aio.Channel] = []
        self._channel = self._open()

    def _open(self) -> grpc.aio.Channel:
        address = self._endpoints[self._at % len(self._endpoints)]
        return grpc.aio.insecure_channel(address, options=CHANNEL_OPTIONS)

    def move(self, generation: int) -> None:
        """Switch to the next member, unless another caller has done so since ``generation``."""
        if generation == self.generation:
            self.generation += 1
            self._at += 1
            self._left.append(self._channel)  # other streams may still use it
            self._channel = self._open()

    async def close(self) -> None:
        for channel in [*self._left, self._channel]:
            await channel.close()

    async def call(self, service: str, method: str, request: Any, response: Any) -> Any:
        generation = self.generation
        stub = self._channel.unary_unary(
            f"/etcdserverpb.{service}/{method}",
            request_serializer=lambda message: message.SerializeToString(),
            response_deserializer=response.FromString,
        )
        try:
            return await stub(request, timeout=CALL_TIMEOUT_S)
        except grpc.aio.AioRpcError as error:
            if error.code() in {grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED}:
                self.move(generation)
            raise

    def watch(self) -> Any:
        """Open a watch stream that ends when its member has no leader."""
        stub = self._channel.stream_stream(
            "/etcdserverpb.Watch/Watch",
            request_serializer=lambda message: message.SerializeToString(),
            response_deserializer=rpc.WatchResponse.FromString,
        )
        return stub(metadata=NEEDS_LEADER)


class ResourceStore:
    """The etcd client of one Kubernetes resource type."""

    def __init__(self, connection: FailoverConnection) -> None:
        self.connection = connection

    async def range(self, key: bytes, range_end: bytes = b"", **fields: Any) -> Any:
        """Make a Range request, retrying until a member responds. Only reads are retried."""
        request = rpc.RangeRequest(key=key, range_end=range_end, **fields)
        while True:
            try:
                return await self.connection.call("KV", "Range", request, rpc.RangeResponse)
            except grpc.aio.AioRpcError as error:
                if error.code() is grpc.StatusCode.OUT_OF_RANGE:
                    raise
                await asyncio.sleep(FIRST_RETRY_S)

    async def current_revision(self, prefix: bytes) -> int:
        """Return the revision that a consistent list has to reach."""
        response = await self.range(prefix.rstrip(b"/"), limit=1)
        assert response.header.revision > 0
        return int(response.header.revision)

    async def list(self, prefix: bytes, page: int, revision: int = 0) -> tuple[list[Any], int]:
        """Return the pairs under ``prefix``, read in pages at one revision, and that revision."""
        key, end = prefix, prefix_end(prefix)
        found: list[Any] = []
        while True:
            response = await self.range(key, end, limit=page, revision=revision)
            revision = revision or response.header.revision
            assert response.header.revision >= revision
            assert response.more == (response.count > len(response.kvs)), "more contradicts count"
            keys = [pair.key for pair in response.kvs]
            assert keys == sorted(keys)
            assert not keys or (keys[0] >= key and keys[-1] < end)
            found += response.kvs
            if not response.more:
                return found, revision
            assert keys, "no results were found, but there were more values remaining"
            key = keys[-1] + b"\0"

    async def create(self, key: bytes, value: bytes, lease: int = 0) -> Any:
        """Put the key if it does not exist."""
        put = Op(request_put=rpc.PutRequest(key=key, value=value, lease=lease))
        return await self._txn(key, 0, put, [])

    async def update(self, key: bytes, revision: int, value: bytes) -> Any:
        """Put the key if its mod revision is ``revision``; otherwise get it."""
        put = Op(request_put=rpc.PutRequest(key=key, value=value))
        return await self._txn(key, revision, put, [_get(key)])

    async def delete(self, key: bytes, revision: int) -> Any:
        """Delete the key if its mod revision is ``revision``; otherwise get it."""
        delete = Op(request_delete_range=rpc.DeleteRangeRequest(key=key))
        return await self._txn(key, revision, delete, [_get(key)])

    async def _txn(self, key: bytes, revision: int, then: Any, otherwise: list[Any]) -> Any:
        compare = Compare(key=key, target=Compare.MOD, result=Compare.EQUAL, mod_revision=revision)
        request = rpc.TxnRequest(compare=[compare], success=[then], failure=otherwise)
        return await self.connection.call("KV", "Txn", request, rpc.TxnResponse)

    async def claim_compaction(self, key: bytes, version: int, revision: int) -> Any:
        """Store ``revision`` in the compaction key if it has ``version``; otherwise get the key."""
        compare = Compare(key=key, target=Compare.VERSION, result=Compare.EQUAL, version=version)
        put = Op(request_put=rpc.PutRequest(key=key, value=b"%d" % revision))
        request = rpc.TxnRequest(compare=[compare], success=[put], failure=[_get(key)])
        return await self.connection.call("KV", "Txn", request, rpc.TxnResponse)

    async def compact(self, revision: int) -> None:
        request = rpc.CompactionRequest(revision=revision)
        await self.connection.call("KV", "Compact", request, rpc.CompactionResponse)

    async def grant(self, ttl_s: int) -> int:
        """Return the id of a new lease."""
        request = rpc.LeaseGrantRequest(TTL=ttl_s)
        response = await self.connection.call("Lease", "LeaseGrant", request, rpc.LeaseGrantResponse)
        return int(response.ID)


def _get(key: bytes) -> Any:
    return Op(request_range=rpc.RangeRequest(key=key))
