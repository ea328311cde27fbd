"""Tells ``dqlite-py status`` what this machine's services know of their cluster, also while they are down."""

from __future__ import annotations

from contextlib import suppress
from dataclasses import replace
from urllib.parse import urlsplit

from click import UsageError

from dqlite_py.admin.installer.installed import installed_identity, installed_settings, member_urls
from dqlite_py.admin.installer.layout import known_services
from dqlite_py.admin.installer.settings import Settings
from dqlite_py.admin.remote.endpoints import ClientTlsOptions, parse_endpoints
from dqlite_py.admin.remote.survey import refresh_survey, survey_cluster
from dqlite_py.errors import DqliteError
from dqlite_py.server.status.findings import ClusterView, client_addresses


def with_known_members(view: ClusterView, tls: ClientTlsOptions) -> ClusterView:
    """Add the other members to a view without reports, if an endpoint is that of an installed service."""
    for layout in known_services():
        # Only root can read the files, and they may be damaged. The view still reports the endpoint's failure.
        with suppress(DqliteError, OSError, UsageError, ValueError):
            settings = installed_settings(layout)
            own = {urlsplit(url).netloc for url in (settings.local_url, settings.client_url)}
            if any(str(server.target) in own for server in view.unreachable):
                return _survey_others(view, settings, own, tls)
    return view


def own_member_id(view: ClusterView) -> int:
    """Return the id of the member in ``view`` that is installed on this machine; 0 unless there is exactly one."""
    ids = set()
    for layout in known_services():
        with suppress(DqliteError, OSError, ValueError):  # without the id, the check is the stricter one for any member
            ids.add(installed_identity(installed_settings(layout)).member_id)
    ids &= {member.ID for member in view.members}
    return ids.pop() if len(ids) == 1 else 0


def _survey_others(view: ClusterView, settings: Settings, own: set[str], tls: ClientTlsOptions) -> ClusterView:
    identity, tried = installed_identity(settings), {*own, *(str(server.target) for server in view.unreachable)}
    targets = [one for one in parse_endpoints(",".join(member_urls(settings)), tls) if str(one) not in tried]
    found = survey_cluster(targets, tls, all_members=False)
    # A recorded address may be unused by now, or belong to another cluster.
    reports = {one.member_id: one for one in found.reports if identity.cluster_id in (0, one.status.header.cluster_id)}
    if not reports:
        return replace(view, unreachable=(*view.unreachable, *found.unreachable))
    found = replace(found, reports=tuple(reports.values()))
    # The diagnosis recognizes a member by its advertised address, and not by the loopback address.
    listed = [address for one in found.members if identity.member_id == one.ID for address in client_addresses(one)]
    address = next((one for one in listed if one in own), None)
    failures = [replace(one, target=address) if address and str(one.target) in own else one for one in view.unreachable]
    failures += filter(None, map(found.why_unreachable, found.members))
    return refresh_survey(replace(found, unreachable=tuple(failures)), tls, all_members=True)
