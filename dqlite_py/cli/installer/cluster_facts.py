"""Reads the facts about a cluster from its servers. This module needs installed packages."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Final
from urllib.parse import urlsplit

from dqlite_py.cli.installer.credentials import split_token
from dqlite_py.cli.installer.facts import Cluster, Contact, Facts
from dqlite_py.cli.installer.k3s_state import own_client, token_client
from dqlite_py.cli.installer.membership import accepts_connections
from dqlite_py.cli.installer.settings import Settings
from dqlite_py.cli.installer.steps import say
from dqlite_py.cluster.ca_status import try_urls
from dqlite_py.cluster.enrollment import STATUS_REQUEST, EnrollmentFailed, EnrollmentFailureReason, send_request
from dqlite_py.cluster.joiner import fetch_cluster_id
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import DqliteError, StartRefused
from dqlite_py.system.tls.contexts import TlsFiles

FIRST_SERVER_WAIT_S: Final = 60.0  # all machines may be installed at the same time
_ELECTION_WAIT_S: Final = 10.0
_RETRY_INTERVAL_S: Final = 1.0


def read_cluster(facts: Facts) -> Cluster:
    """Contact the servers that the flags name. A failure is a fact too, which the checks judge."""
    if facts.rebuilds_k3s:
        from dqlite_py.cli.installer.rebuild import read_backup  # it imports most of the server

        return read_backup(facts)
    settings, secret = facts.settings, split_token(facts.request.token)[0] or facts.service.token
    servers = settings.configured.items("server")
    if not secret:
        return Cluster(
            Contact.UNREACHABLE if servers and not any(map(accepts_connections, servers)) else Contact.UNKNOWN
        )
    token = ClusterToken.parse(secret)
    if not facts.service.has_data:
        return _before_join(facts, servers, token) if servers else Cluster()
    cluster = Cluster()
    if facts.is_asked_to_join and servers and not facts.request.flags.only("initial-cluster"):
        cluster = _identify(servers, token)
        if cluster.contact is Contact.UNKNOWN:
            cluster = _identify_with_own_certificate(settings, servers, token)
    elif facts.is_asked_to_join and settings.listed_peer_urls:
        cluster = _identify(settings.listed_peer_urls, token)
    if facts.sets_up_k3s:
        with suppress(DqliteError):  # the member is stopped, so the state is read after its start
            state = own_client(settings.layout, settings.local_url).read_state(is_serializable=True)
            addresses = _identify([settings.local_url], token).member_addresses
            return replace(cluster, k3s=state, member_addresses=addresses)
    return cluster


def _before_join(facts: Facts, servers: Sequence[str], token: ClusterToken) -> Cluster:
    cluster = _identify(servers, token)
    if cluster.contact is Contact.REFUSED and not facts.request.token:
        return Cluster()  # during a rotation, a machine that has its certificates can join with the former token
    if not facts.sets_up_k3s:
        return cluster
    if cluster.contact is Contact.UNREACHABLE:
        say(f"Waiting up to {FIRST_SERVER_WAIT_S:.0f} s for {', '.join(servers)}")
    deadline_s = time.monotonic() + FIRST_SERVER_WAIT_S
    while cluster.contact is Contact.UNREACHABLE and time.monotonic() < deadline_s:
        time.sleep(_RETRY_INTERVAL_S)
        cluster = _identify(servers, token)
    if cluster.contact is Contact.RESPONDED:
        with suppress(EnrollmentFailed, DqliteError):  # then the state is read after the join, which can be withdrawn
            return replace(cluster, k3s=token_client(servers, token, _ELECTION_WAIT_S).read_state())
    return cluster


def _identify(urls: Sequence[str], token: ClusterToken) -> Cluster:
    """Request the status with the token alone, which works if the installer has made the cluster's CA."""
    try:
        status = try_urls(filter(accepts_connections, urls), lambda url: send_request(url, token, STATUS_REQUEST))
    except EnrollmentFailed as error:
        contact = {
            EnrollmentFailureReason.UNREACHABLE: Contact.UNREACHABLE,
            EnrollmentFailureReason.WRONG_TOKEN: Contact.REFUSED,
        }
        return Cluster(contact.get(error.failure, Contact.UNKNOWN), f"could not join through {error}")
    addresses = tuple(urlsplit(url).hostname or "" for one in status["members"] for url in one["peer_urls"])
    return Cluster(Contact.RESPONDED if status["cas"] else Contact.UNKNOWN, "", status["cluster_id"], addresses)


def _identify_with_own_certificate(settings: Settings, urls: Sequence[str], token: ClusterToken) -> Cluster:
    flags = settings.configured
    prefix = "client-" if flags.value("client-cert-file") else ""
    names = map(flags.value, (f"{prefix}cert-file", f"{prefix}key-file", "trusted-ca-file"))
    own = TlsFiles(*(name and str(settings.layout.state / name) for name in names))
    try:
        return Cluster(Contact.RESPONDED, id=asyncio.run(fetch_cluster_id(urls, token, own)))
    except StartRefused as error:
        return Cluster(Contact.REFUSED, error.reason)
