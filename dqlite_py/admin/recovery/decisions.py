"""The decisions of a recovery, as pure functions of what one machine observes."""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import dataclass
from enum import Enum, StrEnum, auto

from dqlite_py.cluster.dismissal import Dismissal
from dqlite_py.errors import StartRefused
from dqlite_py.lib.system.escaping import printable


class Operation(StrEnum):
    """The recovery commands, by name."""

    RESTORE = "restore"
    RESET = "reset"
    REJOIN = "rejoin"


@dataclass(frozen=True, slots=True)
class Peer:
    """Another member of the cluster that is being replaced."""

    name: str
    member_id: int
    peer_urls: Sequence[str]
    client_urls: Sequence[str]


@dataclass(frozen=True, slots=True)
class Progress:
    """The durable record of a command that has begun to stop units, and has not finished."""

    operation: Operation
    request: str  # the arguments that select the data, by which a repeated command is recognized
    old_cluster_id: int
    was_running: bool
    was_k3s_running: bool
    peers: Sequence[Peer] = ()
    old_member_id: int = 0


@dataclass(frozen=True, slots=True)
class Announcement:
    """The response of a machine on which ``service restore`` or ``service reset`` is running."""

    operation: Operation
    data_bytes: int = 0  # the size of the restored databases, if it is known


@dataclass(frozen=True, slots=True)
class Observation:
    """The state of another machine."""

    name: str
    url: str  # its client URL, for the operator
    is_listening: bool = False
    cluster_id: int = 0  # 0 unless a server has proven the token
    announcement: Announcement | None = None
    problem: str = ""  # why the cluster id is unknown
    excludes_this_machine: bool = False  # it has removed this member, or another machine runs as this member
    members: Sequence[Peer] = ()  # if it has reported them


@dataclass(frozen=True, slots=True)
class OwnState:
    """The state of this machine."""

    cluster_id: int  # 0 if it has no readable identity
    former_cluster_ids: Collection[int]
    is_running: bool
    is_k3s_running: bool
    is_held: bool  # the service cannot be started
    progress: Progress | None
    member_id: int = 0
    dismissal: Dismissal | None = None

    @property
    def has_replaced_data(self) -> bool:
        """Whether the unfinished command has passed the point after which it cannot be undone."""
        old = self.progress
        return old is not None and (
            old.old_cluster_id != self.cluster_id or old.old_member_id not in (0, self.member_id)
        )


def begin(own: OwnState, operation: Operation, request: str = "") -> Progress:
    """Return the record of a new command. It takes over the units that an unfinished command has stopped."""
    earlier = own.progress or Progress(operation, request, own.cluster_id, False, False)
    was_running, was_k3s_running = own.is_running or earlier.was_running, own.is_k3s_running or earlier.was_k3s_running
    return Progress(operation, request, own.cluster_id, was_running, was_k3s_running, earlier.peers, own.member_id)


def is_completion(own: OwnState, operation: Operation, request: str) -> bool:
    """Return whether an interrupted run of the same command has replaced the data, which must not happen twice."""
    earlier = None if own.dismissal else own.progress  # that run's cluster has been replaced since
    return (
        earlier is not None and own.has_replaced_data and (earlier.operation, earlier.request) == (operation, request)
    )


def must_stay_held(before: OwnState) -> bool:
    """Return whether a refused restore or reset must leave the service stopped, for an earlier command's sake."""
    is_rejoining = before.progress is not None and before.progress.operation is Operation.REJOIN
    return before.is_held and (is_rejoining or before.has_replaced_data)


def find_rival(own: OwnState, others: Sequence[Observation], *, yields: bool) -> Observation | None:
    """Return a machine that serves another recovered cluster or, if this command ``yields``, is creating one.

    A command yields only at its first look, so that a second command does not abort the first.
    """
    known = {0, own.cluster_id, *own.former_cluster_ids}
    return next((one for one in others if one.cluster_id not in known or (yields and one.announcement)), None)


class RejoinStep(Enum):
    """The next step of ``service rejoin``."""

    WAIT = auto()
    HOLD = auto()  # stop k3s and the service, for which the other machine waits
    JOIN = auto()  # set the data aside, and start
    START = auto()  # an earlier run has joined
    RESUME = auto()  # the recovery was abandoned, so return to the old cluster


def next_rejoin_step(own: OwnState, server: Observation, *, has_waited: bool) -> RejoinStep:
    """Decide how ``service rejoin`` continues. Raises StartRefused if it must change nothing."""
    if server.announcement:
        # A reset compares the logs of the running members, and must see a healthy majority.
        must_stop = server.announcement.operation is Operation.RESTORE and not (own.is_held and has_waited)
        return RejoinStep.HOLD if must_stop else RejoinStep.WAIT
    if not server.cluster_id:
        if has_waited or own.is_held:
            return RejoinStep.WAIT
        raise StartRefused(reason=server.problem)
    if server.cluster_id in own.former_cluster_ids and own.is_running and own.dismissal is None:
        raise StartRefused(
            reason=f"{server.url} is still in cluster {server.cluster_id:x}, which this server's cluster has replaced, "
            "so nothing was changed. Run `service rejoin` on that machine instead. To give up the recovered cluster, "
            "first stop the service on all of its members"
        )
    is_clone = own.dismissal is not None and own.dismissal.is_clone
    if server.cluster_id != own.cluster_id or server.excludes_this_machine or is_clone:
        return RejoinStep.JOIN
    if own.progress is not None:
        return RejoinStep.START if own.has_replaced_data else RejoinStep.RESUME
    raise StartRefused(
        reason=f"this server and {server.url} are both in cluster {own.cluster_id:x}, so nothing was changed. Either "
        "this server has already rejoined, or `service restore` or `service reset` must first run on that machine"
    )


def require_free_place(name: str, peer_url: str, server: Observation) -> None:
    """Raise StartRefused if the cluster would refuse this name or URL, so that the data is not set aside in vain."""
    for member in (one for one in server.members if one.client_urls):  # the join replaces one that has never served
        if member.name == name:
            change = "change this one's host name, or stop the service and run `dqlite-py service set --name NAME`"
        elif peer_url in member.peer_urls:
            change = "stop the service, and set its address with `dqlite-py service set --address ADDRESS`"
        else:
            continue
        raise StartRefused(
            reason=f"the cluster has the member {printable(member.name)} at {printable(member.peer_urls[0])}, so "
            f"nothing was changed. If that is another machine, {change}. If that member is lost, run `dqlite-py member "
            f"remove {member.member_id:x}` on a running server. Then repeat this command"
        )
