"""The follower role: handlers for messages of the current term."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from dqlite_py.raft.config import ReadOnlyMode
from dqlite_py.raft.errors import (
    AcknowledgedEntriesLost,
    CommittedEntryConflict,
    PeerLogDiverged,
    two_leaders_error_text,
)
from dqlite_py.raft.messages import Message, MessageKind, ReadState, Role, Snapshot
from dqlite_py.raft.state import RaftState

_APP_RESP: Final = MessageKind.APP_RESP


def _handle_append(raft: RaftState, message: Message) -> None:
    """Append the leader's entries if the logs match, and acknowledge them once they are durable.

    A rejection includes a hint: the last position whose term could agree with the leader's log. The
    leader can then skip a whole conflicting term in one round trip.
    """
    log = raft.log
    responses = raft.messages_after_append
    last: int | None
    if raft.needs_snapshot:
        last = None
    elif message.index < log.committed:
        # A delayed append, or one from a leader that was elected without this member's committed
        # entries.
        _require_same_history(raft, message.index, message.log_term)
        for entry in message.entries:
            _require_same_history(raft, entry.index, entry.term)
        last = log.committed
    else:
        last = log.try_append(message.index, message.log_term, message.entries, message.commit)
    if last is not None:
        responses.append(
            Message(_APP_RESP, message.from_, raft.id, raft.term, 0, last, context=raft.append_response_context)
        )
        return
    _require_same_history(raft, message.index, message.log_term)
    raft.trace("rejected MsgApp", log=log, message=message)
    usable_index = 0 if raft.needs_snapshot else log.last  # no leader's log reaches back to 0
    hint, hint_term = log.find_conflict_by_term(min(message.index, usable_index), message.log_term)
    responses.append(
        Message(
            _APP_RESP,
            to=message.from_,
            from_=raft.id,
            term=raft.term,
            log_term=hint_term,
            index=message.index,
            reject=True,
            reject_hint=hint,
        )
    )


def _require_same_history(raft: RaftState, index: int, term: int) -> None:
    """Raise CommittedEntryConflict if the leader's entry at ``index`` contradicts a committed one.

    A majority elected that leader, so the majority has lost what this member has committed.
    """
    if raft.log.contradicts_committed(index, term):
        raise CommittedEntryConflict(index, raft.log.committed, raft.leader_id)


def _handle_heartbeat(raft: RaftState, message: Message) -> None:
    """Handle the leader's heartbeat: advance the commit index, and respond if requested.

    The response echoes the heartbeat's context, by which the leader confirms ReadIndex requests. A
    leader never sends a commit index beyond what this member acknowledged as durable in this term.
    Raises AcknowledgedEntriesLost if the log does not reach that index.
    """
    if message.commit > raft.log.last:
        raise AcknowledgedEntriesLost(message.commit, raft.log.last)
    raft.log.commit_to(message.commit)
    if message.reject:
        return
    raft.messages.append(
        Message(MessageKind.HEARTBEAT_RESP, to=message.from_, from_=raft.id, term=raft.term, context=message.context)
    )


def _handle_snapshot(raft: RaftState, message: Message) -> None:
    """Accept a snapshot that is ahead of the log, and acknowledge it once it is installed."""
    snapshot = message.snapshot
    if snapshot is None:  # pragma: no cover - defensive
        return
    restored = _restore(raft, snapshot)
    log = raft.log
    description = "answered a restored snapshot" if restored else "answered an ignored snapshot"
    raft.trace(description, log=log, snapshot=snapshot)
    raft.messages_after_append.append(
        Message(
            _APP_RESP, to=message.from_, from_=raft.id, term=raft.term, index=log.last if restored else log.committed
        )
    )


def _restore(raft: RaftState, snapshot: Snapshot) -> bool:
    """Replace the log and the membership configuration with a snapshot from the leader.

    Returns False, and keeps the log, if the log already has the entries that the snapshot covers. A
    snapshot whose configuration lacks this member is refused too.
    """
    log = raft.log
    if snapshot.index <= log.committed:
        _require_same_history(raft, snapshot.index, snapshot.term)
        return False
    if raft.role is not Role.FOLLOWER:  # pragma: no cover - defensive
        raft.trace("refused a snapshot", reason="this member is not a follower")
        raft.become_follower(raft.term + 1, 0)
        return False
    state = snapshot.conf_state
    if raft.id not in (*state.voters, *state.learners, *state.voters_outgoing):
        raft.trace("refused a snapshot", reason="this member is not in its configuration")
        return False
    if log.matches_term(snapshot.index, snapshot.term):
        # Keeping the log keeps its later entries, which may already count for a quorum.
        raft.trace("fast-forwarded commit to snapshot", log=log, snapshot=snapshot)
        log.commit_to(snapshot.index)
        return False
    log.restore(snapshot)
    raft.needs_snapshot = False
    raft.restored_index = snapshot.index
    raft.restore_configuration(state)
    raft.trace("restored snapshot", log=log, snapshot=snapshot)
    return True


def _handle_commit(raft: RaftState, message: Message) -> None:
    """Handle a COMMIT message, by which the leader announces its commit index. No response is sent.

    The commit index advances only if this member's log matches the leader's at the position in the
    message.
    """
    if raft.log.matches_term(message.index, message.log_term):
        raft.log.commit_to(min(message.commit, message.index))


def _handle_leader_message(raft: RaftState, message: Message) -> None:
    """Accept the sender as the leader of this term, and handle its message.

    Raises PeerLogDiverged if another member already leads this term. Responding to both leaders
    would let both commit entries and confirm reads.
    """
    if raft.leader_id != message.from_:
        if raft.leader_id:
            raise PeerLogDiverged(two_leaders_error_text(raft.term, raft.leader_id))
        raft.leader_id = message.from_
        raft.has_heard_from_leader = True
    raft.election_elapsed = 0
    FROM_LEADER_HANDLERS[message.kind](raft, message)


def _forward_proposal(raft: RaftState, message: Message) -> None:
    if not raft.leader_id:
        raft.drop_proposal("no leader")
    if raft.config.disable_proposal_forwarding:
        raft.drop_proposal(f"not forwarding to leader {raft.leader_id}")
    raft.messages.append(replace(message, to=raft.leader_id, from_=raft.id))


def _forward_read(raft: RaftState, message: Message) -> None:
    """Forward this member's own ReadIndex request to the leader.

    A request from another member is dropped, and that member retries. It cannot be relayed, because
    the leader responds to the sender, and a member can authenticate only as itself.
    """
    if message.from_ not in (0, raft.id):
        reason = f"not the leader that {message.from_} takes it for"
        raft.trace("dropping index reading msg", reason=reason)
    elif not raft.leader_id:
        raft.trace("dropping index reading msg", reason="no leader")
    else:
        term = raft.term if raft.config.acknowledge_own_reads else 0
        raft.messages.append(
            Message(MessageKind.READ_INDEX, to=raft.leader_id, from_=raft.id, log_term=term, context=message.context)
        )


def _handle_read_index_response(raft: RaftState, message: Message) -> None:
    """Handle the leader's ReadIndex response: pass its log index on to the application.

    The read may run once that index is applied. The leader has committed an entry of its own term
    at that index (dissertation 6.4). Raises CommittedEntryConflict if this member has committed a
    different entry there. The read would otherwise return data that no other member regards as
    committed.
    """
    _require_same_history(raft, message.index, message.term)
    raft.read_states.append(ReadState(message.index, message.context))


def _forward_transfer(raft: RaftState, message: Message) -> None:
    if raft.leader_id:
        raft.messages.append(replace(message, to=raft.leader_id, term=raft.term))
    else:
        raft.trace("ignored transfer", to=message.from_, reason="no leader")


def _forget_leader(raft: RaftState, _message: Message) -> None:
    if raft.config.read_only is ReadOnlyMode.LEASE_BASED:
        raft.trace("ignoring MsgForgetLeader due to ReadOnlyLeaseBased")
    elif raft.leader_id:
        raft.trace("forgetting leader", leader=raft.leader_id)
        raft.leader_id = 0


FROM_LEADER_HANDLERS: Final = {
    MessageKind.APP: _handle_append,
    MessageKind.COMMIT: _handle_commit,
    MessageKind.HEARTBEAT: _handle_heartbeat,
    MessageKind.SNAP: _handle_snapshot,
}

FOLLOWER_HANDLERS: Final = {
    **dict.fromkeys(FROM_LEADER_HANDLERS, _handle_leader_message),
    MessageKind.PROP: _forward_proposal,
    MessageKind.READ_INDEX: _forward_read,
    MessageKind.READ_INDEX_RESP: _handle_read_index_response,
    MessageKind.TRANSFER_LEADER: _forward_transfer,
    MessageKind.FORGET_LEADER: _forget_leader,
}
