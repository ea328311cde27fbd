"""The size limits, timeouts and intervals of a replica."""

from __future__ import annotations

from dqlite_py.records import dataclass


@dataclass(frozen=True, slots=True)
class ReplicaLimits:
    """The tunable limits and intervals of one replica. Each name ends in its unit."""

    tick_interval_s: float = 0.1
    election_ticks: int = 10
    election_ticks_max: int = 100  # the upper bound when the election timeout adapts to a long RTT
    batch_commands_max: int = 512
    batch_bytes_max: int = 1 << 20  # a batch takes about ten times its size in memory
    queue_commands_max: int = 8192
    queue_bytes_max: int = 64 << 20  # for each queue, and for requests that wait for a leader
    reads_waiting_max: int = 20_000  # linearizable reads that wait for a read barrier
    batches_in_flight: int = 2
    overlap_commands_min: int = 80
    # A batch in this size range is also worth pipelining. Larger ones would use too much memory.
    overlap_bytes: tuple[int, int] = (64 << 10, 512 << 10)
    short_job_bytes: int = 256 << 10
    short_write_bytes: int = 16 << 10
    short_write_s: float = 0.002
    gather_s: float = 0.003
    commit_news_delay_s: float = 0.005
    apply_delay_s: float = 0.005
    entry_frames_bytes_max: int = 48 << 20
    # For a multi-part transaction, which is buffered on disk.
    transaction_frames_bytes_max: int = 1 << 30
    undivided_frames_bytes_max: int = 4 << 20  # larger transactions are split into parts
    part_frames_bytes_max: int = 256 << 10
    parts_in_flight: int = 8  # proposed but not applied; other writes wait behind these 2 MiB
    message_bytes_max: int = 1 << 20  # of entries in one append, unless a single entry is larger
    appends_in_flight: int = 256  # unacknowledged, per member
    checkpoint_soft_bytes: int = 12 << 20
    checkpoint_hard_bytes: int = 48 << 20
    steps_wal_bytes_max: int = 20 << 20  # maintenance steps pause above this size of unsaved pages
    checkpoint_entries: int = 10_000
    catch_up_entries: int = 5_000
    catch_up_bytes: int = 64 << 20
    reader_threads: int = 2
    direct_readers: int = 0  # concurrent reads on threads of an embedding program
    reader_age_max_s: float = 5.0
    snapshot_chunk_bytes: int = 256 << 10  # small, because handling a chunk blocks the event loop
    snapshot_call_timeout_s: float = 120.0  # allows 2 KB/s; a dead connection fails sooner
    apply_batch_entries_max: int = 256
    applying_bytes_max: int = 8 << 20  # of committed entries that wait to be applied
    learners_max: int = 1
    databases_max: int = 500  # each uses 1 descriptor and 0.1 MB when idle, 9 and 1 MB in use
    pre_vote: bool = True
    check_bytes_per_s: int = 4 << 20  # 0 disables the background scrubber
    check_pause_s: float = 24 * 3600.0  # between two full scrubs
    deltas: bool = True  # log pages as deltas once all members support that
    deltas_after_s: float = 3600.0  # after the last member's upgrade, before new formats are used
    slow_apply_s: float = 0.1  # a run of entries that takes longer is counted and logged
    page_size: int = 4096

    @property
    def election_timeout_s(self) -> float:
        """The minimum time without a leader before a follower campaigns, unless the RTT is long."""
        return self.tick_interval_s * self.election_ticks

    @property
    def request_timeout_s(self) -> float:
        """How long a request may wait for consensus; etcd's 5 s plus two election timeouts."""
        return 5.0 + 2 * self.election_timeout_s
