"""Short delays that batch commit notifications on the leader and applies on followers."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence

from dqlite_py.raft import (
    Message,
)
from dqlite_py.replica.driver_ports import (
    Applies,
)
from dqlite_py.replica.read_index import AppliedIndex


class CommitNews:
    """Decides when followers hear of a commit index that no entry has told them.

    Every append tells it, so while commands follow one another the next entry brings the news, and
    messages of its own would cost as much again as the entry itself. Followers then apply up to
    ``delay_s`` later; nobody is answered later, because answers rest on the leader's commit index.
    A command that came alone is told of at once: nothing may follow it.
    """

    def __init__(self, tell: Callable[[], None], delay_s: float) -> None:
        """``tell`` sends what there is to tell then."""
        self._tell = tell
        self._delay_s = delay_s
        self._last_s = -math.inf  # when there was news before
        self._due_s: float | None = None
        self._timer: asyncio.TimerHandle | None = None

    def untold(self) -> None:
        """There is a commit index that not every follower has been told."""
        if self._due_s is not None:
            return
        loop = asyncio.get_running_loop()
        now_s = loop.time()
        before_s, self._last_s = self._last_s, now_s
        if now_s - before_s > self._delay_s:
            self._tell()
            return
        self._due_s = now_s + self._delay_s
        if self._timer is None:
            self._timer = loop.call_at(self._due_s, self._fire)

    def told(self) -> None:
        """An entry has brought the news, or ``tell`` was called."""
        self._due_s = None

    def stop(self) -> None:
        """Call ``tell`` no more."""
        self._due_s = None
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _fire(self) -> None:
        self._timer = None
        loop = asyncio.get_running_loop()
        # The very number that the timer was set to: one computed otherwise may differ by the last
        # bit, and on a clock that stands still the timer would fire for ever.
        if self._due_s is not None and loop.time() < self._due_s:
            self._timer = loop.call_at(self._due_s, self._fire)
        elif self._due_s is not None:
            self._due_s = None
            self._tell()


class ApplyPace:
    """Hands committed entries over, in order; a few at a time while more is coming.

    Applying one small entry costs nearly as much as applying several. A leader whose commands
    follow one another tells each commit index with the next entry, so what it commits waits for
    company. Nobody waits for it meanwhile: who does makes the follower apply at once.
    """

    applier: Applies
    """Is given what is to be applied, at most ``delay_s`` late."""

    def __init__(self, applied: AppliedIndex, delay_s: float) -> None:
        self._applied = applied
        self._delay_s = delay_s
        self._held: list[Message] = []
        self._timer: asyncio.TimerHandle | None = None
        applied.hurry = self.now

    def hand_over(self, messages: Sequence[Message], *, more_comes: bool) -> None:
        """Apply ``messages`` and what is held, now or, if ``more_comes``, when there is more."""
        self._held += messages
        if not more_comes or self._applied.awaited:
            self.now()
        elif self._held and self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(self._delay_s, self.now)

    def now(self) -> None:
        """Apply what is held."""
        self.stop()
        held, self._held = self._held, []
        for message in held:
            self.applier.submit(message)

    def stop(self) -> None:
        """Hold for ever what is held: there will be no later."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
