"""The leader's replication progress and flow control for each follower."""

from __future__ import annotations

from collections import deque
from collections.abc import Sequence
from enum import IntEnum

from dqlite_py.raft.messages import Entry


class ProgressState(IntEnum):
    """The way in which the leader replicates to a follower. DESIGN.md has a diagram.

    In PROBE, it sends at most one append per heartbeat until the end of the follower's log is
    known. In REPLICATE, it streams appends optimistically. In SNAPSHOT, it sends no appends until
    the snapshot has succeeded or failed.
    """

    PROBE = 0
    REPLICATE = 1
    SNAPSHOT = 2


class Progress:
    """The leader's replication state for one member. Invariant: 0 <= match < next.

    ``match`` is the last index that the member acknowledged as durable, ``next`` is the next index
    to send, and ``sent_commit`` is the highest commit index sent. ``recent_active`` is cleared at
    every quorum check. ``heartbeat_responses`` counts those of the current term.

    The in-flight window has the last index and the size of each unacknowledged append. While it is
    full, by count or by size (0 means no size limit), no more entries may be sent.
    """

    __slots__ = (
        "_inflight",
        "_inflight_bytes",
        "_max_bytes",
        "_max_messages",
        "flow_paused",
        "heartbeat_responses",
        "is_learner",
        "is_window_full",
        "match",
        "next",
        "pending_snapshot",
        "recent_active",
        "sent_commit",
        "state",
    )

    def __init__(
        self, match: int, next_index: int, max_messages: int, max_bytes: int, *, is_learner: bool = False
    ) -> None:
        self.match = match
        self.next = next_index
        self.sent_commit = 0
        self.state = ProgressState.PROBE
        self.pending_snapshot = 0
        self.recent_active = False
        self.heartbeat_responses = 0
        self.flow_paused = False
        self.is_learner = is_learner
        self.is_window_full = False
        self._max_messages = max_messages
        self._max_bytes = max_bytes
        self._inflight: deque[tuple[int, int]] = deque()
        self._inflight_bytes = 0

    def copy(self) -> Progress:
        """Return an independent copy, for use in a changed configuration."""
        clone = Progress(self.match, self.next, self._max_messages, self._max_bytes)
        for name in self.__slots__:
            setattr(clone, name, getattr(self, name))
        clone._inflight = self._inflight.copy()
        return clone

    def _enter(self, state: ProgressState) -> None:
        self.state = state
        self.pending_snapshot = 0
        self.flow_paused = self.is_window_full = False
        self._inflight.clear()
        self._inflight_bytes = 0

    def become_probe(self) -> None:
        """Enter the PROBE state, starting after the pending snapshot or else after ``match``."""
        pending = self.pending_snapshot if self.state is ProgressState.SNAPSHOT else 0
        self._enter(ProgressState.PROBE)
        self.next = max(self.match, pending) + 1
        self.sent_commit = min(self.sent_commit, self.next - 1)

    def become_replicate(self) -> None:
        """Enter the REPLICATE state, streaming from the entry after ``match``."""
        self._enter(ProgressState.REPLICATE)
        self.next = self.match + 1

    def become_snapshot(self, index: int) -> None:
        """Enter the SNAPSHOT state, to wait for the outcome of the snapshot at ``index``."""
        self._enter(ProgressState.SNAPSHOT)
        self.pending_snapshot = index
        self.next = index + 1
        self.sent_commit = index

    def record_sent(self, entries: Sequence[Entry], commit: int) -> None:
        """Record that an append with ``entries`` and the commit index ``commit`` was sent."""
        self.sent_commit = commit
        if self.state is not ProgressState.REPLICATE:
            self.flow_paused = self.flow_paused or bool(entries)
            return
        if entries:
            size_bytes = 0
            for entry in entries:
                size_bytes += len(entry.data)
            self.next += len(entries)
            self._inflight.append((self.next - 1, size_bytes))
            self._inflight_bytes += size_bytes
            self.is_window_full = len(self._inflight) >= self._max_messages or (
                0 < self._max_bytes <= self._inflight_bytes
            )
        self.flow_paused = self.is_window_full

    def record_ack(self, index: int) -> bool:
        """Advance ``match`` to ``index``. Return False if it was already that high."""
        if index <= self.match:
            return False
        self.match = index
        if self.next <= index:
            self.next = index + 1
        self.flow_paused = False
        inflight = self._inflight
        while inflight and inflight[0][0] <= index:
            self._inflight_bytes -= inflight.popleft()[1]
        if self.is_window_full:
            self.is_window_full = len(inflight) >= self._max_messages or (0 < self._max_bytes <= self._inflight_bytes)
        return True

    def record_rejection(self, index: int, hint: int) -> bool:
        """Decrease ``next`` after the follower rejected an append that follows ``index``.

        ``hint`` is the last index at which the logs may agree. Returns False if the rejection is
        stale.
        """
        if self.state is ProgressState.REPLICATE:
            if index <= self.match:
                return False
            self.next = self.match + 1
        else:
            if self.next - 1 != index:
                return False
            self.next = max(min(index, hint + 1), self.match + 1)
            self.flow_paused = False
        self.sent_commit = min(self.sent_commit, self.next - 1)
        return True

    def can_bump_commit(self, index: int) -> bool:
        """Return whether an empty append would advance the follower's commit index."""
        return index > self.sent_commit and self.sent_commit < self.next - 1

    def is_paused(self) -> bool:
        """Return whether sending appends to this follower is paused."""
        return self.flow_paused or self.state is ProgressState.SNAPSHOT

    def __str__(self) -> str:
        words = [f"State{self.state.name.capitalize()} match={self.match} next={self.next}"]
        if self.is_learner:
            words.append("learner")
        if self.is_paused():  # pragma: no cover - transcripts only
            words.append("paused")
        if self.pending_snapshot:  # pragma: no cover - transcripts only
            words.append(f"pendingSnap={self.pending_snapshot}")
        if not self.recent_active:
            words.append("inactive")
        if self._inflight:  # pragma: no cover - transcripts only
            words.append(f"inflight={len(self._inflight)}{'[full]' if self.is_window_full else ''}")
        return " ".join(words)
