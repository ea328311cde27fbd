"""``status --cluster`` on a machine of the model, with the product's diagnosis."""

from __future__ import annotations

from dqlite_py.cluster.join_protocol import member_to_pb
from dqlite_py.pb import admin_pb2, rpc_pb2
from dqlite_py.server.status.findings import (
    ADVERTISE_ADVICE,
    ClusterView,
    ServerReport,
    UnreachableServer,
    diagnose_cluster,
)
from dqlite_py.server.status.formatting import NO_CONNECTION_REASON
from tests.scenarios.operators import product
from tests.scenarios.operators.site import Machine, Site


def status(site: Site, own: Machine) -> list[str]:
    """Return the findings that make the command fail. Three states of the unit have texts of the model's own."""
    if own.is_held:
        line = own.recoveries[own.progress.operation, own.progress.request]
        return [f"a recovery is unfinished. Repeat `dqlite-py {line}`, or see docs/disaster-recovery.md"]
    if own.data.dismissal:
        return [f"{own.data.dismissal.problem}. {own.data.dismissal.remedy()}"]
    if own.data.has_diverged:
        return ["this member has writes that the cluster has lost. Run `dqlite-py service uninstall --data`"]
    if not own.process:
        return ["connection refused. Run `systemctl start dqlite-py`"]
    reports, failures = [_report(site, own)], []
    for member in own.data.log.others(own.data.member_id):
        server = site.dial(own, url := member.client_urls[0])
        if server and server.data.member_id == member.id:
            reports.append(_report(site, server))
        elif server:
            failures.append(UnreachableServer(url.removeprefix("https://"), "it is another member", ADVERTISE_ADVICE))
        else:
            failures.append(UnreachableServer(url.removeprefix("https://"), NO_CONNECTION_REASON))
    view = ClusterView(site.now_s, tuple(reports), tuple(failures))
    return [one.text for one in diagnose_cluster(view, view, site.now_s) if not one.is_advisory]


def _report(site: Site, own: Machine) -> ServerReport:
    data, peers = own.data, site.peers(own)
    term, index = data.log.end
    response = rpc_pb2.StatusResponse(
        header=rpc_pb2.ResponseHeader(cluster_id=data.cluster_id, member_id=data.member_id),
        leader=own.leader.data.member_id if own.leader else 0,
        raftTerm=term,
        raftIndex=index,
        raftAppliedIndex=index,
    )
    others = [admin_pb2.SeenMember(id=one.id, connected=one.id in peers) for one in data.log.others(data.member_id)]
    described = admin_pb2.DescribeResponse(others=others, last_log_index=index, conflicts=product.conflicts(site, own))
    members = tuple(map(member_to_pb, data.log.members))
    return ServerReport(f"{own.address}:2379", response, members, described, None)
