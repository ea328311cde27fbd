"""Streaming of range responses that are too large to hold in memory.

The range is split into parts, which are read as the client consumes them, two at a time. All parts
are read at the revision of the first read. Each part uses a separate read transaction, so a slow
client does not block checkpoints. For a unary Range call, gRPC must send the message length first,
so the response's size is computed in an earlier pass.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import aclosing
from functools import partial
from itertools import islice
from typing import Final, Protocol, TypeVar

from dqlite_py.etcd.auth.refusals import AuthOldRevision
from dqlite_py.etcd.auth.state import Caller
from dqlite_py.etcd.kv import ranges
from dqlite_py.etcd.kv.committed_reader import gather_pair
from dqlite_py.etcd.kv.count_cache import KeyCountCache, ResponseSizeCache
from dqlite_py.etcd.kv.machine import EtcdStateMachine
from dqlite_py.etcd.kv.range_encoding import EncodedRangeResponse, LazyRangeResponse
from dqlite_py.etcd.kv.range_pins import RevisionPin
from dqlite_py.etcd.kv.ranges import EncodedRangeRows, RangeBatchSize, RangeCursor
from dqlite_py.etcd.kv.store import RevisionView
from dqlite_py.lib.http.grpc.messages import ChunkedMessage
from dqlite_py.pb import rpc_pb2
from dqlite_py.replica.contract import ReplicaPort

T = TypeVar("T")
P = TypeVar("P", RangeBatchSize, EncodedRangeRows)
# Limit on the assumed number of history rows per key when sizing a part.
MAX_ROWS_PER_KEY: Final = 64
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

    def __init__(self, request: _Request, caller: Caller | None, cursor: RangeCursor, replica: ReplicaPort) -> None:
        self.request = request
        self.caller = caller
        self.cursor = cursor  # where the next read starts
        self.pin = RevisionPin(replica)

    def subrange(self, start: bytes, end: bytes) -> tuple[_Request, RangeCursor]:
        """Return the request and cursor for reading one part of the key range of a large response.

        The part runs from the key ``start`` up to, but not including, the key ``end``.
        """
        part = _Request()
        part.CopyFrom(self.request)
        part.range_end = end
        return part, self.cursor._replace(start_key=start, keys_sent=0)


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
        scan = _RangeScan(request, caller, start, self._replica)
        measured = await self._measure(scan)
        response.count = measured.keys_sent
        if measured.keys_sent == request.limit:
            count = partial(ranges.count_keys_ignoring_limit, request, start.revision, measured, counts=self._counts)
            response.count = await self._read_authorized(scan, count)
            response.more = response.count > measured.keys_sent
        scan.cursor = start

        async def read() -> AsyncGenerator[ChunkedMessage, None]:
            stride = ranges.RANGE_CHUNK_BYTES // 2 * measured.keys_sent // (measured.size_bytes + 1)
            stride = min(stride, 2 * ranges.RANGE_CHUNK_ROWS)
            async with aclosing(self._scan(scan, ranges.read_next_rows, stride)) as parts:
                async for together in parts:
                    yield _concat_chunks(together)
            await scan.pin.release()

        return LazyRangeResponse(response, measured.size_bytes, read)

    async def _measure(self, scan: _RangeScan) -> RangeBatchSize:
        """Return the encoded size, the key count and the last key of the complete response."""
        request, revision = scan.request, scan.cursor.revision
        await scan.pin.renew(revision)
        from_cache = partial(ranges.response_size_from_cache, request, scan.cursor, sizes=self._sizes)
        measured = await self._read_authorized(scan, from_cache)
        if measured is None:
            size_bytes, last = 0, b""
            # One row fewer than a read measures, so that the read can detect the end of its part.
            async for parts in self._scan(scan, ranges.measure_next_rows, ranges.ROWS_PER_MEASUREMENT - 1):
                size_bytes += sum(part.size_bytes for part in parts)
                last = next((part.last_key for part in reversed(parts) if part.last_key), last)
            measured = RangeBatchSize(size_bytes, scan.cursor.keys_sent, last, None)
        if request.limit <= 0:
            self._sizes.put(request, revision, measured.keys_sent, measured.size_bytes)
        return measured

    async def send_stream(
        self, request: _Request, caller: Caller | None, send: Callable[[EncodedRangeResponse], Awaitable[None]]
    ) -> None:
        """Serve a RangeStream call, reading the next message only after ``send`` has returned.

        Compacted may be raised in the middle of the stream.
        """
        scan = _RangeScan(request, caller, RangeCursor(request.key), self._replica)
        query = partial(ranges.read_stream_chunk, request, scan.cursor, counts=self._counts)
        chunk = await self._read(query, request, caller)
        while chunk.next_cursor is not None:
            scan.cursor = chunk.next_cursor
            await send(chunk.response)
            stride = chunk.next_cursor.keys_sent // 2
            async with aclosing(self._scan_in_pairs(scan, ranges.read_next_rows, stride)) as pairs:
                async for parts in pairs:
                    for part in _stream_messages(parts):
                        await send(part)
            await scan.pin.renew(scan.cursor.revision)
            query = partial(ranges.read_stream_chunk, request, scan.cursor, counts=self._counts)
            chunk = await self._read_authorized(scan, query)
        await scan.pin.release()
        await send(chunk.response)

    async def _scan(
        self, scan: _RangeScan, work: Callable[[_Request, RangeCursor, RevisionView], P], stride: int
    ) -> AsyncGenerator[tuple[P, ...], None]:
        """Read the rest of a key range in parts, and yield a result for each part.

        The function ``work`` reads one part, and either encodes its rows or measures their size.
        Its results are yielded in tuples. A tuple has two results if two parts were read in
        parallel, and otherwise one.
        """
        async with aclosing(self._scan_in_pairs(scan, work, stride)) as pairs:
            async for parts in pairs:
                yield parts
        cursor: RangeCursor | None = scan.cursor
        while cursor is not None:
            await scan.pin.renew(cursor.revision)
            part = await self._read_authorized(scan, partial(work, scan.request, cursor))
            scan.cursor, cursor = scan.cursor._replace(keys_sent=part.keys_sent), part.next_cursor
            yield (part,)

    async def _scan_in_pairs(
        self, scan: _RangeScan, work: Callable[[_Request, RangeCursor, RevisionView], P], stride: int
    ) -> AsyncGenerator[tuple[P, ...], None]:
        """Read a key range in parts, two parts at a time in parallel, and yield their results.

        The function ``work`` reads one part and returns its result. A part initially spans
        ``stride`` rows of the key history, in key order. The scan stops when fewer than two full
        parts remain. It yields nothing if the request has a limit.

        Both results are yielded in one tuple. Holding one of them back would use memory that no
        limit accounts for.
        """
        ends: deque[bytes] = deque()
        usual = stride  # target number of keys per part; a key may have many history rows
        while scan.request.limit <= 0 < stride:
            cursor = scan.cursor
            await scan.pin.renew(cursor.revision)
            if len(ends) < 2:
                find_splits = partial(ranges.find_split_keys, scan.request, cursor, stride)
                ends = deque(await self._read_authorized(scan, find_splits))
            if len(ends) < 2:
                return
            middle, end = ends.popleft(), ends.popleft()
            parts: tuple[P, ...] = await gather_pair(
                self._read_authorized(scan, partial(work, *scan.subrange(cursor.start_key, middle))),
                self._read_authorized(scan, partial(work, *scan.subrange(middle, end))),
            )
            if parts[0].next_cursor is not None:
                parts = parts[:1]
            next_cursor, keys = parts[-1].next_cursor, sum(part.keys_sent for part in parts)
            if next_cursor is not None:  # larger rows than before stopped the read early
                end, stride = next_cursor.start_key, parts[-1].keys_sent // 2
                usual = stride
                ends.clear()
            elif keys < usual and stride < MAX_ROWS_PER_KEY * usual:
                stride *= 2
                ends = deque(islice(ends, 1, None, 2))
            scan.cursor = cursor._replace(start_key=end, keys_sent=cursor.keys_sent + keys)
            yield parts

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


def _concat_chunks(parts: Iterable[EncodedRangeRows]) -> ChunkedMessage:
    return ChunkedMessage(chunk for part in parts for chunk in part.chunks)


def _stream_messages(parts: Sequence[EncodedRangeRows]) -> Iterator[EncodedRangeResponse]:
    """Yield RangeStream messages for batches of encoded rows.

    The batches are combined into one message, unless that would be too large. Each batch then gets
    its own message.
    """
    message = EncodedRangeResponse(rpc_pb2.RangeResponse(), _concat_chunks(parts))
    if len(parts) > 1 and message.size_bytes > 2 * ranges.RANGE_CHUNK_BYTES:
        for part in parts:
            yield from _stream_messages((part,))
    elif message.size_bytes:
        yield message
