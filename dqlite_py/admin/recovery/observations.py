"""Converts a survey's replies into the observations on which a recovery decides."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence

from dqlite_py.admin.recovery.announcements import announcement_in
from dqlite_py.admin.recovery.decisions import Observation, OwnState, Peer
from dqlite_py.cluster.machine_survey import Survey, find_twin
from dqlite_py.cluster.survey import Reply, locate
from dqlite_py.lib.system.escaping import printable


def observe_peers(
    survey: Survey,
    own_id: int,
    peers: Sequence[Peer],
    lookup_urls: Mapping[int, Sequence[str]],
    replaced_ids: Collection[int],
) -> list[Observation]:
    """Return the state of other members. Those in a cluster that the operator gives up count as stopped."""
    replies = survey(url for peer in peers for url in (*peer.peer_urls, *lookup_urls.get(peer.member_id, ())))
    observations, known_ids = [], {own_id, *(peer.member_id for peer in peers)} - {0}
    for peer in peers:
        reply = locate(peer.member_id, peer.peer_urls, replies, known_ids)
        if reply.is_listening and not reply.presence:  # without the installer's certificates, ask its client port
            reply = next((one for one in survey(peer.client_urls) if one.presence), reply)
        observations.append(_observation(peer, reply, replaced_ids))
    return observations


def _observation(peer: Peer, reply: Reply, replaced_ids: Collection[int]) -> Observation:
    cluster_id, moved_to = (reply.presence.cluster_id, reply.presence.client_urls) if reply.presence else (0, ())
    name, url = printable(peer.name), [*moved_to, *peer.client_urls, "URL"][0]
    if cluster_id in replaced_ids:
        return Observation(name, url)
    return Observation(name, url, reply.is_listening, cluster_id, announcement_in(reply.status))


def observe_server(survey: Survey, own: OwnState, local_url: str, urls: Sequence[str]) -> Observation:
    """Return the cluster at some client URLs: another than this machine's, or else a command that is creating one."""
    replies, label = survey(urls), ",".join(urls)
    servers = [(one.presence, one) for one in replies if one.presence and one.presence.cluster_id]
    servers.sort(key=lambda pair: pair[0].cluster_id == own.cluster_id)
    announcement = next(filter(None, (announcement_in(one.status) for one in replies)), None)
    if announcement and all(server.cluster_id == own.cluster_id for server, _ in servers):
        return Observation("", label, is_listening=True, announcement=announcement)
    if not servers:
        failures = "; ".join(f"{one.url}: {one.detail or 'it is not a member of a cluster yet'}" for one in replies)
        problem = f"cannot reach the cluster ({failures}); name a running server with --server URL"
        return Observation("", label, problem=problem)
    server, reply = servers[0]
    members = members_in(reply)
    # A server without the installer's certificates does not list its removed members.
    is_removed = own.member_id in server.removed_ids or (own.dismissal is not None and own.dismissal.is_removal)
    excludes = server.cluster_id == own.cluster_id and (
        is_removed or find_twin(survey, own.cluster_id, own.member_id, local_url, [reply.url]) is not None
    )
    return Observation("", label, True, server.cluster_id, excludes_this_machine=excludes, members=members)


def members_in(reply: Reply) -> list[Peer]:
    """Return the member list in a reply; [] unless the server has the installer's certificates."""
    return [
        Peer(one["name"], one["id"], one["peer_urls"], one["client_urls"]) for one in reply.status.get("members", ())
    ]
