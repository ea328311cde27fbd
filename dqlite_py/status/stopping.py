"""The check before a planned restart: whether the cluster keeps its quorum without any one member."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from dqlite_py.pb.rpc_pb2 import Member
from dqlite_py.status.disks import is_too_full_for_puts
from dqlite_py.status.faults import SLOW_DISK_CAUSE
from dqlite_py.status.findings import ClusterView, cluster_ids, max_commit_index, member_name, quorum_size
from dqlite_py.status.formatting import format_quantity
from dqlite_py.status.problem import Finding
from dqlite_py.system.escaping import printable


def obstacles_to_stopping(before: ClusterView, now: ClusterView) -> list[Finding]:
    """Return the reasons not to stop a member now. Both views must come from a query of all members.

    Without any, every voter can replicate, has the entries that were committed at ``before``, and is
    connected to the others, and a quorum remains without any one of them.
    """
    voters = [member for member in now.members if not member.isLearner]
    if not voters:
        failures = [Finding(f"cannot query {one.target}: {one.reason}", one.remedy) for one in now.unreachable]
        return failures or [Finding("the member list is not available")]
    if len(cluster_ids(now)) > 1:
        return [Finding("the servers belong to different clusters")]
    if len(voters) <= quorum_size(voters):
        count = format_quantity(len(voters), "voter", "voters")
        return [Finding(f"the cluster has only {count}, so it is unavailable while one is stopped")]
    # Each kind of problem causes the symptoms of the next.
    problems = [*_absences(now, voters)] or [*_broken_links(now, voters)] or [*_weaknesses(before, now, voters)]
    return [Finding(problem, is_transient=True) for problem in problems]


def _absences(now: ClusterView, voters: Sequence[Member]) -> Iterator[str]:
    for voter in voters:
        # A witness serves no clients, so only the servers' connections show that it runs.
        if not (now.is_connected(voter.ID) if voter.isWitness else now.report_of(voter.ID)):
            failure = now.why_unreachable(voter)
            yield f"member {member_name(now, voter.ID)} is unreachable" + (f": {failure.reason}" if failure else "")


def _broken_links(now: ClusterView, voters: Sequence[Member]) -> Iterator[str]:
    """The link between two followers matters too, because the leader may be the member that stops."""
    ids = {voter.ID for voter in voters}
    reports = [report for report in now.reports if report.member_id in ids]
    if len({report.status.leader for report in reports}) > 1 or not any(report.is_leader for report in reports):
        yield "the servers have no common leader"
    for report in reports:
        for seen in report.description.others:
            if seen.id in ids and not seen.connected:
                yield f"member {member_name(now, report.member_id)} is not connected to {member_name(now, seen.id)}"


def _weaknesses(before: ClusterView, now: ClusterView, voters: Sequence[Member]) -> Iterator[str]:
    for voter in voters:
        name, report = member_name(now, voter.ID), now.report_of(voter.ID)
        if voter.ID in now.disks and is_too_full_for_puts(now.disks[voter.ID]):
            yield f"the disk of member {name} is full"
        elif causes := now.fault_causes(voter.ID) - {SLOW_DISK_CAUSE}:
            yield f"member {name} is unhealthy: {printable(', '.join(sorted(causes)))}"
        elif voter.ID in now.delays or (report and report.status.raftAppliedIndex < max_commit_index(before)):
            yield f"member {name} has not caught up"
