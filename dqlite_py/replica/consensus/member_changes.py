"""Membership changes as pure functions: their encoding, their validation and their effect on the member list."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, replace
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
from dqlite_py.raft import ConfChange, ConfChangeKind, Entry, EntryKind, decode_conf_change
from dqlite_py.replica.contract import Member
from dqlite_py.replica.core.catalog import Catalog, pack_member, unpack_member
from dqlite_py.replica.journal.raft_storage import RaftStorage

COVERAGE_INCOMPLETE = b"lacks"  # a witness has trimmed entries that a server lacks
COVERAGE_UNKNOWN = b"unknown"  # a witness does not know some server's match index
_VERSION = 1
# The limit on learners that wait for promotion, and separately on read replicas. Each costs the leader
# periodic connection attempts, but the limit is generous so that a server that never starts does not block others.
_MAX_LEARNERS_OF_A_KIND = 32


@dataclass(frozen=True, slots=True)
class MemberChangeContext:
    """The data that a membership-change entry carries in addition to Raft's ConfChange."""

    request_id: bytes
    member: Member | None
    token_id: str


def encode_change_context(context: MemberChangeContext) -> bytes:
    """Serialize the context of a membership change for its log entry."""
    member = pack_member(context.member) if context.member is not None else None
    return bytes(msgpack.packb([_VERSION, context.request_id, member, context.token_id]))


def decode_change_context(data: bytes) -> MemberChangeContext:
    """Parse the context of a membership change."""
    _, request_id, member, token_id = msgpack.unpackb(data)
    return MemberChangeContext(request_id, unpack_member(member) if member else None, token_id)


def apply_member_change(catalog: Catalog, change: ConfChange, context: MemberChangeContext) -> Catalog:
    """Return ``catalog`` (the list of members and databases) with a membership change applied.

    The result is identical on every member.
    """
    if change.kind is ConfChangeKind.REMOVE_NODE:
        return catalog.without_member(change.node_id)
    member = context.member
    assert member is not None
    if change.kind is ConfChangeKind.UPDATE_NODE:
        known = catalog.member(change.node_id)
        if known is None:
            return catalog
        # An update never changes these fields, and a logged entry may omit them.
        member = replace(
            member,
            stays_learner=known.stays_learner,
            is_self_joined=known.is_self_joined,
            is_witness=known.is_witness,
            is_leaving=known.is_leaving,
        )
    return catalog.with_member(member)


def as_new_learner(member: Member) -> Member:
    """Return the record with which a new member starts. Every new member starts as a learner.

    The record says whether the learner is later promoted to a voter automatically. There are two
    cases:

    - The member has a name, so it is a running server that asked to join. It is promoted
      automatically, unless it joins as a read replica.
    - The member has no name, so it was added before its server started. It is promoted
      automatically, unless it was explicitly added as a learner.
    """
    joins = bool(member.name)
    stays = member.stays_learner or (member.is_learner and not joins)
    return replace(member, is_learner=True, stays_learner=stays, is_self_joined=joins and not stays)


def validate_add(catalog: Catalog, member: Member, max_learners: int) -> None:
    """Raise etcd's error if the new learner ``member`` must not be added.

    ``max_learners`` limits only the explicitly added learners whose servers have not joined yet.
    The others may be read replicas, which must not keep an operator from adding a future voter.
    """
    if catalog.member(member.id) is not None or member.id in catalog.removed_member_ids:
        raise MemberExists
    taken = {url for m in catalog.members for url in m.peer_urls}
    if taken & set(member.peer_urls):
        raise PeerUrlExists
    alike = [m for m in catalog.members if m.is_learner and m.stays_learner is member.stays_learner]
    limit = _MAX_LEARNERS_OF_A_KIND
    if member.stays_learner and not _has_started(member):
        alike, limit = [m for m in alike if not _has_started(m)], max_learners
    if len(alike) >= limit:
        raise TooManyLearners


def validate_promote(catalog: Catalog, member_id: int, reachable: Callable[[int], bool]) -> Member:
    """Return the learner's record, or raise etcd's error if it must not be promoted."""
    member = catalog.member(member_id)
    if member is None:
        raise MemberNotFound
    if not member.is_learner:
        raise MemberNotLearner
    voters = [m for m in catalog.members if not m.is_learner]
    _check_majority(
        len(voters) + 1,
        started=sum(_has_started(m) for m in voters) + 1,  # the learner has caught up
        reachable=sum(reachable(m.id) for m in (*voters, member)),
    )
    return member


def validate_remove(catalog: Catalog, member_id: int, reachable: Callable[[int], bool]) -> Member:
    """Return the member's record, or raise etcd's error if it must not be removed."""
    member = catalog.member(member_id)
    if member is None:
        raise MemberNotFound
    if member.is_learner:
        return member
    rest = [m for m in catalog.members if not m.is_learner and m.id != member_id]
    _check_majority(len(rest), started=sum(_has_started(m) for m in rest), reachable=sum(reachable(m.id) for m in rest))
    return member


def _check_majority(voters: int, *, started: int, reachable: int) -> None:
    """Raise unless a majority of ``voters`` have started and are reachable."""
    majority = voters // 2 + 1
    if started < majority:
        raise MemberNotEnoughStarted
    if reachable < majority:
        raise UnhealthyCluster


def _has_started(member: Member) -> bool:
    return bool(member.name)


_SCAN_BYTES: Final = 4 << 20
_MAY_END_A_VOTE: Final = (ConfChangeKind.REMOVE_NODE, ConfChangeKind.ADD_LEARNER_NODE)


def may_remove_member(entry: Entry) -> bool:
    """Return whether an entry may remove or demote a member, which includes ending a joint configuration."""
    if entry.kind is EntryKind.NORMAL:
        return False
    change = decode_conf_change(entry)
    return not isinstance(change, ConfChange) or change.kind in _MAY_END_A_VOTE


def uncommitted_removal_indexes(storage: RaftStorage, commit: int) -> list[int]:
    """Return the indexes of the entries after ``commit`` that may remove a member."""
    first, end = max(commit + 1, storage.first_index()), storage.last_index() + 1
    indexes = []
    while first < end:
        entries = storage.entries(first, end, _SCAN_BYTES)
        indexes += [entry.index for entry in entries if may_remove_member(entry)]
        first = entries[-1].index + 1
    return indexes
