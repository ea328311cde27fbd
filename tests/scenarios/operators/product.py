"""The product's decisions, with their inputs taken from the model instead of files and sockets."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import dataclass, replace
from functools import partial

from dqlite_py.admin.installer import checks, departure
from dqlite_py.admin.installer.cluster_facts import cluster_in
from dqlite_py.admin.recovery import observations
from dqlite_py.admin.recovery.decisions import Observation, OwnState, Peer
from dqlite_py.cluster import machine_survey
from dqlite_py.cluster.lineage import lineage_after_reset
from dqlite_py.cluster.presence import Lineage, Presence
from dqlite_py.cluster.reset import SurvivingMember
from dqlite_py.cluster.rival_tracker import RivalTracker, Surroundings
from dqlite_py.cluster.rivalry import compare_logs
from dqlite_py.cluster.survey import Outcome, Reply, locate
from dqlite_py.lib.config.parsing import parse_hex_ids
from dqlite_py.pb import admin_pb2
from dqlite_py.replica.consensus.log_extent import LogIndexRange
from dqlite_py.replica.contract import Member
from dqlite_py.replica.journal.datadir import MemberIdentity
from dqlite_py.server import reset_safety
from dqlite_py.server.reset_safety import MemberProbeResult, ProbeOutcome
from tests.admin.installer import situations
from tests.scenarios.operators.site import NO_LINK, Machine, Site


@dataclass
class Process:
    id: str
    started_s: float
    tracker: RivalTracker


def run_server(site: Site, own: Machine) -> None:
    """Let systemd start the server, and let it do the periodic work of server/rival_watch.py."""
    data = own.data
    if not data.dismissal:
        tracker = RivalTracker(data.lineage, [data.peer_url], data.log.end)
        own.process = own.process or Process(f"{next(site.ids) * 7919 % 100_003}", site.now_s, tracker)
        _watch(site, own, own.process.tracker)
    if data.dismissal:
        own.stop()
        replies = survey(site, own, data.dismissal.urls, data.dismissal.own)
        data.dismissal = data.dismissal.after_meeting(one.presence for one in replies if one.presence)


def _watch(site: Site, own: Machine, tracker: RivalTracker) -> None:
    data, peers = own.data, site.peers(own)
    views = [site.peers(peer) for peer in peers.values()]  # a member asks its peers where the others are
    twins = [view.get(data.member_id, own) for view in views]
    data.lookup_urls = data.lookup_urls | {
        key: (one.lookup_url,) for view in (*views, peers) for key, one in view.items()
    }
    around = Surroundings(data.log.members, peers, data.lookup_urls, [one.peer_url for one in twins if one is not own])
    for url in tracker.due_urls(_presence(site, own), around, _age_s(site, own)):
        state = _presence(site, own)
        tracker.on_reply(state, url, survey(site, own, [url], state)[0].presence, _age_s(site, own))
    data.lineage = tracker.lineage
    reached = [own, *(one for member in data.log.others(data.member_id) for one in site.found(own, member))]
    if tracker.successor or any(_reports_removal(one, own) for one in reached):
        data.dismissal = tracker.dismissal(
            _presence(site, own), around, data.log.last_write, max(data.log.writes, default=None)
        )


def _reports_removal(acceptor: Machine, dialer: Machine) -> bool:
    """Return whether a peer handshake ends in a removal notice."""
    theirs, own = acceptor.data, dialer.data
    is_removed = own.cluster_id == theirs.cluster_id and own.member_id in theirs.log.removed
    return is_removed or own.cluster_id in theirs.former


def _age_s(site: Site, own: Machine) -> float:
    return site.now_s - own.process.started_s


def _presence(site: Site, own: Machine) -> Presence:
    data, log = own.data, own.data.log
    ids, name = tuple(one.id for one in log.members), (log.member(data.member_id) or own).name
    state = Presence(
        data.cluster_id,
        data.member_id,
        own.process.id,
        name,
        (own.peer_url,),
        (own.client_url,),
        (own.lookup_url,),
        parent_cluster_id=data.parent_cluster_id,
        member_ids=ids,
        member_urls=tuple(one.peer_urls[0] for one in log.members),
        voter_ids=ids,
        removed_ids=log.removed,
        has_leader=bool(own.leader and own.leader.process),
        log_end=log.end,
    )
    return own.process.tracker.complete(state, _age_s(site, own))


def survey(site: Site, own: Machine, urls: Iterable[str], asker: Presence | None = None) -> list[Reply]:
    replies = []
    for url in dict.fromkeys(urls):
        if server := site.dial(own, url):
            fields = ("id", "name", "peer_urls", "client_urls")
            members = [{name: getattr(one, name) for name in fields} for one in server.data.log.members]
            state = _presence(site, server)
            if asker:
                state = compare_logs(state, asker, server.data.log.write_at)
                server.process.tracker.on_question(state, asker, _age_s(site, server))
            replies.append(Reply.of(url, state, {"members": members}))
        else:
            replies.append(Reply(url, Outcome.NOT_ASKED if own.switch == NO_LINK else Outcome.NO_ANSWER, detail="-"))
    return replies


def _is_clone(site: Site, own: Machine, urls: Sequence[str]) -> bool:
    data = own.data
    twin = machine_survey.find_twin(partial(survey, site, own), data.cluster_id, data.member_id, own.client_url, urls)
    return bool(twin or (data.dismissal and data.dismissal.is_clone))


def check_join(site: Site, own: Machine, url: str) -> None:
    cluster = replace(cluster_in(survey(site, own, [url])), is_clone=_is_clone(site, own, [url]))
    service = situations.member("--cluster-init", cluster_id=own.data.cluster_id)
    checks.check(situations.Situation(f"--server={url}", service=service, cluster=cluster).facts())


def decide_departure(
    site: Site, own: Machine, members: tuple[departure.Member, ...], own_urls: Sequence[str]
) -> departure.Departure:
    facts = departure.Membership(
        own.data.member_id, members, bool(own.process), is_clone=_is_clone(site, own, own_urls)
    )
    return departure.decide(facts, with_data=True)


def observe_server(site: Site, own: Machine, state: OwnState, url: str) -> Observation:
    return observations.observe_server(partial(survey, site, own), state, own.client_url, [url])


def observe_peers(site: Site, own: Machine, peers: Sequence[Peer], options: dict[str, str]) -> list[Observation]:
    data, ask = own.data, partial(survey, site, own)
    return observations.observe_peers(ask, data.member_id, peers, data.lookup_urls, _replaced(options))


def _replaced(options: dict[str, str]) -> tuple[int, ...]:
    return parse_hex_ids("replace", options.get("--replace", ""))


def decide_recovery(site: Site, own: Machine, options: dict[str, str], *, is_reset: bool) -> tuple[str, Lineage]:
    """Do the work of server/reset_survey.py, and return the refusal or "", and the new lineage."""
    data, others, replaced = own.data, own.data.log.others(own.data.member_id), _replaced(options)
    state = Presence(data.cluster_id, data.member_id, "command", lineage=data.lineage, log_end=data.log.end)
    left = [url for one in others for url in (*one.peer_urls, *data.lookup_urls.get(one.id, ()))]
    left += data.dismissal.urls if data.dismissal else ()
    replies = survey(site, own, [*left, *data.lineage.urls, *(one.peer_urls[0] for one in data.log.members)])
    found, probes = (
        [one.presence for one in replies if one.presence],
        [_probe(own, one, replies, options) for one in others],
    )
    refusal = reset_safety.successor_refusal_reason(state, data.dismissal, found, replaced)
    if not is_reset:
        refusal = refusal or reset_safety.rollback_refusal_reason(probes)
    elif others or replaced or data.dismissal:
        (term, index), identity = data.log.end, MemberIdentity(data.cluster_id, data.member_id, own.name)
        survivor = SurvivingMember(identity, index, term, index, data.log.members)
        refusal = refusal or reset_safety.reset_refusal_reason(survivor, probes)
    else:
        refusal = "no reset is needed"
    return refusal, lineage_after_reset(state, left, replaced)


def _probe(own: Machine, member: Member, replies: list[Reply], options: dict[str, str]) -> MemberProbeResult:
    reply = locate(member.id, member.peer_urls, replies, [one.id for one in own.data.log.members])
    probe, other = reset_safety.first_result(member, reply, _replaced(options)), reply.presence
    if probe.state is ProbeOutcome.UNIDENTIFIED and (other.cluster_id, other.member_id) == (
        own.data.cluster_id,
        member.id,
    ):
        extent = LogIndexRange(0, 0, other.log_end.log_index, other.log_end.term)
        probe = replace(probe, state=ProbeOutcome.RUNNING, log_extent=extent)
    return reset_safety.as_ignored(probe) if member.name in options.get("--ignore", "").split(",") else probe


def conflicts(site: Site, own: Machine) -> list[admin_pb2.Conflict]:
    found = own.process.tracker.conflicts(_presence(site, own), _age_s(site, own))
    return [admin_pb2.Conflict(**one._asdict()) for one in found]
