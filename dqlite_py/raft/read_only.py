"""The leader's queue of ReadIndex requests that wait for a quorum (dissertation 6.4)."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass

from dqlite_py.raft.messages import Message


@dataclass(frozen=True, slots=True)
class PendingRead:
    """A ReadIndex request, with the commit index at its arrival and its sequence number."""

    request: Message
    index: int
    sequence: int


class PendingReads:
    """The ReadIndex requests of the current term, queued until a quorum confirms the leader.

    Every heartbeat carries the sequence number of the latest request. A follower that echoes number
    n still followed this leader after the requests up to n had arrived, so it confirms all of them.
    The numbers need to be unique only within a term, because responses from other terms are
    dropped.
    """

    def __init__(self) -> None:
        self._queue: deque[PendingRead] = deque()
        self._last = 0
        self._confirmed: dict[int, int] = {}

    def __len__(self) -> int:
        return len(self._queue)

    def add(self, request: Message, index: int) -> None:
        """Queue ``request``, whose read must wait until ``index`` is applied."""
        self._last += 1
        self._queue.append(PendingRead(request, index, self._last))

    def heartbeat_context(self) -> bytes:
        """Return the sequence number of the latest ReadIndex request, to send in a heartbeat.

        The result is empty if no request is pending.
        """
        return self._last.to_bytes(8, "big") if self._queue else b""

    def record_ack(self, member: int, context: bytes) -> None:
        """Record that ``member`` has confirmed the ReadIndex requests up to a sequence number.

        ``context`` is that number, as the member echoed it in a heartbeat response.
        """
        sequence = int.from_bytes(context, "big")
        if sequence > self._confirmed.get(member, 0):
            self._confirmed[member] = sequence

    def acked_sequences(self) -> dict[int, int]:
        """Return the highest sequence number that each member has echoed."""
        return self._confirmed

    def release(self, sequence: int) -> list[PendingRead]:
        """Remove and return the requests up to number ``sequence``."""
        released = []
        while self._queue and self._queue[0].sequence <= sequence:
            released.append(self._queue.popleft())
        return released
