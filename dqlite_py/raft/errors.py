"""The exceptions of the Raft core.

They are separate from ``dqlite_py.errors``, so that the core does not depend on the server.
"""

from __future__ import annotations


class RaftError(Exception):
    """The base class of all exceptions that the Raft core raises deliberately."""


class ProposalDropped(RaftError):
    """The proposal was not appended and never will be, so the caller may retry it.

    Raised when no leader is known, leadership is being transferred, forwarding is disabled, or the
    uncommitted part of the log is too large.
    """


class PeerNotFound(RaftError):
    """A response came from a member that the current configuration does not contain."""


class PeerLogDiverged(PeerNotFound):
    """A peer sent a message that is impossible if both members share one log history.

    The peer has lost entries that it acknowledged, or has entries that other members lost. This
    happens when a member's disk is restored from an older copy. The message had no effect. Raised
    at most once per term for each peer.
    """


def two_leaders_error_text(term: int, leader_id: int) -> str:
    """Return the error text for a peer that claims to lead ``term``, which ``leader_id`` leads."""
    return (
        f"the peer and member {leader_id:x} both claim to lead term {term}: a member has voted twice, which "
        "can happen after its disk is replaced by an older copy"
    )


class LocalMessageFromPeer(RaftError):
    """A message that only this process may produce arrived from another member."""


class LogCompacted(RaftError):
    """The requested log index is before the first index in storage."""


class EntryUnavailable(RaftError):
    """The requested log index is after the last index in storage."""


class SnapshotTemporarilyUnavailable(RaftError):
    """No snapshot is ready yet. The leader retries after the follower's next heartbeat response."""


class InvalidConfChange(RaftError):
    """A membership change cannot be applied to the current configuration."""


class HistoryDiverged(RaftError):
    """This member's log is older or newer than the cluster's history, so the member must stop.

    This is not a bug: the disk of this member, or of other members, was restored from an older
    copy.
    """


class AcknowledgedEntriesLost(HistoryDiverged):
    """This member has acknowledged the entry at ``acknowledged``, but its log ends at ``last``."""

    def __init__(self, acknowledged: int, last: int) -> None:
        super().__init__(f"entry {acknowledged} was acknowledged, but the log ends at {last}")
        self.acknowledged = acknowledged
        self.last = last


class CommittedEntryConflict(HistoryDiverged):
    """The entry at ``index`` is committed on this member, but the leader has a different one."""

    def __init__(self, index: int, committed: int, leader_id: int) -> None:
        super().__init__(
            f"the leader {leader_id:x} lacks entry {index}, but entries up to {committed} are committed here"
        )
        self.index = index
        self.committed = committed
        self.leader_id = leader_id


class RaftInvariantBroken(RaftError):
    """Continuing would break a safety property of Raft: the member must stop."""
