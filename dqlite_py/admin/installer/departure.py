"""The decision how a member leaves its cluster when its service is uninstalled. This module is pure."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Final

_RESET: Final = "`dqlite-py service reset`"


@dataclass(frozen=True, slots=True)
class Member:
    """A member of the cluster. ``role`` is ``voter``, ``witness`` or ``learner``."""

    id: int
    name: str
    role: str = "voter"
    is_up: bool = field(default=True, compare=False)


@dataclass(frozen=True, slots=True)
class Membership:
    """The facts about the service and its cluster."""

    own_id: int
    members: tuple[Member, ...]  # empty if no server of the cluster has responded
    runs_here: bool = True  # this machine's server is running
    can_start: bool = True  # systemd can start it
    is_clone: bool = False  # another machine runs as this member


@dataclass(frozen=True, slots=True)
class Departure:
    """The actions that precede the removal of the service, in the order of the fields."""

    warning: str = ""
    must_start: bool = False  # the others need this member's vote to remove it
    removals: tuple[Member, ...] = ()
    stays_member: bool = False  # a cluster with other members may still list it afterwards
    takes_needed_vote: bool = False  # its data is deleted, although the other voters lack a quorum without it


def decide(facts: Membership, *, with_data: bool, may_remove: bool = True) -> Departure:
    """Return how to leave. Unless there is a warning, the remaining members have a quorum afterwards.

    A member whose data is kept stays in the cluster, so that the next installation resumes it.
    ``may_remove`` is false after the removal has failed.
    """
    if facts.is_clone:
        return Departure("this machine's disk is a clone. Its member stays in the cluster, and runs on another machine")
    if not facts.members:
        return Departure(
            "cannot query this server's cluster. If the other members need this one for their quorum, they accept no "
            f"writes until {f'you run {_RESET} on one of them' if with_data else 'it is installed again'}",
            stays_member=True,
        )
    own = next((one for one in facts.members if one.id == facts.own_id), None)
    others = [one for one in facts.members if one is not own]
    if own is None or not others:
        return Departure()
    if own.is_up and not facts.runs_here:
        warning = f"{own.name} stays in the cluster: it runs outside this service, perhaps on a copy of this data"
        return Departure(warning, stays_member=True)
    is_needed = not _has_quorum([replace(own, is_up=False), *others])
    must_start = is_needed and not facts.runs_here and facts.can_start
    if with_data and may_remove and (removals := _removals(replace(own, is_up=own.is_up or must_start), others)):
        return Departure(must_start=must_start, removals=removals)
    takes_needed_vote = with_data and is_needed and own.role != "learner" and any(one.role == "voter" for one in others)
    warning = _warning(own, others, with_data) if is_needed else ""
    return Departure(warning, stays_member=True, takes_needed_vote=takes_needed_vote)


def _has_quorum(members: Sequence[Member]) -> bool:
    """Return whether a majority of the votes is up, including a server that can lead."""
    votes = [one.is_up for one in members if one.role != "learner"]
    return 2 * sum(votes) > len(votes) and any(one.is_up and one.role == "voter" for one in members)


def _removals(own: Member, others: Sequence[Member]) -> tuple[Member, ...]:
    """Return the members to remove, in an order that keeps a quorum throughout; () if there is none.

    A witness beside a single server tolerates no failure, and its own loss would stop that server.
    """
    leaves_one_server = own.role == "voter" and sum(one.role == "voter" for one in others) == 1
    witnesses = [one for one in others if one.role == "witness" and leaves_one_server]
    for order in ((*witnesses, own), (own, *witnesses)):
        stages = ([one for one in (own, *others) if one not in order[:count]] for count in range(len(order) + 1))
        if all(map(_has_quorum, stages)):
            return order
    return ()


def _warning(own: Member, others: Sequence[Member], with_data: bool) -> str:
    names = ", ".join(one.name for one in others)
    if not any(one.role == "voter" for one in others):
        return f"this is the cluster's last voting server. Without it, there is no quorum for {names}"
    if down := ", ".join(one.name for one in others if not one.is_up and one.role != "learner"):
        remedy = f"first start or remove the members that are down ({down})"
    else:
        remedy = f"first run `dqlite-py member remove {shlex.quote(own.name)}` while this server is running"
    repair = f"the cluster may need {_RESET}" if with_data else "another installation brings this member back"
    return (
        f"without this server, the other members ({names}) have no quorum. To avoid that, {remedy}. Otherwise, {repair}"
    )
