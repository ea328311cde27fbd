"""A voter that has nothing to lead with: it campaigns and leads only to bring up to date who can.

DESIGN.md has the rules, under "Witnesses".
"""

from __future__ import annotations

from dqlite_py.raft.leader import transfer_to
from dqlite_py.raft.messages import Message
from dqlite_py.raft.state import RaftState


def stand_for(raft: RaftState, refused: Message) -> None:
    """Campaign with the next tick if the candidate of a refused vote lacks what this log has.

    It can not win while this member's vote is needed, and has everything once this one has led. Not
    where the log begins too late for it.
    """
    log = raft.log
    if refused.index + 1 >= log.first_index() and not log.is_up_to_date(
        refused.index, refused.log_term
    ):
        raft.note("stands in", message=refused)
        raft.randomized_election_timeout = raft.election_elapsed + 1


def hand_over(raft: RaftState) -> None:
    """As leader, let whoever has most of the log take over as soon as it has all.

    To be called with every tick.
    """
    if raft.lead_transferee:
        return
    matches = _matches(raft)
    there = [peer for peer in matches if raft.progress[peer].recent_active]
    if there:
        transfer_to(raft, max(there, key=lambda peer: matches[peer]))


def is_of_use(raft: RaftState) -> bool:
    """Tell whether somebody has got more of the log in the last election timeout.

    To be called once in each. Otherwise this leader keeps others from electing one.
    """
    matched = max(_matches(raft).values(), default=0)
    before, raft.heir_match = raft.heir_match, matched
    return matched > before


def _matches(raft: RaftState) -> dict[int, int]:
    """Return how much each other voter has acknowledged to this leader, if anything."""
    voters, progress = raft.configuration.voters.ids, raft.progress
    return {
        peer: progress[peer].match
        for peer in raft.peer_ids
        if peer in voters and progress[peer].match
    }
