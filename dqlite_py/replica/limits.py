"""How much of everything a replica allows itself."""

from __future__ import annotations

from dqlite_py.records import dataclass


@dataclass(frozen=True, slots=True)
class ReplicaLimits:
    """Bounds and intervals of one replica; units are in the names."""

    tick_interval_s: float = 0.1
    election_ticks: int = 10
    election_ticks_max: int = 100  # where a majority is far away
    batch_commands_max: int = 512
    batch_bytes_max: int = 1 << 20  # each is in memory ten times on its way
    queue_commands_max: int = 8192
    queue_bytes_max: int = 64 << 20  # of the queue, and again of what waits for a leader
    reads_waiting_max: int = 20_000  # linearizable ones, for a round or for its index
    batches_in_flight: int = 2
    overlap_commands_min: int = 80
    overlap_bytes: tuple[int, int] = (64 << 10, 512 << 10)  # or so many; larger ones fill memory
    short_job_bytes: int = 256 << 10
    short_write_bytes: int = 16 << 10
    short_write_s: float = 0.002
    gather_s: float = 0.003
    commit_news_delay_s: float = 0.005
    apply_delay_s: float = 0.005
    entry_frames_bytes_max: int = 48 << 20
    transaction_frames_bytes_max: int = 1 << 30  # in parts, each an entry; on disk, not in memory
    undivided_frames_bytes_max: int = 4 << 20  # of one that need not be in parts
    part_frames_bytes_max: int = 256 << 10
    parts_in_flight: int = 8  # proposed and not applied: others' calls wait for these 2 MiB
    message_bytes_max: int = 1 << 20  # of entries in one append, unless a single one is larger
    appends_in_flight: int = 256  # to each member, not acknowledged
    checkpoint_soft_bytes: int = 12 << 20
    checkpoint_hard_bytes: int = 48 << 20
    steps_wal_bytes_max: int = 20 << 20  # of the server's own long steps, which wait then
    checkpoint_entries: int = 10_000
    catch_up_entries: int = 5_000
    catch_up_bytes: int = 64 << 20
    reader_threads: int = 2
    direct_readers: int = 0  # threads that are not the replica's and read a database themselves
    reader_age_max_s: float = 5.0
    snapshot_chunk_bytes: int = 256 << 10  # the event loop is held up by each
    snapshot_call_timeout_s: float = 120.0  # a chunk over 2 KB/s; a dead connection ends it sooner
    apply_batch_entries_max: int = 256
    applying_bytes_max: int = 8 << 20  # of committed entries that the core has handed over
    learners_max: int = 1
    databases_max: int = 500  # an open file and 0.1 MB each, nine files and 1 MB while in use
    pre_vote: bool = True
    check_bytes_per_s: int = 4 << 20  # of database files, in the background; 0: none
    check_pause_s: float = 24 * 3600.0  # after all of them
    deltas: bool = True  # of pages in the log, once all members read them
    deltas_after_s: float = 3600.0  # since the last was upgraded: that may be taken back
    slow_apply_s: float = 0.1  # from here on applying a run of entries is counted as slow
    page_size: int = 4096

    @property
    def election_timeout_s(self) -> float:
        """The shortest time after which a follower campaigns, unless a majority is far away."""
        return self.tick_interval_s * self.election_ticks

    @property
    def request_timeout_s(self) -> float:
        """How long a request may wait for consensus; etcd's 5 s plus two election timeouts."""
        return 5.0 + 2 * self.election_timeout_s
