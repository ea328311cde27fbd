"""The state of one Raft member, and its transitions between roles.

The modules ``follower``, ``election``, ``leader`` and ``witness`` implement the roles as functions
over this state. ``RawNode`` extends it with the interface for the application.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Final, NoReturn

from dqlite_py.raft.confchange import Configuration, ConfigurationChanger, ProgressMap, ends_vote_of
from dqlite_py.raft.config import RawNodeConfig, TraceEvent
from dqlite_py.raft.errors import ProposalDropped, RaftInvariantBroken
from dqlite_py.raft.log import RaftLog
from dqlite_py.raft.messages import ConfState, Entry, Message, MessageKind, ReadState, Role
from dqlite_py.raft.progress import Progress
from dqlite_py.raft.read_only import PendingReads

WITNESS_ELECTION_TIMEOUTS: Final = 5
"""The number of election timeouts without a leader after which a witness campaigns."""

MAX_TERM_LEAD: Final = 3
"""How far quick restarts may take the term beyond its floor. A larger lead means that the clock is behind."""

# A larger range makes a repeated term less likely, but a corrected clock takes longer to overtake the term.
_MAX_RANDOM_TERM_STEP: Final = 4096


class RaftState:
    """The state of one Raft member, which the application may read but must not modify.

    ``leader_id``, ``vote`` and ``lead_transferee`` are 0 if there is none. Proposals are dropped
    during a leadership transfer. On a leader, ``term_start_index`` is the index of the empty entry
    that started its term; elsewhere it is 0. ``progress`` and ``has_unsent_commit`` are valid only
    on the leader. The latter means that some follower has not been sent the latest commit index.

    ``log`` has the ``committed``, ``applied`` and ``last`` indexes. Right after a leader proposes n
    entries, they have the indexes from ``log.last - n + 1`` on, all in ``term``.

    ``messages`` may be sent immediately. ``messages_after_append`` make a promise about this
    member's log, term or vote, and may be sent only after those are durable.
    """

    def __init__(self, config: RawNodeConfig) -> None:
        config.validate()
        self.config = config
        self.id = config.id
        self.log = RaftLog(config.storage, config.max_applying_bytes, self.trace, config.may_apply_unstable)
        self.configuration = Configuration()
        self.applied_configuration = Configuration()
        self.progress: ProgressMap = {}
        self.peer_ids: tuple[int, ...] = ()
        self.is_learner = False
        self.term = 0
        self.vote = 0
        self.role = Role.FOLLOWER
        self.leader_id = 0
        self.lead_transferee = 0
        self.term_start_index = 0
        self.restored_index = 0
        self.pending_conf_index = 0
        self.uncommitted_bytes = 0
        self.has_unsent_commit = False
        self.has_heard_from_leader = False  # since this process started
        self.needs_term_floor = False  # see ``become_candidate``
        self.term_floor = config.term_floor  # see ``RawNode.tick``
        self.diverged_peers: set[int] = set()  # peers that sent impossible messages in this term
        self.is_leaving = False  # this leader was elected with its own removal or demotion in its log
        # The application sets this on a follower whose state machine is gone; see "Discarded state" in DESIGN.md.
        self.needs_snapshot = False
        self.successor_match = 0  # see ``witness.check_voter_is_catching_up``
        self.votes: dict[int, bool] = {}
        # On a pre-candidate, the votes of its undecided election in the current term; otherwise None.
        self.undecided_votes: dict[int, bool] | None = None
        self.campaign_delay_ticks = 0  # no election timeout starts a campaign until these have passed
        self.pending_reads = PendingReads()
        self.postponed_reads: list[Message] = []
        self.read_states: list[ReadState] = []
        self.messages: list[Message] = []
        self.messages_after_append: list[Message] = []
        self.append_response_context = b""  # the application sets it, to tell the leader's application something
        # ``RawNode.adapt_to_latency`` sets this and the next attribute.
        self.election_tick = config.election_tick
        self.is_low_latency = False
        self.election_elapsed = 0
        self.heartbeat_elapsed = 0
        self.randomized_election_timeout = 0
        self._load(config)

    def _load(self, config: RawNodeConfig) -> None:
        hard_state, conf_state = config.storage.initial_state()
        self.voted_before_start = hard_state.term != 0
        self.restore_configuration(conf_state)
        self.applied_configuration = self.configuration
        # The log may start after the stored commit index, because entries are applied and compacted
        # without waiting for the commit index to be durable.
        self.log.commit_to(hard_state.commit)
        self.term, self.vote = hard_state.term, hard_state.vote
        if config.applied:
            self.log.applied_to(config.applied, 0)
        self.become_follower(self.term, 0)
        self.trace("newRaft", log=self.log, voters=self.configuration.voters.ids)

    def trace(self, description: str, **fields: object) -> None:
        """Pass an event to the trace callback, if one is configured."""
        if self.config.trace is not None:
            self.config.trace(TraceEvent(description, {"node": self.id, "term": self.term, **fields}))

    def restore_configuration(self, state: ConfState) -> None:
        """Switch to the configuration of a snapshot or of storage, and reset all progress."""
        self._switch_configuration(*self.new_changer(self.configuration, self.progress).restore(state))

    def new_changer(self, configuration: Configuration, progress: ProgressMap) -> ConfigurationChanger:
        """Return a ``ConfigurationChanger`` that starts from ``configuration``."""
        config = self.config
        window = config.max_inflight_messages, config.max_inflight_bytes
        return ConfigurationChanger(configuration, progress, self.log.last, *window)

    def _switch_configuration(self, configuration: Configuration, progress: ProgressMap) -> None:
        self.configuration = configuration
        self.progress = progress
        self.peer_ids = tuple(sorted(progress.keys() - {self.id}))
        self.trace("switched to configuration", configuration=configuration)
        own = progress.get(self.id)
        self.is_learner = own is not None and own.is_learner

    def is_promotable(self) -> bool:
        """Return whether this member may campaign: it is a voter, and neither needs nor installs a snapshot."""
        own = self.progress.get(self.id)
        return own is not None and not own.is_learner and self.log.snapshot is None and not self.needs_snapshot

    @property
    def is_interim_leader(self) -> bool:
        """Whether this member leads only until another voter has caught up and can take over."""
        return self.role is Role.LEADER and (self.config.is_witness or self.is_leaving)

    def is_losing_vote(self, member_id: int) -> bool:
        """Return whether the log's last membership change is uncommitted, and removes or demotes a member."""
        return any(ends_vote_of(entry, member_id) for entry in self.log.uncommitted_conf_changes()[-1:])

    def has_committed_in_term(self) -> bool:
        """Return whether an entry of the current term has been committed."""
        return self.log.term_or_zero(self.log.committed) == self.term

    def _reset(self, term: int) -> None:
        if self.term != term:
            self.term = term
            self.vote = 0
        self.leader_id = 0
        self.lead_transferee = 0
        self.term_start_index = 0
        self.election_elapsed = 0
        self.heartbeat_elapsed = 0
        self._draw_election_timeout()
        self.votes = {}
        self.undecided_votes = None
        self.diverged_peers = set()
        self.is_leaving = False
        self.successor_match = 0
        self.has_unsent_commit = False
        self.pending_conf_index = 0
        self.uncommitted_bytes = 0
        self.pending_reads = PendingReads()
        self.postponed_reads = []
        config, last = self.config, self.log.last
        for member, old in self.progress.items():
            window = config.max_inflight_messages, config.max_inflight_bytes
            fresh = Progress(0, last + 1, *window, is_learner=old.is_learner)
            if member == self.id:
                fresh.match = last
            self.progress[member] = fresh

    def _draw_election_timeout(self) -> None:
        """Randomize the election timeout, so that split votes are rare (dissertation 3.4)."""
        tick = self.election_tick
        extra_ticks = (WITNESS_ELECTION_TIMEOUTS - 1) * tick if self.config.is_witness else 0
        self.randomized_election_timeout = extra_ticks + self.config.random.randrange(tick, 2 * tick)

    def _enter(self, role: Role) -> None:
        self.role = role
        self.trace("became", role=role)

    def become_follower(self, term: int, leader_id: int) -> None:
        """Become a follower of ``leader_id`` in ``term``. A ``leader_id`` of 0 means unknown."""
        self._reset(term)
        self.leader_id = leader_id
        self.has_heard_from_leader = self.has_heard_from_leader or leader_id != 0
        self._enter(Role.FOLLOWER)

    @property
    def may_have_forgotten_own_votes(self) -> bool:
        """Whether this member voted before it started and has not heard from a leader since.

        Its disk may have been restored from an older copy, so it may have voted in later terms than
        it remembers.
        """
        return self.voted_before_start and not self.has_heard_from_leader

    def become_candidate(self) -> None:
        """Become a candidate: start a new term and vote for this member.

        The new term is normally the next one. It is raised to at least ``term_floor``, a number
        above all past terms, if some voter may have forgotten its votes. That can happen when a
        disk is restored from an older copy.

        In that case, unreachable members may have led later terms, and may return. Without the
        jump, their entries could have the same term as this member's different entries, or could
        override them with a higher term.
        """
        if self.role is Role.LEADER:  # pragma: no cover - defensive
            raise RaftInvariantBroken("a leader cannot become candidate")
        self._reset(self._unused_term() if self.needs_term_floor and self.term_floor else self.term + 1)
        self.vote = self.id
        self._enter(Role.CANDIDATE)

    def _unused_term(self) -> int:
        """Return a new term that a forgotten election is unlikely to have used."""
        term = max(self.term + 1, self.term_floor)
        if term > self.term_floor + MAX_TERM_LEAD and self.peer_ids and self.configuration.voters.is_singleton:
            # Every start from the same copy of the disk would otherwise choose the same term.
            term += self.config.random.randrange(0, _MAX_RANDOM_TERM_STEP)
        return term

    @property
    def could_repeat_term(self) -> bool:
        """Whether a sole voter that restarted now from an older disk could choose the current term again.

        This ends once the floor has passed the term. It is false if that would take long.
        """
        floor = self.term_floor
        return 0 < floor <= self.term <= floor + MAX_TERM_LEAD and self.configuration.voters.is_singleton

    def become_pre_candidate(self) -> None:
        """Become a pre-candidate, to test whether an election could be won. Term and vote stay."""
        if self.role is Role.LEADER:  # pragma: no cover - defensive
            raise RaftInvariantBroken("a leader cannot become pre-candidate")
        if self.role is Role.CANDIDATE:
            self.undecided_votes = self.votes
        self.votes = {}
        self.needs_term_floor = self.may_have_forgotten_own_votes
        self.leader_id = 0
        self._enter(Role.PRE_CANDIDATE)

    def become_leader(self) -> None:
        """Become the leader of the current term, and append an empty entry (dissertation 6.4).

        Membership changes are refused until all earlier entries are applied, because one of them
        may be a membership change. If one of them ends this member's vote, it commits nothing and
        transfers leadership; see "Removing a voter" in DESIGN.md.
        """
        if self.role is Role.FOLLOWER:  # pragma: no cover - defensive
            raise RaftInvariantBroken("a follower cannot become leader")
        self._reset(self.term)
        self.leader_id = self.id
        self.has_heard_from_leader = True
        self.role = Role.LEADER
        own = self.progress[self.id]
        own.become_replicate()
        own.recent_active = True
        self.is_leaving = self.is_losing_vote(self.id)
        self.pending_conf_index = self.log.last
        self.term_start_index = self.log.last + 1
        self.append_entries((Entry(0, 0),))
        self._enter(Role.LEADER)

    def append_entries(self, proposed: Sequence[Entry]) -> tuple[tuple[Entry, ...], int]:
        """As leader, append entries in the current term. Return them and their size in bytes.

        The log gets copies of the entries, because a forwarded proposal may be delivered twice. The
        leader counts itself toward the quorum only once its own storage has made the entries
        durable. Raises ProposalDropped if too much of the log is uncommitted.
        """
        term, index, size = self.term, self.log.last, 0
        entries = []
        for entry in proposed:
            index += 1
            size += len(entry.data)
            entries.append(Entry(term, index, entry.kind, entry.data))
        uncommitted = self.uncommitted_bytes
        if uncommitted and size and uncommitted + size > self.config.max_uncommitted_bytes:
            self.drop_proposal("the uncommitted part of the log is too large")
        self.uncommitted_bytes = uncommitted + size
        self.log.append(entries)
        self.messages_after_append.append(Message(MessageKind.APP_RESP, self.id, self.id, term, 0, index))
        return tuple(entries), size

    def drop_proposal(self, reason: str) -> NoReturn:
        """Trace the reason and raise ProposalDropped."""
        self.trace("dropping proposal", reason=reason)
        raise ProposalDropped(reason)
