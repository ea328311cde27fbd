"""Parallel status queries to the servers of a cluster."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from functools import partial
from typing import Any, Final, TypeVar, cast

from dqlite_py.admin.remote.endpoints import (
    RUN_STATUS_ADVICE,
    CallRefused,
    ClientTlsOptions,
    ServerTarget,
    parse_endpoints,
)
from dqlite_py.admin.remote.rpc import ServerCallFailed, ServerConnection
from dqlite_py.admin.remote.sockets import fetch_server_certificate
from dqlite_py.pb import admin_pb2, rpc_pb2
from dqlite_py.server.status.findings import ADVERTISE_ADVICE, ClusterView, ServerReport, UnreachableServer
from dqlite_py.server.status.formatting import LATE_RESPONSE_REASON

R = TypeVar("R")

MAX_PARALLEL_QUERIES: Final = 16
MAX_DISCOVERY_ROUNDS: Final = 3  # each can discover members that the previous one did not list
_CREDENTIALS_PROBE_TIMEOUT_S: Final = 0.5
_NO_CREDENTIALS_REASON: Final = "it requires credentials, and seems to have no quorum"
_NO_CREDENTIALS_ADVICE: Final = (
    "check that the other members run. A login with --user NAME:PASSWORD needs a quorum, but a user's client "
    "certificate (--cert and --key) does not"
)


def survey_cluster(
    targets: Sequence[ServerTarget], tls: ClientTlsOptions, *, all_members: bool, checks_backups: bool = False
) -> ClusterView:
    """Query the status of the servers at ``targets`` in parallel, and return the combined results.

    If ``all_members`` is true, also query every other member in those servers' member lists.
    With ``checks_backups``, each server first checks its backup files, which may take a second.
    """
    taken_s = time.monotonic()
    query = partial(_query_server, checks_backups=checks_backups)
    view = _build_view(taken_s, _in_parallel(query, [ServerConnection(one) for one in targets]))
    return _with_others(view, tls, checks_backups=checks_backups) if all_members else view


def survey_voters(targets: list[ServerTarget], tls: ClientTlsOptions) -> ClusterView:
    """Query the voting servers of a cluster, for a command that changes it. The result has at least one report.

    Raises CallRefused if no voting server responds, or if the servers belong to different clusters.
    """
    view = survey_cluster(targets, tls, all_members=True)
    if len({report.status.header.cluster_id for report in view.reports}) > 1:
        raise CallRefused("the endpoints belong to different clusters: pass those of one cluster in --endpoints")
    voters = tuple(report for report in view.reports if not report.status.isLearner)
    if not voters:
        failures = (ServerCallFailed(server.target, server.reason, server.remedy) for server in view.unreachable)
        raise next(failures, CallRefused(f"no voting server has responded: {RUN_STATUS_ADVICE}"))
    return replace(view, reports=voters)


def refresh_survey(view: ClusterView, tls: ClientTlsOptions, *, all_members: bool) -> ClusterView:
    """Repeat a status query of the cluster's servers, and return the new results.

    ``view`` holds the previous results. Servers that were unreachable then are not queried again.
    If ``all_members`` is true, also query any members that have not been queried yet.
    """
    taken_s = time.monotonic()
    known = [report for report in view.reports if isinstance(report.target, ServerTarget)]
    connections = [ServerConnection(cast(ServerTarget, report.target)) for report in known]
    queried = _in_parallel(_query_server, connections, known)
    view = _build_view(taken_s, [*queried, *view.unreachable])
    return _with_others(view, tls) if all_members else view


def _with_others(view: ClusterView, tls: ClientTlsOptions, *, checks_backups: bool = False) -> ClusterView:
    """Query the status of the cluster's members that have not been queried yet.

    ``view`` holds the responses so far, which include member lists. Return a view with the new
    responses added. Members that appear only in the new responses are queried too.
    """
    for _ in range(MAX_DISCOVERY_ROUNDS):
        others = [
            member
            for member in sorted(view.members, key=lambda one: str(one.name))
            if member.clientURLs and not view.report_of(member.ID) and not view.why_unreachable(member)
        ]
        if not others:
            break
        connections = [
            [ServerConnection(at) for url in member.clientURLs for at in parse_endpoints(url, tls)] for member in others
        ]
        queried = _in_parallel(partial(_query_member, checks_backups=checks_backups), others, connections)
        view = _build_view(view.taken_at_s, [*view.reports, *view.unreachable, *queried])
    return view


def _build_view(taken_s: float, queried: Iterable[ServerReport | UnreachableServer]) -> ClusterView:
    results = list(queried)
    answers = tuple(one for one in results if isinstance(one, ServerReport))
    silences = (one for one in results if isinstance(one, UnreachableServer))
    return ClusterView(taken_s, answers, tuple(silences))


def _in_parallel(work: Callable[..., R], *arguments: Iterable[Any]) -> list[R]:
    """Map ``work`` over ``arguments`` in threads, so that a hanging server delays no other."""
    with ThreadPoolExecutor(MAX_PARALLEL_QUERIES) as pool:
        return list(pool.map(work, *arguments))


def _query_server(
    connection: ServerConnection, known: ServerReport | None = None, *, checks_backups: bool = False
) -> ServerReport | UnreachableServer:
    target = connection.target
    try:
        with connection as server:
            status = _status(server)
            members = _members(server)
            described = _describe(server, admin_pb2.DescribeRequest(check_backups=checks_backups))
    except ServerCallFailed as error:
        return UnreachableServer(target, error.cause, "" if error.remedy == RUN_STATUS_ADVICE else error.remedy)
    except CallRefused as error:
        return UnreachableServer(target, error.message.removeprefix(f"{target}: "))
    certificate = _server_certificate(target) if known is None else known.certificate
    return ServerReport(target, status, members, described, certificate)


def _status(server: ServerConnection) -> rpc_pb2.StatusResponse:
    """Return a server's response to Maintenance.Status. Raises ServerCallFailed.

    A login needs a quorum, and so does the refusal of this call for a lack of credentials. That of Admin.Describe
    does not.
    """
    try:
        return cast(rpc_pb2.StatusResponse, server.call(rpc_pb2.StatusRequest()))
    except ServerCallFailed as error:
        if error.cause == LATE_RESPONSE_REASON and _requires_credentials(server):
            raise ServerCallFailed(server.target, _NO_CREDENTIALS_REASON, _NO_CREDENTIALS_ADVICE) from error
        raise


def _requires_credentials(server: ServerConnection) -> bool:
    try:
        server.call(admin_pb2.DescribeRequest(), _CREDENTIALS_PROBE_TIMEOUT_S, may_log_in=False)
    except ServerCallFailed as error:
        return "user name is empty" in error.cause or "permission denied" in error.cause
    return False


def _server_certificate(target: ServerTarget) -> admin_pb2.DatedFile | None:
    certificate = fetch_server_certificate(target)
    if certificate is None:
        return None
    return admin_pb2.DatedFile(
        port="client",
        kind="server",
        name=certificate.name,
        begins_s=certificate.not_before_s,
        ends_s=certificate.not_after_s,
    )


def _query_member(
    member: rpc_pb2.Member, connections: Sequence[ServerConnection], *, checks_backups: bool
) -> ServerReport | UnreachableServer:
    """Query a member at the first of its client URLs that responds."""
    for connection in connections:
        result = _query_server(connection, checks_backups=checks_backups)
        if isinstance(result, ServerReport):
            break
    if isinstance(result, ServerReport) and result.member_id != member.ID:
        reason = f"its client address belongs to member {result.member_id:x}"
        return UnreachableServer(result.target, reason, ADVERTISE_ADVICE)
    return result


def _describe(server: ServerConnection, request: admin_pb2.DescribeRequest) -> admin_pb2.DescribeResponse:
    """Return a server's response to Admin.Describe, which covers certificates and backups.

    Return an empty response if the call fails, as it does on etcd.
    """
    try:
        return cast(admin_pb2.DescribeResponse, server.call(request))
    except ServerCallFailed:
        return admin_pb2.DescribeResponse()


def _members(server: ServerConnection) -> tuple[rpc_pb2.Member, ...]:
    """Return the cluster's member list as one server reports it; empty if the request fails."""
    try:
        return tuple(server.call(rpc_pb2.MemberListRequest(linearizable=False)).members)
    except ServerCallFailed:
        return ()


def membership_role(member: rpc_pb2.Member) -> str:
    """Return a member's role in the cluster's membership: ``voter``, ``learner`` or ``witness``.

    A witness votes but stores no databases. The leader counts as a voter, because etcd's member
    list does not identify it.
    """
    return "learner" if member.isLearner else "witness" if member.isWitness else "voter"
