"""The decision which of two processes goes on when their data has a common origin. This module is pure.

Each process decides only whether to stop itself. Ranks do not fall, and nobody yields to a process that has
stopped, so two processes do not both yield, although each sees a slightly outdated rank of the other.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import replace
from enum import Enum, auto

from dqlite_py.cluster.presence import LogPosition, Presence


class Relation(Enum):
    """The relation of another process to this one."""

    NONE = auto()  # this process, a fellow member, or a member of an unrelated cluster
    TWIN = auto()  # it runs as the same member, on a copy of the disk
    REMOVER = auto()  # it is in the same cluster, and has removed this member
    REMOVED = auto()
    SUCCESSOR = auto()  # its cluster has replaced this one by a reset or a rollback
    PREDECESSOR = auto()
    SIBLING = auto()  # both clusters have replaced the same one
    FORK = auto()  # one was rebuilt from the other's backup, or each copy of a disk has gained members of its own


def relation(own: Presence, other: Presence) -> Relation:
    """Return the relation of ``other`` to ``own``."""
    if not other.cluster_id or other.process_id == own.process_id != "":
        return Relation.NONE
    if other.cluster_id == own.cluster_id:
        return _within_cluster(own, other)
    own_former, other_former = ({branch.cluster_id for branch in one.lineage.branches} for one in (own, other))
    is_replaced, has_replaced = own.cluster_id in other_former, other.cluster_id in own_former
    if is_replaced != has_replaced:
        return Relation.SUCCESSOR if is_replaced else Relation.PREDECESSOR
    if is_replaced or own_former & other_former:
        return Relation.SIBLING
    origins = {own.cluster_id, own.parent_cluster_id, *own_former} - {0}
    return Relation.FORK if origins & {other.cluster_id, other.parent_cluster_id, *other_former} else Relation.NONE


def _within_cluster(own: Presence, other: Presence) -> Relation:
    if other.member_id == own.member_id:
        return Relation.TWIN if other.process_id else Relation.NONE
    if own.member_id in other.removed_ids:
        return Relation.FORK if other.member_id in own.removed_ids else Relation.REMOVER
    if other.member_id in own.removed_ids:
        return Relation.REMOVED
    are_voters = own.member_id in own.voter_ids and other.member_id in other.voter_ids
    return (
        Relation.FORK
        if are_voters and (_goes_on_without(own, other) or _goes_on_without(other, own))
        else Relation.NONE
    )


def _goes_on_without(one: Presence, voter: Presence) -> bool:
    """Return whether a member does not know a voter, although it cannot merely lag behind that voter."""
    is_ahead = one.member_id not in voter.member_ids or one.is_sole_voter or (one.has_leader and not voter.has_leader)
    return voter.member_id not in one.member_ids and is_ahead


def must_yield(own: Presence, other: Presence, *, is_expected: bool, has_worked: bool) -> bool:
    """Return whether this process must stop for good, because ``other`` goes on.

    ``is_expected`` means that it runs where this process looks for a present or former member. Any other may
    be a copy on a test bench, and must not stop a working cluster. ``has_worked`` means that this process has
    been part of a quorum.
    """
    if other.is_dismissed or not (own.voter_ids and other.voter_ids):
        return False
    match relation(own, other):
        case Relation.TWIN:
            may_yield = _may_yield_to_twin(own, other, is_expected=is_expected, has_worked=has_worked)
            return may_yield and _twin_rank(other, own) > _twin_rank(own, other)
        case Relation.REMOVER:
            return True
        case Relation.SUCCESSOR:
            branch = other.lineage.branch_from(own.cluster_id)
            return branch is not None and (branch.is_chosen or (is_expected and not _has_expelled(own, other)))
        case Relation.PREDECESSOR:
            return is_expected and other.has_leader and _has_expelled(other, own)
        case Relation.SIBLING:
            is_ranked = other.has_leader and own.member_id in own.voter_ids
            return is_expected and is_ranked and _cluster_rank(other) > _cluster_rank(own)
    return False


def _may_yield_to_twin(own: Presence, twin: Presence, *, is_expected: bool, has_worked: bool) -> bool:
    """Terms follow the clock, so a higher rank proves nothing if the twin has had a quorum of its own."""
    if own.is_sole_voter:
        return is_expected
    if own.has_leader:  # each of the two may have reached another peer of one leader first
        return twin.has_leader and not twin.is_sole_voter and twin.log_end.term == own.log_end.term
    # An outdated copy that has connected first must make room for the process that has the acknowledged entries.
    return is_expected or not (has_worked or twin.has_leader)


def _has_expelled(old: Presence, new: Presence) -> bool:
    """Return whether the old cluster has outlived the reset, and has removed the member on which it ran."""
    branch = new.lineage.branch_from(old.cluster_id)
    return branch is not None and not branch.is_chosen and branch.member_id in old.removed_ids


def _twin_rank(one: Presence, twin: Presence) -> tuple[int, int, bool, str]:
    """A sole voter gains a term at each start, so its history is measured by the members that it has had."""
    is_alone = one.is_sole_voter or twin.is_sole_voter
    era = len(one.member_ids) + 2 * len(one.removed_ids) if is_alone else one.log_end.term
    return era, one.log_end.log_index, not one.has_moved, one.process_id


def _cluster_rank(one: Presence) -> tuple[int, int, int]:
    """All members of a cluster must get the same rank, so only a sole voter's log counts."""
    return len(one.voter_ids), one.log_end.log_index if one.is_sole_voter else 0, one.cluster_id


def compare_logs(own: Presence, asker: Presence, crc_at: Callable[[int], int | None]) -> Presence:
    """Return ``own`` as the response to ``asker``. ``crc_at`` gives an entry's checksum, or None if it is unknown.

    With a copied disk, one cluster can have two quorums, whose entries differ even if their terms are equal.
    """
    if asker.cluster_id != own.cluster_id or asker.last_write_crc is None:
        return own
    index = asker.last_write.log_index
    if index > own.log_end.log_index:
        return replace(own, lacks_askers_write=own.has_leader or own.log_end.term > asker.last_write.term)
    return replace(own, lacks_askers_write=crc_at(index) not in (None, asker.last_write_crc))


def may_lack_writes(running: Presence, dismissed: Presence) -> bool:
    """Return whether a dismissed member may have acknowledged writes that the cluster of ``running`` lacks.

    A rollback has given up the writes in the log of its own machine, so only later ones count.
    """
    kind = relation(running, dismissed)
    if kind is Relation.NONE or dismissed.last_write == LogPosition():
        return False
    if dismissed.has_only_copied_writes:  # the original has them, unless it has returned to an older disk image
        return running.lacks_askers_write
    if kind is Relation.PREDECESSOR and (branch := running.lineage.branch_from(dismissed.cluster_id)):
        is_clone = dismissed.is_sole_voter or dismissed.member_id == branch.member_id  # its log cannot be compared
        return is_clone or dismissed.last_write > (branch.term, branch.log_index)
    if running.cluster_id == dismissed.cluster_id:
        has_own_members = not {*dismissed.member_ids} <= {*running.member_ids, *running.removed_ids}
        return dismissed.is_sole_voter or running.lacks_askers_write or (has_own_members and bool(running.voter_ids))
    return True
