"""Runs keepalived for the virtual IP, and reports the readiness of the local API server to it.

The address lies on a macvlan device of its own. k3s and flannel choose the node's address among
those of the real interface, so they never see it, and deleting the device always releases it.

Usage: python -m dqlite_py.cli.installer.keepalived KEEPALIVED ADDRESS API_URL K3S_SERVER_DIRECTORY
"""

from __future__ import annotations

import math
import signal
import ssl
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import closing, contextmanager
from enum import IntEnum
from http import HTTPStatus
from http.client import HTTPException, HTTPSConnection
from ipaddress import IPV6LENGTH, IPv4Address, IPv4Network, IPv6Network, ip_address, ip_network
from pathlib import Path
from socket import create_connection
from typing import Final
from urllib.parse import urlsplit

from dqlite_py.system.interfaces import Network, NetworkChanges, read_network
from dqlite_py.system.tls.trust import verifying_context

DEVICE: Final = "dqlite-vip"
RUNTIME_DIRECTORY: Final = Path("/run/dqlite-py.virtual-ip")
PROBLEM_FILE: Final = RUNTIME_DIRECTORY / "problem"  # empty while this machine can take the address
_HEALTH_FILE: Final = RUNTIME_DIRECTORY / "health"
_CHECK_INTERVAL_S: Final = 1.0
_CHECK_TIMEOUT_S: Final = 2.0
_UNREADY_GRACE_S: Final = 2.5  # an election in the datastore should not move the address
_CHECKS_PER_NETWORK_READ: Final = 5
_FOREIGN_QUIET_S: Final = 300.0  # much longer than a failover of the other cluster
_ROUTER_IDS: Final = 255
_IPV4_GROUPS: Final = range(151, 251)  # in 224.0.0.0/24, which switches forward without IGMP


class Health(IntEnum):
    """The state of an API server. keepalived adds the value to its priority, and resigns at -254."""

    READY = 100
    UNREADY = 0  # it holds the address only while no server is ready
    DOWN = -254


def link_of(address: str, network: Network) -> str:
    """Return the interface on whose subnet ``address`` lies, or "". Among several, the best route decides."""
    ip = ip_address(address)
    usable = [one for one in network.interfaces if one.is_up and one.name not in ("lo", DEVICE)]
    names = [one.name for one in usable if any(ip in _subnet(own.ip, own.prefix_length) for own in one.addresses)]
    routes = [route for route in network.routes if route.interface in names and ip in ip_network(route.destination)]
    routes.sort(key=lambda route: (-ip_network(route.destination).prefixlen, route.metric))
    return [*(route.interface for route in routes), *names, ""][0]


def _subnet(ip: str, prefix_length: int) -> IPv4Network | IPv6Network:
    """DHCPv6 assigns addresses as /128, although their link is a /64."""
    return ip_network((ip, 64 if prefix_length == IPV6LENGTH else prefix_length), strict=False)


def vrrp_channel(address: str) -> tuple[str, int]:
    """Return the multicast group and the router id for an address.

    The 255 router ids alone would collide. The pair differs for all addresses of an IPv4 /18 or an
    IPv6 /97, and the group is never the standard one, which routers and other keepalived services use.
    """
    ip = ip_address(address)
    if isinstance(ip, IPv4Address):
        group, router = divmod(int(ip), _ROUTER_IDS)
        return f"224.0.0.{_IPV4_GROUPS[group % len(_IPV4_GROUPS)]}", router + 1
    # Every switch that supports neighbor discovery forwards the address's solicited-node group.
    high, low = divmod(int(ip), 1 << 24)
    return str(ip_address("ff02::1:ff00:0") + low), high % _ROUTER_IDS + 1


def configuration(address: str, interface: str) -> str:
    """Return keepalived's configuration. Ready machines have equal priorities, so none preempts another."""
    ip, (group, router_id) = ip_address(address), vrrp_channel(address)
    return f"""\
global_defs {{
    vrrp_version 3
    vrrp_mcast_group{ip.version} {group}
    vrrp_garp_master_refresh 10
    vrrp_higher_prio_send_advert true
}}
track_file health {{
    file {_HEALTH_FILE}
}}
vrrp_instance kubernetes {{
    state BACKUP
    interface {interface}
    virtual_router_id {router_id}
    priority 100
    advert_int 0.5
    track_file {{
        health weight 1
    }}
    virtual_ipaddress {{
        {ip}/{ip.max_prefixlen} dev {DEVICE}
    }}
}}
"""


class ApiServer:
    """The local API server. Checks share one connection; each new one reads the certificates again."""

    def __init__(self, url: str, k3s_server_directory: Path) -> None:
        self._url = urlsplit(url)
        self._certificates = k3s_server_directory / "tls"
        self._connection: HTTPSConnection | None = None

    def check(self) -> tuple[Health, str]:
        """Return the server's health, and the reason unless it is ready."""
        try:
            if self._connection is None:
                context = self._context()
                context.load_cert_chain(
                    self._certificates / "client-admin.crt", self._certificates / "client-admin.key"
                )
                self._connection = HTTPSConnection(self._url.netloc, timeout=_CHECK_TIMEOUT_S, context=context)
            self._connection.request("GET", "/readyz")
            response = self._connection.getresponse()
            response.read()
            if response.status == HTTPStatus.OK:
                return Health.READY, ""
            health, reason = Health.UNREADY, f"HTTP status {response.status}"
        except (OSError, HTTPException) as error:
            is_down = isinstance(error, ConnectionRefusedError | FileNotFoundError)
            health, reason = Health.DOWN if is_down else Health.UNREADY, str(error)
        if self._connection:
            self._connection.close()
        self._connection = None
        return health, f"the API server at {self._url.geturl()} is not ready ({reason})"

    def is_foreign(self, address: str) -> bool:
        """Return whether a machine responds at ``address`` with anything but an API server of this cluster."""
        try:
            with create_connection((address, self._url.port or 443), _CHECK_TIMEOUT_S) as connection:
                self._context().wrap_socket(connection).close()
        except OSError as error:
            return isinstance(error, ssl.SSLCertVerificationError | ConnectionRefusedError | FileNotFoundError)
        return False

    def _context(self) -> ssl.SSLContext:
        # The CA identifies the cluster, so any name is accepted.
        return verifying_context(ca_file=str(self._certificates / "server-ca.crt"), check_hostname=False)


def is_taken(address: str, api: ApiServer) -> bool:
    """Return whether a machine outside this cluster uses ``address``. Blocks for some seconds."""
    if not api.is_foreign(address):
        return False
    time.sleep(4 * _CHECK_INTERVAL_S)  # a server whose k3s has just stopped releases it meanwhile
    return api.is_foreign(address)


def _publish(path: Path, text: str) -> bool:
    """Replace a file atomically unless it has this content, and return whether it has changed."""
    if path.exists() and path.read_text() == text:
        return False
    temporary = path.with_suffix(".new")
    temporary.write_text(text)
    temporary.replace(path)
    return True


def _report(problem: str) -> None:
    if _publish(PROBLEM_FILE, problem):
        print(problem or "this machine can take the virtual IP", flush=True)


def _wait_until_eligible(address: str, api: ApiServer) -> str:
    """Wait for the network and the API server, and until no stranger uses the address. Return the interface."""
    taken_s = -math.inf
    while True:
        interface = link_of(address, read_network())
        problem = api.check()[1] if interface else f"no interface is on the subnet of {address}"
        if not problem and is_taken(address, api):
            taken_s = time.monotonic()
        if time.monotonic() < taken_s + _FOREIGN_QUIET_S:
            problem = f"a machine outside this cluster uses {address}"
        if not problem:
            return interface
        _report(problem)
        time.sleep(_CHECK_INTERVAL_S)


def _create_device(address: str, interface: str) -> None:
    subprocess.run(["ip", "link", "add", DEVICE, "link", interface, "type", "macvlan", "mode", "bridge"], check=True)  # noqa: S603, S607
    _configure_device(address)
    subprocess.run(["ip", "link", "set", DEVICE, "up"], check=True)  # noqa: S603, S607


def _configure_device(address: str) -> None:
    settings = (
        ("ipv4", "arp_ignore", 1),  # it must not respond for the machine's own addresses
        ("ipv4", "rp_filter", 2),  # responses leave through the real interface
        ("ipv6", "accept_ra", 0),  # a default route would attract k3s
        ("ipv6", "disable_ipv6", int(":" not in address)),
    )
    for family, name, value in settings:
        path = Path("/proc/sys/net", family, "conf", DEVICE, name)
        if path.exists() and int(path.read_text()) != value:  # the kernel may lack IPv6
            path.write_text(str(value))


@contextmanager
def _running(keepalived: str, address: str, interface: str) -> Iterator[subprocess.Popen[bytes]]:
    file = RUNTIME_DIRECTORY / "keepalived.conf"
    _publish(file, configuration(address, interface))
    _publish(_HEALTH_FILE, f"{Health.READY}\n")
    words = [keepalived, "--vrrp", "--dont-fork", "--dont-respawn", "--log-console", "--no-syslog"]
    words += [f"--use-file={file}", f"--pid={RUNTIME_DIRECTORY}/main.pid", f"--vrrp_pid={RUNTIME_DIRECTORY}/vrrp.pid"]
    with subprocess.Popen(words) as process:  # noqa: S603
        try:
            yield process
        finally:
            process.terminate()  # it resigns, so another machine takes over at once


def _is_attached(address: str, interface: str) -> bool:
    network = read_network()
    has_device = any(one.name == DEVICE and one.is_up for one in network.interfaces)
    return has_device and link_of(address, network) == interface


def supervise(keepalived: str, address: str, api: ApiServer) -> str:
    """Run keepalived until it ends or its link changes, and return which of the two happened.

    The unit then deletes the device and starts this program again.
    """
    interface = _wait_until_eligible(address, api)
    _create_device(address, interface)
    with _running(keepalived, address, interface) as process, closing(NetworkChanges()) as changes:
        ready_s = time.monotonic()
        while not changes.may_have_changed() or _is_attached(address, interface):
            for _ in range(_CHECKS_PER_NETWORK_READ):
                time.sleep(_CHECK_INTERVAL_S)
                if process.poll() is not None:
                    return f"keepalived ended with code {process.returncode}"
                _configure_device(address)  # udev and `sysctl --system` apply the distribution's defaults to it
                health, problem = api.check()
                if health is Health.READY:
                    ready_s = time.monotonic()
                if health is not Health.UNREADY or time.monotonic() > ready_s + _UNREADY_GRACE_S:
                    _publish(_HEALTH_FILE, f"{health}\n")
                    _report(problem)
    return f"the link of {address} has changed"


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    sys.exit(supervise(sys.argv[1], sys.argv[2], ApiServer(sys.argv[3], Path(sys.argv[4]))))
