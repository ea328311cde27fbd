"""Short delays that batch the leader's commit notifications and the followers' applying."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Sequence

from dqlite_py.raft import Entry
from dqlite_py.replica.consensus.driver_ports import ApplierPort
from dqlite_py.replica.core.read_index import AppliedIndex


class CommitNotifier:
    """Decides when the leader sends followers a commit index that no append has carried.

    Every append carries the commit index, so under steady load separate notifications would only
    double the number of messages. They are therefore delayed by up to ``delay_s``. Followers apply
    that much later, but clients are not affected, because responses depend only on the leader's
    commit index. The commit of an isolated write is sent immediately, since no append may follow
    it.
    """

    def __init__(self, notify: Callable[[], None], delay_s: float) -> None:
        """Create a notifier that calls ``notify`` to send the commit index to the followers that lack it."""
        self._notify = notify
        self._delay_s = delay_s
        self._last_s = -math.inf  # when a notification was last scheduled
        self._due_s: float | None = None
        self._timer: asyncio.TimerHandle | None = None

    def schedule_notification(self) -> None:
        """Notify followers of a new commit index: now if the leader was idle, else later."""
        if self._due_s is not None:
            return
        loop = asyncio.get_running_loop()
        now_s = loop.time()
        before_s, self._last_s = self._last_s, now_s
        if now_s - before_s > self._delay_s:
            self._notify()
            return
        self._due_s = now_s + self._delay_s
        if self._timer is None:
            self._timer = loop.call_at(self._due_s, self._fire)

    def cancel_notification(self) -> None:
        """Cancel the pending notification, because the commit index has been sent."""
        self._due_s = None

    def stop(self) -> None:
        """Cancel the pending notification and its timer."""
        self._due_s = None
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _fire(self) -> None:
        self._timer = None
        loop = asyncio.get_running_loop()
        # Compare with the exact value that the timer was set to. A recomputed value may differ in
        # the last bit, and on a simulated clock the timer would then fire forever.
        if self._due_s is not None and loop.time() < self._due_s:
            self._timer = loop.call_at(self._due_s, self._fire)
        elif self._due_s is not None:
            self._due_s = None
            self._notify()


class ApplyBatcher:
    """Collects committed entries on a follower for a short time, to apply several at once.

    Applying one small entry costs nearly as much as applying several. Under steady load each append
    commits the previous entry, so committed entries are held briefly while more are expected. They
    are flushed as soon as any task waits for the applied index.
    """

    applier: ApplierPort
    """Receives the committed entries, in order and at most ``delay_s`` late."""

    def __init__(self, applied: AppliedIndex, delay_s: float) -> None:
        self._applied = applied
        self._delay_s = delay_s
        self._pending: list[Entry] = []
        self._timer: asyncio.TimerHandle | None = None
        applied.on_new_waiter = self.flush

    def add(self, entries: Sequence[Entry], *, more_expected: bool) -> None:
        """Add committed entries to the pending batch, and submit the batch for applying unless it can wait.

        The batch waits briefly only if more entries are expected and no task is waiting for the
        applied index.
        """
        self._pending += entries
        if not more_expected or self._applied.has_waiters:
            self.flush()
        elif self._timer is None:
            self._timer = asyncio.get_running_loop().call_later(self._delay_s, self.flush)

    def flush(self) -> None:
        """Submit all pending entries to the applier."""
        if self._timer is not None:
            self.stop()
        if self._pending:
            pending, self._pending = self._pending, []
            self.applier.submit(pending)

    def stop(self) -> None:
        """Cancel the timer, without submitting the pending entries."""
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
