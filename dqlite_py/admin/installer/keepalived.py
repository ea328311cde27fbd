"""Runs keepalived for the virtual IP, and reports the readiness of the local API server to it.

The address lies on a macvlan device of its own. k3s and flannel choose the node's address among
those of the real interface, so they never see it, and deleting the device always releases it.

Usage: python -m dqlite_py.cli.installer.keepalived KEEPALIVED ADDRESS API_URL K3S_SERVER_DIRECTORY
"""

from __future__ import annotations

import os
import re
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from enum import IntEnum
from functools import lru_cache
from http import HTTPStatus
from http.client import HTTPException, HTTPSConnection
from ipaddress import IPV6LENGTH, IPv4Network, IPv6Network, ip_address, ip_network
from pathlib import Path
from typing import Final
from urllib.parse import urlsplit

from dqlite_py.admin.installer.holder_watch import HolderWatch
from dqlite_py.admin.installer.layout import VIRTUAL_IP_DIRECTORY
from dqlite_py.admin.installer.link_probes import vrrp_channel
from dqlite_py.lib.system.interfaces import VIRTUAL_IP_DEVICE, Network, NetworkChanges, read_network
from dqlite_py.lib.system.tls.trust import verifying_context

DEVICE: Final = VIRTUAL_IP_DEVICE
PROBLEM_FILE: Final = VIRTUAL_IP_DIRECTORY / "problem"  # empty while this machine can take the address
_HEALTH_FILE: Final = VIRTUAL_IP_DIRECTORY / "health"
_CHECK_INTERVAL_S: Final = 1.0
_CHECK_TIMEOUT_S: Final = 2.0
_UNREADY_GRACE_S: Final = 2.5  # an election in the datastore should not move the address
_CHECKS_PER_NETWORK_READ: Final = 5


class Health(IntEnum):
    """The state of an API server. keepalived adds the value to its priority, and resigns at -254."""

    READY = 100
    READY_ON_WIFI = 50  # an access point may drop the frames of the device, so any wired server is preferred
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


def configuration(address: str, interface: str, version: str) -> str:
    """Return the configuration for a keepalived whose ``--version`` prints ``version``.

    Ready machines have equal priorities, so none preempts another.
    """
    track_file = "vrrp_track_file" if re.match(r"Keepalived v(1|2\.0)\.", version) else "track_file"
    ip, (group, router_id) = ip_address(address), vrrp_channel(address)
    return f"""\
global_defs {{
    vrrp_version 3
    vrrp_mcast_group{ip.version} {group}
    vrrp_garp_master_refresh 10
    vrrp_higher_prio_send_advert true
}}
{track_file} health {{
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
                context = verifying_context(ca_file=str(self._certificates / "server-ca.crt"), check_hostname=False)
                context.load_cert_chain(
                    self._certificates / "client-admin.crt", self._certificates / "client-admin.key"
                )
                self._connection = HTTPSConnection(self._url.netloc, timeout=_CHECK_TIMEOUT_S, context=context)
                # http.client would load the tables for international host names, which an IP address does not need.
                host, port = self._connection.host, self._connection.port
                plain = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
                self._connection.sock = context.wrap_socket(plain)
                self._connection.sock.settimeout(_CHECK_TIMEOUT_S)
                self._connection.sock.connect((host, port))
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


def _publish(path: Path, text: str) -> None:
    temporary = path.with_suffix(".new")
    temporary.write_text(text)
    temporary.replace(path)


@lru_cache(maxsize=1)  # it skips a call that repeats the previous one
def _report(health: Health, problem: str) -> None:
    _publish(_HEALTH_FILE, f"{health}\n")
    _publish(PROBLEM_FILE, problem)
    print(problem or "this machine can take the virtual IP", flush=True)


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
        with suppress(FileNotFoundError):  # the kernel may lack IPv6
            path = f"/proc/sys/net/{family}/conf/{DEVICE}/{name}"
            with open(path, "rb", buffering=0) as file:
                if int(file.read(16)) != value:
                    Path(path).write_text(str(value))


@contextmanager
def _running(keepalived: str, address: str, interface: str) -> Iterator[subprocess.Popen[bytes]]:
    file = VIRTUAL_IP_DIRECTORY / "keepalived.conf"
    version = subprocess.check_output([keepalived, "--version"], stderr=subprocess.STDOUT, text=True)  # noqa: S603
    _publish(file, configuration(address, interface, version))
    words = [keepalived, "--vrrp", "--dont-fork", "--dont-respawn", "--log-console", "--no-syslog"]
    words += [
        f"--use-file={file}",
        f"--pid={VIRTUAL_IP_DIRECTORY}/main.pid",
        f"--vrrp_pid={VIRTUAL_IP_DIRECTORY}/vrrp.pid",
    ]
    with subprocess.Popen(words) as process:  # noqa: S603
        try:
            yield process
        finally:
            process.terminate()  # it resigns, so another machine takes over at once


def _is_attached(address: str, interface: str, *, needs_device: bool) -> bool:
    network = read_network()
    has_device = any(one.name == DEVICE and one.is_up for one in network.interfaces)
    return (has_device or not needs_device) and link_of(address, network) == interface


def _checks(api: ApiServer, watch: HolderWatch, interface: str) -> Iterator[Health]:
    """Report and yield this machine's health once per interval."""
    best = Health.READY_ON_WIFI if os.path.exists(f"/sys/class/net/{interface}/phy80211") else Health.READY
    grace_end_s = 0.0
    while True:
        health, problem = api.check()
        watch.update(is_k3s_running=health is not Health.DOWN)
        if health is not Health.UNREADY:
            grace_end_s = time.monotonic() + _UNREADY_GRACE_S if health is Health.READY else 0.0
        if health is Health.READY or time.monotonic() < grace_end_s:
            health, problem = best, ""
        if obstacle := watch.claim.obstacle(time.monotonic()):
            health = Health.DOWN
        _report(health, problem or obstacle or watch.claim.conflict())
        yield health
        watch.pause(_CHECK_INTERVAL_S)


def supervise(keepalived: str, address: str, api_url: str, k3s_server_directory: Path) -> str:
    """Run keepalived from the time when this machine is eligible until it ends or its link changes.

    Return which of the two happened. The unit then deletes the device and starts this program again.
    """
    while not (interface := link_of(address, read_network())):
        _report(Health.DOWN, f"no interface is on the subnet of {address}")
        time.sleep(_CHECK_INTERVAL_S)
    with ExitStack() as stack:
        changes, process = stack.enter_context(closing(NetworkChanges())), None
        watch = stack.enter_context(closing(HolderWatch(address, interface, api_url, k3s_server_directory)))
        for number, health in enumerate(_checks(ApiServer(api_url, k3s_server_directory), watch, interface)):
            if process is not None:
                if process.poll() is not None:
                    return f"keepalived ended with code {process.returncode}"
                _configure_device(address)  # udev and `sysctl --system` apply the distribution's defaults to it
            elif health > Health.UNREADY:
                _create_device(address, interface)
                process = stack.enter_context(_running(keepalived, address, interface))
            is_due = number % _CHECKS_PER_NETWORK_READ == 0 and changes.may_have_changed()
            if is_due and not _is_attached(address, interface, needs_device=process is not None):
                break
    return f"the link of {address} has changed"


def main(keepalived: str, address: str, api_url: str, k3s_server_directory: str) -> str:
    """Supervise keepalived until SIGTERM, or return why the supervision has ended."""
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
    return supervise(keepalived, address, api_url, Path(k3s_server_directory))
