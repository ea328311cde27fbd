"""Elections on a witness, a voter that stores the log but has no state machine.

A witness campaigns and leads only to bring another voter up to date. The section "Witnesses" in
DESIGN.md has the rules.
"""

from __future__ import annotations

from dqlite_py.raft.leader import transfer_leadership
from dqlite_py.raft.messages import Message
from dqlite_py.raft.state import RaftState


def campaign_for_lagging_candidate(raft: RaftState, request: Message) -> None:
    """Campaign on the next tick if a rejected candidate lacks entries that this witness has.

    The candidate cannot win while it needs this member's vote, but it has all entries once the
    witness has led. Nothing happens if the entries that it lacks are already compacted here.
    """
    log = raft.log
    if request.index + 1 >= log.first_index() and not log.is_up_to_date(request.index, request.log_term):
        raft.trace("stands in", message=request)
        raft.randomized_election_timeout = raft.election_elapsed + 1


def transfer_to_best_voter(raft: RaftState) -> None:
    """As a leading witness, transfer leadership to the active voter with the most entries.

    Call this on every tick.
    """
    if raft.lead_transferee:
        return
    matches = _voter_matches(raft)
    active = [peer for peer in matches if raft.progress[peer].recent_active]
    if active:
        transfer_leadership(raft, max(active, key=lambda peer: matches[peer]))


def check_successor_progress(raft: RaftState) -> bool:
    """Return whether the most up-to-date voter has advanced since the last call.

    Call this once per election timeout. Without progress, a leading witness only prevents the other
    members from electing a leader.
    """
    matched = max(_voter_matches(raft).values(), default=0)
    before, raft.successor_match = raft.successor_match, matched
    return matched > before


def _voter_matches(raft: RaftState) -> dict[int, int]:
    """Return the match index of each other voter that has acknowledged any entry."""
    voters, progress = raft.configuration.voters.ids, raft.progress
    return {peer: progress[peer].match for peer in raft.peer_ids if peer in voters and progress[peer].match}
