"""Lists that are too long to be held: read as their client takes them, two parts at once.

All parts are of one revision, fixed with the first. Each is a read of its own, so that a slow
client holds up no checkpoint. Where it must be told how long an answer is, that is measured before.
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
CHANGES_MAX: Final = 64  # of each key that a part may have in it
_Request = rpc_pb2.RangeRequest


class ReadInterval(Protocol):
    """Reads what a caller may see of an interval."""

    async def __call__(
        self,
        query: Callable[[View], T],
        request: rpc_pb2.RangeRequest,
        caller: Caller | None,
    ) -> T:
        """Run ``query``; raise AuthOldRevision if users have changed since the caller's."""


class _List:
    """One that is being sent."""

    def __init__(
        self, request: _Request, caller: Caller | None, place: Place, replica: ReplicaPort
    ) -> None:
        self.request = request
        self.caller = caller
        self.place = place  # how far it has come
        self.running = RunningList(replica)

    def section(self, start: bytes, end: bytes) -> tuple[_Request, Place]:
        """Return the request for some of its keys, and where that begins."""
        part = _Request()
        part.CopyFrom(self.request)
        part.range_end = end
        return part, self.place._replace(start=start, sent=0)


class LongLists:
    """Sends them. Event loop only."""

    def __init__(
        self, replica: ReplicaPort, machine: EtcdMachine, read: ReadInterval, counts: Counts
    ) -> None:
        self._replica = replica
        self._machine = machine
        self._read = read
        self._counts = counts
        self._sizes = Sizes()

    async def answer(self, request: _Request, caller: Caller | None, start: Place) -> LongRange:
        """Find out how long an answer will be, which its client is told first."""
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
        """Return the size of a whole answer, its keys, and the last of them."""
        request, revision = asked.request, asked.place.revision
        await asked.running.goes_on(revision)
        again = partial(ranges.measure_again, request, asked.place, sizes=self._sizes)
        found = await self._read_on(asked, again)
        if found is None:
            size_bytes, last = 0, b""
            # So many would not show that they are all.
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
        """Tell an answer in pieces, the next when one is taken.

        Raises Compacted in the middle too.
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
        """Do something for the rest of a list, part by part."""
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
        """Do something for two parts at once, as long as a list has two more of full size.

        A part has the keys between two that lie so many changes ``apart``. Both are given together:
        one that is kept here would be memory that no bound knows of.
        """
        ends: deque[bytes] = deque()
        usual = apart  # keys of a part; each may have changed many times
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
            if then is not None:  # the rows are larger than those before
                end, apart = then.start, found[-1].sent // 2
                usual = apart
                ends.clear()
            elif keys < usual and apart < CHANGES_MAX * usual:
                apart *= 2
                ends = deque(islice(ends, 1, None, 2))
            asked.place = place._replace(start=end, sent=place.sent + keys)
            yield found

    async def _read_on(self, asked: _List, query: Callable[[View], T]) -> T:
        """Read more of a list that has begun.

        Users that change meanwhile do not end it, unless its caller may not read it any more.
        """
        while True:
            caller = asked.caller
            if caller is not None:
                state = await self._machine.auth.known()
                caller = caller._replace(revision=max(caller.revision, state.revision))
            try:
                return await self._read(query, asked.request, caller)
            except AuthOldRevision:  # they have changed again
                await asyncio.sleep(0)


def _joined(parts: Iterable[Rows]) -> InPieces:
    return InPieces(piece for part in parts for piece in part.pieces)


def _messages(parts: Sequence[Rows]) -> Iterator[EncodedRange]:
    """Return rows as one message of a stream, unless that is longer than clients take."""
    whole = EncodedRange(rpc_pb2.RangeResponse(), _joined(parts))
    if len(parts) > 1 and whole.size_bytes > 2 * ranges.CHUNK_BYTES:
        for part in parts:
            yield from _messages((part,))
    elif whole.size_bytes:
        yield whole
