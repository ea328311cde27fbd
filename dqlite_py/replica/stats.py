"""Read-only statistics of a running replica, for metrics and status reports."""

from __future__ import annotations

from dqlite_py.replica.assembly import ReplicaComponents
from dqlite_py.replica.peers.contract import PeerCounters


class ReplicaStats:
    """A read-only view of the replica's counters and gauges. Event loop only."""

    def __init__(self, components: ReplicaComponents) -> None:
        self._components = components
        self.counters = components.counters
        self.recommended_election_timeouts_ms = components.peer_latency.recommended_timeouts_ms
        self.leader_priorities = components.membership.leader_priorities
        self.catch_up_delays = components.env.catch_up.current

    @property
    def leader_changes_seen(self) -> int:
        """How often this member has seen a new leader."""
        return self._components.leadership.leader_changes_seen

    @property
    def pending_writes(self) -> int:
        """The number of writes to the primary (etcd) database that are queued or not yet committed."""
        pipeline = self._components.leadership.primary_pipeline
        return len(self._components.router.backlog.waiting) + (0 if pipeline is None else pipeline.pending_commands)

    @property
    def timed_out_reads(self) -> int:
        """The number of linearizable reads that timed out waiting for their ReadIndex round."""
        return self._components.read_barrier.timed_out_reads

    @property
    def retried_read_rounds(self) -> int:
        """The number of times that a ReadIndex round was resent for lack of a response."""
        return self._components.read_barrier.retried_rounds

    @property
    def reads_in_progress(self) -> int:
        """The number of reads of the primary (etcd) database that are running now."""
        hosted = self._components.databases.primary
        return 0 if hosted is None else hosted.db.active_reads

    @property
    def log_bytes_written(self) -> int:
        """The number of bytes appended to the Raft log since the start."""
        return self._components.storage.bytes_written

    def connected_peers(self) -> frozenset[int]:
        """Return the members to which this one is connected.

        A witness cannot be queried, so it counts only if its own connection to this member works too.
        """
        transport, members = self._components.transport, self._components.env.history.latest.catalog.members
        witnesses = {member.id for member in members if member.is_witness}
        return transport.connected_peers() - (witnesses - transport.inbound_members())

    def silent_peers(self) -> frozenset[int]:
        """Return the members to which connections time out, instead of being refused."""
        return self._components.transport.silent_peers()

    def disconnects(self, member_id: int) -> int:
        """Return how many of this member's connections to a peer have ended."""
        return self._components.transport.counters.peers[member_id].disconnects

    def peer_counters(self) -> dict[int, PeerCounters]:
        """Return the transport's counters for each current peer, by member id."""
        counters = self._components.transport.counters.peers
        return {member_id: counters[member_id] for member_id in sorted(self._components.transport.peer_ids())}
