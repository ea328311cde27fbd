"""The values that Raft members exchange and store.

All of them are immutable: a message may sit in several queues at once and an entry is shared by
the log, the network and the state machine.
"""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass
from enum import IntEnum
from typing import Final, NamedTuple, TypeVar, dataclass_transform

NO_LIMIT: Final = (1 << 62) - 1
"""A size in bytes that no log reaches."""

ENTRY_OVERHEAD_BYTES: Final = 16
"""The bytes that each entry counts toward size limits in addition to its data."""

_C = TypeVar("_C")


@dataclass_transform(frozen_default=True)
def _value_class(cls: type[_C]) -> type[_C]:
    """Make a value class whose immutability the type checker enforces.

    A dataclass frozen at run time assigns every field through ``object.__setattr__``, which makes
    a message three times as expensive; the core creates several for each proposal.
    """
    return dataclass(slots=True, unsafe_hash=True)(cls)


class EntryKind(IntEnum):
    """The type of a log entry: application data or a membership change."""

    NORMAL = 0
    CONF_CHANGE = 1
    CONF_CHANGE_V2 = 2


@_value_class
class Entry:
    """One entry of the replicated log."""

    term: int
    index: int
    kind: EntryKind = EntryKind.NORMAL
    data: bytes = b""


class HardState(NamedTuple):
    """The Raft state that must survive a crash in addition to the log (dissertation figure 3.1).

    The ``commit`` on disk may be out of date, but ``term`` and ``vote`` must not be.
    """

    term: int = 0
    vote: int = 0
    commit: int = 0


class Role(IntEnum):
    """The current Raft role of a member."""

    FOLLOWER = 0
    CANDIDATE = 1
    LEADER = 2
    PRE_CANDIDATE = 3


class ConfState(NamedTuple):
    """The stored form of a membership configuration (dissertation chapter 4). All IDs are sorted.

    It is stored and sent as this tuple, so adding a field changes the format. ``voters_outgoing``
    has the old voters of a joint configuration, and is otherwise empty. ``learners_next`` are
    outgoing voters that become learners when the joint configuration ends.
    """

    voters: tuple[int, ...] = ()
    voters_outgoing: tuple[int, ...] = ()
    learners: tuple[int, ...] = ()
    learners_next: tuple[int, ...] = ()
    auto_leave: bool = False


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The state after applying the entry at ``index``. ``data`` is opaque to the Raft core."""

    index: int
    term: int
    conf_state: ConfState
    data: bytes = b""


@dataclass(frozen=True, slots=True)
class ReadState:
    """A confirmed ReadIndex request (dissertation section 6.4).

    A read that follows the request named by ``context`` is linearizable once this member has
    applied ``index``.
    """

    index: int
    context: bytes


class MessageKind(IntEnum):
    """The type of a Raft message. The numbers are part of the wire format and must not change."""

    HUP = 0
    BEAT = 1
    PROP = 2
    APP = 3
    APP_RESP = 4
    VOTE = 5
    VOTE_RESP = 6
    SNAP = 7
    HEARTBEAT = 8
    HEARTBEAT_RESP = 9
    UNREACHABLE = 10
    SNAP_STATUS = 11
    CHECK_QUORUM = 12
    TRANSFER_LEADER = 13
    TIMEOUT_NOW = 14
    READ_INDEX = 15
    READ_INDEX_RESP = 16
    PRE_VOTE = 17
    PRE_VOTE_RESP = 18
    STORAGE_APPEND = 19
    STORAGE_APPEND_RESP = 20
    STORAGE_APPLY = 21
    STORAGE_APPLY_RESP = 22
    FORGET_LEADER = 23
    # Not in etcd-io/raft: announces a commit index like an empty APP, but has no response.
    COMMIT = 24


LOCAL_KINDS: Final = frozenset(
    {
        MessageKind.HUP,
        MessageKind.BEAT,
        MessageKind.UNREACHABLE,
        MessageKind.SNAP_STATUS,
        MessageKind.CHECK_QUORUM,
        MessageKind.STORAGE_APPEND,
        MessageKind.STORAGE_APPEND_RESP,
        MessageKind.STORAGE_APPLY,
        MessageKind.STORAGE_APPLY_RESP,
    }
)
"""The kinds that etcd-io/raft uses within a process. Here they only reserve their numbers."""

RESPONSE_KINDS: Final = frozenset(
    {
        MessageKind.APP_RESP,
        MessageKind.VOTE_RESP,
        MessageKind.HEARTBEAT_RESP,
        MessageKind.UNREACHABLE,
        MessageKind.READ_INDEX_RESP,
        MessageKind.PRE_VOTE_RESP,
    }
)
"""The message kinds that are ignored when the sender is not in the configuration."""


KINDS_REQUIRING_TERM: Final = frozenset(
    {
        MessageKind.APP,
        MessageKind.COMMIT,
        MessageKind.APP_RESP,
        MessageKind.VOTE,
        MessageKind.VOTE_RESP,
        MessageKind.SNAP,
        MessageKind.HEARTBEAT,
        MessageKind.HEARTBEAT_RESP,
        MessageKind.TIMEOUT_NOW,
        MessageKind.READ_INDEX_RESP,
        MessageKind.PRE_VOTE,
    }
)
"""The message kinds that must carry the sender's term, because term 0 would bypass term checks."""


@_value_class
class Message:
    """A message between Raft members.

    Messages carry the sender's ``term``. The exceptions are forwarded PROP and
    READ_INDEX messages, which have term 0 and are handled in the leader's current term.
    ``log_term`` and ``index`` identify the log position that the message refers to. A HEARTBEAT
    with ``reject`` set requests no response. In a READ_INDEX, ``log_term`` is the sender's term or 0.
    """

    kind: MessageKind
    to: int = 0
    from_: int = 0
    term: int = 0
    log_term: int = 0
    index: int = 0
    entries: tuple[Entry, ...] = ()
    commit: int = 0
    vote: int = 0
    snapshot: Snapshot | None = None
    reject: bool = False
    reject_hint: int = 0
    context: bytes = b""


@_value_class
class LogWrite:
    """What a member must make durable, in this order: ``snapshot``, ``entries``, and ``term`` with ``vote``.

    The entries replace the log from the first one's index on. ``commit`` may be stored later, or lost.
    ``responses`` make a promise about all this, so they wait until it is durable. ``last_index`` and
    ``last_term`` identify the end of the log, and are 0 if all entries were durable already.
    """

    snapshot: Snapshot | None
    entries: tuple[Entry, ...]
    term: int
    vote: int
    commit: int
    responses: Sequence[Message]
    last_index: int
    last_term: int


def payload_bytes(entries: Sequence[Entry]) -> int:
    """Return the total length of the entries' data."""
    total = 0
    for entry in entries:
        total += len(entry.data)
    return total


def entries_size_bytes(entries: Sequence[Entry]) -> int:
    """Return the size of the entries for size limits: their data plus a fixed overhead each."""
    total = 0
    for entry in entries:
        total += len(entry.data) + ENTRY_OVERHEAD_BYTES
    return total
