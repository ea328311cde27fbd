"""Leader election: campaigns, votes and pre-votes (dissertation 3.4, 4.2.3, 9.6)."""

from __future__ import annotations

from enum import Enum
from typing import Final, NoReturn

from dqlite_py.raft.confchange import VoteResult
from dqlite_py.raft.follower import FROM_LEADER_HANDLERS
from dqlite_py.raft.leader import broadcast_append
from dqlite_py.raft.messages import Message, MessageKind, Role
from dqlite_py.raft.state import RaftState
from dqlite_py.raft.witness import campaign_for_lagging_candidate

TRANSFER_CONTEXT: Final = b"transfer"
"""In a vote request: the leader requested this election, so voters ignore its lease."""

MAY_HAVE_LOST_VOTES_CONTEXT: Final = b"forgetful"
"""In a granted pre-vote: the voter may have lost votes that it cast in later terms."""


class CampaignType(Enum):
    """The kind of campaign: a pre-vote round, a regular election or a leadership transfer."""

    PRE_ELECTION = "pre-election"
    ELECTION = "election"
    TRANSFER = "transfer"


def start_election(raft: RaftState, campaign: CampaignType) -> None:
    """Start a campaign if this member is a voter and has applied all committed membership changes.

    With an unapplied change, the member might count a quorum of an outdated configuration.
    """
    if raft.role is Role.LEADER:
        raft.trace("ignoring MsgHup because already leader")
        return
    _commit_superseded_conf_changes(raft)
    if not raft.is_promotable():
        raft.trace("is unpromotable")
    elif raft.log.has_unapplied_conf_change():
        raft.trace("has pending configuration changes")
    else:
        raft.trace("is starting a new election")
        # Without a pre-vote round, voters cannot report that they may have lost votes.
        raft.needs_term_floor = campaign is CampaignType.ELECTION
        _request_votes(raft, campaign)


def _commit_superseded_conf_changes(raft: RaftState) -> None:
    """Commit every membership change in the log that a later one follows.

    A leader appends a change only after it has applied the previous one. This member may have lost
    that commit index in a crash. Its configuration would then be two changes behind, and its quorum
    need not overlap with the current one.
    """
    changes = raft.log.uncommitted_conf_changes()
    if len(changes) > 1 and not raft.config.disable_conf_change_validation:
        raft.log.commit_to(changes[-2].index)


def learn_commit_from_voter(raft: RaftState, response: Message) -> None:
    """Commit the membership changes that the sender of a vote response has applied.

    Without a leader, this is the only way to learn that a vote is no longer needed. The response
    names a committed entry by ``commit`` and ``log_term``, which holds in any term. A candidate
    that learns of a change ends its campaign, because it counts votes of an outdated configuration.
    """
    log = raft.log
    if raft.role is Role.LEADER or not log.matches_term(response.commit, response.log_term):
        return
    applied_there = [entry.index for entry in log.uncommitted_conf_changes() if entry.index <= response.commit]
    if applied_there:
        log.commit_to(applied_there[-1])
        raft.become_follower(raft.term, raft.leader_id)


def _applied_position(raft: RaftState, request: Message) -> tuple[int, int]:
    """Return the index and term of the last applied entry that a candidate may have, or zeros."""
    index = min(raft.log.applied, request.index)
    term = raft.log.term_or_zero(index) if raft.config.commit_in_vote_responses else 0
    return (index, term) if term else (0, 0)


def handle_timeout_now(raft: RaftState, message: Message) -> None:
    """Campaign for a leadership transfer. The log is known to be current, so skip the pre-vote."""
    raft.trace("received MsgTimeoutNow", message=message)
    start_election(raft, CampaignType.TRANSFER)


def _request_votes(raft: RaftState, campaign: CampaignType) -> None:
    """Become a candidate or pre-candidate, and request a vote from every voter.

    This member's own vote is counted only after its term and vote are durable.
    """
    if campaign is CampaignType.PRE_ELECTION:
        raft.become_pre_candidate()
        request, response = MessageKind.PRE_VOTE, MessageKind.PRE_VOTE_RESP
        term = raft.term + 1  # the term of the real election; the member's own term is unchanged
    else:
        raft.become_candidate()
        request, response = MessageKind.VOTE, MessageKind.VOTE_RESP
        term = raft.term
    log = raft.log
    context = TRANSFER_CONTEXT if campaign is CampaignType.TRANSFER else b""
    for voter in sorted(raft.configuration.voters.ids):
        if voter == raft.id:
            # Counted only after the term and vote are durable.
            raft.messages_after_append.append(Message(response, to=voter, from_=raft.id, term=term))
            continue
        raft.trace("sent a vote request", log=log, kind=request, to=voter)
        raft.messages.append(
            Message(
                request, to=voter, from_=raft.id, term=term, log_term=log.last_term, index=log.last, context=context
            )
        )


def handle_vote_request(raft: RaftState, message: Message) -> None:
    """Respond to a vote or pre-vote request.

    A member votes for one candidate per term, and only if the candidate's log is at least as up to
    date as its own. A learner also responds, because the candidate may already know of its
    promotion. The response is sent only after the vote is durable.
    """
    is_pre_vote = message.kind == MessageKind.PRE_VOTE
    may_vote = (
        raft.vote == message.from_
        or (raft.vote == 0 and raft.leader_id == 0)
        or (is_pre_vote and message.term > raft.term)
    )
    granted = may_vote and raft.log.is_up_to_date(message.index, message.log_term)
    granted = granted and not _is_better_candidate(raft, message)
    trace_vote(raft, "cast" if granted else "rejected", message)
    applied_index, applied_term = _applied_position(raft, message)
    # A granted pre-vote carries the requested term. A rejection carries this member's term, so that
    # an outdated candidate learns it.
    raft.messages_after_append.append(
        Message(
            MessageKind.PRE_VOTE_RESP if is_pre_vote else MessageKind.VOTE_RESP,
            to=message.from_,
            from_=raft.id,
            term=message.term if granted else raft.term,
            log_term=applied_term,
            commit=applied_index,
            reject=not granted,
            context=MAY_HAVE_LOST_VOTES_CONTEXT if is_pre_vote and raft.may_have_forgotten_own_votes else b"",
        )
    )
    if granted and not is_pre_vote:
        raft.election_elapsed = 0
        raft.vote = message.from_
    elif not granted and raft.config.is_witness:
        campaign_for_lagging_candidate(raft, message)


def _is_better_candidate(raft: RaftState, request: Message) -> bool:
    """Return whether this member could be elected instead of a candidate that is about to lose its vote."""
    has_same_log = (request.index, request.log_term) == (raft.log.last, raft.log.last_term)
    return has_same_log and raft.is_promotable() and raft.is_losing_vote(request.from_)


def trace_vote(raft: RaftState, outcome: str, request: Message) -> None:
    """Trace the outcome of a vote request."""
    left_ticks = raft.election_tick - raft.election_elapsed
    raft.trace(outcome, log=raft.log, vote=raft.vote, message=request, left_ticks=left_ticks)


def _handle_vote_response(raft: RaftState, message: Message) -> None:
    """Count each member's first vote response, and change role if the election is decided.

    An election that has timed out can still be won until its term ends, so a voter may take any time
    to store its vote.
    """
    is_pre_election = message.kind == MessageKind.PRE_VOTE_RESP
    is_current = is_pre_election == (raft.role is Role.PRE_CANDIDATE)
    votes, voters = raft.votes if is_current else raft.undecided_votes, raft.configuration.voters
    if votes is None:
        return  # the response belongs to an earlier campaign
    votes.setdefault(message.from_, not message.reject)
    raft.needs_term_floor |= message.context == MAY_HAVE_LOST_VOTES_CONTEXT
    raft.trace("received a vote", message=message)
    raft.trace("has received votes", message=message, votes=votes, voters=voters.ids)
    result = voters.vote_result(votes)
    if result is VoteResult.LOST and is_current:
        # A rejected pre-vote carries its sender's term, which ``step`` has already compared.
        raft.become_follower(raft.term, 0)
    elif result is VoteResult.WON and is_pre_election:
        _request_votes(raft, CampaignType.ELECTION)
    elif result is VoteResult.WON:
        raft.become_leader()
        broadcast_append(raft)


def _follow_leader(raft: RaftState, message: Message) -> None:
    """Become a follower of the sender, which has won this term, and handle its message."""
    raft.become_follower(message.term, message.from_)
    FROM_LEADER_HANDLERS[message.kind](raft, message)


def _drop_proposal(raft: RaftState, _message: Message) -> NoReturn:
    raft.drop_proposal("no leader")


def _ignore_timeout_now(raft: RaftState, message: Message) -> None:
    raft.trace("ignored MsgTimeoutNow", message=message)


CANDIDATE_HANDLERS: Final = {
    MessageKind.APP: _follow_leader,
    MessageKind.HEARTBEAT: _follow_leader,
    MessageKind.SNAP: _follow_leader,
    MessageKind.VOTE_RESP: _handle_vote_response,
    MessageKind.PRE_VOTE_RESP: _handle_vote_response,
    MessageKind.PROP: _drop_proposal,
    MessageKind.TIMEOUT_NOW: _ignore_timeout_now,
}
"""The handlers of a candidate or pre-candidate for messages of its own term."""
