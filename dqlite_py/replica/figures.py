"""What can be measured of a running replica, for whoever shows it."""

from __future__ import annotations

from dqlite_py.peers.contract import PeerCounters
from dqlite_py.replica.assembly import Parts
from dqlite_py.replica.counters import ReplicaCounters


class Figures:
    """Reads the parts and changes nothing. Event loop only."""

    def __init__(self, parts: Parts) -> None:
        self._parts = parts

    @property
    def counters(self) -> ReplicaCounters:
        """What the parts have counted since the start."""
        return self._parts.counters

    @property
    def leader_changes_seen(self) -> int:
        """How often this member has seen a new leader."""
        return self._parts.leadership.changes_seen

    @property
    def pending_writes(self) -> int:
        """How many writes wait for consensus on this member."""
        pipeline = self._parts.leadership.pipeline
        return pipeline.pending if pipeline is not None else 0

    @property
    def reads_failed(self) -> int:
        """How many linearizable reads were not confirmed in time."""
        return self._parts.barrier.failed

    @property
    def reads_slow(self) -> int:
        """How often a confirmation of reads was asked for again."""
        return self._parts.barrier.slow

    @property
    def reads_under_way(self) -> int:
        """How many reads of the primary database are under way."""
        hosted = self._parts.databases.primary
        return 0 if hosted is None else hosted.db.reads_under_way

    @property
    def log_bytes_written(self) -> int:
        """How many bytes of batches have been appended to the log since the start."""
        return self._parts.storage.bytes_written

    def peers(self) -> dict[int, PeerCounters]:
        """Return what was counted of every peer that is a member now, by its id."""
        found = self._parts.transport.counters.peers
        return {member_id: found[member_id] for member_id in sorted(self._parts.transport.peers())}

    def timeouts_wanted_ms(self) -> dict[int, int]:
        """Return, by peer, the election timeout that its distance takes; 0: the present one."""
        return self._parts.distances.wanted_ms()

    def connected(self) -> frozenset[int]:
        """Return the ids of the peers to which a connection stands."""
        return self._parts.transport.connected()
