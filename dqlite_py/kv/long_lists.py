"""Streaming of range responses that are too large to hold in memory.

Keys are read as the client consumes them, two parts at a time. All parts are at the same revision,
which the first read fixes. Each part is a separate read transaction, so a slow client does not
block checkpoints. For a unary Range call, whose length gRPC sends first, the response is measured
beforehand.
"""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable, Iterator, Sequence
from contextlib import aclosing
from functools import partial
from itertools import islice
from typing import Final, Protocol, TypeVar

from dqlite_py.auth.refusals import AuthOldRevision
from dqlite_py.auth.state import Caller
from dqlite_py.http.grpc.messages import InPieces
from dqlite_py.kv import ranges
from dqlite_py.kv.committed import both
from dqlite_py.kv.counts import Counts, Sizes
from dqlite_py.kv.encoded import EncodedRange, LongRange
from dqlite_py.kv.machine import EtcdMachine
from dqlite_py.kv.ranges import Measured, Place, Rows
from dqlite_py.kv.running_lists import RunningList
from dqlite_py.kv.store import View
from dqlite_py.pb import rpc_pb2
from dqlite_py.replica.contract import ReplicaPort

T = TypeVar("T")
P = TypeVar("P", Measured, Rows)
CHANGES_MAX: Final = 64  # limit on the assumed number of history rows per key when sizing a part
_Request = rpc_pb2.RangeRequest


class ReadInterval(Protocol):
    """A function that reads a key range after checking the caller's permission for it."""

    async def __call__(
        self,
        query: Callable[[View], T],
        request: rpc_pb2.RangeRequest,
        caller: Caller | None,
    ) -> T:
        """Run ``query``. Raises AuthOldRevision if the caller's auth revision is out of date."""


class _List:
    """The state of one large range response that is being sent."""

    def __init__(
        self, request: _Request, caller: Caller | None, place: Place, replica: ReplicaPort
    ) -> None:
        self.request = request
        self.caller = caller
        self.place = place  # where the next read starts
        self.running = RunningList(replica)

    def section(self, start: bytes, end: bytes) -> tuple[_Request, Place]:
        """Return the request and the cursor that read only the keys from ``start`` to ``end``."""
        part = _Request()
        part.CopyFrom(self.request)
        part.range_end = end
        return part, self.place._replace(start=start, sent=0)


class LongLists:
    """Sends large range responses in parts, with bounded memory. Use it only on the event loop."""

    def __init__(
        self, replica: ReplicaPort, machine: EtcdMachine, read: ReadInterval, counts: Counts
    ) -> None:
        self._replica = replica
        self._machine = machine
        self._read = read
        self._counts = counts
        self._sizes = Sizes()

    async def answer(self, request: _Request, caller: Caller | None, start: Place) -> LongRange:
        """Measure a large response, and return an object that reads its keys on demand."""
        response = rpc_pb2.RangeResponse()
        response.header.revision = start.header_revision
        asked = _List(request, caller, start, self._replica)
        found = await self._measure(asked)
        response.count = found.sent
        if found.sent == request.limit:
            count = partial(ranges.count, request, start.revision, found, counts=self._counts)
            response.count = await self._read_on(asked, count)
            response.more = response.count > found.sent
        asked.place = start

        async def read() -> AsyncGenerator[InPieces, None]:
            apart = ranges.CHUNK_BYTES // 2 * found.sent // (found.size_bytes + 1)
            apart = min(apart, 2 * ranges.CHUNK_ROWS)
            async with aclosing(self._parts(asked, ranges.next_rows, apart)) as parts:
                async for together in parts:
                    yield _joined(together)
            await asked.running.ends()

        return LongRange(response, found.size_bytes, read)

    async def _measure(self, asked: _List) -> Measured:
        """Return the encoded size, the key count and the last key of the complete response."""
        request, revision = asked.request, asked.place.revision
        await asked.running.goes_on(revision)
        again = partial(ranges.measure_again, request, asked.place, sizes=self._sizes)
        found = await self._read_on(asked, again)
        if found is None:
            size_bytes, last = 0, b""
            # One row fewer than a read measures, so that the read can detect the end of its part.
            async for parts in self._parts(asked, ranges.measure, ranges.MEASURED_ROWS - 1):
                size_bytes += sum(part.size_bytes for part in parts)
                last = next((part.last for part in reversed(parts) if part.last), last)
            found = Measured(size_bytes, asked.place.sent, last, None)
        if request.limit <= 0:
            self._sizes.note(request, revision, found.sent, found.size_bytes)
        return found

    async def stream(
        self,
        request: _Request,
        caller: Caller | None,
        tell: Callable[[EncodedRange], Awaitable[None]],
    ) -> None:
        """Serve a RangeStream call, reading the next message only after ``send`` has returned.

        Compacted may be raised in the middle of the stream.
        """
        asked = _List(request, caller, Place(request.key), self._replica)
        query = partial(ranges.piece, request, asked.place, counts=self._counts)
        piece = await self._read(query, request, caller)
        while piece.then is not None:
            asked.place = piece.then
            await tell(piece.response)
            apart = piece.then.sent // 2
            async with aclosing(self._pairs(asked, ranges.next_rows, apart)) as pairs:
                async for parts in pairs:
                    for part in _messages(parts):
                        await tell(part)
            await asked.running.goes_on(asked.place.revision)
            query = partial(ranges.piece, request, asked.place, counts=self._counts)
            piece = await self._read_on(asked, query)
        await asked.running.ends()
        await tell(piece.response)

    async def _parts(
        self, asked: _List, work: Callable[[_Request, Place, View], P], apart: int
    ) -> AsyncGenerator[tuple[P, ...], None]:
        """Apply ``work`` to the rest of the range, one or two parts at a time, and yield the
        results.
        """
        async with aclosing(self._pairs(asked, work, apart)) as pairs:
            async for parts in pairs:
                yield parts
        place: Place | None = asked.place
        while place is not None:
            await asked.running.goes_on(place.revision)
            part = await self._read_on(asked, partial(work, asked.request, place))
            asked.place, place = asked.place._replace(sent=part.sent), part.then
            yield (part,)

    async def _pairs(
        self, asked: _List, work: Callable[[_Request, Place, View], P], apart: int
    ) -> AsyncGenerator[tuple[P, ...], None]:
        """Apply ``work`` to two parts concurrently, as long as two full parts of the range remain.

        The boundaries of a part are ``stride`` history rows apart in the key index. Both results
        are yielded together, because a result held back here would not count against any memory
        limit.
        """
        ends: deque[bytes] = deque()
        usual = apart  # target number of keys per part; a key may have many history rows
        while asked.request.limit <= 0 < apart:
            place = asked.place
            await asked.running.goes_on(place.revision)
            if len(ends) < 2:
                look = partial(ranges.keys_apart, asked.request, place, apart)
                ends = deque(await self._read_on(asked, look))
            if len(ends) < 2:
                return
            middle, end = ends.popleft(), ends.popleft()
            found: tuple[P, ...] = await both(
                self._read_on(asked, partial(work, *asked.section(place.start, middle))),
                self._read_on(asked, partial(work, *asked.section(middle, end))),
            )
            if found[0].then is not None:
                found = found[:1]
            then, keys = found[-1].then, sum(part.sent for part in found)
            if then is not None:  # the rows are larger than before, so the read stopped early
                end, apart = then.start, found[-1].sent // 2
                usual = apart
                ends.clear()
            elif keys < usual and apart < CHANGES_MAX * usual:
                apart *= 2
                ends = deque(islice(ends, 1, None, 2))
            asked.place = place._replace(start=end, sent=place.sent + keys)
            yield found

    async def _read_on(self, asked: _List, query: Callable[[View], T]) -> T:
        """Run the next read of a response that has already started.

        A concurrent change of users or roles ends the response only if the caller has lost read
        permission.
        """
        while True:
            caller = asked.caller
            if caller is not None:
                state = await self._machine.auth.known()
                caller = caller._replace(revision=max(caller.revision, state.revision))
            try:
                return await self._read(query, asked.request, caller)
            except AuthOldRevision:  # users or roles changed again
                await asyncio.sleep(0)


def _joined(parts: Iterable[Rows]) -> InPieces:
    return InPieces(piece for part in parts for piece in part.pieces)


def _messages(parts: Sequence[Rows]) -> Iterator[EncodedRange]:
    """Combine parts into one stream message, or yield them separately if it would be too large."""
    whole = EncodedRange(rpc_pb2.RangeResponse(), _joined(parts))
    if len(parts) > 1 and whole.size_bytes > 2 * ranges.CHUNK_BYTES:
        for part in parts:
            yield from _messages((part,))
    elif whole.size_bytes:
        yield whole
