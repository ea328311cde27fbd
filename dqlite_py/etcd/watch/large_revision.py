"""Delivery of a revision whose events do not fit in memory, such as the deletion of a million keys.

The stream's outbox holds only a placeholder. When that reaches the front, the events are read as the
client consumes them. They form one response, as in etcd, unless the watcher accepts fragments.
"""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable
from contextlib import aclosing
from dataclasses import dataclass
from functools import partial
from typing import Final

from dqlite_py.errors import Compacted, RequestTimeout
from dqlite_py.etcd.kv.bulk_encoding import EncodedHistoryRows
from dqlite_py.etcd.kv.revision_scan import RevisionScan, RowSpan, read_with_retries
from dqlite_py.etcd.kv.store import MAIN_REVISION_SHIFT, first_row_id_after_revision
from dqlite_py.etcd.watch.history import HistoryReader, WatchFilter
from dqlite_py.lib.http.grpc.messages import ChunkedMessage, LazilyEncodedMessage
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.replica.contract import ReplicaPort

FRAGMENT_FIELD: Final = rpc.WatchResponse(fragment=True).SerializeToString()
_QUEUED_BYTES: Final = 16 << 10  # more than a stream sends together, so a placeholder is always sent alone

_Send = Callable[[bytes | LazilyEncodedMessage], Awaitable[None]]
_ReadChunks = Callable[[], AsyncGenerator[EncodedHistoryRows, None]]


@dataclass(slots=True, eq=False)
class LargeRevision:
    """The events of one large revision for one watcher, which have not been read yet."""

    replica: ReplicaPort
    history: HistoryReader
    watch_filter: WatchFilter
    revision: int
    prefix: bytes  # the serialized header and watch id
    chunk_bytes: int
    fragment_bytes: int | None  # None unless the watcher accepts fragments
    on_sent: Callable[[int], None]  # receives the number of events

    def __len__(self) -> int:
        """Return the size that the placeholder counts for in an outbox."""
        return _QUEUED_BYTES

    async def send(self, send: _Send, *, allow_lazy: bool) -> None:
        """Read the events and pass them to ``send``. Nothing is sent if no event matches the filter.

        Without ``allow_lazy``, an unfragmented response is built in memory. Raises RequestTimeout if
        compaction deletes the events first. That must end the stream, because later events may be
        queued already. The client resumes the watch, and learns then whether it is compacted.
        """
        try:
            scan, read = await self._begin_scan()
            if self.fragment_bytes is None:
                await self._send_response(read, send, allow_lazy=allow_lazy)
            else:
                await self._send_fragments(read, send)
        except Compacted as error:
            raise RequestTimeout from error
        await scan.finish()

    async def _begin_scan(self) -> tuple[RevisionScan, _ReadChunks]:
        watch_filter, revision, max_bytes = self.watch_filter, self.revision, self.chunk_bytes
        if watch_filter.with_prev_kv:
            oldest = await read_with_retries(
                self.replica, partial(self.history.oldest_complete_revision, first=revision)
            )
            watch_filter = watch_filter._replace(with_prev_kv=oldest < revision)
        if self.fragment_bytes is not None:
            max_bytes = min(max_bytes, self.fragment_bytes - len(self.prefix) - len(FRAGMENT_FIELD))
        scan = RevisionScan(self.replica, revision - watch_filter.with_prev_kv)
        encode = partial(self.history.read_events_of_span, watch_filter, max_bytes)
        span = RowSpan(revision << MAIN_REVISION_SHIFT, first_row_id_after_revision(revision))
        return scan, partial(scan.chunks, encode, span)

    async def _send_fragments(self, read: _ReadChunks, send: _Send) -> None:
        held = b""  # a chunk is sent once it is known whether another follows
        async with aclosing(read()) as chunks:
            async for chunk in chunks:
                if held:
                    await send(self.prefix + held + FRAGMENT_FIELD)
                held = chunk.data
                self.on_sent(chunk.row_count)
        if held:
            await send(self.prefix + held)

    async def _send_response(self, read: _ReadChunks, send: _Send, *, allow_lazy: bool) -> None:
        parts, size_bytes, events = [self.prefix], len(self.prefix), 0
        async for chunk in read():
            if not (allow_lazy and events):
                parts.append(chunk.data)
            size_bytes += len(chunk.data)
            events += chunk.row_count
        if events:
            is_complete = size_bytes == sum(map(len, parts))
            await send(b"".join(parts) if is_complete else LazilyEncodedMessage(size_bytes, self._generate(read)))
            self.on_sent(events)

    async def _generate(self, read: _ReadChunks) -> AsyncGenerator[ChunkedMessage, None]:
        """Yield the prefix, and then whole events. The JSON gateway relies on this division."""
        yield ChunkedMessage((self.prefix,))
        async with aclosing(read()) as chunks:
            async for chunk in chunks:
                yield ChunkedMessage((chunk.data,))
