"""The settings of a Raft member, and the interfaces to its log, randomness and tracing."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Any, NamedTuple, Protocol

from dqlite_py.raft.messages import NO_LIMIT, ConfState, Entry, HardState, Snapshot


class ReadOnlyMode(IntEnum):
    """How a leader confirms its leadership before it responds to a ReadIndex request.

    SAFE exchanges heartbeats with a quorum. LEASE_BASED relies on the leader's clock and requires
    ``check_quorum``.
    """

    SAFE = 0
    LEASE_BASED = 1


class RandomSource(Protocol):
    """The source of random numbers for the Raft core, used only for election timeouts."""

    def randrange(self, start: int, stop: int) -> int:
        """Return a random integer from ``start`` up to but excluding ``stop``."""


class LogReader(Protocol):
    """Read-only access to the durable log for the Raft core, which never writes it.

    Entries must be visible here before they are reported to the core as stable.
    """

    def initial_state(self) -> tuple[HardState, ConfState]:
        """Return the hard state and the configuration that were stored before this start."""

    def entries(self, lo: int, hi: int, max_bytes: int) -> Sequence[Entry]:
        """Return the entries from index ``lo`` up to but excluding ``hi`` that fit in
        ``max_bytes``, but at least one.

        Raises LogCompacted if ``lo`` is before ``first_index()``, and EntryUnavailable if ``hi`` is
        beyond ``last_index() + 1``.
        """

    def term(self, index: int) -> int:
        """Return the term of the log entry at ``index``.

        ``index`` may range from ``first_index() - 1`` to ``last_index()``. The term just before the
        first entry is retained for Raft's log matching check. Raises LogCompacted or
        EntryUnavailable outside that range.
        """

    def first_index(self) -> int:
        """Return the first index that ``entries`` can return."""

    def last_index(self) -> int:
        """Return the last stored index, or ``first_index() - 1`` if the log is empty."""

    def snapshot(self, to: int) -> Snapshot:
        """Return the newest snapshot to send to member ``to``, at or after ``first_index() - 1``.

        Raises SnapshotTemporarilyUnavailable while the snapshot is being prepared.
        """


class TraceEvent(NamedTuple):
    """A trace record of one action of the Raft core, worded like the log of etcd-io/raft.

    ``fields`` always includes ``node`` and ``term``. Its values may be mutable objects, so read
    them immediately.
    """

    description: str
    fields: Mapping[str, Any]


@dataclass(frozen=True, slots=True)
class RawNodeConfig:
    """The settings of one Raft member. ``validate`` raises ValueError if they are inconsistent.

    ``election_tick`` and ``heartbeat_tick`` count calls of ``tick``. The election timeout is drawn
    from [election_tick, 2 * election_tick); see also ``RawNode.adapt_to_latency``. ``applied`` is
    the last index that the application has already applied. ``term_floor`` holds until
    ``RawNode.tick`` passes a newer one; with 0, every election uses the next term.

    All sizes are in bytes, and a ``max_inflight_bytes`` of 0 means no size limit.
    ``max_pending_reads`` limits the ReadIndex requests that wait for a quorum or for the first
    commit of a term; further requests are dropped.

    With ``defer_commit_notices``, a leader sends no message just to announce a commit index.
    Followers learn it from the next entry or heartbeat, or from ``RawNode.take_commit_notices``. A
    member with ``is_witness`` leads only until another voter can take over; see ``witness``.
    """

    id: int
    storage: LogReader
    random: RandomSource
    election_tick: int = 10
    heartbeat_tick: int = 1
    applied: int = 0
    term_floor: int = 0
    max_size_per_message_bytes: int = 1 << 20
    max_probe_bytes: int = NO_LIMIT  # of entries in an append to a follower that is being probed
    max_applying_bytes: int = NO_LIMIT
    max_uncommitted_bytes: int = NO_LIMIT
    max_inflight_messages: int = 256
    max_inflight_bytes: int = 0
    max_pending_reads: int = 4096
    check_quorum: bool = False
    pre_vote: bool = False
    read_only: ReadOnlyMode = ReadOnlyMode.SAFE
    defer_commit_notices: bool = False
    # A follower's ReadIndex request states its term, so that it also counts as a heartbeat response.
    acknowledge_own_reads: bool = False
    disable_proposal_forwarding: bool = False
    disable_conf_change_validation: bool = False
    # Drop a rejected membership change instead of appending an empty entry in its place, as
    # etcd-io/raft does. The only empty entries are then those that begin a term.
    drop_rejected_conf_changes: bool = False
    step_down_on_removal: bool = False
    # Report the applied index in vote responses; see ``election.learn_commit_from_voter``.
    commit_in_vote_responses: bool = False
    # Whether a committed entry may be applied before this member has stored it.
    may_apply_unstable: Callable[[Entry], bool] | None = None
    is_witness: bool = False
    trace: Callable[[TraceEvent], None] | None = None

    def validate(self) -> None:
        """Raise ValueError if a member with these settings could not work."""
        if self.id <= 0 or self.id >= 1 << 64:
            raise ValueError("a member id must be a positive number of 64 bits")
        if self.heartbeat_tick <= 0 or self.election_tick <= self.heartbeat_tick:
            raise ValueError("election_tick must be greater than heartbeat_tick, both positive")
        if self.max_inflight_messages <= 0 or self.max_pending_reads <= 0:
            raise ValueError("limits on messages and reads must be positive")
        if 0 < self.max_inflight_bytes < self.max_size_per_message_bytes:
            raise ValueError("max_inflight_bytes must hold at least one whole message")
        if self.max_applying_bytes <= 0 or self.max_uncommitted_bytes <= 0:
            raise ValueError("limits on committed and uncommitted bytes must be positive")
        if self.read_only is ReadOnlyMode.LEASE_BASED and not self.check_quorum:
            raise ValueError("lease-based reads need check_quorum")
