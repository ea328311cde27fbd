"""Identifies the machine that has the virtual IP. This module needs installed packages.

As a program, it first checks this machine's k3s, and prints the verdict and the holder's MAC addresses.

Usage: python -m dqlite_py.cli.installer.holder_check ADDRESS INTERFACE API_URL K3S_SERVER_DIRECTORY
"""

from __future__ import annotations

import signal
import ssl
from pathlib import Path
from socket import create_connection
from typing import Final
from urllib.parse import urlsplit

from dqlite_py.admin.installer.credentials import stored_token
from dqlite_py.admin.installer.installed import installed_settings
from dqlite_py.admin.installer.k3s.configuration import read_k3s
from dqlite_py.admin.installer.layout import Layout
from dqlite_py.admin.installer.link_probes import find_advertiser, find_neighbors, own_macs
from dqlite_py.admin.installer.membership import own_cluster_id
from dqlite_py.admin.installer.ownership import Verdict, judge_holder
from dqlite_py.admin.installer.settings import Settings
from dqlite_py.cluster.ca_names import CA_FILE
from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.lib.system.tls.trust import verifying_context

_PROBE_WAITS_S: Final = (0.1, 0.4)  # the first probe may be lost, and a device on Wi-Fi responds slowly
_ADVERTISEMENT_WAITS_S: Final = (0.6, 1.2)  # keepalived sends two per second
_CONNECT_TIMEOUT_S: Final = 2.0
_ATTEMPTS: Final = 3
_PROGRAM_TIMEOUT_S: Final = 60


def identify_holder(
    address: str, interface: str, api_url: str, k3s_server_directory: Path
) -> tuple[Verdict, frozenset[str]]:
    """Return the verdict on other machines with ``address``, and their MAC addresses.

    Blocks for some seconds. Raises OSError and DqliteError.
    """
    macs = _neighbors(address, interface)
    for _ in range(_ATTEMPTS):
        if not macs:
            return Verdict.FREE, macs
        advertiser = next(filter(None, (find_advertiser(address, interface, s) for s in _ADVERTISEMENT_WAITS_S)), "")
        # A firewall may open the datastore only at the server's own address. IPv6 advertisements do not have that.
        host = advertiser if advertiser and ":" not in advertiser else address
        verdict = judge_holder(
            advertises=bool(advertiser),
            has_our_k3s=_is_signed_by(k3s_server_directory / "tls/server-ca.crt", host, urlsplit(api_url).port or 443),
            has_our_datastore=_has_our_datastore(host),
        )
        before, macs = macs, _neighbors(address, interface)
        # If the address has moved meanwhile, the holder's silence proves nothing.
        if before & macs or verdict is Verdict.OTHER_CLUSTER:
            return verdict, before
    return Verdict.UNVERIFIED, macs


def _neighbors(address: str, interface: str) -> frozenset[str]:
    probes = (find_neighbors(address, interface, wait_s) for wait_s in _PROBE_WAITS_S)
    return frozenset().union(*probes) - own_macs()


def _is_signed_by(ca_file: Path, host: str, port: int) -> bool | None:
    """Return whether a server has a certificate of this CA, which may be missing; None if it presents none."""
    try:
        with create_connection((host, port), _CONNECT_TIMEOUT_S) as connection:
            verifying_context(ca_file=str(ca_file), check_hostname=False).wrap_socket(connection).close()
    except OSError as error:
        return False if isinstance(error, ssl.SSLCertVerificationError | FileNotFoundError) else None
    return True


def _has_our_datastore(host: str) -> bool | None:
    from dqlite_py.admin.installer.cluster_facts import service_survey  # it would delay taking a free address

    if (settings := _own_service()) is None or not (secret := stored_token(settings)):
        return None
    port = urlsplit(settings.local_url).port or settings.port
    url = f"{urlsplit(settings.local_url).scheme}://{f'[{host}]' if ':' in host else host}:{port}"
    reply, *local = service_survey(settings, ClusterToken.parse(secret))([url, settings.local_url])
    if reply.presence and (cluster_id := reply.presence.cluster_id):
        # After a reset or a rollback, VRRP must be able to take the address from a server that has not rejoined.
        is_replaced = any(one.presence and one.presence.lineage.branch_from(cluster_id) for one in local)
        return is_replaced or cluster_id == own_cluster_id(settings)
    # A rejected token alone proves nothing, because a rotation may be under way.
    if reply.refuses_token and _is_signed_by(settings.layout.settings_directory / CA_FILE, host, port) is False:
        return False
    return None


def _own_service() -> Settings | None:
    layout = Layout.of("")
    settings = installed_settings(layout) if layout.flags_file.exists() else None
    return settings if settings and settings.has_data else None


def main(address: str, interface: str, api_url: str, k3s_server_directory: str) -> None:
    """Print the verdict on the holder of ``address``, and its MAC addresses."""
    signal.alarm(_PROGRAM_TIMEOUT_S)
    settings = _own_service()
    if settings and not read_k3s().uses(settings.layout, [settings.client_url]):
        verdict, macs = Verdict.DETACHED, _neighbors(address, interface)
    else:
        verdict, macs = identify_holder(address, interface, api_url, Path(k3s_server_directory))
    print(verdict.value, *macs)
