"""Streaming of range responses that are too large to hold in memory.

The range is split into parts, which are read as the client consumes them. All parts
are read at the revision of the first read. Each part uses a separate read transaction, so a slow
client does not block checkpoints. For a unary Range call, gRPC must send the message length first,
so the response's size is computed in an earlier pass.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Awaitable, Callable
from functools import partial
from typing import Protocol, TypeVar

from dqlite_py.etcd.auth.refusals import AuthOldRevision
from dqlite_py.etcd.auth.state import Caller
from dqlite_py.etcd.kv import ranges
from dqlite_py.etcd.kv.count_cache import KeyCountCache, ResponseSizeCache
from dqlite_py.etcd.kv.machine import EtcdStateMachine
from dqlite_py.etcd.kv.range_encoding import EncodedRangeResponse, LazyRangeResponse
from dqlite_py.etcd.kv.range_pins import RevisionPin
from dqlite_py.etcd.kv.ranges import RangeBatchSize, RangeCursor
from dqlite_py.etcd.kv.store import RevisionView
from dqlite_py.lib.http.grpc.messages import ChunkedMessage
from dqlite_py.pb import rpc_pb2
from dqlite_py.replica.contract import ReplicaPort

T = TypeVar("T")
_Request = rpc_pb2.RangeRequest


class AuthorizingRangeReader(Protocol):
    """A function that reads a key range after checking the caller's permission for it."""

    async def __call__(
        self, query: Callable[[RevisionView], T], request: rpc_pb2.RangeRequest, caller: Caller | None
    ) -> T:
        """Check that the caller may read the key range of ``request``, then run ``query``.

        Raises AuthOldRevision if users or roles have changed since the caller was authenticated.
        """


class _RangeScan:
    """The state of one large range response that is being sent."""

    def __init__(self, request: _Request, caller: Caller | None, replica: ReplicaPort) -> None:
        self.request = request
        self.caller = caller
        self.pin = RevisionPin(replica)


class RangeStreamer:
    """Sends large range responses in parts, with bounded memory. Use it only on the event loop."""

    def __init__(
        self, replica: ReplicaPort, machine: EtcdStateMachine, read: AuthorizingRangeReader, counts: KeyCountCache
    ) -> None:
        self._replica = replica
        self._machine = machine
        self._read = read
        self._counts = counts
        self._sizes = ResponseSizeCache()

    async def lazy_response(self, request: _Request, caller: Caller | None, start: RangeCursor) -> LazyRangeResponse:
        """Return a range response that reads keys from the database as the client consumes them.

        The response's serialized size is computed first, because gRPC sends the length before the
        content.
        """
        response = rpc_pb2.RangeResponse()
        response.header.revision = start.header_revision
        scan = _RangeScan(request, caller, self._replica)
        measured = await self._measure(scan, start)
        response.count = measured.keys_sent
        if measured.keys_sent == request.limit:
            count = partial(ranges.count_keys_ignoring_limit, request, start.revision, measured, counts=self._counts)
            response.count = await self._read_authorized(scan, count)
            response.more = response.count > measured.keys_sent

        async def read() -> AsyncGenerator[ChunkedMessage, None]:
            cursor: RangeCursor | None = start
            while cursor is not None:
                await scan.pin.renew(start.revision)
                chunks, cursor = await self._read_authorized(scan, partial(ranges.read_next_rows, request, cursor))
                yield chunks
            await scan.pin.release()

        return LazyRangeResponse(response, measured.size_bytes, read)

    async def _measure(self, scan: _RangeScan, start: RangeCursor) -> RangeBatchSize:
        """Return the encoded size, the key count and the last key of the complete response."""
        request, revision = scan.request, start.revision
        await scan.pin.renew(revision)
        from_cache = partial(ranges.response_size_from_cache, request, start, sizes=self._sizes)
        measured = await self._read_authorized(scan, from_cache)
        if measured is None:
            measured = RangeBatchSize(0, 0, b"", start)
            while (cursor := measured.next_cursor) is not None:
                await scan.pin.renew(revision)
                part = await self._read_authorized(scan, partial(ranges.measure_next_rows, request, cursor))
                size_bytes = measured.size_bytes + part.size_bytes
                measured = part._replace(size_bytes=size_bytes, last_key=part.last_key or measured.last_key)
        if request.limit <= 0:
            self._sizes.put(request, revision, measured.keys_sent, measured.size_bytes)
        return measured

    async def send_stream(
        self, request: _Request, caller: Caller | None, send: Callable[[EncodedRangeResponse], Awaitable[None]]
    ) -> None:
        """Serve a RangeStream call, reading the next message only after ``send`` has returned.

        Compacted may be raised in the middle of the stream.
        """
        scan = _RangeScan(request, caller, self._replica)
        read_chunk = partial(ranges.read_stream_chunk, request, counts=self._counts)
        chunk = await self._read(partial(read_chunk, RangeCursor(request.key)), request, caller)
        while (cursor := chunk.next_cursor) is not None:
            await send(chunk.response)
            await scan.pin.renew(cursor.revision)
            chunk = await self._read_authorized(scan, partial(read_chunk, cursor))
        await scan.pin.release()
        await send(chunk.response)

    async def _read_authorized(self, scan: _RangeScan, query: Callable[[RevisionView], T]) -> T:
        """Check the caller's permission again, then read the next part of a large range response.

        A concurrent change of users or roles ends the response only if the caller has lost read
        permission.
        """
        while True:
            caller = scan.caller
            if caller is not None:
                state = await self._machine.auth.committed_state()
                caller = caller._replace(revision=max(caller.revision, state.revision))
            try:
                return await self._read(query, scan.request, caller)
            except AuthOldRevision:  # users or roles changed again
                await asyncio.sleep(0)
