"""One Raft member: its state, its roles, and the door to it.

Feed it time, messages and proposals; take out work. The functions of ``election``, ``follower`` and
``leader`` are what it does in each role.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import ClassVar, NamedTuple

from dqlite_py.raft.confchange import (
    ConfChange,
    ConfChangeV2,
    Configuration,
    as_v2,
    encode_conf_change,
)
from dqlite_py.raft.config import Config
from dqlite_py.raft.election import (
    CANDIDATE_HANDLERS,
    TRANSFER_CONTEXT,
    Campaign,
    answer_vote_request,
    campaign_at_once,
    note_vote,
    start_election,
)
from dqlite_py.raft.errors import ForeignLog, InvariantBroken, LocalMessage, PeerNotFound
from dqlite_py.raft.follower import FOLLOWER_HANDLERS, LEADERS_MESSAGES
from dqlite_py.raft.leader import (
    LEADER_HANDLERS,
    broadcast_heartbeat,
    check_quorum,
    commit_news,
    configuration_changed,
    leave_joint_if_due,
    propose,
    snapshot_reported,
    unreachable,
)
from dqlite_py.raft.messages import (
    ENTRY_OVERHEAD_BYTES,
    LOCAL_APPEND_THREAD,
    LOCAL_APPLY_THREAD,
    LOCAL_KINDS,
    RESPONSE_KINDS,
    TERMED_KINDS,
    ConfState,
    Entry,
    EntryKind,
    HardState,
    Message,
    MessageKind,
    ReadState,
    Role,
    Snapshot,
    SoftState,
    payload_bytes,
)
from dqlite_py.raft.stand_in import hand_over, is_of_use
from dqlite_py.raft.state import RaftState

_APP, _NORMAL = MessageKind.APP, EntryKind.NORMAL
_Handlers = dict[MessageKind, Callable[["RawNode", Message], None]]


class Ready(NamedTuple):
    """Work for the owner of a RawNode. DESIGN.md states the whole ordering contract.

    With synchronous storage: make ``snapshot``, ``entries`` and ``hard_state`` durable (fsync if
    ``must_sync``), then send ``messages``, apply ``committed_entries``, call ``advance``.

    With asynchronous storage: every write and every application is a message to
    LOCAL_APPEND_THREAD or LOCAL_APPLY_THREAD among ``messages``; the other fields repeat their
    content for information. Messages to other members may be sent at once. Each pseudo thread
    handles its messages in order and delivers their ``responses`` when done.

    ``soft_state`` and ``hard_state`` are None when unchanged.
    """

    soft_state: SoftState | None
    hard_state: HardState | None
    read_states: tuple[ReadState, ...]
    entries: tuple[Entry, ...]
    snapshot: Snapshot | None
    committed_entries: tuple[Entry, ...]
    messages: tuple[Message, ...]
    must_sync: bool


class RawNode(RaftState):
    """One Raft member. It is single-threaded, performs no I/O and has no clock except ``tick``."""

    def __init__(self, config: Config) -> None:
        super().__init__(config)
        self._async = config.async_storage_writes
        self._soft_state = (self.leader_id, self.role)
        self._hard_state = HardState(self.term, self.vote, self.log.committed)
        self._steps_on_advance: list[Message] = []
        self._outstanding: Ready | None = None

    # --- for the owner ------------------------------------------------------------------------
    @property
    def commit(self) -> int:
        """The last index known to be committed."""
        return self.log.committed

    @property
    def stable_commit(self) -> int:
        """The last index known to be committed and reported stable here: it may be applied."""
        return min(self.log.committed, self.log.offset - 1)

    @property
    def applied(self) -> int:
        """The last index reported applied."""
        return self.log.applied

    @property
    def last_index(self) -> int:
        """The last index of the log, durable or not."""
        return self.log.last

    @property
    def has_pending_conf_change(self) -> bool:
        """Whether, as leader, the log may hold a membership change that is not applied yet.

        While it does, another one would be replaced by an empty entry.
        """
        return self.role is Role.LEADER and self.pending_conf_index > self.log.applied

    @property
    def conf_state(self) -> ConfState:
        """The applied membership configuration."""
        return self.configuration.conf_state()

    @property
    def has_unstable_snapshot(self) -> bool:
        """Whether a received snapshot was taken over and is not yet reported stable."""
        return self.log.snapshot is not None

    def tick(self, term_floor: int = 0) -> None:
        """Let one unit of time pass.

        ``term_floor`` is a number that grows faster than elections come, whatever disks forget:
        the seconds of the wall clock. An election takes no earlier term if one of its voters may
        have forgotten a vote, because an older copy of its disk was put back.
        """
        self.term_floor = term_floor
        self.election_elapsed += 1
        if self.role is Role.LEADER:
            self._tick_leader()
        elif self.election_elapsed >= self.randomized_election_timeout and self.is_promotable():
            self.election_elapsed = 0
            self.campaign()

    def hasten_first_election(self) -> None:
        """Wait an election timeout less for a leader that was not heard from since the start.

        To be called once a majority is connected: a leader there would tell within a tick or two,
        and its lease keeps others from voting for this member (etcd behaviour). Terms stay behind
        ``term_floor``, which has to grow faster.
        """
        config = self.config
        is_first = not self.has_heard_leader and self.role is Role.FOLLOWER
        if is_first and config.pre_vote and not config.stands_in and self.term < self.term_floor:
            self.election_elapsed = max(self.election_elapsed, self.election_tick - 2)

    def _tick_leader(self) -> None:
        self.heartbeat_elapsed += 1
        if self.election_elapsed >= self.election_tick:
            self.election_elapsed = 0
            if self.config.check_quorum:
                check_quorum(self)
            # A transfer that takes this long has failed; proposals are accepted again.
            self.lead_transferee = 0
            if self.config.stands_in and self.role is Role.LEADER and not is_of_use(self):
                self.note("stepped down since nobody can take over")
                self.become_follower(self.term, 0)
            leave_joint_if_due(self)
        if self.config.stands_in and self.role is Role.LEADER:
            hand_over(self)
        if self.role is Role.LEADER and self.heartbeat_elapsed >= self.config.heartbeat_tick:
            self.heartbeat_elapsed = 0
            broadcast_heartbeat(self)

    def fit(self, election_tick: int, *, answers_are_quick: bool) -> None:
        """Adapt to how far away a majority is, which the owner measures. Safety rests on neither.

        ``election_tick`` takes the place of the one in the settings. ``answers_are_quick`` tells
        that they are here within a tick: a leader then wants none that would be no news.
        """
        self.answers_are_quick = answers_are_quick
        if election_tick != self.election_tick:
            self.election_tick = election_tick
            self._draw_election_timeout()

    def campaign(self) -> None:
        """Start an election now, if this member may."""
        start_election(self, Campaign.PRE_ELECTION if self.config.pre_vote else Campaign.ELECTION)

    def propose(self, datas: Sequence[bytes]) -> None:
        """Propose one entry for each of ``datas``, all or none, in this order.

        On the leader they are appended before this returns; on a follower they are forwarded and
        may be lost. Raises ProposalDropped if they certainly have no effect.
        """
        self._propose(tuple([Entry(0, 0, _NORMAL, data) for data in datas]))

    def propose_conf_change(self, change: ConfChange | ConfChangeV2) -> None:
        """Propose a membership change; it takes effect by ``apply_conf_change`` once committed.

        If another one may be unapplied, or it does not fit a joint configuration, an empty entry
        is appended instead. Raises ProposalDropped if nothing was appended.
        """
        self._propose((Entry(0, 0, *encode_conf_change(change)),))

    def _propose(self, entries: tuple[Entry, ...]) -> None:
        if self.role is Role.LEADER:
            propose(self, entries)
        else:
            self._handle(Message(MessageKind.PROP, from_=self.id, entries=entries))

    def step(self, message: Message) -> None:
        """Handle a message from another member or from this member's storage.

        Raises LocalMessage for what must not come from another member (a local kind, or term 0
        where every member sends its term), PeerNotFound for an answer from outside the
        configuration, or (ForeignLog) of a member with another past, ProposalDropped for a
        forwarded proposal without effect, OutOfStep if this member's disk is not of one piece with
        the cluster's, InvariantBroken if continuing would be unsafe.

        Order: rules about terms first (dissertation 3.3), then the role. Messages with term 0 come
        from this process or are judged by the leader.
        """
        kind, sender, term = message.kind, message.from_, message.term
        if sender not in (LOCAL_APPEND_THREAD, LOCAL_APPLY_THREAD):
            if kind in LOCAL_KINDS or (not term and kind in TERMED_KINDS):
                name = MessageKind(kind).name
                raise LocalMessage(f"{name} of term {term} from {sender}")
            if kind in RESPONSE_KINDS and sender not in self.progress and sender != self.id:
                raise PeerNotFound(f"{sender:x} is not in the configuration")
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
        except ForeignLog:
            if sender not in self.disowned:
                self.disowned.add(sender)
                raise

    def _handle(self, message: Message) -> None:
        handler = self._HANDLERS[self.role].get(message.kind)
        if handler is not None:
            handler(self, message)

    def read_index(self, context: bytes) -> None:
        """Ask for a linearizable read point; a ReadState with ``context`` may follow.

        It may also be lost, like any message, or be answered twice: choose a new ``context`` for
        each attempt. Source: Raft dissertation section 6.4.
        """
        self._handle(Message(MessageKind.READ_INDEX, from_=self.id, context=context))

    def report_unreachable(self, member_id: int) -> None:
        """Tell that the latest messages to ``member_id`` were not delivered."""
        if self.role is Role.LEADER:
            unreachable(self, member_id)

    def report_snapshot(self, member_id: int, ok: bool) -> None:
        """Tell how sending a snapshot to ``member_id`` ended; until then it gets nothing else."""
        if self.role is Role.LEADER:
            snapshot_reported(self, member_id, ok)

    def transfer_leader(self, member_id: int) -> None:
        """Ask the leader to hand over to ``member_id``; given up after an election timeout."""
        self._handle(Message(MessageKind.TRANSFER_LEADER, from_=member_id))

    def forget_leader(self) -> None:
        """As follower, forget the leader, so that pre-votes for others can be granted at once."""
        self._handle(Message(MessageKind.FORGET_LEADER))

    # --- work for the owner -------------------------------------------------------------------
    def commit_news(self) -> list[Message]:
        """Return, as leader, what tells the commit index to the followers that do not know it.

        The messages may leave at once. For ``Config.commit_told_when_asked``.
        """
        return commit_news(self) if self.role is Role.LEADER else []

    def take_appends(self) -> list[Message]:
        """Take out, before ``ready``, the messages that may leave now if all of them are appends.

        For asynchronous storage writes: followers need not wait until this member's own write is
        prepared.
        """
        messages = self.messages
        for message in messages:
            if message.kind is not _APP:
                return []
        self.messages = []
        return messages

    def has_ready(self) -> bool:
        """Tell whether ``ready`` would return any work."""
        log = self.log
        return bool(
            self.messages
            or self.messages_after_append
            or self.read_states
            or self._hard_state != (self.term, self.vote, log.committed)
            or self._soft_state != (self.leader_id, self.role)
            or log.last >= log.offset_in_progress
            or (log.snapshot is not None and not log.snapshot_in_progress)
            or (log.applying < log.committed and log.has_next_committed(not self._async))
        )

    def ready(self, *, writes_first: bool = False) -> Ready:
        """Return the work to do next; the core regards it as begun.

        With synchronous storage ``advance`` must follow before the next call. With asynchronous
        storage and ``writes_first`` what is committed waits for a later call while there are
        entries to write: a leader waits for their acknowledgement, and nobody for the rest.
        """
        log = self.log
        entries, snapshot = log.begin_write()
        committed: tuple[Entry, ...] = ()
        if log.applying < log.committed and not (writes_first and entries):
            committed = log.next_committed(not self._async)
        must_sync, hard_state, soft_state = bool(entries), None, None
        if self._hard_state != (self.term, self.vote, log.committed):
            # A commit index may be lost: it is learned again.
            must_sync = must_sync or self._hard_state[:2] != (self.term, self.vote)
            self._hard_state = hard_state = HardState(self.term, self.vote, log.committed)
        if self._soft_state != (self.leader_id, self.role):
            self._soft_state = self.leader_id, self.role
            soft_state = SoftState(self.leader_id, self.role)
        messages, self.messages = self.messages, []
        after_append, self.messages_after_append = self.messages_after_append, []
        reads: tuple[ReadState, ...] = ()
        if self.read_states:
            reads, self.read_states = tuple(self.read_states), []
        if not self._async:
            self._plan_advance(messages, after_append, snapshot, committed)
        else:
            if entries or hard_state or snapshot or after_append:
                messages.append(self._storage_append(entries, hard_state, snapshot, after_append))
            if committed:
                messages.append(
                    Message(
                        MessageKind.STORAGE_APPLY,
                        to=LOCAL_APPLY_THREAD,
                        from_=self.id,
                        entries=committed,
                        responses=(self._apply_response(committed),),
                    )
                )
        ready = Ready(soft_state, hard_state, reads, entries, snapshot, committed,
                      tuple(messages), must_sync)  # fmt: skip
        if not self._async:
            self._outstanding = ready
        return ready

    def _storage_append(
        self,
        entries: tuple[Entry, ...],
        hard_state: HardState | None,
        snapshot: Snapshot | None,
        after_append: list[Message],
    ) -> Message:
        """Return the message that asks the append thread to make all this durable.

        ``after_append`` become its responses: they promise what it writes.
        """
        if (done := self._append_response(snapshot)) is not None:
            after_append.append(done)
        term, vote, commit = hard_state or (0, 0, 0)
        return Message(
            MessageKind.STORAGE_APPEND,
            to=LOCAL_APPEND_THREAD,
            from_=self.id,
            entries=entries,
            term=term,
            vote=vote,
            commit=commit,
            snapshot=snapshot,
            responses=tuple(after_append),
        )

    def _append_response(self, snapshot: Snapshot | None) -> Message | None:
        """Return the report that everything handed out so far is durable, None if nothing waits.

        It names the log's present end and carries the present term: by the time it arrives the log
        may have moved on (see ``RaftLog``). It is attached to every write while entries are in
        progress, also to writes without entries, so that a report ignored for its term is repeated.
        """
        log = self.log
        if not log.unstable and snapshot is None:
            return None
        return Message(
            MessageKind.STORAGE_APPEND_RESP,
            to=self.id,
            from_=LOCAL_APPEND_THREAD,
            term=self.term,
            index=log.last if log.unstable else 0,
            log_term=log.last_term if log.unstable else 0,
            snapshot=snapshot,
        )

    def _apply_response(self, committed: tuple[Entry, ...]) -> Message:
        """Return the report that ``committed`` has been applied; it holds in every term."""
        kind = MessageKind.STORAGE_APPLY_RESP
        return Message(kind, to=self.id, from_=LOCAL_APPLY_THREAD, entries=committed)

    def _plan_advance(
        self,
        messages: list[Message],
        after_append: list[Message],
        snapshot: Snapshot | None,
        committed: tuple[Entry, ...],
    ) -> None:
        """Send what promises durability, but keep what is for this member until ``advance``."""
        if self._outstanding is not None:
            raise InvariantBroken("ready called twice without advance")
        steps = self._steps_on_advance
        for message in after_append:
            (steps if message.to == self.id else messages).append(message)
        if (done := self._append_response(snapshot)) is not None:
            steps.append(done)
        if committed:
            steps.append(self._apply_response(committed))

    def advance(self, ready: Ready) -> None:
        """Tell that all work of ``ready`` is durable, respectively applied.

        Raises InvariantBroken unless ``ready`` is what the last call returned, or with
        asynchronous storage, which reports by messages.
        """
        if ready is not self._outstanding:
            raise InvariantBroken("advance does not follow its ready")
        self._outstanding = None
        steps, self._steps_on_advance = self._steps_on_advance, []
        for message in steps:
            self.step(message)

    def _written(self, message: Message) -> None:
        if message.index:
            self.log.stable_to(message.index, message.log_term)
        if message.snapshot is not None:
            self._applied_snapshot(message.snapshot)

    def _applied_snapshot(self, snapshot: Snapshot) -> None:
        self.log.stable_snapshot_to(snapshot.index)
        if self.log.snapshot is None:
            self.applied_configuration = Configuration.from_conf_state(snapshot.conf_state)
        self._applied_to(snapshot.index, 0)

    def _applied_to(self, index: int, done_bytes: int) -> None:
        self.log.applied_to(max(index, self.log.applied), done_bytes)
        if self.configuration.auto_leave:
            leave_joint_if_due(self)

    def _applied(self, message: Message) -> None:
        entries = message.entries
        if entries:
            data_bytes = payload_bytes(entries)
            self._applied_to(entries[-1].index, data_bytes + ENTRY_OVERHEAD_BYTES * len(entries))
            self.uncommitted_bytes = max(0, self.uncommitted_bytes - data_bytes)

    # --- configurations -----------------------------------------------------------------------
    def apply_conf_change(self, change: ConfChange | ConfChangeV2, index: int = 0) -> ConfState:
        """Put a committed membership change into effect and return the configuration after it.

        Must be called for every committed membership entry, in order, before it is reported
        applied, with the entry's ``index``: a snapshot received while older entries are still
        being applied has already brought a later configuration, which those must not change.
        Raises InvalidConfChange if it does not fit; the configuration is then unchanged.
        """
        if not 0 < index <= self.restored_index:
            changer = self.changer(self.configuration, self.progress)
            configuration, progress = changer.change(as_v2(change))
            self.applied_configuration = configuration
            self._switch(configuration, progress)
            if self.role is Role.LEADER:
                configuration_changed(self, progress.get(self.id))
            return configuration.conf_state()
        if self.log.snapshot is not None:
            state = self.applied_configuration.conf_state()
            start = self.changer(Configuration(), {}).restore(state)
            self.applied_configuration, _ = self.changer(*start).change(as_v2(change))
        return self.applied_configuration.conf_state()

    # --- terms --------------------------------------------------------------------------------
    def _accept_higher_term(self, message: Message) -> bool:
        """Take over a later term; return False if the message must have no effect."""
        kind = message.kind
        is_vote = kind in (MessageKind.VOTE, MessageKind.PRE_VOTE)
        if is_vote and self._is_in_lease() and message.context != TRANSFER_CONTEXT:
            # Someone removed or partitioned must not disturb a working leader (4.2.3).
            note_vote(self, "ignored", message)
            return False
        if kind == MessageKind.PRE_VOTE:
            return True  # a rehearsal changes no term
        if kind == MessageKind.PRE_VOTE_RESP and not message.reject:
            return True  # it carries the term this member asked about
        self.note("received a message with higher term", message=message)
        self.become_follower(message.term, message.from_ if kind in LEADERS_MESSAGES else 0)
        return True

    def _is_in_lease(self) -> bool:
        return (
            self.config.check_quorum
            and self.leader_id != 0
            and self.election_elapsed < self.election_tick
        )

    def _handle_lower_term(self, message: Message) -> None:
        """Ignore a message of an earlier term, or tell its sender about the current one."""
        kind, config = message.kind, self.config
        answer: MessageKind | None = None
        if kind == MessageKind.PRE_VOTE:
            note_vote(self, "rejected", message)
            answer = MessageKind.PRE_VOTE_RESP
        elif kind in (MessageKind.HEARTBEAT, MessageKind.APP) and (
            config.check_quorum or config.pre_vote
        ):
            # With pre-vote or check-quorum a member of a later term never calls an election that
            # would tell an older leader: answer so that the leader steps down instead of this
            # member staying cut off.
            answer = MessageKind.APP_RESP
        if answer is not None:
            is_vote = answer is MessageKind.PRE_VOTE_RESP
            self.messages_after_append.append(
                Message(answer, to=message.from_, from_=self.id, term=self.term, reject=is_vote)
            )
            return
        if kind != MessageKind.STORAGE_APPEND_RESP:
            self.note("ignored a message with lower term", message=message)
            return
        # Writes of a later term may be under way for the same indexes, so only the snapshot, which
        # is committed whatever the term, counts.
        if message.index:
            self.note("ignored a report with lower term", message=message)
        if message.snapshot is not None:
            self._applied_snapshot(message.snapshot)

    _ALWAYS: ClassVar[_Handlers] = {
        MessageKind.VOTE: answer_vote_request,
        MessageKind.PRE_VOTE: answer_vote_request,
        MessageKind.STORAGE_APPEND_RESP: _written,
        MessageKind.STORAGE_APPLY_RESP: _applied,
    }
    _HANDLERS: ClassVar[dict[Role, _Handlers]] = {
        Role.FOLLOWER: _ALWAYS | FOLLOWER_HANDLERS | {MessageKind.TIMEOUT_NOW: campaign_at_once},
        Role.PRE_CANDIDATE: _ALWAYS | CANDIDATE_HANDLERS,
        Role.CANDIDATE: _ALWAYS | CANDIDATE_HANDLERS,
        Role.LEADER: _ALWAYS | LEADER_HANDLERS,
    }
