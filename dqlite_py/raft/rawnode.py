"""``RawNode``, the interface between the Raft core and the application.

The application passes in ticks, messages and proposals, and takes out messages to send, writes for
the log and entries to apply. DESIGN.md has the contract. The modules ``election``, ``follower``
and ``leader`` implement the roles.
"""

from __future__ import annotations

from collections.abc import Callable, Container, Sequence
from typing import ClassVar

from dqlite_py.raft.confchange import ConfChange, ConfChangeV2, Configuration, as_v2, encode_conf_change
from dqlite_py.raft.config import RawNodeConfig
from dqlite_py.raft.election import (
    CANDIDATE_HANDLERS,
    TRANSFER_CONTEXT,
    CampaignType,
    handle_timeout_now,
    handle_vote_request,
    learn_commit_from_voter,
    start_election,
    trace_vote,
)
from dqlite_py.raft.errors import LocalMessageFromPeer, PeerLogDiverged, PeerNotFound
from dqlite_py.raft.follower import FOLLOWER_HANDLERS, FROM_LEADER_HANDLERS
from dqlite_py.raft.leader import (
    LEADER_HANDLERS,
    broadcast_heartbeat,
    build_commit_notices,
    check_quorum,
    handle_snapshot_status,
    handle_unreachable,
    leave_joint_if_due,
    on_configuration_changed,
    propose,
    send_log_start_probe,
)
from dqlite_py.raft.messages import (
    ENTRY_OVERHEAD_BYTES,
    KINDS_REQUIRING_TERM,
    LOCAL_KINDS,
    RESPONSE_KINDS,
    ConfState,
    Entry,
    EntryKind,
    LogWrite,
    Message,
    MessageKind,
    Role,
    Snapshot,
    payload_bytes,
)
from dqlite_py.raft.state import RaftState
from dqlite_py.raft.witness import check_voter_is_catching_up, transfer_to_best_voter

_NORMAL = EntryKind.NORMAL
_VOTE_RESPONSES = frozenset({MessageKind.VOTE_RESP, MessageKind.PRE_VOTE_RESP})
_Handlers = dict[MessageKind, Callable[["RawNode", Message], None]]


class RawNode(RaftState):
    """One Raft member. It is single-threaded, performs no I/O and has no clock except ``tick``."""

    def __init__(self, config: RawNodeConfig) -> None:
        super().__init__(config)
        self._taken_term, self._taken_vote = self.term, self.vote  # as of the last ``take_write``

    # --- interface for the application ------------------------------------------------------------
    @property
    def commit(self) -> int:
        """The last index known to be committed."""
        return self.log.committed

    @property
    def stable_commit(self) -> int:
        """The last index that is both committed and stable on this member."""
        return min(self.log.committed, self.log.offset - 1)

    @property
    def applied(self) -> int:
        """The last index that the application has reported as applied."""
        return self.log.applied

    @property
    def last_index(self) -> int:
        """The index of the last log entry, whether or not it is durable."""
        return self.log.last

    @property
    def has_pending_conf_change(self) -> bool:
        """Whether this member is the leader and its log may have an unapplied membership change.

        While this is true, another proposed change would be replaced with an empty entry.
        """
        return self.role is Role.LEADER and self.pending_conf_index > self.log.applied

    @property
    def conf_state(self) -> ConfState:
        """The applied membership configuration."""
        return self.configuration.conf_state()

    @property
    def has_unstable_snapshot(self) -> bool:
        """Whether a received snapshot was accepted but is not yet reported as stable."""
        return self.log.snapshot is not None

    def tick(self, term_floor: int | None = None) -> None:
        """Advance the logical clock by one tick, which may trigger heartbeats or an election.

        ``term_floor`` is a number above every term that the cluster has used. It must grow faster
        than elections occur and must not depend on any disk; the server passes the wall clock in
        seconds. If a voter may have lost a vote because its disk was restored from an older copy,
        the election uses a term of at least ``term_floor``. With None, the previous floor remains.
        """
        if term_floor is not None:
            self.term_floor = term_floor
        self.election_elapsed += 1
        if self.role is Role.LEADER:
            self._tick_leader()
        elif self.campaign_delay_ticks:
            self.campaign_delay_ticks -= 1
        elif self.election_elapsed >= self.randomized_election_timeout and self.is_promotable():
            self.election_elapsed = 0
            self.campaign()

    def tick_without_campaigning(self) -> None:
        """Advance the clock of a member that is not the leader and cannot afford an election.

        The random part of its timeout follows the last such tick, because several members may
        become able to campaign at the same moment.
        """
        self.election_elapsed += 1
        random_ticks = self.randomized_election_timeout % self.election_tick
        self.campaign_delay_ticks = max(self.campaign_delay_ticks - 1, random_ticks)

    def step_down(self) -> None:
        """As leader, become a follower, and leave the next election to the other voters."""
        if self.role is Role.LEADER:
            self.become_follower(self.term, 0)
            self.campaign_delay_ticks = 3 * self.election_tick

    def nominate(self, member_id: int) -> None:
        """After stepping down in this term, ask a voter to campaign without waiting for its election timeout."""
        self.messages.append(Message(MessageKind.TIMEOUT_NOW, to=member_id, from_=self.id, term=self.term))

    def request_responses(self) -> None:
        """As leader, send a heartbeat to which every follower responds, even an idle one."""
        if self.role is Role.LEADER:
            broadcast_heartbeat(self, needs_responses=True)

    def omit_next_heartbeat(self) -> None:
        """As leader, send the next periodic heartbeat one tick later."""
        if self.role is Role.LEADER:
            self.heartbeat_elapsed -= 1

    @property
    def is_settled(self) -> bool:
        """Whether the latency is low, and no follower that this member leads needs a heartbeat to catch up."""
        if self.role is not Role.LEADER:
            return self.is_low_latency
        last = self.log.last
        return self.is_low_latency and all(self.progress[peer].match == last for peer in self.peer_ids)

    def forget_silent_leader(self) -> None:
        """Forget a leader that has been silent for longer than any server's election timeout.

        A voter does so by campaigning. A learner, for example, would name that leader forever.
        """
        if self.leader_id and self.election_elapsed >= 2 * self.election_tick:
            self.forget_leader()

    def shorten_first_election_timeout(self) -> None:
        """Shorten the first election timeout after startup, so that a leader is elected sooner.

        Call this once a quorum is connected. It has no effect if this member has heard from a
        leader since it started. It also has no effect unless the current term is below
        ``term_floor``.

        An existing leader is not disrupted. It would make contact within a tick or two, and its
        followers refuse to vote while they hear from it (as in etcd).
        """
        config = self.config
        is_first = not self.has_heard_from_leader and self.role is Role.FOLLOWER
        if is_first and config.pre_vote and not config.is_witness and self.term < self.term_floor:
            self.election_elapsed = max(self.election_elapsed, self.election_tick - 2)

    def _tick_leader(self) -> None:
        self.heartbeat_elapsed += 1
        if self.election_elapsed >= self.election_tick:
            self.election_elapsed = 0
            if self.config.check_quorum:
                check_quorum(self)
            # A transfer that takes this long has failed; proposals are accepted again.
            self.lead_transferee = 0
            if self.is_interim_leader and not check_voter_is_catching_up(self):
                self.trace("stepped down since nobody can take over")
                self.become_follower(self.term, 0)
            leave_joint_if_due(self)
        if self.is_interim_leader:
            transfer_to_best_voter(self)
        if self.role is Role.LEADER and self.heartbeat_elapsed >= self.config.heartbeat_tick:
            self.heartbeat_elapsed = 0
            broadcast_heartbeat(self)

    def adapt_to_latency(self, election_tick: int, *, is_low_latency: bool) -> None:
        """Adapt elections and heartbeats to the measured network latency to a majority.

        ``election_tick`` replaces the configured election timeout, in ticks. ``is_low_latency``
        means that responses arrive within one tick; a leader then does not request redundant
        heartbeat responses. Neither value affects safety.
        """
        self.is_low_latency = is_low_latency
        if election_tick != self.election_tick:
            self.election_tick = election_tick
            self._draw_election_timeout()

    def campaign(self) -> None:
        """Start an election now, if this member is eligible."""
        start_election(self, CampaignType.PRE_ELECTION if self.config.pre_vote else CampaignType.ELECTION)

    def propose(self, payloads: Sequence[bytes]) -> None:
        """Propose one entry for each of ``payloads``, atomically and in this order.

        A leader appends them before this call returns. A follower forwards them, and they may be
        lost. Raises ProposalDropped if the proposal certainly has no effect.
        """
        self._propose(tuple([Entry(0, 0, _NORMAL, data) for data in payloads]))

    def propose_conf_change(self, change: ConfChange | ConfChangeV2) -> None:
        """Propose a membership change. Once committed, it takes effect with ``apply_conf_change``.

        If another change may be unapplied, or this one is invalid for the current configuration, an
        empty entry is appended instead. Raises ProposalDropped if nothing was appended.
        """
        self._propose((Entry(0, 0, *encode_conf_change(change)),))

    def _propose(self, entries: tuple[Entry, ...]) -> None:
        if self.role is Role.LEADER:
            propose(self, entries)
        else:
            self._handle(Message(MessageKind.PROP, from_=self.id, entries=entries))

    def step(self, message: Message) -> None:
        """Handle a message from another member, or one that this member has addressed to itself.

        The term rules apply first (dissertation 3.3), then the handler of the current role.
        Messages with term 0 are handled in the leader's current term.
        Raises:

        - LocalMessageFromPeer for a local message kind, or a missing term.
        - PeerNotFound for a response from outside the configuration.
        - PeerLogDiverged for a message from a member with a different history.
        - ProposalDropped for a forwarded proposal that has no effect.
        - HistoryDiverged if this member's log is inconsistent with the cluster's history.
        - RaftInvariantBroken if continuing would be unsafe.
        """
        kind, sender, term = message.kind, message.from_, message.term
        if kind in LOCAL_KINDS or (not term and kind in KINDS_REQUIRING_TERM):
            raise LocalMessageFromPeer(f"{MessageKind(kind).name} of term {term} from {sender}")
        if sender not in self.progress and kind in RESPONSE_KINDS and sender != self.id:
            raise PeerNotFound(f"{sender:x} is not in the configuration")
        if kind in _VOTE_RESPONSES and message.commit:
            learn_commit_from_voter(self, message)
        if term and term != self.term:
            if term < self.term:
                self._handle_lower_term(message)
                return
            if not self._accept_higher_term(message):
                return
        handler = self._HANDLERS[self.role].get(kind)
        if handler is None:
            return
        try:
            handler(self, message)
        except PeerLogDiverged:
            if sender not in self.diverged_peers:
                self.diverged_peers.add(sender)
                raise

    def _handle(self, message: Message) -> None:
        handler = self._HANDLERS[self.role].get(message.kind)
        if handler is not None:
            handler(self, message)

    def read_index(self, context: bytes) -> None:
        """Request an index for a linearizable read. The result is a ReadState with ``context``.

        Like any message, the request may be lost or get two responses, so use a new ``context`` for
        each attempt. See dissertation section 6.4.
        """
        self._handle(Message(MessageKind.READ_INDEX, from_=self.id, context=context))

    def report_unreachable(self, member_id: int) -> None:
        """Report that the latest messages to ``member_id`` were not delivered."""
        if self.role is Role.LEADER:
            handle_unreachable(self, member_id)

    def report_snapshot(self, member_id: int, ok: bool) -> None:
        """Report the outcome of sending a snapshot. Appends to the member are paused until then."""
        if self.role is Role.LEADER:
            handle_snapshot_status(self, member_id, ok)

    def report_committed(self, index: int, term: int) -> None:
        """Commit up to an entry that another member knows to be committed, if the log has that entry."""
        if self.log.matches_term(index, term):
            self.log.commit_to(index)

    def record_commit_sent(self, member_id: int, index: int) -> None:
        """Record that the application has told a follower of the commit of ``index``, so it needs no notice."""
        if (progress := self.progress.get(member_id)) is not None:
            progress.sent_commit = max(progress.sent_commit, index)

    def probe_log_start(self, member_id: int) -> None:
        """As leader, let a member that is about to get a snapshot compare its log with the start of this one.

        If that member has committed another entry there, it stops, and the snapshot does not replace its data.
        """
        if self.role is Role.LEADER and member_id in self.progress:
            send_log_start_probe(self, member_id)

    def transfer_leader(self, member_id: int) -> None:
        """Request a leadership transfer to ``member_id``; it expires after an election timeout."""
        self._handle(Message(MessageKind.TRANSFER_LEADER, from_=member_id))

    def forget_leader(self) -> None:
        """As a follower, forget the current leader, so pre-votes can be granted immediately."""
        self._handle(Message(MessageKind.FORGET_LEADER))

    # --- work for the application -----------------------------------------------------------------
    def take_commit_notices(self, only: Container[int] | None = None) -> list[Message]:
        """As leader, return COMMIT messages for the followers that do not know the commit index.

        They may be sent immediately. Followers that are not in ``only`` are left for a later call.
        See ``RawNodeConfig.defer_commit_notices``.
        """
        return build_commit_notices(self, only) if self.role is Role.LEADER else []

    def take_write(self) -> LogWrite | None:
        """Return what must be made durable since the last call, if anything. Writes must complete in order.

        A new commit index alone needs no write, because it can be learned again.
        """
        log, responses = self.log, self.messages_after_append
        if not (
            responses
            or log.last >= log.offset_in_progress
            or self.term != self._taken_term
            or self.vote != self._taken_vote
            or (log.snapshot is not None and not log.snapshot_in_progress)
        ):
            return None
        self.messages_after_append, self._taken_term, self._taken_vote = [], self.term, self.vote
        entries, snapshot = log.take_unstable_for_write()
        last_index, last_term = (log.last, log.last_term) if log.unstable else (0, 0)
        return LogWrite(snapshot, entries, self.term, self.vote, log.committed, responses, last_index, last_term)

    def report_written(self, write: LogWrite) -> None:
        """Report that ``write`` is durable and readable, and deliver those of its responses that are for this member.

        The entries do not count if the term has changed since, because writes of a later term may be in
        progress for the same indexes. The write that stores the new term covers them instead. A snapshot
        is committed in any term.
        """
        for response in write.responses:
            if response.to == self.id:
                self.step(response)
        if write.last_index and write.term == self.term:
            self.log.stable_to(write.last_index, write.last_term)
        if write.snapshot is not None:
            self._applied_snapshot(write.snapshot)

    def report_applied(self, entries: Sequence[Entry]) -> None:
        """Report, in any term, that entries from ``log.next_committed`` are applied."""
        data_bytes = payload_bytes(entries)
        self._applied_to(entries[-1].index, data_bytes + ENTRY_OVERHEAD_BYTES * len(entries))
        self.uncommitted_bytes = max(0, self.uncommitted_bytes - data_bytes)

    def _applied_snapshot(self, snapshot: Snapshot) -> None:
        self.log.stable_snapshot_to(snapshot.index)
        if self.log.snapshot is None:
            self.applied_configuration = Configuration.from_conf_state(snapshot.conf_state)
        self._applied_to(snapshot.index, 0)

    def _applied_to(self, index: int, done_bytes: int) -> None:
        self.log.applied_to(max(index, self.log.applied), done_bytes)
        if self.configuration.auto_leave:
            leave_joint_if_due(self)

    # --- configurations -----------------------------------------------------------------------
    def apply_conf_change(self, change: ConfChange | ConfChangeV2, index: int = 0) -> ConfState:
        """Apply a committed membership change, and return the resulting configuration.

        Call this for every committed membership entry, in order, before reporting it as applied.
        Pass the entry's ``index``: a snapshot that arrives while older entries are being applied
        already has a later configuration, which those entries must not change. Raises
        InvalidConfChange, and changes nothing, if the change is invalid.
        """
        if not 0 < index <= self.restored_index:
            changer = self.new_changer(self.configuration, self.progress)
            configuration, progress = changer.change(as_v2(change))
            self.applied_configuration = configuration
            self._switch_configuration(configuration, progress)
            if self.role is Role.LEADER:
                on_configuration_changed(self, progress.get(self.id))
            return configuration.conf_state()
        if self.log.snapshot is not None:
            state = self.applied_configuration.conf_state()
            start = self.new_changer(Configuration(), {}).restore(state)
            self.applied_configuration, _ = self.new_changer(*start).change(as_v2(change))
        return self.applied_configuration.conf_state()

    # --- terms --------------------------------------------------------------------------------
    def _accept_higher_term(self, message: Message) -> bool:
        """Move to the higher term of ``message``. Return False if the message must be ignored."""
        kind = message.kind
        is_vote = kind in (MessageKind.VOTE, MessageKind.PRE_VOTE)
        if is_vote and self._is_in_lease() and message.context != TRANSFER_CONTEXT:
            # A removed or partitioned member must not disrupt a working leader (dissertation
            # 4.2.3).
            trace_vote(self, "ignored", message)
            return False
        if kind == MessageKind.PRE_VOTE:
            return True  # a pre-vote does not change the term
        if kind == MessageKind.PRE_VOTE_RESP and not message.reject:
            return True  # it carries the term that this member proposed
        self.trace("received a message with higher term", message=message)
        self.become_follower(message.term, message.from_ if kind in FROM_LEADER_HANDLERS else 0)
        return True

    def _is_in_lease(self) -> bool:
        return self.config.check_quorum and self.leader_id != 0 and self.election_elapsed < self.election_tick

    def _handle_lower_term(self, message: Message) -> None:
        """Ignore a message from an earlier term, or respond so that its sender learns the term."""
        kind, config = message.kind, self.config
        response: MessageKind | None = None
        if kind == MessageKind.PRE_VOTE:
            trace_vote(self, "rejected", message)
            response = MessageKind.PRE_VOTE_RESP
        elif kind in (MessageKind.HEARTBEAT, MessageKind.APP) and (config.check_quorum or config.pre_vote):
            # With pre-vote or check-quorum, a member in a later term never starts an election that
            # would depose an older leader. Respond so that the leader steps down; otherwise this
            # member would stay cut off.
            response = MessageKind.APP_RESP
        if response is not None:
            is_vote = response is MessageKind.PRE_VOTE_RESP
            self.messages_after_append.append(
                Message(response, to=message.from_, from_=self.id, term=self.term, reject=is_vote)
            )
        else:
            self.trace("ignored a message with lower term", message=message)

    _COMMON_HANDLERS: ClassVar[_Handlers] = {
        MessageKind.VOTE: handle_vote_request,
        MessageKind.PRE_VOTE: handle_vote_request,
    }
    _HANDLERS: ClassVar[dict[Role, _Handlers]] = {
        Role.FOLLOWER: _COMMON_HANDLERS | FOLLOWER_HANDLERS | {MessageKind.TIMEOUT_NOW: handle_timeout_now},
        Role.PRE_CANDIDATE: _COMMON_HANDLERS | CANDIDATE_HANDLERS,
        Role.CANDIDATE: _COMMON_HANDLERS | CANDIDATE_HANDLERS,
        Role.LEADER: _COMMON_HANDLERS | LEADER_HANDLERS,
    }
