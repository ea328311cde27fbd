"""The leader role: replication, commit, ReadIndex and leadership transfer."""

from __future__ import annotations

from collections.abc import Container, Sequence
from typing import Final, NoReturn

from dqlite_py.raft.confchange import ConfChangeV2, VoteResult, as_v2, decode_conf_change
from dqlite_py.raft.config import ReadOnlyMode
from dqlite_py.raft.errors import (
    InvalidConfChange,
    LogCompacted,
    PeerLogDiverged,
    ProposalDropped,
    RaftInvariantBroken,
    SnapshotTemporarilyUnavailable,
    two_leaders_error_text,
)
from dqlite_py.raft.messages import (
    ENTRY_OVERHEAD_BYTES,
    Entry,
    EntryKind,
    Message,
    MessageKind,
    ReadState,
    Role,
    payload_bytes,
)
from dqlite_py.raft.progress import Progress, ProgressState
from dqlite_py.raft.state import RaftState

_APP, _COMMIT, _NORMAL = MessageKind.APP, MessageKind.COMMIT, EntryKind.NORMAL
_PROBE, _REPLICATE, _SNAPSHOT = ProgressState

_Batch = tuple[int, tuple[Entry, ...]]
"""The payload of an append: the term of the previous entry, and the entries for one message."""


# --- proposals --------------------------------------------------------------------------------
def propose(raft: RaftState, entries: Sequence[Entry]) -> None:
    """Append ``entries`` and send them to the followers. Raises ProposalDropped."""
    if raft.id not in raft.progress:
        raft.drop_proposal("this leader has been removed")
    if raft.lead_transferee:
        raft.drop_proposal(f"leadership is being transferred to {raft.lead_transferee}")
    if not entries:
        raft.drop_proposal("the proposal is empty")
    previous_conf_index = raft.pending_conf_index
    before = raft.log.last_term
    try:
        for entry in entries:
            if entry.kind != _NORMAL:
                entries = _check_conf_changes(raft, entries)
                break
        appended, size = raft.append_entries(entries)
    except ProposalDropped:
        raft.pending_conf_index = previous_conf_index
        raise
    # Usually all followers need exactly these entries, so avoid reading them from the log.
    batches = {}
    if size + ENTRY_OVERHEAD_BYTES * len(appended) <= raft.config.max_size_per_message_bytes:
        batches[appended[0].index] = before, appended
    broadcast_append(raft, batches)
    raft.has_unsent_commit = False  # a follower that was sent nothing is notified when it responds


def _handle_proposal(raft: RaftState, message: Message) -> None:
    propose(raft, message.entries)


# --- membership changes ---------------------------------------------------------------------------
def _check_conf_changes(raft: RaftState, proposed: Sequence[Entry]) -> list[Entry]:
    """Replace each membership change that must not be appended now with an empty entry.

    Raises ProposalDropped instead if ``drop_rejected_conf_changes`` is set.
    """
    checked = []
    for index, entry in enumerate(proposed, raft.log.last + 1):
        if entry.kind != _NORMAL:
            try:
                change = decode_conf_change(entry)
            except InvalidConfChange as error:
                raft.drop_proposal(str(error))
            reason = _rejection_reason(raft, as_v2(change))
            if reason and not raft.config.disable_conf_change_validation:
                if raft.config.drop_rejected_conf_changes:
                    raft.drop_proposal(reason)
                raft.trace("ignoring conf change", change=change, reason=reason, at=raft.configuration)
                checked.append(Entry(0, 0))
                continue
            raft.pending_conf_index = index
        checked.append(entry)
    return checked


def _rejection_reason(raft: RaftState, change: ConfChangeV2) -> str:
    """Return why a membership change must not be appended now, or "" if it may be.

    Only one change may be unapplied at a time (dissertation 4.1), or two disjoint majorities could
    form. An accepted change thus always applies to the current configuration, so it is validated
    against that configuration here.
    """
    applied = raft.log.applied
    joint = raft.configuration.voters.is_joint
    if raft.pending_conf_index > applied:
        return f"possible unapplied conf change at index {raft.pending_conf_index} (applied to {applied})"
    if joint and not change.leaves_joint:
        return "must transition out of joint config first"
    if not joint and change.leaves_joint:
        return "not in joint state; refusing empty conf change"
    try:
        raft.new_changer(raft.configuration, raft.progress).change(change)
    except InvalidConfChange as error:
        return str(error)
    return ""


def leave_joint_if_due(raft: RaftState) -> None:
    """As leader, propose to end an auto-leave joint configuration once it has been applied."""
    if not raft.configuration.auto_leave or raft.role is not Role.LEADER or raft.log.applied < raft.pending_conf_index:
        return
    try:
        propose(raft, (Entry(0, 0, EntryKind.CONF_CHANGE_V2),))
    except ProposalDropped as dropped:
        raft.trace("not leaving joint configuration", at=raft.configuration, reason=dropped)
    else:
        raft.trace("leaving joint configuration", at=raft.configuration)


def on_configuration_changed(raft: RaftState, own: Progress | None) -> None:
    """Continue replication under a new configuration, or step down if no longer a voter.

    Unless ``step_down_on_removal`` is set, a removed leader keeps leading so that its last entries
    are replicated (dissertation 4.2.2), but it does not count toward the quorum.
    """
    if own is None or own.is_learner:
        if raft.config.step_down_on_removal:
            raft.become_follower(raft.term, 0)
        return
    if _try_commit(raft):
        broadcast_append(raft)
    else:
        for peer in raft.peer_ids:
            _try_send_append(raft, peer, raft.progress[peer], send_if_empty=False)
    if raft.lead_transferee and raft.lead_transferee not in raft.configuration.voters.ids:
        raft.lead_transferee = 0


# --- replication ------------------------------------------------------------------------------
def broadcast_append(raft: RaftState, batches: dict[int, _Batch] | None = None) -> None:
    """Send an append to every follower that is not paused.

    A follower that has all entries gets an empty one.

    ``batches`` caches the entries to send by their first index, so that followers at the same
    position share them.
    """
    batches = {} if batches is None else batches
    for peer in raft.peer_ids:
        _try_send_append(raft, peer, raft.progress[peer], send_if_empty=True, batches=batches)


def _try_send_append(
    raft: RaftState, to: int, progress: Progress, *, send_if_empty: bool, batches: dict[int, _Batch] | None = None
) -> bool:
    """Send one append message to a follower, and return whether anything was sent.

    A snapshot is sent instead if the needed entries are compacted.

    While too many appends are unacknowledged, only empty appends are sent. They reveal whether the
    follower has lost the earlier ones.

    Large entries are left out while the leader is still probing for the end of the follower's log.
    A probe is resent after every heartbeat response, so copies would pile up on a slow link.

    Replication does not start while the term could be repeated, because a learner could not tell
    the entries of two such terms apart.
    """
    if progress.flow_paused or progress.state is _SNAPSHOT:
        return False
    if progress.state is _PROBE and raft.could_repeat_term:
        return False
    log, start = raft.log, progress.next
    entries: tuple[Entry, ...] = ()
    batches = {} if batches is None else batches
    try:
        if progress.is_window_full:
            previous_term = log.term(start - 1)
        else:
            if start not in batches:
                limit_bytes = raft.config.max_size_per_message_bytes
                batches[start] = log.term(start - 1), log.entries(start, limit_bytes)
            previous_term, entries = batches[start]
    except LogCompacted:
        return _try_send_snapshot(raft, to, progress)
    if not entries and not send_if_empty:
        return False
    if progress.state is _PROBE and payload_bytes(entries) > raft.config.max_probe_bytes:
        entries = ()
        progress.flow_paused = True
    raft.messages.append(Message(_APP, to, raft.id, raft.term, previous_term, start - 1, entries, log.committed))
    progress.record_sent(entries, log.committed)
    return True


def _try_send_snapshot(raft: RaftState, to: int, progress: Progress) -> bool:
    if not progress.recent_active:
        raft.trace("sends no snapshot", to=to, reason="it is not recently active")
        return False
    log = raft.log
    try:
        snapshot = log.newest_snapshot(to)
    except SnapshotTemporarilyUnavailable:
        raft.trace("sends no snapshot", to=to, reason="snapshot is temporarily unavailable")
        return False
    if not snapshot.index:
        raise RaftInvariantBroken("the log is compacted but storage has no snapshot")
    raft.trace("sent snapshot", log=log, snapshot=snapshot, to=to, progress=progress)
    progress.become_snapshot(snapshot.index)
    raft.trace("paused sending replication messages", to=to, progress=progress)
    raft.messages.append(Message(MessageKind.SNAP, to=to, from_=raft.id, term=raft.term, snapshot=snapshot))
    return True


def send_log_start_probe(raft: RaftState, to: int) -> None:
    """Send an empty append at the start of the log, without changing the follower's progress."""
    log = raft.log
    start = log.first_index() - 1
    raft.messages.append(
        Message(_APP, to=to, from_=raft.id, term=raft.term, log_term=log.term(start), index=start, commit=log.committed)
    )


def build_commit_notices(raft: RaftState, only: Container[int] | None = None) -> list[Message]:
    """Return COMMIT messages for the followers that have not been sent the commit index yet.

    Only followers in the REPLICATE state get one: they have, or will soon have, the entries before
    ``next``. A follower that lacks those entries ignores the COMMIT, and the next heartbeat reveals
    the gap. Other followers learn the commit index as they catch up.

    Followers that are not in ``only`` get no message.
    """
    raft.has_unsent_commit = False
    log, notices = raft.log, []
    for peer in raft.peer_ids:
        progress = raft.progress[peer]
        previous = progress.next - 1
        if progress.state is not _REPLICATE or progress.sent_commit >= min(log.committed, previous):
            continue
        if only is not None and peer not in only:
            raft.has_unsent_commit = True
            continue
        previous_term = log.last_term if previous == log.last else log.term_or_zero(previous)
        notices.append(Message(_COMMIT, peer, raft.id, raft.term, previous_term, previous, (), log.committed))
        progress.sent_commit = log.committed
    return notices


def broadcast_heartbeat(raft: RaftState, *, needs_responses: bool = False) -> None:
    """Send every follower a heartbeat, which also confirms pending ReadIndex requests.

    The commit index in a heartbeat never exceeds what the follower has acknowledged, because its
    log is known to match only up to there.

    On a low-latency network, the leader asks a follower not to respond if the response would add
    nothing. That is the case if no read is pending, and the follower has all entries and has been
    active since the last quorum check. With ``needs_responses``, every follower must respond.
    """
    context = raft.pending_reads.heartbeat_context()
    may_skip_response = raft.is_low_latency and raft.config.check_quorum and not (context or needs_responses)
    for peer in raft.peer_ids:
        progress = raft.progress[peer]
        commit = min(progress.match, raft.log.committed)
        raft.messages.append(
            Message(
                MessageKind.HEARTBEAT,
                to=peer,
                from_=raft.id,
                term=raft.term,
                commit=commit,
                context=context,
                reject=may_skip_response
                and progress.recent_active
                and progress.state is _REPLICATE
                and progress.match == raft.log.last,
            )
        )
        progress.sent_commit = commit


def _try_commit(raft: RaftState) -> bool:
    """Commit the entries that a quorum has stored, if the last of them is from the current term.

    Entries of earlier terms are committed only together with an entry of the current term, because
    they could still be overwritten even if a quorum has them (dissertation 3.6.2, figure 3.7).

    A leader that was elected with its own removal or demotion in its log leaves the commit to its
    successor. Otherwise it might be the only member that ever learns of the commit.
    """
    if raft.is_leaving:
        return False
    progress = raft.progress
    voters = raft.configuration.voters
    log = raft.log
    if voters.outgoing.ids:
        index = voters.committed_index({member: each.match for member, each in progress.items()})
    else:
        ids = voters.incoming.ids
        if not ids:  # pragma: no cover - defensive
            return False
        indexes = sorted([progress[member].match for member in ids])
        index = indexes[(len(indexes) - 1) // 2]
    if index <= log.committed or not log.matches_term(index, raft.term):
        return False
    log.commit_to(index)
    return True


# --- responses from followers ---------------------------------------------------------------------
def _handle_append_response(raft: RaftState, message: Message) -> None:
    progress = raft.progress.get(message.from_)
    if progress is None:
        return
    progress.recent_active = True
    if message.reject:
        _handle_append_rejection(raft, message, progress)
        return
    index, state, log = message.index, progress.state, raft.log
    if index > log.last:
        _handle_ack_beyond_log(raft, message, progress)
    if not progress.record_ack(index) and not (progress.match == index and state is _PROBE):
        return
    if state is _PROBE:
        progress.become_replicate()
    elif state is _SNAPSHOT and progress.match + 1 >= log.first_index():
        # The follower caught up, possibly from a different snapshot than the one that was sent.
        raft.trace("recovered from needing snapshot", to=message.from_, progress=progress)
        progress.become_probe()
        progress.become_replicate()
    notifies_now = not raft.config.defer_commit_notices
    is_self = message.from_ == raft.id
    if index > log.committed and _try_commit(raft):
        if raft.postponed_reads:
            _release_postponed_reads(raft)
        if notifies_now:
            broadcast_append(raft)
        else:
            raft.has_unsent_commit = bool(raft.peer_ids)
    elif not is_self and progress.can_bump_commit(log.committed):
        if notifies_now:
            _try_send_append(raft, message.from_, progress, send_if_empty=True)
        else:
            raft.has_unsent_commit = True
    if not is_self:
        _continue_replication(raft, message.from_, progress)


def _continue_replication(raft: RaftState, member: int, progress: Progress) -> None:
    """Send a follower as many appends as flow control allows.

    If the follower is the target of a leadership transfer and has caught up, tell it to start its
    election.
    """
    last = raft.log.last
    while progress.next <= last:
        if not _try_send_append(raft, member, progress, send_if_empty=False):
            break
    if member == raft.lead_transferee and progress.match == last:
        _send_timeout_now(raft, member, immediately=False)


def _handle_ack_beyond_log(raft: RaftState, message: Message, progress: Progress) -> NoReturn:
    """Handle a follower's acknowledgement of entries beyond the end of the leader's log: raise
    PeerLogDiverged.

    The follower has committed entries that a majority has lost, so the acknowledgement is not
    counted. The follower detects the conflict from the next append, which starts at the end of the
    leader's log.
    """
    last = raft.log.last
    if message.from_ == raft.id:  # pragma: no cover - defensive
        raise RaftInvariantBroken(f"entry {message.index} is written, but the log ends at {last}")
    progress.become_probe()
    progress.next = last + 1
    progress.flow_paused = True
    raise PeerLogDiverged(
        f"the peer has committed entry {message.index}, but the leader's log ends at entry {last}: the peer's "
        "data is newer than the cluster's"
    )


def _handle_append_rejection(raft: RaftState, message: Message, progress: Progress) -> None:
    """Handle a follower's rejection of an append by retrying from an earlier log index.

    Terms in which the two logs cannot match are skipped in one step; see ``find_conflict_by_term``.
    """
    raft.trace("received MsgAppResp(rejected)", message=message)
    if progress.state is _PROBE and 0 < message.index == progress.match == progress.next - 1:
        _forget_acknowledgement(raft, message.from_, progress)
    hint = message.reject_hint
    if message.log_term:
        hint, _ = raft.log.find_conflict_by_term(hint, message.log_term)
    if not progress.record_rejection(message.index, hint):
        return
    raft.trace("decreased progress", to=message.from_, progress=progress)
    if progress.state is _REPLICATE:
        progress.become_probe()
    _try_send_append(raft, message.from_, progress, send_if_empty=True)


def _forget_acknowledgement(raft: RaftState, member: int, progress: Progress) -> None:
    """Reset a follower's match index to 0, because it rejects entries that it had acknowledged.

    Its disk may have been restored from an older copy, so the acknowledgement must no longer count
    toward a quorum. If the entries were committed, a regular heartbeat makes the follower detect
    the loss. Otherwise the entries are sent again. A rejection that was merely delayed is harmless,
    because the follower acknowledges again.
    """
    raft.messages.append(
        Message(
            MessageKind.HEARTBEAT,
            to=member,
            from_=raft.id,
            term=raft.term,
            commit=min(progress.match, raft.log.committed),
        )
    )
    progress.match = 0


def _handle_heartbeat_response(raft: RaftState, message: Message) -> None:
    progress = raft.progress.get(message.from_)
    if progress is None:  # pragma: no cover - defensive
        return
    progress.recent_active = True
    progress.heartbeat_responses += 1
    progress.flow_paused = False
    # Even with a full window this sends an empty append, which reveals lost ones.
    if progress.match < raft.log.last or progress.state is _PROBE:
        _try_send_append(raft, message.from_, progress, send_if_empty=True)
    if message.context and raft.pending_reads:
        raft.pending_reads.record_ack(message.from_, message.context)
        _release_confirmed_reads(raft)


def handle_snapshot_status(raft: RaftState, member: int, ok: bool) -> None:
    """Resume probing a follower after sending it a snapshot has succeeded or failed."""
    progress = raft.progress.get(member)
    if progress is None or progress.state is not _SNAPSHOT:
        return
    if not ok:
        progress.pending_snapshot = 0
    progress.become_probe()
    raft.trace("snapshot succeeded" if ok else "snapshot failed", to=member, progress=progress)
    # Wait for the follower's acknowledgement, or for a heartbeat if that was lost.
    progress.flow_paused = True


def handle_unreachable(raft: RaftState, member: int) -> None:
    """Switch a follower back to probing after messages to it were lost."""
    progress = raft.progress.get(member)
    if progress is None:
        return
    if progress.state is _REPLICATE:
        progress.become_probe()
    raft.trace("failed to send message", to=member, progress=progress)


def check_quorum(raft: RaftState) -> None:
    """Step down unless a quorum was active in the last election timeout (dissertation 6.2)."""
    progress = raft.progress
    active = {member: each.recent_active for member, each in progress.items()}
    if raft.configuration.voters.vote_result(active) is not VoteResult.WON:
        raft.trace("stepped down since quorum is not active")
        raft.become_follower(raft.term, 0)
    for member, each in progress.items():
        if member != raft.id:
            each.recent_active = False


# --- leadership transfer --------------------------------------------------------------------------
def _handle_transfer_leader(raft: RaftState, message: Message) -> None:
    transfer_leadership(raft, message.from_)


def transfer_leadership(raft: RaftState, target: int) -> None:
    """Bring ``target`` up to date, then make it start an election (dissertation 3.10)."""
    progress = raft.progress.get(target)
    if progress is None:
        return
    reason = ""
    if progress.is_learner:
        reason = "it is a learner"
    elif raft.lead_transferee == target:
        reason = "it is in progress"
    else:
        if raft.lead_transferee:
            raft.trace("abort previous transfer", to=raft.lead_transferee)
            raft.lead_transferee = 0
        if target == raft.id:
            reason = "it is the leader"
    if reason:
        raft.trace("ignored transfer", to=target, reason=reason)
        return
    raft.trace("starts to transfer leadership", to=target)
    # The transfer is aborted after one election timeout.
    raft.election_elapsed = 0
    raft.lead_transferee = target
    if progress.match == raft.log.last:
        _send_timeout_now(raft, target, immediately=True)
    else:
        _try_send_append(raft, target, progress, send_if_empty=True)


def _send_timeout_now(raft: RaftState, to: int, *, immediately: bool) -> None:
    raft.trace("sends MsgTimeoutNow immediately" if immediately else "sent MsgTimeoutNow", to=to)
    raft.messages.append(Message(MessageKind.TIMEOUT_NOW, to=to, from_=raft.id, term=raft.term))


# --- reads (dissertation 6.4) -----------------------------------------------------------------


def _handle_read_index(raft: RaftState, message: Message) -> None:
    """Handle a ReadIndex request: respond with the commit index once leadership is confirmed.

    The request is postponed until the leader has committed an entry of its own term, even if it is
    the only voter. Before that, its commit index may be lower than what earlier leaders
    acknowledged (dissertation 6.4 step 1).
    """
    reason = ""
    if len(raft.pending_reads) + len(raft.postponed_reads) >= raft.config.max_pending_reads:
        reason = "too many reads wait"
    elif message.from_ in raft.diverged_peers:
        # Older versions do not detect this themselves.
        reason = f"{message.from_} would read another history"
    if reason:
        raft.trace("dropping index reading msg", reason=reason)
        return
    if not raft.has_committed_in_term():
        raft.postponed_reads.append(message)
        return
    committed = raft.log.committed
    if raft.config.read_only is ReadOnlyMode.LEASE_BASED or _is_confirmed_by_sender(raft, message):
        _respond_to_read(raft, message, committed)
        return
    raft.pending_reads.add(message, committed)
    context = raft.pending_reads.heartbeat_context()
    raft.pending_reads.record_ack(raft.id, context)
    if raft.configuration.voters.is_singleton:
        _release_confirmed_reads(raft)
    else:
        broadcast_heartbeat(raft)


def _is_confirmed_by_sender(raft: RaftState, request: Message) -> bool:
    """Return whether a ReadIndex request itself shows that a quorum was in this term after the read began.

    Its sender was, and so is this leader. That confirms no other read, which may have begun later.
    """
    if request.log_term != raft.term:
        return False
    progress = raft.progress.get(request.from_)
    if progress is None or progress.state is not _REPLICATE:  # a heartbeat reveals whether it has lost entries
        return False
    return raft.configuration.voters.vote_result({raft.id: True, request.from_: True}) is VoteResult.WON


def _release_postponed_reads(raft: RaftState) -> None:
    """Start the reads that waited for this term's first commit."""
    if raft.has_committed_in_term():  # pragma: no branch - defensive
        postponed, raft.postponed_reads = raft.postponed_reads, []
        for message in postponed:
            _handle_read_index(raft, message)


def _release_confirmed_reads(raft: RaftState) -> None:
    reads = raft.pending_reads
    sequence = raft.configuration.voters.committed_index(reads.acked_sequences())
    for read in reads.release(sequence):
        _respond_to_read(raft, read.request, read.index)


def _respond_to_read(raft: RaftState, request: Message, index: int) -> None:
    if request.from_ in (0, raft.id):
        raft.read_states.append(ReadState(index, request.context))
        return
    raft.messages.append(
        Message(
            MessageKind.READ_INDEX_RESP,
            to=request.from_,
            from_=raft.id,
            term=raft.term,
            index=index,
            context=request.context,
        )
    )


def _reject_second_leader(raft: RaftState, _message: Message) -> NoReturn:
    """Raise PeerLogDiverged for a message from another leader of this leader's own term.

    Two leaders in one term are possible only if some member has voted twice.
    """
    raise PeerLogDiverged(two_leaders_error_text(raft.term, raft.id))


LEADER_HANDLERS: Final = {
    MessageKind.APP: _reject_second_leader,
    MessageKind.COMMIT: _reject_second_leader,
    MessageKind.HEARTBEAT: _reject_second_leader,
    MessageKind.SNAP: _reject_second_leader,
    MessageKind.PROP: _handle_proposal,
    MessageKind.APP_RESP: _handle_append_response,
    MessageKind.HEARTBEAT_RESP: _handle_heartbeat_response,
    MessageKind.READ_INDEX: _handle_read_index,
    MessageKind.TRANSFER_LEADER: _handle_transfer_leader,
}
"""The handlers of a leader for messages of its own term."""
