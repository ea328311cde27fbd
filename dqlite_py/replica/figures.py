"""Read-only statistics of a running replica, for metrics and status reports."""

from __future__ import annotations

from dqlite_py.peers.contract import PeerCounters
from dqlite_py.replica.assembly import Parts
from dqlite_py.replica.counters import ReplicaCounters


class Figures:
    """A read-only view of the replica's counters and gauges. Event loop only."""

    def __init__(self, parts: Parts) -> None:
        self._parts = parts

    @property
    def counters(self) -> ReplicaCounters:
        """The totals that the replica's components have counted since the start."""
        return self._parts.counters

    @property
    def leader_changes_seen(self) -> int:
        """How often this member has seen a new leader."""
        return self._parts.leadership.changes_seen

    @property
    def pending_writes(self) -> int:
        """The number of writes to the primary database that are queued or not yet committed."""
        pipeline = self._parts.leadership.pipeline
        return pipeline.pending if pipeline is not None else 0

    @property
    def reads_failed(self) -> int:
        """The number of linearizable reads that timed out waiting for their ReadIndex round."""
        return self._parts.barrier.failed

    @property
    def reads_slow(self) -> int:
        """The number of times that a ReadIndex round was resent for lack of a response."""
        return self._parts.barrier.slow

    @property
    def reads_under_way(self) -> int:
        """The number of reads of the primary database that are running now."""
        hosted = self._parts.databases.primary
        return 0 if hosted is None else hosted.db.reads_under_way

    @property
    def log_bytes_written(self) -> int:
        """The number of bytes appended to the Raft log since the start."""
        return self._parts.storage.bytes_written

    def peers(self) -> dict[int, PeerCounters]:
        """Return the transport's counters for each current peer, by member id."""
        found = self._parts.transport.counters.peers
        return {member_id: found[member_id] for member_id in sorted(self._parts.transport.peers())}

    def timeouts_wanted_ms(self) -> dict[int, int]:
        """Return the election timeout that each peer's RTT requires; 0 if no change is needed."""
        return self._parts.distances.wanted_ms()

    def connected(self) -> frozenset[int]:
        """Return the ids of the peers to which this member is connected."""
        return self._parts.transport.connected()
