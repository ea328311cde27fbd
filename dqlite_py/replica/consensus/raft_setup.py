"""The configuration and the log reader with which a member creates its Raft core."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial

from dqlite_py.raft import ConfState, Entry, EntryKind, HardState, RawNodeConfig, Snapshot
from dqlite_py.replica.consensus.log_preallocator import LogPreallocator
from dqlite_py.replica.core.entries import is_whole_transaction
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.journal.raft_storage import RaftStorage


def raft_config(
    env: ReplicaEnv, log: ReplicaLogReader, preallocator: LogPreallocator, *, is_witness: bool = False
) -> RawNodeConfig:
    """Return the Raft configuration of a server or a witness."""
    limits = env.limits
    return RawNodeConfig(
        id=env.member_id,
        storage=log,
        random=env.random,
        election_tick=limits.election_ticks,
        heartbeat_tick=1,
        applied=env.applied.index,
        term_floor=int(env.clock.wall_s()),
        max_size_per_message_bytes=limits.max_message_bytes,
        max_probe_bytes=16 << 10,
        max_applying_bytes=limits.max_applying_bytes,
        max_inflight_messages=limits.max_appends_in_flight,
        max_inflight_bytes=8 << 20,
        defer_commit_notices=True,
        acknowledge_own_reads=True,
        check_quorum=True,
        pre_vote=limits.pre_vote,
        disable_proposal_forwarding=True,
        drop_rejected_conf_changes=True,  # an empty entry would abort a multi-part transaction
        step_down_on_removal=True,
        commit_in_vote_responses=True,
        may_apply_unstable=None if is_witness else partial(_may_apply_unstable, preallocator),
        is_witness=is_witness,
    )


def _may_apply_unstable(preallocator: LogPreallocator, entry: Entry) -> bool:
    """Return whether applying an entry neither reads the log nor changes a file that a restart would find.

    A log that lacks space needs checkpoints to free some, and those would wait for the entry.
    """
    changes_only_memory = entry.kind is EntryKind.NORMAL and (not entry.data or is_whole_transaction(entry.data))
    return changes_only_memory and not preallocator.lacks_space


class ReplicaLogReader:
    """The Raft core's view of the log: ``RaftStorage`` plus a function that provides snapshots."""

    def __init__(self, storage: RaftStorage, snapshot: Callable[[int], Snapshot]) -> None:
        self._snapshot = snapshot
        self.initial_state: Callable[[], tuple[HardState, ConfState]] = storage.initial_state
        self.entries: Callable[[int, int, int], Sequence[Entry]] = storage.entries
        self.term: Callable[[int], int] = storage.term
        self.first_index: Callable[[], int] = storage.first_index
        self.last_index: Callable[[], int] = storage.last_index

    def snapshot(self, to: int) -> Snapshot:
        """Return a snapshot for member ``to``, or raise SnapshotTemporarilyUnavailable."""
        return self._snapshot(to)
