"""Fair scheduling of connections' work that does not fit into one event loop iteration."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable
from typing import Protocol

from dqlite_py.loop.askers import ASKER

TURN_S = 0.002  # for all connections together, before other callbacks run
SUSPECTS_SHARE = 0.2  # of the loop's time, for all throttled connections together
MOST_TOGETHER = 8  # they cause about a millisecond of work


class Turning(Protocol):
    """A connection with unprocessed input that ``FairScheduler`` can run in time slices."""

    @property
    def suspect(self) -> bool:
        """Whether the peer is using up a flood limit, and gets less processing time."""

    def take_turn(self) -> bool:
        """Process one time slice of the received input; return whether more input remains."""


class Turns:
    """Runs the connections that have unprocessed input in round-robin order.

    Throttled connections have a separate queue, and together get a fixed share of the time. A flood
    therefore costs other clients no more when it uses many connections, and a flooding peer that
    reconnects returns to the end of that queue.
    """

    def __init__(self) -> None:
        self._waiting: deque[Turning] = deque()
        self._suspects: deque[Turning] = deque()
        self._scheduled = False
        self._suspects_scheduled = False

    def wait(self, one: Turning) -> None:
        """Schedule a time slice for ``connection``, which must not be queued already."""
        if one.suspect:
            self._suspects.append(one)
            self._schedule_suspects(0.0)
        else:
            self._waiting.append(one)
            self._schedule()

    def _schedule(self) -> None:
        if self._waiting and not self._scheduled:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._run)

    def _schedule_suspects(self, pause_s: float) -> None:
        if self._suspects and not self._suspects_scheduled:
            self._suspects_scheduled = True
            asyncio.get_running_loop().call_later(pause_s, self._run_suspect)

    def _run(self) -> None:
        self._scheduled = False
        loop = asyncio.get_running_loop()
        end_s = loop.time() + TURN_S
        try:
            for _ in range(len(self._waiting)):
                self._hear(self._waiting.popleft())
                if loop.time() >= end_s:
                    break
        finally:  # a bug in one connection must not stall the others
            self._schedule()

    def _run_suspect(self) -> None:
        loop = asyncio.get_running_loop()
        began_s = loop.time()
        try:
            self._hear(self._suspects.popleft())
        finally:
            self._suspects_scheduled = False
            self._schedule_suspects((loop.time() - began_s) * (1.0 / SUSPECTS_SHARE - 1.0))

    def _hear(self, one: Turning) -> None:
        if one.take_turn():
            self.wait(one)


class Portions:
    """Limits how many stream handlers start or are cancelled in one event loop iteration.

    A connection may open thousands of streams, or lose them all at once. Each costs little, but
    other clients would wait for the sum. Connections are served round-robin, and the work of each
    stays in order. Work runs immediately while the iteration's quota lasts.
    """

    def __init__(self) -> None:
        self.waiting: dict[object, deque[Callable[[], object]]] = {}  # in round-robin order
        self._left = MOST_TOGETHER  # in this iteration; 0 while any work is pending
        self._scheduled = False

    def do(self, asker: object, work: Callable[[], object]) -> None:
        """Call ``work`` on behalf of ``client``, now or in a later iteration. It must not raise."""
        if self._left:
            self._left -= 1
            self._schedule()
            work()
        else:
            self.waiting.setdefault(asker, deque()).append(work)

    def _schedule(self) -> None:
        if not self._scheduled:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._next_turn)

    def _next_turn(self) -> None:
        self._scheduled = False
        self._left = MOST_TOGETHER
        waiting = self.waiting
        while waiting and self._left:
            self._left -= 1
            self._schedule()
            asker = next(iter(waiting))
            queue = waiting.pop(asker)
            work = queue.popleft()
            if queue:
                waiting[asker] = queue
            ASKER.set(asker)
            work()
