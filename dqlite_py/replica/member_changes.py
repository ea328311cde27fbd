"""Membership changes as pure functions: their encoding, validation and effect on the catalog."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import replace
from typing import Final

import msgpack

from dqlite_py.errors import (
    MemberExists,
    MemberNotEnoughStarted,
    MemberNotFound,
    MemberNotLearner,
    PeerUrlExists,
    TooManyLearners,
    UnhealthyCluster,
)
from dqlite_py.journal.raft_storage import RaftStorage
from dqlite_py.raft import (
    ConfChange,
    ConfChangeKind,
    Entry,
    EntryKind,
    Message,
    decode_conf_change,
)
from dqlite_py.records import dataclass
from dqlite_py.replica.catalog import Catalog, pack_member, unpack_member
from dqlite_py.replica.contract import Member

LACKS = b"lacks"  # says a witness that has forgotten what a server lacks
UNKNOWN = b"unknown"  # says one that has not heard what a server has
_VERSION = 1
# Servers that were let in or added and do not vote yet. Each costs the leader a connection attempt
# now and then, and one that never comes must not keep out the next.
_NEWCOMERS_MAX = 32


@dataclass(frozen=True, slots=True)
class ChangeContext:
    """What a membership entry carries besides the change itself."""

    request_id: bytes
    member: Member | None
    token_id: str


def encode_context(context: ChangeContext) -> bytes:
    """Return the bytes that travel in the entry."""
    member = pack_member(context.member) if context.member is not None else None
    data: bytes = msgpack.packb([_VERSION, context.request_id, member, context.token_id])
    return data


def decode_context(data: bytes) -> ChangeContext:
    """Inverse of ``encode_context``."""
    _, request_id, member, token_id = msgpack.unpackb(data)
    return ChangeContext(request_id, unpack_member(member) if member else None, token_id)


def apply_change(catalog: Catalog, change: ConfChange, context: ChangeContext) -> Catalog:
    """Return the catalogue after ``change``; pure, the same on every member."""
    if change.kind is ConfChangeKind.REMOVE_NODE:
        return catalog.without_member(change.node_id)
    member = context.member
    assert member is not None
    if change.kind is ConfChangeKind.UPDATE_NODE:
        known = catalog.member(change.node_id)
        if known is None:
            return catalog
        # No update changes these, and a leader of an earlier version leaves them out.
        member = replace(
            member,
            stays_learner=known.stays_learner,
            let_in=known.let_in,
            is_witness=known.is_witness,
        )
    return catalog.with_member(member)


def as_newcomer(member: Member) -> Member:
    """Return the record with which ``member`` begins: that of a learner.

    Who comes to join gives a name, which nobody does who adds a member for later, and wants to
    vote. Otherwise it stays a learner if it was to be one.
    """
    joins = bool(member.name)
    stays = member.is_learner and not joins
    return replace(member, is_learner=True, stays_learner=stays, let_in=joins)


def check_add(catalog: Catalog, member: Member, learners_max: int) -> None:
    """Raise what etcd would answer if the newcomer ``member`` may not be added.

    ``learners_max`` is about learners that stay.
    """
    if catalog.member(member.id) is not None or member.id in catalog.removed:
        raise MemberExists
    taken = {url for m in catalog.members for url in m.peer_urls}
    if taken & set(member.peer_urls):
        raise PeerUrlExists
    alike = sum(m.is_learner and m.stays_learner is member.stays_learner for m in catalog.members)
    if alike >= (learners_max if member.stays_learner else _NEWCOMERS_MAX):
        raise TooManyLearners


def check_promote(catalog: Catalog, member_id: int, reachable: Callable[[int], bool]) -> Member:
    """Return the learner; raise what etcd would answer if it may not become a voter."""
    member = catalog.member(member_id)
    if member is None:
        raise MemberNotFound
    if not member.is_learner:
        raise MemberNotLearner
    voters = [m for m in catalog.members if not m.is_learner]
    _check_majority(
        len(voters) + 1,
        started=sum(_started(m) for m in voters) + 1,  # it has caught up
        reachable=sum(reachable(m.id) for m in (*voters, member)),
    )
    return member


def check_remove(catalog: Catalog, member_id: int, reachable: Callable[[int], bool]) -> None:
    """Raise what etcd would answer if the member may not be removed."""
    member = catalog.member(member_id)
    if member is None:
        raise MemberNotFound
    if member.is_learner:
        return
    rest = [m for m in catalog.members if not m.is_learner and m.id != member_id]
    _check_majority(
        len(rest),
        started=sum(_started(m) for m in rest),
        reachable=sum(reachable(m.id) for m in rest),
    )


def _check_majority(voters: int, *, started: int, reachable: int) -> None:
    """Refuse a configuration of so many voters if too few of them could go on."""
    majority = voters // 2 + 1
    if started < majority:
        raise MemberNotEnoughStarted
    if reachable < majority:
        raise UnhealthyCluster


def _started(member: Member) -> bool:
    return bool(member.name)


_SCAN_BYTES: Final = 4 << 20


def change_members(applies: Sequence[Message]) -> bool:
    """Tell whether committed entries hold a change of members."""
    for message in applies:
        for entry in message.entries:
            if entry.kind is not EntryKind.NORMAL:
                return True
    return False


def may_remove(entry: Entry) -> bool:
    """Whether a member may leave by this entry; an empty change ends a joint configuration."""
    if entry.kind is EntryKind.NORMAL:
        return False
    change = decode_conf_change(entry)
    return not isinstance(change, ConfChange) or change.kind is ConfChangeKind.REMOVE_NODE


def removals_in_log(storage: RaftStorage, commit: int) -> list[int]:
    """Return the indexes of removals behind the commit index."""
    first, end = max(commit + 1, storage.first_index()), storage.last_index() + 1
    found = []
    while first < end:
        entries = storage.entries(first, end, _SCAN_BYTES)
        found += [entry.index for entry in entries if may_remove(entry)]
        first = entries[-1].index + 1
    return found
