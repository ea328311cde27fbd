"""Log retention for members that have just been sent a snapshot."""

from __future__ import annotations

from typing import Final

from dqlite_py.lib.seams import Clock
from dqlite_py.raft import RawNode, Role
from dqlite_py.replica.peers.transport import PeerTransport

CATCH_UP_RETENTION_S: Final = 60.0  # in addition to the duration of the transfer


class CatchUpRetention:
    """Tracks the log entries that the recipients of snapshots still need. Event loop only.

    A recipient must install its snapshot and then fetch the entries that were logged during the
    transfer. If the leader trimmed them first, a member of a busy cluster would need one snapshot
    after another. Retention is limited in time, so a stuck member cannot fill the leader's disk.
    """

    def __init__(self, raft: RawNode, transport: PeerTransport, clock: Clock) -> None:
        self._raft = raft
        self._transport = transport
        self._clock = clock
        self._sent: dict[int, tuple[int, float]] = {}  # snapshot index and deadline, by member

    def snapshot_sent(self, member_id: int, index: int, transfer_s: float) -> None:
        """Start retaining the log after ``index`` for a member that has just received the snapshot at that index.

        ``transfer_s`` is how long the transfer took. The retention lasts that long plus
        ``CATCH_UP_RETENTION_S``.
        """
        self._sent[member_id] = index, self._clock.now_s() + transfer_s + CATCH_UP_RETENTION_S

    def retention_indexes(self) -> list[int]:
        """Return, for each connected member that recently got a snapshot, the index after which it needs the log."""
        now_s, progress = self._clock.now_s(), self._raft.progress
        self._sent = {member: sent for member, sent in self._sent.items() if sent[1] > now_s}
        if self._raft.role is not Role.LEADER:
            return []
        return [
            max(index, progress[member].match)
            for member, (index, _) in self._sent.items()
            if member in progress and member in self._transport.connected_peers()
        ]
