"""Diagnosis of a cluster from its servers' status reports. Each finding is one line with a remedy.

The diagnosis does not depend on how the reports were collected: ``dqlite-py status`` queries the
client ports, and the status page uses the peer connections.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from itertools import chain
from typing import Any, Final

from dqlite_py.etcd.auth import strangers
from dqlite_py.lib.endpoint import Endpoint
from dqlite_py.lib.system.escaping import printable
from dqlite_py.pb import admin_pb2, rpc_pb2
from dqlite_py.pb.webhook_pb2 import WebhookStatus
from dqlite_py.server.status import faults
from dqlite_py.server.status.backup_settings import backup_setting_findings
from dqlite_py.server.status.backups import backup_findings
from dqlite_py.server.status.catch_up import (
    VotingServer,
    delay_finding,
    delays_by_member,
    refused_join_findings,
    repair_risks,
)
from dqlite_py.server.status.disks import disk_finding, disk_space_by_member, is_low_on_space, is_too_full_for_puts
from dqlite_py.server.status.formatting import (
    CONNECTION_REFUSED_REASON,
    LATE_RESPONSE_REASON,
    LOCAL_NETWORK_ADVICE,
    NO_CONNECTION_REASON,
    NO_PEER_RESPONSE_REASON,
    NO_RESPONSE_REASON,
    NO_SUCH_HOST_REASON,
    NOT_ASKED_REASON,
    PEER_UNREACHABLE_REASON,
    format_date,
    format_quantity,
)
from dqlite_py.server.status.problem import Finding, Severity, by_severity, without_markup
from dqlite_py.server.status.quotas import KEYSPACE_REMEDY, USAGE_WARNING_RATIO, quota_findings
from dqlite_py.server.status.webhooks import webhook_findings
from dqlite_py.version import PREVIOUS_RELEASE, UPGRADE_ADVICE


@dataclass(frozen=True, slots=True)
class ServerReport:
    """One server's responses to the Status, MemberList and Describe calls."""

    target: Any  # where it was queried; displayed with ``str()``
    status: rpc_pb2.StatusResponse
    members: tuple[rpc_pb2.Member, ...]  # empty for a learner, or without permission
    description: admin_pb2.DescribeResponse  # empty if the caller may not see it
    certificate: admin_pb2.DatedFile | None  # the certificate that it presents to clients

    @property
    def member_id(self) -> int:
        """The reporting server's member id."""
        return self.status.header.member_id

    @property
    def is_leader(self) -> bool:
        """Whether the server considers itself the leader."""
        return self.status.leader == self.member_id

    @property
    def version(self) -> str:
        """The dqlite-py version that the server runs; empty if it does not report one."""
        return self.description.version

    @property
    def data_age_s(self) -> float | None:
        """The age of a read replica's data, which is infinite if unknown; None for any other server."""
        return self.description.data_age_s if self.description.HasField("data_age_s") else None

    @property
    def last_log_index(self) -> int | None:
        """The index of the server's last log entry, committed or not; None if not reported."""
        return self.description.last_log_index if self.description.HasField("last_log_index") else None


@dataclass(frozen=True, slots=True)
class UnreachableServer:
    """A server whose status could not be obtained, with the reason and possibly a remedy."""

    target: Any
    reason: str
    remedy: str = ""

    @property
    def may_be_permanently_down(self) -> bool:
        """Whether the server may be gone for good, because nothing accepted a connection at its
        address.

        A TLS error or a missing response does not count, because it shows that a process is running
        there.
        """
        return self.reason.startswith((CONNECTION_REFUSED_REASON, NO_CONNECTION_REASON, NO_SUCH_HOST_REASON))

    @property
    def wants_credential(self) -> bool:
        """Whether the server runs, but refuses anonymous clients on other machines."""
        return strangers.PROBLEM in self.reason

    @property
    def is_hanging(self) -> bool:
        """Whether a request reached the server's machine, but got no response."""
        return self.reason in (NO_RESPONSE_REASON, LATE_RESPONSE_REASON, NO_PEER_RESPONSE_REASON)


@dataclass(frozen=True, slots=True)
class ClusterView:
    """The reports of the queried servers at one moment, and the servers that did not respond."""

    taken_at_s: float  # monotonic
    reports: tuple[ServerReport, ...]
    unreachable: tuple[UnreachableServer, ...]

    @property
    def members(self) -> tuple[rpc_pb2.Member, ...]:
        """The cluster's members, according to the most up-to-date server that responded.

        Servers are compared by Raft term, and then by applied index. A learner refuses MemberList,
        so the list in its Describe response is used if no other server has responded.
        """
        ranked = sorted(self.reports, key=lambda one: (one.status.raftTerm, one.status.raftAppliedIndex), reverse=True)
        described = (tuple(map(_etcd_member, report.description.members)) for report in ranked)
        return next(filter(None, chain((report.members for report in ranked), described)), ())

    @property
    def disks(self) -> dict[int, admin_pb2.DiskSpace]:
        """The disk space of each member for which it was reported, by member id."""
        return disk_space_by_member((report.member_id, report.description) for report in self.reports)

    @property
    def delays(self) -> dict[int, admin_pb2.CatchUpDelay]:
        """The reason why a member has not caught up, for each member with a known reason."""
        return delays_by_member([report.description for report in self.reports])

    @property
    def member_faults(self) -> list[admin_pb2.MemberFault]:
        """The known faults of the members' machines."""
        return faults.distinct_faults((report.member_id, report.description) for report in self.reports)

    @property
    def auth_enabled(self) -> bool | None:
        """Whether authentication is enabled, according to the most up-to-date server that reports it.

        None if no server does, as with etcd.
        """
        description = self.newest_description
        return description.auth_enabled if description.HasField("auth_enabled") else None

    @property
    def newest_description(self) -> admin_pb2.DescribeResponse:
        """The Describe response of the most up-to-date server that reports authentication and quotas.

        It is empty if no server does. The two fields were introduced together.
        """
        capable = [report for report in self.reports if report.description.HasField("auth_enabled")]
        newest = max(capable, key=lambda report: report.status.raftAppliedIndex, default=None)
        return admin_pb2.DescribeResponse() if newest is None else newest.description

    @property
    def webhooks(self) -> Sequence[WebhookStatus]:
        """The webhooks as the leader reports them, or else as the most up-to-date server does."""
        of_leaders = (report.description.webhooks for report in self.reports if report.is_leader)
        return next(of_leaders, None) or self.newest_description.webhooks

    def server_name(self, report: ServerReport) -> str:
        """Return the name of the server that sent ``report``, or an empty string if no member list
        has it.
        """
        known = (*report.members, *self.members)
        return next((one.name for one in known if report.member_id == one.ID), "")

    def report_of(self, member_id: int) -> ServerReport | None:
        """Return a member's report, or None if the member was not queried or did not respond."""
        return next((report for report in self.reports if report.member_id == member_id), None)

    def peer_observations(self, member_id: int) -> list[admin_pb2.SeenMember]:
        """Return what the responding servers report about the member ``member_id``, such as its
        version and whether they are connected to it.
        """
        return [seen for report in self.reports for seen in report.description.others if seen.id == member_id]

    def is_connected(self, member_id: int) -> bool:
        """Return whether any responding server has a peer connection to a member."""
        return any(observation.connected for observation in self.peer_observations(member_id))

    def is_silent(self, member_id: int) -> bool:
        """Return whether the connections of any responding server to a member time out."""
        return any(observation.is_silent for observation in self.peer_observations(member_id))

    def fault_causes(self, member_id: int) -> set[str]:
        """Return the causes of the known faults of a member's machine."""
        return {fault.cause for fault in self.member_faults if fault.member_id == member_id}

    def is_too_old(self, member_id: int) -> bool:
        """Return whether any responding server refuses a member because of that member's release."""
        return any(observation.is_too_old for observation in self.peer_observations(member_id))

    def is_permanent_learner(self, member_id: int) -> bool:
        """Return whether a member is configured to stay a learner, instead of being promoted to a
        voter automatically.
        """
        return any(member_id in report.description.standing_learners for report in self.reports)

    def why_unreachable(self, member: rpc_pb2.Member) -> UnreachableServer | None:
        """Return why a member did not respond, or None if it responded or was not queried."""
        places = () if self.report_of(member.ID) else client_addresses(member)
        return next((failure for failure in self.unreachable if str(failure.target) in places), None)


def _etcd_member(listed: admin_pb2.ListedMember) -> rpc_pb2.Member:
    """Convert an entry of Describe's member list. Only a witness votes under a name without client URLs."""
    return rpc_pb2.Member(
        ID=listed.id,
        name=listed.name,
        peerURLs=listed.peer_urls,
        clientURLs=listed.client_urls,
        isLearner=listed.is_learner,
        isWitness=bool(listed.name) and not (listed.client_urls or listed.is_learner),
    )


def client_addresses(member: rpc_pb2.Member) -> list[str]:
    """Return the address (such as ``host:port``) of each of a member's client URLs."""
    return [Endpoint.parse("client-urls", url).address for url in member.clientURLs]


# --- findings -------------------------------------------------------------------------------------
SECONDS_PER_DAY: Final = 86_400
EXPIRY_WARNING_S: Final = 30 * SECONDS_PER_DAY
# Shorter lifetimes imply automatic renewal.
SHORT_CERTIFICATE_LIFETIME_S: Final = 14 * SECONDS_PER_DAY
FLAG_BY_CERTIFICATE_FILE: Final = {
    ("client", "server"): "--cert-file",
    ("client", "authority"): "--trusted-ca-file",
    ("client", "revocations"): "--client-crl-file",
    ("client", "client"): "--client-cert-file",
    ("peer", "server"): "--peer-cert-file",
    ("peer", "authority"): "--peer-trusted-ca-file",
    ("peer", "revocations"): "--peer-crl-file",
    ("peer", "client"): "--peer-client-cert-file",
}
ALARM_PATTERN: Final = re.compile(r"(?:memberID:(\d+) )?alarm:(\w+)")  # as in etcd's Status
NO_LEADER_ERROR: Final = "etcdserver: no leader"
ADVERTISE_ADVICE: Final = "restart it with an address in --advertise-client-urls that clients can reach"
PEER_NETWORK_ADVICE: Final = "check that the members can reach each other at their peer URLs, and check their logs"
START_OR_CHECK_ADVICE: Final = "start it, or check its log and network if it is running"
RECOVERY_PAGE: Final = "docs/disaster-recovery.md"


def diagnose_cluster(before: ClusterView, now: ClusterView, now_s: float) -> list[Finding]:
    """Return the problems of the cluster, each with a remedy, the most serious first.

    ``now`` holds the servers' current status reports, and ``now_s`` is the Unix time. ``before``
    holds earlier reports, which show whether lagging members are catching up.
    """
    result = []
    clusters = cluster_ids(now)
    if len(clusters) > 1:
        result.append(_different_clusters_finding(now, clusters))
    for cluster_id in clusters:
        view = _filter_by_cluster(now, cluster_id)
        findings = _diagnose_one_cluster(_filter_by_cluster(before, cluster_id), view, now_s)
        result += (defer_without_quorum(view, finding) for finding in findings)
        result += backup_setting_findings((_label(now, one), one.description) for one in view.reports)
    result += (_unreachable_finding(now, failure) for failure in now.unreachable)
    result += _conflicts(now)
    result += _certificates(now, now_s)
    result += backup_findings((_label(now, one), one.description) for one in now.reports)
    result += _refused_clients(now)
    result += _versions(now)
    result += _sql_extensions(now)
    return by_severity(result)


def _refused_clients(view: ClusterView) -> Iterator[Finding]:
    """Yield a note for each server that refuses clients. Anybody on the network can cause one, so it is advisory."""
    for report in view.reports:
        if addresses := ", ".join(map(printable, report.description.refused_clients)):
            problem = f"clients without a credential were refused by {_label(view, report)}: {addresses}"
            yield Finding(problem, strangers.REMEDY, is_advisory=True)


def defer_without_quorum(view: ClusterView, finding: Finding) -> Finding:
    """Return ``finding``, with a remedy that says to wait if it needs a quorum and there is none."""
    # A learner of etcd reports no member list, so only its leader shows that the cluster works.
    can_write = _has_quorum(view) if view.members else any(report.status.leader for report in view.reports)
    if can_write or not finding.needs_quorum:
        return finding
    return replace(finding, remedy=f"once the cluster has a leader and a quorum again, {finding.remedy}")


def cluster_ids(view: ClusterView) -> list[int]:
    """Return the distinct cluster ids of the responding servers, sorted."""
    return sorted({report.status.header.cluster_id for report in view.reports})


def member_name(view: ClusterView, member_id: int) -> str:
    """Return a member's printable name, or its hexadecimal id if the name is not known."""
    named = (member.name for member in view.members if member_id == member.ID)
    return printable(next(named, "")) or f"{member_id:x}"


def members_by_sqlite_version(view: ClusterView) -> dict[str, list[str]]:
    """Return a mapping from each SQLite version to the names of the members that run it.

    Members whose version is unknown are omitted.
    """
    names_by_version: dict[str, list[str]] = {}
    for member in view.members:
        report = view.report_of(member.ID)
        observed = [seen.sqlite for seen in view.peer_observations(member.ID) if seen.sqlite]
        version = report.description.sqlite if report is not None else next(iter(observed), "")
        if version:
            names_by_version.setdefault(version, []).append(member_name(view, member.ID))
    return names_by_version


def max_commit_index(view: ClusterView) -> int:
    """Return the highest commit index that any server reports."""
    return max((report.status.raftIndex for report in view.reports), default=0)


def _diagnose_one_cluster(before: ClusterView, now: ClusterView, now_s: float) -> Iterator[Finding]:
    """Yield the problems of one cluster, such as a missing leader or lagging members.

    All given reports must have the same cluster id.
    """
    by_leader: dict[int, ServerReport] = {}  # by leader id: its own report, else a follower's
    for report in sorted(now.reports, key=lambda report: report.is_leader):
        if report.status.leader:
            by_leader[report.status.leader] = report
    if len(by_leader) > 1:
        yield _two_leaders(now, sorted(by_leader.values(), key=lambda report: report.status.raftTerm))
        return  # lag is meaningless if the logs may have diverged
    # Each of these causes the symptoms of the next, whose remedies would then be misleading.
    yield from list(_too_old(now)) or list(_leadership(now, now_s)) or _cut_off_from_leader(now)
    yield from _faults(now)
    yield from _alarms(now)
    yield from _low_disks(now)
    yield from _catch_up(now)
    yield from _unlisted(now)
    yield from _not_started(now)
    yield from _unconnected(now)
    yield from _differing_replicas(now)
    yield from _high_rtt(now)
    yield from _behind(before, now)
    yield from quota_findings(now.newest_description.databases_near_quota)
    yield from webhook_findings(now.webhooks)


def _unreachable_finding(now: ClusterView, failure: UnreachableServer) -> Finding:
    address, reason, remedy = str(failure.target), failure.reason, failure.remedy
    is_transient = False
    # After a move, a running member may have the address of one that is down.
    owners = (record for record in now.members if address in client_addresses(record))
    member = min(owners, key=lambda record: now.report_of(record.ID) is not None, default=None)
    if member is None or failure.wants_credential:
        return Finding(f"cannot query {address}: {reason}", remedy, Severity.CRITICAL)
    if now.is_too_old(member.ID):
        remedy = UPGRADE_ADVICE
    elif reason == CONNECTION_REFUSED_REASON and member.ID in now.delays and now.is_connected(member.ID):
        remedy, is_transient = "it is running, and serves clients once it has caught up", True
    elif reason == CONNECTION_REFUSED_REASON and now.is_connected(member.ID):
        reason += ", although other members are connected to it"
        remedy = f"unless it is still starting, {ADVERTISE_ADVICE}"
        is_transient = True  # it may have just stopped, and its peers have not noticed yet
    elif remedy == ADVERTISE_ADVICE and not now.is_connected(member.ID):
        remedy = _remedy_with_removal(f"start it or, if it is running, {remedy}", now, member)
    elif failure.is_hanging:
        remedy = faults.FROZEN_ADVICE
        if not now.is_connected(member.ID):
            remedy = _remedy_with_removal(remedy, now, member)
    elif not remedy and now.is_connected(member.ID):
        remedy = "check its log; other members are still connected to it"
    elif reason == CONNECTION_REFUSED_REASON or not remedy:
        first_steps = {
            CONNECTION_REFUSED_REASON: faults.EXITED_ADVICE,
            PEER_UNREACHABLE_REASON: _restart_advice(now, member),
        }
        otherwise = faults.SILENT_ADVICE if reason.startswith(NO_CONNECTION_REASON) else "check its machine and its log"
        remedy = _remedy_with_removal(first_steps.get(reason, otherwise), now, member)
    problem = f"member {member_name(now, member.ID)} ({address}) is unreachable: {reason}"
    return Finding(problem, remedy, _severity_of_losing(now, [member.ID]), is_transient)


def _restart_advice(now: ClusterView, member: rpc_pb2.Member) -> str:
    """Return the first step for a member to which the others have no connection."""
    return faults.SILENT_ADVICE if now.is_silent(member.ID) else START_OR_CHECK_ADVICE


def _contact_advice(now: ClusterView) -> str:
    """Return the remedy for running members that have no common leader, based on their faults and connections."""
    running = {one.ID for one in now.members if now.report_of(one.ID) or now.is_connected(one.ID)}
    links = [seen for member_id in running for seen in now.peer_observations(member_id)]
    if any(seen.is_silent for seen in links):
        return faults.DROPPED_PACKETS_ADVICE
    if not links or not all(seen.connected for seen in links):
        return PEER_NETWORK_ADVICE
    sick = sorted({member_name(now, fault.member_id) for fault in now.member_faults if fault.cause != faults.K3S_CAUSE})
    return f"resolve the faults of {without_markup(_joined(sick))}" if sick else faults.CONNECTED_ADVICE


def _isolation_advice(now: ClusterView) -> str:
    """Return a first step if the only server that responded hears no other, and may be cut off itself; else ""."""
    own, *others = now.reports
    peers = own.description.others
    reaches_a_machine = others or any(failure.is_hanging for failure in now.unreachable)
    if reaches_a_machine or not peers or not all(seen.is_silent for seen in peers):
        return ""
    return f"check whether the network of {without_markup(_label(now, own))} drops packets. Otherwise, "


def _severity_of_losing(now: ClusterView, member_ids: Iterable[int]) -> Severity:
    """Return how serious it is that members are down or cut off. The cluster does not depend on read replicas."""
    return Severity.WARNING if all(map(now.is_permanent_learner, member_ids)) else Severity.CRITICAL


def _remedy_with_removal(first_step: str, now: ClusterView, member: rpc_pb2.Member, afterwards: str = "") -> str:
    """Return the advice for a member that is down, starting with ``first_step``.

    The advice suggests removing the member only if the cluster is able to commit that change. If
    too few voters are left, it points to disaster recovery.
    """
    voters = [one for one in now.members if not one.isLearner]
    if sum(_is_available(now, voter) for voter in voters) < quorum_size(voters):
        return f"{first_step}. Members cannot be removed without a quorum; if a majority is lost, see {RECOVERY_PAGE}"
    leaders = {one.status.leader for one in now.reports}
    if any(one.isWitness and one.ID in leaders for one in now.members):
        return f"{first_step}. Members cannot be removed while the witness is the leader"
    if not _has_quorum(now):
        return f"{first_step}. Members cannot be removed until a leader is elected"
    return f"{first_step}. If it is permanently lost, run `dqlite-py member remove {member.ID:x}`{afterwards}"


def _has_quorum(now: ClusterView) -> bool:
    """Return whether the leader and a majority of the voters are available.

    It is not enough that the servers name a leader. They keep doing so for an election timeout
    after the leader has failed or lost its quorum.
    """
    voters = [one for one in now.members if not one.isLearner]
    available = {one.ID for one in voters if _is_available(now, one)}
    has_leader = any(one.status.leader in available for one in now.reports)
    return has_leader and len(available) >= quorum_size(voters)


def _is_available(now: ClusterView, member: rpc_pb2.Member) -> bool:
    """Return whether a member appears to be running.

    The first rule that applies decides:

    - If the member's status was requested, the member must have responded.
    - If other servers report on the member, one of them must be connected to it.
    - Otherwise the member counts as running if it has ever started.
    """
    if _was_queried(now, member):
        return now.report_of(member.ID) is not None
    if now.peer_observations(member.ID):
        return now.is_connected(member.ID)
    return bool(member.clientURLs or member.isWitness)


def _different_clusters_finding(now: ClusterView, clusters: Sequence[int]) -> Finding:
    parts = "; ".join(
        f"{_names_with_addresses(now, _filter_by_cluster(now, cluster_id).reports)} in cluster {cluster_id:x}"
        for cluster_id in clusters
    )
    return Finding(
        f"the endpoints belong to {len(clusters)} different clusters: {parts}",
        "check --endpoints. If a server created its own cluster by mistake, stop it, move its data "
        "directory away, and start it with `--server URL --token TOKEN`",
        Severity.OUTAGE,
    )


def _two_leaders(now: ClusterView, by_leader: Sequence[ServerReport]) -> Finding:
    """Return the problem to report when the servers disagree about which member is the leader.

    Either one leader is stale, or two separate clusters have the same id. ``by_leader`` has one
    server's report for each claimed leader, ordered by term.
    """
    names = _names_with_addresses(now, by_leader)
    lists = {frozenset(member.ID for member in report.members) for report in by_leader if report.members}
    terms = {report.status.raftTerm for report in by_leader}
    if len(lists) > 1 or len(terms) < len(by_leader):
        return Finding(
            f"split brain: {names} have the same cluster ID but separate leaders and histories",
            "save a snapshot of each side, and keep the side that has your data. Stop the other servers, "
            f"move their data directories away, and join them again (see {RECOVERY_PAGE})",
            Severity.OUTAGE,
            is_transient=True,
        )
    return Finding(
        f"two leaders: {names} follow different leaders, and {_label(now, by_leader[0])} has missed an election",
        _contact_advice(now),
        Severity.OUTAGE,
        is_transient=True,
    )


def _leadership(now: ClusterView, now_s: float) -> Iterator[Finding]:
    """Yield a finding if the leader is missing, unknown to some servers, or lacks a quorum."""
    known = next((one.status.leader for one in now.reports if one.status.leader), 0)
    lost = [one for one in now.reports if not one.status.leader and not one.is_leader]
    voters = [one for one in now.members if not one.isLearner]
    unreachable = [one for one in voters if (why := now.why_unreachable(one)) and not why.wants_credential]
    if moved := next((one for one in lost if one.description.advice_after_move), None):
        problem = f"member {_label(now, moved)} has lost its old address and cannot find a quorum, so it has no leader"
        severity = _severity_of_losing(now, [moved.member_id]) if known else Severity.OUTAGE
        yield Finding(problem, printable(moved.description.advice_after_move), severity, is_transient=True)
    elif lost and not known and all(one.status.isLearner for one in lost) and not unreachable:
        # A learner's view says nothing about the voters, which this command has not asked.
        problem = f"{_joined(_label(now, one) for one in lost)} cannot reach a leader"
        remedy = "run `dqlite-py status --cluster` to see whether the cluster has one"
        yield Finding(problem, remedy, Severity.OUTAGE, is_transient=True)
    elif lost and not known:
        reason, remedy = _explain_no_leader(now, voters, now_s)
        remedy = _isolation_advice(now) + remedy
        yield Finding(f"no leader, so writes are unavailable{reason}", remedy, Severity.OUTAGE, is_transient=True)
    elif lost:
        yield Finding(
            f"the leader {member_name(now, known)} is not in contact with {_joined(_label(now, one) for one in lost)}",
            _contact_advice(now),
            _severity_of_losing(now, (one.member_id for one in lost)),
            is_transient=True,
        )
    elif unreachable and (
        len(voters) - len(unreachable) < quorum_size(voters) or known in {one.ID for one in unreachable}
    ):
        # Members notice within an election timeout that a leader or a quorum is gone.
        yield Finding(
            f"the last known leader is {member_name(now, known)}, but only "
            f"{len(voters) - len(unreachable)} of {len(voters)} voters responded",
            "check again in a few seconds, and check the logs of the unreachable members",
            Severity.CRITICAL,
            is_transient=True,
        )


def _conflicts(now: ClusterView) -> Iterator[Finding]:
    """Yield a finding for each clone or other cluster of the same origin that a member has met."""
    reported = sorted(
        (one for report in now.reports for one in report.description.conflicts), key=lambda one: -one.is_stale
    )
    for one in {one.problem: one for one in reported}.values():
        severity = Severity.WARNING if one.is_stale else Severity.CRITICAL
        problem, remedy = printable(one.problem), printable(one.remedy)
        yield Finding(problem, remedy, severity, is_about_other_member=True, is_advisory=one.is_stale)


def _too_old(now: ClusterView) -> Iterator[Finding]:
    """Yield a finding if some members refuse others, because those run a release that is too old."""
    if member_ids := [one.ID for one in now.members if now.is_too_old(one.ID)]:
        names = sorted(member_name(now, member_id) for member_id in member_ids)
        has_leader = all(report.status.leader for report in now.reports)
        yield Finding(
            f"newer members cannot connect to a release before {PREVIOUS_RELEASE}, which runs on {_joined(names)}",
            UPGRADE_ADVICE,
            _severity_of_losing(now, member_ids) if has_leader else Severity.OUTAGE,
        )


def _cut_off_from_leader(now: ClusterView) -> Iterator[Finding]:
    """Yield a finding for each running member that has no working connection with the leader.

    Naming a leader proves little: a connection may work in one direction only. A witness is not
    queried, so the leader's report decides for it.
    """
    leader_id = next((one.status.leader for one in now.reports if one.status.leader), 0)
    leader = now.report_of(leader_id)
    for member in now.members:
        own = now.report_of(member.ID)
        is_running = own is not None or (member.isWitness and now.is_connected(member.ID))
        if is_running and (_lacks_connection(own, leader_id) or _lacks_connection(leader, member.ID)):
            kind = "witness" if member.isWitness else "learner" if member.isLearner else "member"
            yield Finding(
                f"{kind} {member_name(now, member.ID)} cannot reach the leader {member_name(now, leader_id)}",
                _contact_advice(now),
                _severity_of_losing(now, [member.ID]),
                is_transient=True,
                is_about_other_member=own is None or not _lacks_connection(own, leader_id),
            )


def _lacks_connection(report: ServerReport | None, member_id: int) -> bool:
    """Return whether a server reports that it is not connected to a member."""
    return report is not None and any(one.id == member_id and not one.connected for one in report.description.others)


def quorum_size(voters: Sequence[rpc_pb2.Member]) -> int:
    """Return the number of ``voters`` that form a majority."""
    return len(voters) // 2 + 1


def _explain_no_leader(now: ClusterView, voters: Sequence[rpc_pb2.Member], now_s: float) -> tuple[str, str]:
    """Return why there is no leader, as a suffix for the problem's text, and the remedy."""
    if not voters:
        return "", "run `dqlite-py status --cluster` with a voting member in --endpoints"
    needed, every = quorum_size(voters), len(voters)
    # A witness serves no clients, so only the servers' connections show whether it runs.
    missing = [
        member
        for member in voters
        if not (now.report_of(member.ID) or (member.isWitness and now.is_connected(member.ID)))
    ]
    reachable_count = every - len(missing)
    if reachable_count >= needed:
        return f", although {reachable_count} of {every} voters responded", _contact_advice(now)
    if any(member.clientURLs and not now.why_unreachable(member) for member in missing):
        remedy = "run `dqlite-py status --cluster` to see which members are down"
        return f": a quorum needs {needed} of {every} voters", remedy
    reason = f": quorum is lost ({reachable_count} of {every} voters responded, {needed} needed)"
    return reason, _regain_quorum(now, missing, now_s)


def _regain_quorum(now: ClusterView, missing: Sequence[rpc_pb2.Member], now_s: float) -> str:
    """Return advice on how to regain a quorum.

    The advice suggests ``--cluster-reset`` only if none of the missing voters shows any sign of
    still running.
    """
    files = (file for report in now.reports for file in report.description.files)
    if any(file.port == "peer" and file.ends_s < now_s for file in files):
        return "renew the expired peer certificate, which prevents the members from connecting"
    if any(failure.reason.startswith(NOT_ASKED_REASON) for failure in now.unreachable):
        return f"{LOCAL_NETWORK_ADVICE}. Do not reset the cluster, because the other members may be running"
    for member in missing:
        failure = now.why_unreachable(member)
        if now.is_connected(member.ID) or not (failure is None or failure.may_be_permanently_down):
            if now.is_silent(member.ID) or (failure is not None and failure.is_hanging):
                return (
                    "check whether the missing members are frozen, out of memory or cut off. "
                    f"If they are permanently lost, see {RECOVERY_PAGE}"
                )
            return (
                "start the missing members. If they are running, check their logs for connection and "
                f"certificate errors. If they are permanently lost, see {RECOVERY_PAGE}"
            )
    if len(now.reports) == 1 or all(report.last_log_index is not None for report in now.reports):
        best = max(now.reports, key=lambda report: report.last_log_index or 0)
        name = without_markup(_label(now, best))
        survivor = name + (", which has the longest log," if now.reports[1:] else "")
    else:
        survivor = "the survivor with the highest committed index"
    return (
        f"start the missing members. If they are permanently lost, reset {survivor} to a one-member cluster: run "
        "`dqlite-py service reset` on its machine or, if it is not an installed service, stop it and run it once "
        f"with `--cluster-reset` (see {RECOVERY_PAGE})"
    )


def _unlisted(now: ClusterView) -> Iterator[Finding]:
    """Yield a finding for each responding server that is no longer in the member list."""
    listed = {item.ID for item in now.members}
    for item in now.reports:
        if listed and item.member_id not in listed:
            yield Finding(
                f"the server at {item.target} is not in the cluster's member list",
                "stop it. To use it again, move its data directory away and join it as a new member",
                Severity.CRITICAL,
                is_transient=True,
            )


def _not_started(now: ClusterView) -> Iterator[Finding]:
    """Yield a warning for each member that was added to the cluster but has never started.

    Also yields one for each learner that awaits promotion, unless the learner's own status was
    requested.
    """
    for member in now.members:
        name = member_name(now, member.ID)
        if member.ID in now.delays:
            continue  # it is running, and has a finding of its own
        if not (member.clientURLs or member.isWitness) and now.report_of(member.ID) is None:
            yield Finding(
                f"member {name} ({_joined(member.peerURLs)}) was added but has never started",
                _remedy_with_removal("start it", now, member),
                is_transient=True,
                is_about_other_member=True,
            )
        elif member.isLearner and not now.is_permanent_learner(member.ID) and not _was_queried(now, member):
            yield Finding(
                f"member {name} is a learner and does not vote yet",
                "run `dqlite-py status --cluster` to see its lag",
                is_transient=True,
                is_about_other_member=True,
            )


def _was_queried(now: ClusterView, member: rpc_pb2.Member) -> bool:
    return bool(now.report_of(member.ID) or now.why_unreachable(member))


def _behind(before: ClusterView, now: ClusterView) -> Iterator[Finding]:
    """Yield a warning for each server that lags behind, and each learner that can be promoted.

    ``before`` holds the status reports from an earlier poll. A server lags if it has still not
    applied the log entries that were already committed at that poll.
    """
    goal, newest = max_commit_index(before), max_commit_index(now)
    for report in now.reports:
        name, missing = _label(now, report), newest - report.status.raftAppliedIndex
        if report.member_id in now.delays:
            continue  # another finding names the cause
        if report.status.raftAppliedIndex < goal:
            kind = "learner" if report.status.isLearner else "member"
            yield Finding(
                f"{kind} {name} lags by {format_quantity(missing, 'entry', 'entries')}",
                _catch_up_estimate(before, now, report),
                is_transient=True,
            )
        elif report.status.isLearner and not now.is_permanent_learner(report.member_id):
            yield Finding(
                f"learner {name} has caught up but does not vote yet",
                f"run `dqlite-py member promote {report.member_id:x}` if it is not promoted automatically",
                is_transient=True,
                needs_quorum=True,
            )


def _catch_up_estimate(before: ClusterView, now: ClusterView, report: ServerReport) -> str:
    """Return an estimate, as text, of when a lagging member will have caught up."""
    earlier = before.report_of(report.member_id)
    passed_s = now.taken_at_s - before.taken_at_s
    gained = 0
    missing = max_commit_index(now) - report.status.raftAppliedIndex
    if earlier is not None:
        gained = max_commit_index(before) - earlier.status.raftAppliedIndex - missing
    if gained <= 0 or passed_s <= 0:
        return "it is not catching up; check its log, disk and network"
    return f"it should catch up in about {_duration(missing / gained * passed_s)}"


def _duration(seconds: float) -> str:
    minutes = round(seconds / 60)
    return f"{max(round(seconds), 1)} s" if seconds < 100 else f"{minutes} min"


def _catch_up(now: ClusterView) -> Iterator[Finding]:
    """Yield the reasons why servers cannot join or catch up, now or after the loss of a member."""
    delays, disks, descriptions = now.delays, now.disks, [report.description for report in now.reports]
    servers = []
    for member in now.members:
        name, is_voter = member_name(now, member.ID), not member.isLearner
        if member.ID in delays:
            yield delay_finding(name, delays[member.ID], is_voter=is_voter, was_queried=_was_queried(now, member))
        if is_voter and not member.isWitness:
            servers.append(VotingServer(name, disks.get(member.ID)))
    yield from refused_join_findings(
        descriptions, [member.name for member in now.members if now.is_connected(member.ID)]
    )
    data_bytes = max(described.database_bytes for described in descriptions)
    yield from repair_risks(servers, data_bytes, has_witness=any(member.isWitness for member in now.members))


def _faults(now: ClusterView) -> Iterator[Finding]:
    """Yield a finding for each fault of a machine, except for a full disk that ``_low_disks`` reports with figures."""
    members = {member.ID: member for member in now.members}
    low = {member_id for member_id, disk in now.disks.items() if is_low_on_space(disk)}
    for fault in now.member_faults:
        member = members.get(fault.member_id)
        if member is not None and not (fault.cause == faults.NO_SPACE_CAUSE and member.ID in low):
            name, was_queried = member_name(now, member.ID), _was_queried(now, member)
            yield faults.fault_finding(name, fault, is_voter=not member.isLearner, was_queried=was_queried)


def _full_members(now: ClusterView) -> set[int]:
    return {member_id for member_id, disk in now.disks.items() if is_too_full_for_puts(disk)}


def _do_full_disks_stop_puts(now: ClusterView) -> bool:
    """Return whether no quorum has space, or a NOSPACE alarm is active that the keyspace's quota does not explain."""
    voters, full = [member for member in now.members if not member.isLearner], _full_members(now)
    if sum(voter.ID not in full and _is_available(now, voter) for voter in voters) < quorum_size(voters):
        return True
    statuses = [report.status for report in now.reports]
    has_alarm = any("alarm:NOSPACE" in line for status in statuses for line in status.errors)
    return has_alarm and not any(0 < USAGE_WARNING_RATIO * status.dbSizeQuota < status.dbSize for status in statuses)


def _low_disks(now: ClusterView) -> Iterator[Finding]:
    learners = {member.ID for member in now.members if member.isLearner}
    for member_id, disk in now.disks.items():
        if is_low_on_space(disk):
            name = member_name(now, member_id)
            yield disk_finding(name, disk, is_learner=member_id in learners, stops_puts=_do_full_disks_stop_puts(now))


def _alarms(now: ClusterView) -> Iterator[Finding]:
    """Yield a finding (a problem with its remedy) for each kind of active etcd alarm, and for any
    other error in the servers' Status responses.

    A NOSPACE alarm that is caused by a full disk is skipped. The full disk is reported separately,
    and that alarm clears by itself.
    """
    full = _full_members(now) if _do_full_disks_stop_puts(now) else set()
    errors = dict.fromkeys(line for report in now.reports for line in report.status.errors)
    alarms: dict[str, list[str]] = {}
    for line in errors:
        alarm = ALARM_PATTERN.match(line)
        if alarm is None:
            if line != NO_LEADER_ERROR:
                yield Finding(f"a server reports: {printable(line)}", severity=Severity.CRITICAL)
            continue
        member_id = int(alarm[1] or 0)
        if alarm[2] != "NOSPACE" or member_id not in full:
            alarms.setdefault(alarm[2], []).append(member_name(now, member_id))
    for kind, members in alarms.items():
        effect, remedy = _explain_alarm(kind)
        problem = f"alarm {kind} on {_joined(members)}{effect}"
        yield Finding(problem, remedy, Severity.CRITICAL, needs_quorum=True, is_about_keyspace_quota=kind == "NOSPACE")


def _explain_alarm(kind: str) -> tuple[str, str]:
    """Return the effect of an alarm, as a suffix for the problem's text, and the remedy."""
    if kind == "NOSPACE":
        return ": the etcd keyspace has reached its quota, so puts are refused", KEYSPACE_REMEDY
    if kind == "CORRUPT":
        return (
            ": the members' data differs, so writes are refused",
            (
                "run `dqlite-py member compare` to find the member that differs. If the others form a quorum, remove "
                "it, join it again with an empty data directory, and run `dqlite-py member compare --clear-alarm`. "
                f"Otherwise see {RECOVERY_PAGE}"
            ),
        )
    return "", "see that server's log for the cause"


def _differing_replicas(now: ClusterView) -> Iterator[Finding]:
    """Yield a warning for each read replica that failed the leader's corruption check and was not repaired."""
    for member in now.members:
        if any(member.ID in report.description.differing_replicas for report in now.reports):
            yield Finding(
                f"the keys of read replica {member_name(now, member.ID)} differed from the leader's at the last check",
                "check its log, and see docs/read-replicas.md#damaged-replicas before you replace it",
                is_about_other_member=True,
            )


def _unconnected(now: ClusterView) -> Iterator[Finding]:
    """Yield a warning for each member to which no responding server has a peer connection.

    Such a member is probably down. This check covers only members whose own status was not
    requested.
    """
    for member in now.members:
        seen = now.peer_observations(member.ID)

        has_run = member.clientURLs or member.isWitness
        if _was_queried(now, member) or not (has_run and seen) or now.is_connected(member.ID):
            continue
        if now.is_too_old(member.ID):
            continue  # it is running, and has a finding of its own
        label = f"{member_name(now, member.ID)} ({_joined(member.peerURLs)})"
        if member.isWitness:
            remedy = _remedy_with_removal(_restart_advice(now, member), now, member, " and join a new witness")
            problem = f"the witness {label} is unreachable, so the cluster cannot tolerate the loss of a server"
        else:
            remedy = _remedy_with_removal(_restart_advice(now, member), now, member)
            problem = f"member {label} is unreachable from {_joined(_label(now, one) for one in now.reports)}"
        severity = _severity_of_losing(now, [member.ID])
        yield Finding(problem, remedy, severity, is_transient=True, is_about_other_member=True)


def _high_rtt(now: ClusterView) -> Iterator[Finding]:
    """Yield a finding if the RTT between members is too high for their election timeout."""
    wanted_ms = {
        member.ID: max(
            (observation.election_timeout_wanted_ms for observation in now.peer_observations(member.ID)), default=0
        )
        for member in now.members
        if not now.is_permanent_learner(member.ID)  # it takes no part in elections
    }
    farthest = max(wanted_ms, key=wanted_ms.__getitem__, default=0)
    if wanted_ms and wanted_ms[farthest]:
        yield Finding(
            f"the round-trip time to {member_name(now, farthest)} is too high for the election timeout",
            f"restart all members, one at a time, with `--election-timeout={wanted_ms[farthest]}`",
        )


def _versions(now: ClusterView) -> Iterator[Finding]:
    """Yield a finding if the members run different dqlite-py versions."""
    names_by_version: dict[str, list[str]] = {}
    for report in now.reports:
        if report.version:
            names_by_version.setdefault(report.version, []).append(_label(now, report))
    for member in now.members:
        versions = [report.version for report in now.peer_observations(member.ID) if report.version]
        if versions and now.report_of(member.ID) is None:
            names_by_version.setdefault(versions[0], []).append(member_name(now, member.ID))
    if len(names_by_version) > 1:
        parts = "; ".join(f"{version} on {_joined(names)}" for version, names in names_by_version.items())
        can_roll = not any(now.is_too_old(member.ID) for member in now.members)
        remedy = "finish the upgrade or the rollback (see docs/upgrading.md)" if can_roll else UPGRADE_ADVICE
        yield Finding(f"members run different versions: {parts}", remedy, is_about_other_member=True)


def _sql_extensions(now: ClusterView) -> Iterator[Finding]:
    """Yield a finding if the members have different SQL extensions."""
    reported = (report.description.sql_extension_mismatches for report in now.reports)
    if mismatches := max(reported, key=len, default=()):
        problem = f"members have different SQL extensions: {printable('; '.join(mismatches))}"
        yield Finding(problem, "start all servers with the same `--sql-extension`", is_about_other_member=True)


def _certificates(now: ClusterView, now_s: float) -> Iterator[Finding]:
    """Yield a finding for each certificate that needs renewal.

    If a server does not list its certificates, the one that it presents to clients is checked.
    """
    for report in now.reports:
        shown = [] if report.certificate is None else [report.certificate]
        for file in report.description.files or shown:
            if not needs_renewal(file, now_s):
                continue
            days = int((file.ends_s - now_s) // SECONDS_PER_DAY)
            when = f"expires in {format_quantity(days, 'day', 'days')}" if days > 0 else "expires within a day"
            what = "revocation list" if file.kind == "revocations" else "certificate"
            flag = FLAG_BY_CERTIFICATE_FILE.get((file.port, file.kind), "")
            yield Finding(
                f"the {what} {printable(file.name)} on {_label(now, report)} "
                f"{when if days >= 0 else 'has expired'} ({format_date(file.ends_s)})",
                f"renew it and replace the file in {flag}; no restart is needed (see docs/tls.md)",
                Severity.WARNING if days >= 0 else Severity.CRITICAL,
            )


def needs_renewal(file: admin_pb2.DatedFile, now_s: float) -> bool:
    """Return whether a certificate or revocation list is due for renewal.

    A certificate is due within 30 days of its expiry. That rule would make a short-lived
    certificate due all the time, so such a certificate is due only in the last third of its
    lifetime. Revocation lists are replaced frequently, so they are due only once expired.
    """
    if file.kind == "revocations":
        return file.ends_s < now_s
    life_s = file.ends_s - file.begins_s
    return file.ends_s - now_s <= (EXPIRY_WARNING_S if life_s > SHORT_CERTIFICATE_LIFETIME_S else life_s / 3)


def _filter_by_cluster(view: ClusterView, cluster_id: int) -> ClusterView:
    reports = tuple(report for report in view.reports if report.status.header.cluster_id == cluster_id)
    return ClusterView(view.taken_at_s, reports, view.unreachable)


def _label(view: ClusterView, report: ServerReport) -> str:
    """Return a server's name for messages, or its address if the name is unknown."""
    return printable(view.server_name(report)) or str(report.target)


def _names_with_addresses(view: ClusterView, reports: Iterable[ServerReport]) -> str:
    """Return a comma-separated list of servers, each as "name at address".

    The address distinguishes servers that have the same name.
    """
    return _joined(f"{printable(view.server_name(report)) or 'a server'} at {report.target}" for report in reports)


def _joined(names: Iterable[str]) -> str:
    return ", ".join(names)
