"""The applied index, and linearizable reads through batched ReadIndex requests (rounds).

See section 6.4 of the Raft dissertation. A round covers only the writes acknowledged before it
began, so readers that arrive during a round join the next one. A lost round can be retried, because
its reads have not run yet. If the leader has changed, the retry gets a new request id (Raft's
context). Otherwise the retry reuses the id, so that a late response to the first request still
counts.
"""

from __future__ import annotations

import asyncio
import heapq
from collections.abc import Callable
from dataclasses import dataclass, field

from dqlite_py.errors import RequestTimeout, TooManyRequests
from dqlite_py.lib.loop.promise import Promise
from dqlite_py.lib.seams import Clock


class AppliedIndex:
    """The last log index whose effect readers can see, and the callbacks that wait for it."""

    def __init__(self, index: int) -> None:
        self.index = index
        # Held while entries are applied. A snapshot or a checkpoint takes it to observe the state
        # between two entries.
        self.lock = asyncio.Lock()
        self._sequence = 0
        self._waiters: list[tuple[int, int, Callable[[], None]]] = []
        self.on_new_waiter: Callable[[], None] | None = None  # ends any batching delay

    @property
    def has_waiters(self) -> bool:
        """Whether any callback is waiting for a later index."""
        return bool(self._waiters)

    def advance(self, index: int) -> None:
        """Advance to ``index``, and run the callbacks that waited for it in index order."""
        assert index >= self.index, (index, self.index)
        self.index = index
        while self._waiters and self._waiters[0][0] <= index:
            heapq.heappop(self._waiters)[2]()

    def call_when_applied(self, index: int, callback: Callable[[], None]) -> None:
        """Call ``callback`` when ``index`` is applied, or immediately if it already is."""
        if index <= self.index:
            callback()
            return
        self._sequence += 1
        heapq.heappush(self._waiters, (index, self._sequence, callback))
        if self.on_new_waiter is not None:  # pragma: no branch - defensive
            self.on_new_waiter()

    async def wait(self, index: int) -> None:
        """Wait until ``index`` is applied."""
        if index <= self.index:
            return
        future: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        self.call_when_applied(index, lambda: None if future.done() else future.set_result(None))
        await future

    async def wait_within(self, index: int, timeout_s: float) -> None:
        """Wait until ``index`` is applied; raise RequestTimeout after ``timeout_s``."""
        try:
            async with asyncio.timeout(timeout_s):
                await self.wait(index)
        except TimeoutError:
            raise RequestTimeout from None


_RETRY_S = 0.5

BarrierCallback = Callable[[Exception | None], None]


@dataclass(slots=True, eq=False)
class _Round:
    context: bytes
    begun_s: float
    readers: list[tuple[float, BarrierCallback]] = field(default_factory=list)


class ReadBarrier:
    """Batches linearizable reads into ReadIndex rounds. Event loop only."""

    def __init__(
        self,
        clock: Clock,
        *,
        prefix: bytes,
        timeout_s: float,
        max_waiting: int,
        begin: Callable[[bytes], None],
        when_applied: Callable[[int, Callable[[], None]], None],
    ) -> None:
        """Create a barrier.

        ``prefix`` makes its ReadIndex request ids unique across members and restarts.
        """
        self._clock = clock
        self._prefix = prefix
        self._timeout_s = timeout_s
        self._max_waiting = max_waiting
        self._begin = begin
        self._when_applied = when_applied
        self._sequence = 0
        self._waiting: list[tuple[float, BarrierCallback]] = []
        self._round: _Round | None = None
        self._confirmed: list[_Round] = []  # confirmed by the leader, but not yet applied locally
        self._scheduled = False
        # Whether the last reader had concurrent ones. If not, the next round starts without delay.
        self._expects_more_readers = True
        self.timed_out_reads = 0
        self.retried_rounds = 0  # rounds that were resent for lack of a response

    def join(self, done: BarrierCallback) -> None:
        """Call ``done(None)`` once a local read would be linearizable.

        That is when a ReadIndex request sent after this call is confirmed, and its index is
        applied. ``done`` receives RequestTimeout if that takes longer than the request timeout. It
        immediately receives TooManyRequests if too many readers are waiting.
        """
        if self._count_waiting() >= self._max_waiting:
            done(TooManyRequests())
            return
        self._waiting.append((self._clock.now_s() + self._timeout_s, done))
        if self._round is None:
            self._start_soon()

    def _count_waiting(self) -> int:
        """Return the number of readers that wait for a ReadIndex round to start, to be confirmed or to be applied."""
        count = len(self._waiting)
        if self._round is not None:
            count += len(self._round.readers)
        for confirmed in self._confirmed:
            count += len(confirmed.readers)
        return count

    def wait(self) -> Promise[None]:
        """Return a promise that resolves once a local read would be linearizable.

        The promise can fail with RequestTimeout, TooManyRequests, or the error given to
        ``fail_all``. While reads arrive one at a time, the ReadIndex request is sent immediately
        instead of being batched.
        """
        promise: Promise[None] = Promise()
        first = not (self._expects_more_readers or self._scheduled)
        self.join(promise.succeed_or_fail_if_pending)
        if first:
            self._start()
        return promise

    def _start_soon(self) -> None:
        """Schedule one ReadIndex request for all readers that arrive in this event loop iteration."""
        if not self._scheduled:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._start_scheduled_round)

    def _start_scheduled_round(self) -> None:
        self._scheduled = False
        # A single reader has left already.
        self._expects_more_readers = len(self._waiting) > int(self._expects_more_readers)
        self._start()

    def _start(self) -> None:
        if self._round is not None or not self._waiting:
            return
        readers, self._waiting = self._waiting, []
        self._send(readers)

    def _send(self, readers: list[tuple[float, BarrierCallback]]) -> None:
        self._sequence += 1
        context = self._prefix + self._sequence.to_bytes(8, "big")
        self._round = _Round(context, self._clock.now_s(), readers)
        self._begin(context)

    def on_read_confirmed(self, context: bytes, index: int) -> None:
        """Handle Raft's confirmation of a ReadIndex request: let its readers proceed once ``index`` is applied."""
        current = self._round
        if current is None or current.context != context:
            return  # the round was abandoned
        self._round = None
        self._confirmed.append(current)

        def applied() -> None:
            if current in self._confirmed:
                self._confirmed.remove(current)
            for _, done in current.readers:
                done(None)

        self._when_applied(index, applied)
        self._start()

    def restart_round(self) -> None:
        """Resend the pending ReadIndex request after a leader change, because it may never get a response."""
        if self._round is not None:
            self._waiting[:0] = self._round.readers
            self._round = None
            self._start_soon()  # not immediately: the caller is still handling the change

    def check_timeouts(self) -> None:
        """Fail readers that have timed out, and resend a ReadIndex request that got no response.

        Call this every tick.
        """
        now_s = self._clock.now_s()
        self._waiting = self._expire(self._waiting, now_s)
        for confirmed in self._confirmed:
            confirmed.readers = self._expire(confirmed.readers, now_s)
        if self._confirmed:  # a read replica may lag for days, and starts rounds all the while
            self._confirmed = [confirmed for confirmed in self._confirmed if confirmed.readers]
        current = self._round
        if current is None:
            return
        current.readers = self._expire(current.readers, now_s)
        if not current.readers:
            self._round = None
            self._start()
        elif now_s - current.begun_s >= _RETRY_S:
            self.retried_rounds += 1
            current.begun_s = now_s
            self._begin(current.context)

    def fail_all(self, error: Exception) -> None:
        """Fail all waiting readers with ``error``, because the replica is stopping."""
        readers = self._waiting + (self._round.readers if self._round else [])
        for confirmed in self._confirmed:
            readers += confirmed.readers
            confirmed.readers = []
        self._waiting = []
        self._round = None
        for _, done in readers:
            done(error)

    def _expire(
        self, readers: list[tuple[float, BarrierCallback]], now_s: float
    ) -> list[tuple[float, BarrierCallback]]:
        kept = []
        for deadline_s, done in readers:
            if deadline_s < now_s:
                self.timed_out_reads += 1
                done(RequestTimeout())
            else:
                kept.append((deadline_s, done))
        return kept
