"""Reads the facts about a cluster from its servers. This module needs installed packages."""

from __future__ import annotations

import os
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import fields, replace
from functools import partial
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from dqlite_py.admin.installer.credentials import split_token
from dqlite_py.admin.installer.facts import Cluster, Contact, Facts
from dqlite_py.admin.installer.installed import member_urls
from dqlite_py.admin.installer.k3s.state import own_client, token_client
from dqlite_py.admin.installer.membership import accepts_connections, own_cluster_id, own_member_id, recorded_dismissal
from dqlite_py.admin.installer.settings import Settings
from dqlite_py.admin.installer.steps import say
from dqlite_py.cluster.enrollment import OFFER_REQUEST, EnrollmentFailed, send_request
from dqlite_py.cluster.machine_survey import Survey, find_twin, survey_with_token
from dqlite_py.cluster.survey import RECOVERY_FIELD, Reply
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import DqliteError
from dqlite_py.lib.config.inheritance import K3S_VERSION_FILE, Offer, find_k3s_release
from dqlite_py.lib.system.mount_table import mount_points
from dqlite_py.lib.system.tls.contexts import TlsFiles
from dqlite_py.lib.text_files import read_text

_ELECTION_WAIT_S: Final = 10.0
_RETRY_INTERVAL_S: Final = 1.0


def read_cluster(facts: Facts) -> Cluster:
    """Contact the servers that the flags name. A failure is a fact too, which the checks judge."""
    if facts.rebuilds_k3s:
        from dqlite_py.admin.installer.rebuild import read_backup  # it imports most of the server

        return read_backup(facts)
    settings, secret = facts.settings, split_token(facts.request.token)[0] or facts.service.token
    servers = settings.values.join_urls
    if not secret:
        return Cluster(
            Contact.UNREACHABLE if servers and not any(map(accepts_connections, servers)) else Contact.UNKNOWN
        )
    token = ClusterToken.parse(secret)
    if not facts.service.has_data:
        return _before_join(facts, servers, token) if servers else Cluster()
    cluster = Cluster()
    if facts.is_asked_to_join and servers and not facts.request.flags.only("initial-cluster"):
        cluster = _as_member(facts, servers, token)
    elif facts.is_asked_to_join and settings.listed_peer_urls:
        cluster = _identify(settings.listed_peer_urls, token)
    if facts.sets_up_k3s:
        addresses = _identify([settings.local_url], token).member_addresses or cluster.member_addresses
        return with_local_state(facts, replace(cluster, member_addresses=addresses))
    return cluster


def with_local_state(facts: Facts, cluster: Cluster) -> Cluster:
    """Add k3s's state, as this machine's member has it."""
    settings = facts.settings
    with suppress(DqliteError):  # the member is stopped, so the state is read after its start
        client = own_client(settings.layout, settings.local_url)
        cluster = replace(cluster, k3s=client.read_state(is_serializable=True))
    return replace(cluster, k3s_release=_running_release(facts)) if facts.has_new_k3s else cluster


def _running_release(facts: Facts) -> str:
    """Return k3s's release according to any member, or else the one that last ran on this machine, or ""."""
    settings = facts.settings
    for url in [settings.local_url] if facts.request.is_dry_run else member_urls(settings):
        with suppress(DqliteError):  # that member is stopped
            if release := own_client(settings.layout, url).read_release():
                return release
    return find_k3s_release(read_text(Path(K3S_VERSION_FILE)))


def _with_offer(facts: Facts, cluster: Cluster, servers: Sequence[str], token: ClusterToken) -> Cluster:
    """Add the settings of the first server that offers any."""
    for url in servers if cluster.contact is Contact.RESPONDED else ():
        with suppress(EnrollmentFailed):  # it is stopped
            response = send_request(url, token, OFFER_REQUEST)
            offer = Offer(**{one.name: response[one.name] for one in fields(Offer) if one.name in response})
            missing = [name for name, point in offer.mount_points.items() if not _is_on_mount(offer.flags[name], point)]
            cluster = replace(cluster, k3s_release=offer.k3s_release, unmounted_destinations=tuple(missing))
            theirs = {*map(Path, (*offer.mount_points.values(), *offer.backup_mounts))}
            cluster = replace(cluster, missing_mounts=frozenset(theirs - mount_points("/proc/self/mounts")))
            return replace(cluster, offer=offer) if facts.may_inherit else cluster
    return cluster


def _is_on_mount(path: str, mount_point: str) -> bool:
    """Listing the mount point triggers an automount."""
    with suppress(OSError), os.scandir(mount_point):
        return os.path.ismount(mount_point) and Path(os.path.realpath(path)).is_relative_to(mount_point)
    return False


def _before_join(facts: Facts, servers: Sequence[str], token: ClusterToken) -> Cluster:
    cluster = _identify(servers, token)
    if cluster.contact is Contact.REFUSED and not facts.request.token:
        return Cluster()  # during a rotation, a machine that has its certificates can join with the former token
    if not facts.sets_up_k3s:
        return _with_offer(facts, cluster, servers, token)
    if cluster.contact is Contact.UNREACHABLE:
        say(f"Waiting until {' or '.join(servers)} responds. If that address is wrong, press Ctrl-C.")
    while cluster.contact is Contact.UNREACHABLE:  # the machines may be installed in any order
        time.sleep(_RETRY_INTERVAL_S)
        cluster = _identify(servers, token)
    cluster = _with_offer(facts, cluster, servers, token)
    if cluster.contact is Contact.RESPONDED:
        with suppress(EnrollmentFailed, DqliteError):  # then the state is read after the join, which can be withdrawn
            client = token_client(servers, token, _ELECTION_WAIT_S)
            cluster = replace(cluster, k3s=client.read_state())
            cluster = replace(cluster, k3s_release=client.read_release() or cluster.k3s_release)
    return cluster


def _identify(urls: Sequence[str], token: ClusterToken) -> Cluster:
    """Ask with the token alone, which works if the installer has made the cluster's CA."""
    return cluster_in(survey_with_token(urls, token))


def cluster_in(replies: Sequence[Reply]) -> Cluster:
    """Return the facts from the first server that has responded, or else from the most telling failure."""
    reply = max(replies, key=lambda one: (bool(one.presence), one.refuses_token, one.is_listening))
    if reply.presence is None or RECOVERY_FIELD in reply.status:
        contact = Contact.UNKNOWN if reply.is_listening else Contact.UNREACHABLE
        detail = f"could not join through {reply.url}: {reply.detail or 'a recovery is running there'}"
        return Cluster(Contact.REFUSED if reply.refuses_token else contact, detail)
    urls = (url for one in reply.status.get("members", ()) for url in one["peer_urls"])
    contact = Contact.UNKNOWN if reply.status.get("cas") == "" else Contact.RESPONDED
    return Cluster(contact, "", reply.presence.cluster_id, tuple(urlsplit(url).hostname or "" for url in urls))


def _as_member(facts: Facts, servers: Sequence[str], token: ClusterToken) -> Cluster:
    settings = facts.settings
    cluster = cluster_in(service_survey(settings, token)(servers))
    if cluster.contact is Contact.UNKNOWN:  # this machine has every credential that a member can have
        cluster = replace(cluster, contact=Contact.RESPONDED if cluster.id else Contact.REFUSED)
    is_same = bool(cluster.id) and cluster.id == facts.service.cluster_id
    return replace(cluster, is_clone=is_clone(settings, token, servers if is_same else ()))


def is_clone(settings: Settings, token: ClusterToken, client_urls: Sequence[str]) -> bool:
    """Return whether the service's server has found its member on another machine, or some servers lead to it now."""
    if (dismissal := recorded_dismissal(settings.data_directory)) and dismissal.is_clone:
        return True
    if not client_urls:
        return False
    ids = own_cluster_id(settings), own_member_id(settings)
    return find_twin(service_survey(settings, token), *ids, settings.local_url, client_urls) is not None


def service_survey(settings: Settings, token: ClusterToken) -> Survey:
    """Return the survey with the service's own certificate, which a server without the installer's CA needs."""
    flags = settings.configured
    prefix = "client-" if flags.value("client-cert-file") else ""
    names = map(flags.value, (f"{prefix}cert-file", f"{prefix}key-file", "trusted-ca-file"))
    files = TlsFiles(*(name and str(settings.layout.state / name) for name in names))
    return partial(survey_with_token, token=token, client_files=files)
