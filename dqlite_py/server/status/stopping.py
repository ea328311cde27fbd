"""The check before every planned stop: whether the other machines keep a quorum and a running k3s."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence
from enum import Enum, auto
from typing import NamedTuple

from dqlite_py.cluster.presence import Presence
from dqlite_py.lib.system.escaping import printable
from dqlite_py.pb.rpc_pb2 import Member
from dqlite_py.server.status.disks import is_too_full_for_puts
from dqlite_py.server.status.faults import K3S_CAUSE, SLOW_DISK_CAUSE
from dqlite_py.server.status.findings import ClusterView, cluster_ids, max_commit_index, member_name, quorum_size
from dqlite_py.server.status.formatting import format_quantity
from dqlite_py.server.status.problem import Finding


class Interruption(Enum):
    """What happens to a member."""

    NONE = auto()
    RESTART = auto()  # a cluster of one or two voters accepts the pause, or else it could never be changed
    END = auto()  # it is stopped for good, or removed
    REBOOT = auto()  # an unattended tool decides, so no other voter may be down, and no pause is accepted


class Stop(NamedTuple):
    """A planned stop on one member's machine. The id 0 stands for any machine."""

    member_id: int = 0
    member: Interruption = Interruption.REBOOT
    stops_k3s: bool = True
    removed_ids: frozenset[int] = frozenset()  # the members that leave the cluster first
    is_k3s_healthy: bool = False  # on that machine. It works through the other members while its own is down


def obstacles_to_stopping(before: ClusterView, now: ClusterView, stop: Stop) -> list[Finding]:
    """Return the reasons not to make a stop now. Both views must come from a query of all members.

    A voter counts for the quorum if it can replicate, has the entries that were committed at ``before``,
    and is connected to the others. What does not work anyway may always stop. Waiting may remove a
    transient obstacle.
    """
    if not now.members:
        failures = [Finding(f"cannot query {one.target}: {one.reason}", one.remedy) for one in now.unreachable]
        return failures or [Finding("the member list is not available")]
    if len(cluster_ids(now)) > 1:
        return [Finding("the servers belong to different clusters")]
    voters = [member for member in now.members if not member.isLearner]
    running = {voter.ID for voter in voters if now.report_of(voter.ID) or now.is_connected(voter.ID)}
    # Without a quorum, no k3s works either. A reboot would prolong the outage, because the next member needs this one.
    if len(running) < quorum_size(voters) and stop.member is not Interruption.REBOOT:
        return []
    is_needed = stop.member is not Interruption.NONE and stop.member_id in (0, *running)
    obstacles = _quorum_obstacles(before, now, voters, stop) if is_needed else []
    if stop.stops_k3s and not obstacles:
        obstacles = _k3s_obstacles(now, stop)
    return obstacles


def obstacles_to_stopping_witness(own: Presence, others: Iterable[Presence], member: Interruption) -> list[Finding]:
    """Return the reasons not to stop a witness, which knows only whether each server follows a leader."""
    server_ids, quorum = set(own.voter_ids) - {own.member_id}, len(own.voter_ids) // 2 + 1
    fit = server_ids & {one.member_id for one in others if one.cluster_id == own.cluster_id and one.has_leader}
    is_pause_inevitable = member is Interruption.RESTART and len(server_ids) < quorum
    if not own.has_leader or own.member_id not in own.voter_ids or len(fit) >= quorum or is_pause_inevitable:
        return []
    problem = f"the quorum needs this witness, because only {len(fit)} of the {len(server_ids)} servers can vote"
    return [Finding(problem, is_transient=fit != server_ids)]


def _quorum_obstacles(before: ClusterView, now: ClusterView, voters: Sequence[Member], stop: Stop) -> list[Finding]:
    own = [voter for voter in voters if stop.member_id == voter.ID]
    if stop.member is Interruption.RESTART and any(_sicknesses(now, own)):  # the restart may be its repair
        return []
    remaining = [voter for voter in voters if voter.ID not in stop.removed_ids]
    others = [voter for voter in remaining if stop.member_id != voter.ID]
    if len(others) - (not stop.member_id) < quorum_size(remaining):
        if stop.member is Interruption.RESTART or (stop.member is Interruption.END and not others):
            return []
        count = format_quantity(len(voters), "voter", "voters")
        return [Finding(f"the cluster has only {count}, so it is unavailable while one is stopped")]
    is_attended = stop.member is not Interruption.REBOOT
    must_respond = [voter for voter in others if not (is_attended and _runs_but_wants_credential(now, voter))]
    absences = _absences(now, must_respond)
    # Each kind of problem causes the symptoms of the next.
    checks = absences, _broken_links(now, others), _sicknesses(now, others), _lags(before, now, others)
    kinds = [list(check) for check in checks]
    fit = {voter.ID for voter in others} - {member_id for kind in kinds for member_id, _ in kind}
    if is_attended and len(fit) >= quorum_size(remaining):
        return []
    texts = dict.fromkeys(text for _, text in next(filter(None, kinds), []))
    return [Finding(text, is_transient=True) for text in texts]


def _runs_but_wants_credential(now: ClusterView, member: Member) -> bool:
    """Such a member must count, or the check would refuse the very restart that gives clients access."""
    failure = now.why_unreachable(member)
    return failure is not None and failure.wants_credential and now.is_connected(member.ID)


def _absences(now: ClusterView, voters: Sequence[Member]) -> Iterator[tuple[int, str]]:
    for voter in voters:
        if not _responds(now, voter):
            failure = now.why_unreachable(voter)
            reason = f": {failure.reason}" if failure else ""
            yield voter.ID, f"member {member_name(now, voter.ID)} is unreachable{reason}"


def _responds(now: ClusterView, member: Member) -> bool:
    """A witness serves no clients, so only the servers' connections show that it runs."""
    return bool(now.is_connected(member.ID) if member.isWitness else now.report_of(member.ID))


def _broken_links(now: ClusterView, voters: Sequence[Member]) -> Iterator[tuple[int, str]]:
    """The link between two followers matters too, because the leader may be the member that stops."""
    ids = {voter.ID for voter in voters if _responds(now, voter) or _runs_but_wants_credential(now, voter)}
    leader_ids = {report.member_id for report in now.reports if report.is_leader}
    for report in (report for report in now.reports if report.member_id in ids):
        if {report.status.leader} != leader_ids:
            yield report.member_id, "the servers have no common leader"
        for seen in report.description.others:
            if seen.id in ids and not seen.connected:
                names = member_name(now, report.member_id), member_name(now, seen.id)
                yield report.member_id, "member {} is not connected to {}".format(*names)


def _sicknesses(now: ClusterView, voters: Sequence[Member]) -> Iterator[tuple[int, str]]:
    for voter in voters:
        name = member_name(now, voter.ID)
        if voter.ID in now.disks and is_too_full_for_puts(now.disks[voter.ID]):
            yield voter.ID, f"the disk of member {name} is full"
        elif causes := now.fault_causes(voter.ID) - {SLOW_DISK_CAUSE, K3S_CAUSE}:
            yield voter.ID, f"member {name} is unhealthy: {printable(', '.join(sorted(causes)))}"


def _lags(before: ClusterView, now: ClusterView, voters: Sequence[Member]) -> Iterator[tuple[int, str]]:
    for voter in voters:
        report = now.report_of(voter.ID)
        if voter.ID in now.delays or (report and report.status.raftAppliedIndex < max_commit_index(before)):
            yield voter.ID, f"member {member_name(now, voter.ID)} has not caught up"


def _k3s_obstacles(now: ClusterView, stop: Stop) -> list[Finding]:
    """A member that does not say whether it has a k3s may have one. Only a response can show that it runs."""
    described = {report.member_id: report.description for report in now.reports}
    without = {key for key, one in described.items() if one.HasField("has_k3s") and not one.has_k3s}
    hosts = {member.ID for member in now.members if member.ID in described or not member.isLearner} - without
    hosts -= {member.ID for member in now.members if member.isWitness}
    running = {key for key in hosts & described.keys() if K3S_CAUSE not in now.fault_causes(key)}
    running |= hosts & {stop.member_id} if stop.is_k3s_healthy else set()
    if len(running) != 1 or stop.member_id not in (0, *running):
        return []
    (last,) = running
    if not (stop.is_k3s_healthy or described[last].has_k3s) or (
        hosts == running and stop.member is not Interruption.REBOOT
    ):
        return []  # an only k3s server could otherwise never be changed
    return [Finding(f"{member_name(now, last)} has the only running k3s server", is_transient=hosts != running)]
