"""Reading the changes of one large revision in chunks, for responses that do not fit in memory.

Each chunk has its own read transaction, so a slow client does not block checkpoints. gRPC sends a
message's length first, so a response is read twice: once to measure it, and once to send it.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncGenerator, Callable
from functools import partial
from typing import NamedTuple, TypeVar

from dqlite_py.errors import Compacted, NoLeader, ReadInterrupted, ReadOvertaken, RequestTimeout, TooManyRequests
from dqlite_py.etcd.kv import store
from dqlite_py.etcd.kv.bulk_encoding import EncodedHistoryRows
from dqlite_py.etcd.kv.range_pins import RevisionPin
from dqlite_py.replica.contract import ReplicaPort, SqlConnection

T = TypeVar("T")

# Errors after which a retry may succeed: the database is being rolled back or replaced, is waiting
# for a repair, or is overloaded.
RETRIABLE_READ_ERRORS = (NoLeader, ReadInterrupted, ReadOvertaken, RequestTimeout, TooManyRequests)
READ_RETRY_DELAY_S = 0.01


class RowSpan(NamedTuple):
    """The history rows from ``first_id`` up to, but not including, ``end_id``."""

    first_id: int
    end_id: int


class RevisionScan:
    """Reads committed history rows for one response, and delays their compaction. Event loop only."""

    def __init__(self, replica: ReplicaPort, oldest_revision: int) -> None:
        """Prepare to read rows that a compaction beyond ``oldest_revision`` would delete."""
        self._replica = replica
        self._oldest_revision = oldest_revision
        self._pin = RevisionPin(replica)

    async def chunks(
        self, encode: Callable[[RowSpan, SqlConnection], EncodedHistoryRows], span: RowSpan
    ) -> AsyncGenerator[EncodedHistoryRows, None]:
        """Yield the results of ``encode``, which reads the first rows of a span, until ``span`` is exhausted.

        Chunks without rows are omitted. Raises Compacted.
        """
        while span.first_id < span.end_id:
            chunk = await read_with_retries(self._replica, partial(self._encode, encode, span))
            span = RowSpan(chunk.next_id, span.end_id)
            if span.first_id < span.end_id:  # a response of one chunk needs no pin
                await self._pin.renew(self._oldest_revision)
            if chunk.row_count:
                yield chunk

    async def finish(self) -> None:
        """Let compaction proceed. Without this call, it proceeds after a few seconds."""
        await self._pin.release()

    def _encode(
        self, encode: Callable[[RowSpan, SqlConnection], EncodedHistoryRows], span: RowSpan, session: SqlConnection
    ) -> EncodedHistoryRows:
        if store.get_meta(session, store.META_COMPACT_STARTED, store.NEVER_COMPACTED) > self._oldest_revision:
            raise Compacted
        return encode(span, session)


async def read_with_retries(replica: ReplicaPort, query: Callable[[SqlConnection], T]) -> T:
    """Run ``query`` on a reader thread, and retry it for as long as the database is unavailable."""
    while True:
        try:
            return await replica.read(query)
        except RETRIABLE_READ_ERRORS:
            await asyncio.sleep(READ_RETRY_DELAY_S)
