"""The size limits, timeouts and intervals of a replica."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Final

DEFAULT_LEADER_PRIORITY: Final = 1
OPEN_DATABASE_BYTES: Final = 1 << 20  # of a small database, with its connections and their statement caches
CONCURRENT_CHECKPOINTS: Final = 4  # their databases may be open beyond the bound
_MIN_OPEN_DATABASES: Final = 4


@dataclass(frozen=True, slots=True)
class ReplicaLimits:
    """The tunable limits and intervals of one replica. Each name ends in its unit."""

    tick_interval_s: float = 0.1
    election_ticks: int = 10
    max_election_ticks: int = 100  # the upper bound when the election timeout adapts to a long RTT or to overload
    max_batch_commands: int = 512
    max_batch_bytes: int = 1 << 20  # a batch takes about ten times its size in memory
    max_queue_commands: int = 32_768
    max_queue_bytes: int = 64 << 20  # for each queue on the leader
    # One member's share of the primary database's queue. Its further writes wait in its backlog.
    write_window_commands: int = 2048
    write_window_bytes: int = 4 << 20
    # For the backlog, and likewise for calls that wait for a leader. Flow control normally keeps both far smaller.
    max_backlog_requests: int = 65_536
    max_backlog_bytes: int = 256 << 20
    max_waiting_reads: int = 65_536  # linearizable reads that wait for a read barrier
    max_batches_in_flight: int = 2
    # Pipelined transactions may exceed that number, up to these limits on uncommitted entries.
    max_pipelined_transactions: int = 64
    max_pipelined_transaction_bytes: int = 1 << 20
    pipelined_commit_delay_s: float = 0.025  # for sharing a log entry with queued transactions
    min_pipelined_batch_commands: int = 80
    # A batch in this size range is also worth pipelining. Larger ones would use too much memory.
    pipelined_batch_bytes_range: tuple[int, int] = (128 << 10, 512 << 10)
    max_inline_job_bytes: int = 256 << 10
    max_inline_log_write_bytes: int = 16 << 10
    max_inline_log_write_s: float = 0.002
    batch_delay_s: float = 0.003  # for further commands; longer if the previous batch took longer to commit
    max_batch_delay_s: float = 0.015
    commit_notify_delay_s: float = 0.005
    apply_delay_s: float = 0.005
    max_entry_frames_bytes: int = 48 << 20
    # For a multi-part transaction, which is buffered on disk.
    max_transaction_frames_bytes: int = 1 << 30
    multi_part_threshold_bytes: int = 4 << 20  # larger transactions are split into parts
    max_part_frames_bytes: int = 256 << 10
    max_parts_in_flight: int = 8  # proposed but not applied; other writes wait behind these 2 MiB
    max_message_bytes: int = 1 << 20  # of entries in one append, unless a single entry is larger
    max_appends_in_flight: int = 1024  # unacknowledged, per member; one with a stalled disk serves that far
    wal_soft_limit_bytes: int = 12 << 20
    wal_hard_limit_bytes: int = 48 << 20
    # Maintenance steps pause above this size of unsaved pages.
    max_maintenance_wal_bytes: int = 20 << 20
    checkpoint_interval_entries: int = 10_000
    entry_cache_age_s: int = 30  # an applied entry stays in memory this long, for lagging followers and the archive
    catch_up_entries: int = 5_000
    catch_up_bytes: int = 64 << 20
    max_learner_retention_bytes: int = 256 << 20  # of log retained for snapshots to permanent learners
    reader_threads: int = 2
    max_caller_thread_readers: int = 0  # concurrent reads on threads of an embedding program
    max_reader_age_s: float = 5.0
    snapshot_chunk_bytes: int = 256 << 10  # small, because handling a chunk blocks the event loop
    snapshot_call_timeout_s: float = 120.0  # allows 2 KB/s; a dead connection fails sooner
    max_apply_batch_entries: int = 256
    max_applying_bytes: int = 8 << 20  # of committed entries that wait to be applied
    max_learners: int = 1
    max_databases: int = 500  # each uses 1 descriptor and 0.1 MB while its connections are closed
    max_open_databases: int = 256  # user databases with connections; see ``open_database_bound``
    max_database_descriptors: int = 1 << 20  # for all databases together
    idle_database_s: float = 10.0  # connections are closed after one or two such periods without a request
    pre_vote: bool = True
    leader_priority: int = DEFAULT_LEADER_PRIORITY  # see ``members.leader_priority``
    min_leader_probation_s: float = 10.0  # how long a preferred server must be healthy before it leads
    scrub_bytes_per_s: int = 4 << 20  # 0 disables the background scrubber
    scrub_pause_s: float = 24 * 3600.0  # between two full scrubs
    use_page_deltas: bool = True  # log pages as differences from their previous content
    slow_apply_s: float = 0.1  # a run of entries that takes longer is counted and logged
    page_size: int = 4096

    @property
    def _descriptors_per_open_database(self) -> int:
        """The readers, and one each for the writer, the event loop, checkpoints and a temporary file."""
        return self.reader_threads + 1 + self.max_caller_thread_readers + 4

    def open_database_bound(self, database_count: int) -> int:
        """Return how many user databases may have connections, while that many databases exist."""
        fitting = (self.max_database_descriptors - database_count) // self._descriptors_per_open_database
        return min(self.max_open_databases, max(_MIN_OPEN_DATABASES, fitting))

    def within(self, memory_bytes: int, descriptors: int) -> ReplicaLimits:
        """Return these limits, with the databases bounded by that much memory and that many descriptors."""
        fitting = descriptors - _MIN_OPEN_DATABASES * self._descriptors_per_open_database
        return replace(
            self,
            max_databases=min(self.max_databases, max(_MIN_OPEN_DATABASES, fitting)),
            max_open_databases=memory_bytes // OPEN_DATABASE_BYTES,
            max_database_descriptors=descriptors,
        )

    @property
    def election_timeout_s(self) -> float:
        """The minimum time without a leader before a follower campaigns, unless the RTT is long."""
        return self.tick_interval_s * self.election_ticks

    @property
    def request_timeout_s(self) -> float:
        """How long a request may wait for consensus; etcd's 5 s plus two election timeouts."""
        return 5.0 + 2 * self.election_timeout_s
