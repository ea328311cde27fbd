"""The product's decisions, with their inputs taken from the model instead of files and sockets."""

from __future__ import annotations

from dataclasses import dataclass

from dqlite_py.cli.installer import checks, departure
from dqlite_py.cli.installer.facts import Cluster, Contact
from dqlite_py.cli.recovery.decisions import Observation
from dqlite_py.cluster.reset import SurvivingMember
from dqlite_py.journal.datadir import MemberIdentity
from dqlite_py.replica.consensus.log_extent import LogIndexRange
from dqlite_py.server import reset_safety
from dqlite_py.server.reset_safety import MemberProbeResult, ProbeOutcome
from tests.install import situations
from tests.operators.site import Machine, Site


@dataclass
class Process:
    started_s: float


def run_server(site: Site, own: Machine) -> None:
    """Let systemd start the server, and let the server do its periodic work."""
    data = own.data
    if data.dismissal:
        return
    own.process = own.process or Process(site.now_s)
    reached = [own, *(one for member in data.log.others(data.member_id) for one in site.found(own, member))]
    if any(reports_removal(one, own) for one in reached):
        data.dismissal = True
        own.stop()


def reports_removal(acceptor: Machine, dialer: Machine) -> bool:
    """Return whether a peer handshake ends in a removal notice."""
    theirs, own = acceptor.data, dialer.data
    is_removed = own.cluster_id == theirs.cluster_id and own.member_id in theirs.log.removed
    return is_removed or own.cluster_id in theirs.former


def check_join(site: Site, own: Machine, url: str) -> None:
    server = site.dial(own, url)
    cluster = Cluster(Contact.RESPONDED, id=server.data.cluster_id) if server else Cluster(Contact.UNREACHABLE)
    service = situations.member("--cluster-init", cluster_id=own.data.cluster_id)
    checks.check(situations.Situation(f"--server={url}", service=service, cluster=cluster).facts())


def decide_departure(site: Site, own: Machine, members: tuple[departure.Member, ...]) -> departure.Departure:
    return departure.decide(departure.Membership(own.data.member_id, members, bool(own.process)), with_data=True)


def observe_server(site: Site, own: Machine, url: str) -> Observation:
    server = site.dial(own, url)
    return Observation(url, url, bool(server), server.data.cluster_id if server else 0)


def observe_peer(site: Site, own: Machine, peer, options) -> Observation:
    return observe_server(site, own, peer.client_urls[0])


def recovery_refusal(site: Site, own: Machine, options, *, is_reset: bool) -> str:
    data, probes = own.data, []
    for member in data.log.others(data.member_id):
        server, state, extent = site.dial(own, member.peer_urls[0]), ProbeOutcome.UNREACHABLE, None
        if server:
            term, index = server.data.log.end
            state, extent = ProbeOutcome.RUNNING, LogIndexRange(0, 0, index, term)
            if (server.data.cluster_id, server.data.member_id) != (data.cluster_id, member.id):
                state = ProbeOutcome.UNIDENTIFIED
        probes.append(MemberProbeResult(member, "", state, log_extent=extent))
    if not is_reset:
        return reset_safety.rollback_refusal_reason(probes)
    (term, index), identity = data.log.end, MemberIdentity(data.cluster_id, data.member_id, own.name)
    survivor = SurvivingMember(identity, index, term, index, data.log.members)
    return reset_safety.reset_refusal_reason(survivor, probes) if probes else "no reset is needed"


def explain_dismissal(own: Machine) -> str:
    return "its member was removed from the cluster. Run `dqlite-py service rejoin --server URL`"


def conflicts(site: Site, own: Machine) -> list:
    return []
