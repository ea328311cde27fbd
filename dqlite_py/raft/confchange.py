"""Membership configurations, quorums, and the rules for changing them (dissertation chapter 4).

A change is proposed as a log entry with this layout (big endian)::

    CONF_CHANGE     u8 kind | u64 node id | context
    CONF_CHANGE_V2  u8 transition | u8 count | count x (u8 kind | u64 node id) | context

An empty CONF_CHANGE_V2 entry leaves a joint configuration.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from enum import IntEnum
from typing import Final

from dqlite_py.raft.errors import InvalidConfChange, RaftInvariantBroken
from dqlite_py.raft.messages import ConfState, Entry, EntryKind
from dqlite_py.raft.progress import Progress

ProgressMap = dict[int, Progress]

INFINITE_INDEX: Final = (1 << 64) - 1
"""The committed index of an empty voter set, which places no limit on a joint quorum."""

_CHANGE: Final = struct.Struct(">BQ")
_HEAD: Final = struct.Struct(">BB")
_MAX_CHANGES: Final = 255


# --- majorities -------------------------------------------------------------------------------
class VoteResult(IntEnum):
    """The state of an election."""

    PENDING = 1
    LOST = 2
    WON = 3


@dataclass(frozen=True, slots=True)
class MajorityConfig:
    """A set of voters that decides by majority. An empty set accepts every decision."""

    ids: frozenset[int] = frozenset()

    def __str__(self) -> str:
        return f"({' '.join(str(voter) for voter in sorted(self.ids))})"

    def committed_index(self, acked: Mapping[int, int]) -> int:
        """Return the highest index acknowledged by a majority. Missing voters count as 0."""
        count = len(self.ids)
        if not count:
            return INFINITE_INDEX
        indexes = sorted([acked.get(voter, 0) for voter in self.ids])
        return indexes[count - (count // 2 + 1)]

    def vote_result(self, votes: Mapping[int, bool]) -> VoteResult:
        """Return the state of an election. A voter missing from ``votes`` has not responded."""
        count = len(self.ids)
        if not count:
            return VoteResult.WON
        granted = missing = 0
        for voter in self.ids:
            vote = votes.get(voter)
            if vote is None:
                missing += 1
            elif vote:
                granted += 1
        needed = count // 2 + 1
        if granted >= needed:
            return VoteResult.WON
        return VoteResult.PENDING if granted + missing >= needed else VoteResult.LOST


@dataclass(frozen=True, slots=True)
class JointConfig:
    """The voters of a cluster. During a joint change, both the new and old majority must agree."""

    incoming: MajorityConfig = MajorityConfig()
    outgoing: MajorityConfig = MajorityConfig()

    def __str__(self) -> str:
        if self.outgoing.ids:  # pragma: no cover - transcripts only
            return f"{self.incoming}&&{self.outgoing}"
        return str(self.incoming)

    @staticmethod
    def from_ids(incoming: Iterable[int], outgoing: Iterable[int] = ()) -> JointConfig:
        """Return the configuration with the given incoming and outgoing voter IDs."""
        return JointConfig(MajorityConfig(frozenset(incoming)), MajorityConfig(frozenset(outgoing)))

    @property
    def ids(self) -> frozenset[int]:
        """The IDs of all incoming and outgoing voters."""
        return self.incoming.ids | self.outgoing.ids

    @property
    def is_joint(self) -> bool:
        """Whether a joint change is in progress, so that two majorities must agree."""
        return bool(self.outgoing.ids)

    @property
    def is_singleton(self) -> bool:
        """Whether the configuration has exactly one voter."""
        return len(self.incoming.ids) == 1 and not self.outgoing.ids

    def committed_index(self, acked: Mapping[int, int]) -> int:
        """Return the largest index that both majorities have acknowledged."""
        if not self.outgoing.ids:
            return self.incoming.committed_index(acked)
        return min(self.incoming.committed_index(acked), self.outgoing.committed_index(acked))

    def vote_result(self, votes: Mapping[int, bool]) -> VoteResult:
        """Return the state of an election: won if both majorities agree, lost if either rejects."""
        incoming, outgoing = self.incoming.vote_result(votes), self.outgoing.vote_result(votes)
        if incoming is outgoing:
            return incoming
        return VoteResult.LOST if VoteResult.LOST in (incoming, outgoing) else VoteResult.PENDING


# --- proposed changes -----------------------------------------------------------------------------
class ConfChangeKind(IntEnum):
    """The operation that a membership change applies to one member."""

    ADD_NODE = 0
    REMOVE_NODE = 1
    UPDATE_NODE = 2
    ADD_LEARNER_NODE = 3


class ConfChangeTransition(IntEnum):
    """How a membership change uses a joint configuration (dissertation section 4.3).

    AUTO uses one only if the change needs it, and leaves it automatically. JOINT_IMPLICIT always
    uses one and leaves it automatically. JOINT_EXPLICIT stays joint until an empty change is
    proposed.
    """

    AUTO = 0
    JOINT_IMPLICIT = 1
    JOINT_EXPLICIT = 2


@dataclass(frozen=True, slots=True)
class ConfChangeSingle:
    """One step of a membership change; ``node_id`` 0 is ignored."""

    kind: ConfChangeKind
    node_id: int


@dataclass(frozen=True, slots=True)
class ConfChangeV2:
    """A membership change with any number of steps. Without steps it leaves a joint configuration.

    ``context`` is opaque data that the application receives with the change.
    """

    transition: ConfChangeTransition = ConfChangeTransition.AUTO
    changes: tuple[ConfChangeSingle, ...] = ()
    context: bytes = b""

    @property
    def leaves_joint(self) -> bool:
        """Whether this change ends a joint configuration."""
        return self.transition is ConfChangeTransition.AUTO and not self.changes

    @property
    def enters_joint(self) -> bool:
        """Whether this change goes through a joint configuration."""
        return self.transition is not ConfChangeTransition.AUTO or len(self.changes) > 1

    @property
    def auto_leave(self) -> bool:
        """Whether the leader leaves the joint configuration automatically."""
        return self.transition is not ConfChangeTransition.JOINT_EXPLICIT


@dataclass(frozen=True, slots=True)
class ConfChange:
    """A membership change of one step that never uses a joint configuration."""

    kind: ConfChangeKind
    node_id: int
    context: bytes = b""

    def as_v2(self) -> ConfChangeV2:
        """Return this change as an equivalent ``ConfChangeV2``."""
        step = ConfChangeSingle(self.kind, self.node_id)
        return ConfChangeV2(changes=(step,), context=self.context)


def encode_conf_change(change: ConfChange | ConfChangeV2) -> tuple[EntryKind, bytes]:
    """Return the kind and data of an entry that proposes ``change``.

    Raises InvalidConfChange when it has more than 255 steps.
    """
    if isinstance(change, ConfChange):
        return EntryKind.CONF_CHANGE, _CHANGE.pack(change.kind, change.node_id) + change.context
    if change.leaves_joint and not change.context:
        return EntryKind.CONF_CHANGE_V2, b""
    if len(change.changes) > _MAX_CHANGES:
        raise InvalidConfChange(f"{len(change.changes)} steps in one membership change")
    parts = [_HEAD.pack(change.transition, len(change.changes))]
    parts += [_CHANGE.pack(step.kind, step.node_id) for step in change.changes]
    parts.append(change.context)
    return EntryKind.CONF_CHANGE_V2, b"".join(parts)


def decode_conf_change(entry: Entry) -> ConfChange | ConfChangeV2:
    """Return the change that a membership entry carries.

    Raises InvalidConfChange if the entry is of another kind or damaged.
    """
    try:
        if entry.kind is EntryKind.CONF_CHANGE:
            kind, node_id = _CHANGE.unpack_from(entry.data)
            return ConfChange(ConfChangeKind(kind), node_id, entry.data[_CHANGE.size :])
        if entry.kind is EntryKind.CONF_CHANGE_V2:
            return _decode_v2(entry.data)
    except (struct.error, ValueError) as error:
        raise InvalidConfChange(f"entry {entry.index} is not a valid membership change: {error}") from error
    raise InvalidConfChange(f"entry {entry.index} is not a membership change")


def _decode_v2(data: bytes) -> ConfChangeV2:
    if not data:
        return ConfChangeV2()
    transition, count = _HEAD.unpack_from(data)
    end = _HEAD.size + count * _CHANGE.size
    steps = tuple(
        ConfChangeSingle(ConfChangeKind(kind), node_id) for kind, node_id in _CHANGE.iter_unpack(data[_HEAD.size : end])
    )
    if len(steps) != count:
        raise ValueError("the steps of the membership change are truncated")
    return ConfChangeV2(ConfChangeTransition(transition), steps, data[end:])


def as_v2(change: ConfChange | ConfChangeV2) -> ConfChangeV2:
    """Return ``change`` as a ``ConfChangeV2``, converting it if necessary."""
    return change.as_v2() if isinstance(change, ConfChange) else change


_NO_VOTERS: Final = JointConfig()


# --- configurations ---------------------------------------------------------------------------
def ends_vote_of(entry: Entry, member_id: int) -> bool:
    """Return whether ``entry`` is a single membership change that removes or demotes a member."""
    change = decode_conf_change(entry)
    kinds = ConfChangeKind.REMOVE_NODE, ConfChangeKind.ADD_LEARNER_NODE
    return isinstance(change, ConfChange) and change.node_id == member_id and change.kind in kinds


@dataclass(frozen=True, slots=True)
class Configuration:
    """The voters and learners of a cluster.

    ``learners_next`` are outgoing voters that become learners when the joint configuration ends.
    Until then they still vote, so they cannot be in ``learners``.
    """

    voters: JointConfig = _NO_VOTERS
    learners: frozenset[int] = frozenset()
    learners_next: frozenset[int] = frozenset()
    auto_leave: bool = False

    def __str__(self) -> str:
        words = [f"voters={self.voters}"]
        if self.learners:  # pragma: no branch - transcripts only
            words.append(f"learners={MajorityConfig(self.learners)}")
        if self.learners_next:  # pragma: no cover - transcripts only
            words.append(f"learners_next={MajorityConfig(self.learners_next)}")
        if self.auto_leave:  # pragma: no cover - transcripts only
            words.append("autoleave")
        return " ".join(words)

    @property
    def members(self) -> frozenset[int]:
        """The IDs of all voters and learners."""
        return self.voters.ids | self.learners

    def conf_state(self) -> ConfState:
        """Return this configuration as a ``ConfState``, the form that is stored and sent."""
        return ConfState(
            tuple(sorted(self.voters.incoming.ids)),
            tuple(sorted(self.voters.outgoing.ids)),
            tuple(sorted(self.learners)),
            tuple(sorted(self.learners_next)),
            self.auto_leave,
        )

    @staticmethod
    def from_conf_state(state: ConfState) -> Configuration:
        """Return the configuration that a stored or received ``ConfState`` describes."""
        return Configuration(
            JointConfig.from_ids(state.voters, state.voters_outgoing),
            frozenset(state.learners),
            frozenset(state.learners_next),
            state.auto_leave,
        )


class ConfigurationDraft:
    """A mutable copy of a membership configuration, to which membership changes are applied.

    It includes a copy of each member's replication progress.
    """

    def __init__(
        self, configuration: Configuration, progress: ProgressMap, make_progress: Callable[[bool], Progress]
    ) -> None:
        self.incoming = set(configuration.voters.incoming.ids)
        self.outgoing = set(configuration.voters.outgoing.ids)
        self.learners = set(configuration.learners)
        self.learners_next = set(configuration.learners_next)
        self.progress = {member: each.copy() for member, each in progress.items()}
        self._make_progress = make_progress

    def apply(self, changes: Iterable[ConfChangeSingle]) -> None:
        """Apply the steps of a change in order. Raises InvalidConfChange if no voter is left."""
        for change in changes:
            if change.node_id == 0 or change.kind == ConfChangeKind.UPDATE_NODE:
                continue
            if change.kind == ConfChangeKind.ADD_NODE:
                self._make_voter(change.node_id)
            elif change.kind == ConfChangeKind.ADD_LEARNER_NODE:
                self._make_learner(change.node_id)
            else:
                self._remove(change.node_id)
        if not self.incoming:
            raise InvalidConfChange("removed all voters")

    def _make_voter(self, member: int) -> None:
        progress = self.progress.get(member)
        if progress is None:
            self.progress[member] = self._make_progress(False)
        else:
            progress.is_learner = False
        self.learners.discard(member)
        self.learners_next.discard(member)
        self.incoming.add(member)

    def _make_learner(self, member: int) -> None:
        progress = self.progress.get(member)
        if progress is None:
            self.progress[member] = self._make_progress(True)
            self.learners.add(member)
            return
        if progress.is_learner:
            return
        self.incoming.discard(member)
        if member in self.outgoing:
            self.learners_next.add(member)
        else:
            progress.is_learner = True
            self.learners.add(member)

    def _remove(self, member: int) -> None:
        self.incoming.discard(member)
        self.learners.discard(member)
        self.learners_next.discard(member)
        if member not in self.outgoing:
            self.progress.pop(member, None)

    def leave_joint(self) -> None:
        """End the joint configuration."""
        for member in self.learners_next:
            self.learners.add(member)
            self.progress[member].is_learner = True
        self.learners_next.clear()
        for member in self.outgoing - self.incoming - self.learners:
            self.progress.pop(member, None)
        self.outgoing.clear()

    def finish(self, *, auto_leave: bool) -> tuple[Configuration, ProgressMap]:
        """Return the resulting membership configuration and each member's replication progress.

        Raises RaftInvariantBroken if they are inconsistent.
        """
        configuration = Configuration(
            JointConfig.from_ids(self.incoming, self.outgoing),
            frozenset(self.learners),
            frozenset(self.learners_next),
            auto_leave,
        )
        if configuration.members != self.progress.keys():  # pragma: no cover - defensive
            raise RaftInvariantBroken(f"progress does not cover {configuration}")
        if self.learners & configuration.voters.ids or not self.learners_next <= self.outgoing:
            raise RaftInvariantBroken(f"a member is both voter and learner in {configuration}")
        return configuration, self.progress


class ConfigurationChanger:
    """Computes the configuration that results from a membership change, without side effects."""

    def __init__(
        self,
        configuration: Configuration,
        progress: ProgressMap,
        last_index: int,
        max_inflight_messages: int,
        max_inflight_bytes: int,
    ) -> None:
        self._configuration = configuration
        self._progress = progress
        self._last_index = last_index
        self._max_inflight_messages = max_inflight_messages
        self._max_inflight_bytes = max_inflight_bytes

    def _make_progress(self, is_learner: bool) -> Progress:
        """Return the initial replication state for a new member.

        The leader probes it starting at the last log entry, and counts it as recently active.
        """
        window = self._max_inflight_messages, self._max_inflight_bytes
        progress = Progress(0, max(self._last_index, 1), *window, is_learner=is_learner)
        progress.recent_active = True
        return progress

    def _draft(self) -> ConfigurationDraft:
        return ConfigurationDraft(self._configuration, self._progress, self._make_progress)

    def change(self, change: ConfChangeV2) -> tuple[Configuration, ProgressMap]:
        """Return the configuration after ``change``; raises InvalidConfChange."""
        if change.leaves_joint:
            return self.leave_joint()
        if change.enters_joint:
            return self.enter_joint(change.changes, auto_leave=change.auto_leave)
        return self.simple(change.changes)

    def simple(self, changes: Iterable[ConfChangeSingle]) -> tuple[Configuration, ProgressMap]:
        """Apply a change of at most one voter, so that old and new majorities always overlap.

        See dissertation section 4.1. Raises InvalidConfChange.
        """
        voters = self._configuration.voters
        if voters.is_joint:
            raise InvalidConfChange("can't apply simple config change in joint config")
        draft = self._draft()
        draft.apply(changes)
        if len(voters.incoming.ids ^ draft.incoming) > 1:
            raise InvalidConfChange("more than one voter changed without entering joint config")
        return draft.finish(auto_leave=False)

    def enter_joint(
        self, changes: Iterable[ConfChangeSingle], *, auto_leave: bool
    ) -> tuple[Configuration, ProgressMap]:
        """Apply ``changes`` and return a joint configuration of the old and the new voters.

        See dissertation section 4.3. Raises InvalidConfChange.
        """
        voters = self._configuration.voters
        if voters.is_joint:
            raise InvalidConfChange("config is already joint")
        if not voters.incoming.ids:
            raise InvalidConfChange("can't make a zero-voter config joint")
        draft = self._draft()
        draft.outgoing = set(draft.incoming)
        draft.apply(changes)
        return draft.finish(auto_leave=auto_leave)

    def leave_joint(self) -> tuple[Configuration, ProgressMap]:
        """Return the configuration without its outgoing voters.

        Raises InvalidConfChange if the configuration is not joint.
        """
        if not self._configuration.voters.is_joint:
            raise InvalidConfChange("can't leave a non-joint config")
        draft = self._draft()
        draft.leave_joint()
        return draft.finish(auto_leave=False)

    def restore(self, state: ConfState) -> tuple[Configuration, ProgressMap]:
        """Return the configuration stored as ``state``, with initial progress for every member."""
        configuration = Configuration.from_conf_state(state)
        draft = ConfigurationDraft(configuration, {}, self._make_progress)
        for member in configuration.members:
            draft.progress[member] = self._make_progress(member in configuration.learners)
        return draft.finish(auto_leave=state.auto_leave)
