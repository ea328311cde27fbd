"""Elections on a witness, a voter that stores the log but has no state machine.

A witness campaigns and leads only to bring another voter up to date. The section "Witnesses" in
DESIGN.md has the rules. A leader that is being removed hands over in the same way.
"""

from __future__ import annotations

from dqlite_py.raft.leader import transfer_leadership
from dqlite_py.raft.messages import Message
from dqlite_py.raft.state import RaftState


def campaign_for_lagging_candidate(raft: RaftState, request: Message) -> None:
    """Make this witness (a voter that stores only the log) campaign on the next tick, if it
    rejected a candidate with an outdated log.

    The candidate cannot win while it needs the witness's vote. As leader, the witness can send it
    the missing entries. Nothing happens if those entries are already compacted here.
    """
    log = raft.log
    if request.index + 1 >= log.first_index() and not log.is_up_to_date(request.index, request.log_term):
        raft.trace("stands in", message=request)
        raft.randomized_election_timeout = raft.election_elapsed + 1


def transfer_to_best_voter(raft: RaftState) -> None:
    """As an interim leader, transfer leadership to the active voter with the most entries.

    Call this on every tick.
    """
    if raft.lead_transferee:
        return
    matches = _voter_matches(raft)
    active = [peer for peer in matches if raft.progress[peer].recent_active]
    if active:
        transfer_leadership(raft, max(active, key=lambda peer: matches[peer]))


def check_voter_is_catching_up(raft: RaftState) -> bool:
    """Return whether another voter is catching up while this member is the interim leader.

    The result is True if the most up-to-date other voter has acknowledged more entries since the
    last call. Without such progress, an interim leader only keeps the others from electing a
    leader. Call this once per election timeout.
    """
    matched = max(_voter_matches(raft).values(), default=0)
    before, raft.successor_match = raft.successor_match, matched
    return matched > before


def _voter_matches(raft: RaftState) -> dict[int, int]:
    """Return the match index of each other voter that has acknowledged any entry."""
    voters, progress = raft.configuration.voters.ids, raft.progress
    return {peer: progress[peer].match for peer in raft.peer_ids if peer in voters and progress[peer].match}
