"""What the Raft core raises; it imports nothing, so these stand apart from the package's tree."""

from __future__ import annotations


class RaftError(Exception):
    """Base of everything the Raft core raises on purpose."""


class ProposalDropped(RaftError):
    """The proposal was not appended and never will be; the caller may try again elsewhere.

    Raised when no leader is known, leadership is being transferred, this member may not forward,
    or the uncommitted part of the log is too large.
    """


class PeerNotFound(RaftError):
    """A response came from a member that the current configuration does not contain."""


class ForeignLog(PeerNotFound):
    """A member of the configuration showed that its log is not of one piece with this one.

    It has promised what it no longer holds, or holds what was lost elsewhere: an older copy of some
    member's disk was put back. The message had no effect. Raised once a term for each member.
    """


def second_leader(term: int, leader_id: int) -> str:
    """Return what is wrong with a member that leads ``term`` beside ``leader_id``."""
    return (
        f"it leads term {term} as {leader_id:x} does: a member has voted twice, as one may whose "
        "disk was put back"
    )


class LocalMessage(RaftError):
    """A message that only this process may produce arrived from another member."""


class Compacted(RaftError):
    """The requested log position lies before the first index that storage still holds."""


class Unavailable(RaftError):
    """The requested log position lies after the last index that storage holds."""


class SnapshotTemporarilyUnavailable(RaftError):
    """No snapshot is ready now; the leader asks again at the follower's next heartbeat."""


class InvalidConfChange(RaftError):
    """A membership change cannot be applied to the current configuration."""


class OutOfStep(RaftError):
    """This member's disk is older, or newer, than what the cluster goes by: it must not go on.

    No defect: an older copy of this disk, or of the others', was put back.
    """


class OwnLogLost(OutOfStep):
    """This member has acknowledged the entry at ``acknowledged``, but its log ends at ``last``."""

    def __init__(self, acknowledged: int, last: int) -> None:
        super().__init__(f"entry {acknowledged} was acknowledged, but the log ends at {last}")
        self.acknowledged = acknowledged
        self.last = last


class CommittedElsewhere(OutOfStep):
    """The entry at ``index`` is committed here, and the leader ``leader_id`` has another one."""

    def __init__(self, index: int, committed: int, leader_id: int) -> None:
        super().__init__(
            f"{leader_id} leads without the entry {index}, and {committed} are committed here"
        )
        self.index = index
        self.committed = committed
        self.leader_id = leader_id


class InvariantBroken(RaftError):
    """Continuing would break a safety property of Raft: the member must stop."""
