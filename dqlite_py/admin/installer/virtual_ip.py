"""The facts, checks and steps of ``--virtual-ip``. Its unit runs the module ``keepalived``."""

from __future__ import annotations

import time
from collections.abc import Collection, Iterator
from contextlib import suppress
from dataclasses import replace
from functools import partial
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_network
from pathlib import Path
from typing import Final

from dqlite_py.admin.installer import unit_steps
from dqlite_py.admin.installer.credentials import system_tool
from dqlite_py.admin.installer.k3s.configuration import K3S_UNIT, K3s
from dqlite_py.admin.installer.keepalived import DEVICE, PROBLEM_FILE, link_of
from dqlite_py.admin.installer.layout import VIRTUAL_IP_DIRECTORY, Layout, Program
from dqlite_py.admin.installer.ownership import STRANGERS
from dqlite_py.admin.installer.removal import is_systemd_running, remove_unit_files
from dqlite_py.admin.installer.service_unit import is_service_running
from dqlite_py.admin.installer.steps import Step, carry_out, execute, is_skipped_by_policy, run, warn, write
from dqlite_py.admin.installer.units import unit_argument, unit_word
from dqlite_py.errors import DqliteError, StartRefused
from dqlite_py.lib.system.escaping import printable
from dqlite_py.lib.system.interfaces import Network
from dqlite_py.lib.text_files import read_text

VIRTUAL_IP_UNIT: Final = "dqlite-py.virtual-ip.service"
_START_TIMEOUT_S: Final = 20.0
_POLL_INTERVAL_S: Final = 0.2
_TUNNEL_KINDS: Final = ("wireguard", "tun", "ipip", "sit", "gre", "ppp")


def find_keepalived() -> str:
    """Return the path of keepalived, or "" if it is not installed."""
    return system_tool("keepalived")


def is_virtual_ip_taken(address: str, network: Network, *, api_url: str, k3s_server_directory: Path) -> bool:
    """Return whether a machine outside this cluster has ``address``. Blocks for some seconds.

    A machine that is about to join cannot recognize its cluster yet, so it must not check an inherited address.
    """
    from dqlite_py.admin.installer.holder_check import identify_holder  # it needs installed packages

    if (ip := _parse(address)) is None or _link_obstacle(ip, network):
        return False
    try:
        return identify_holder(str(ip), link_of(address, network), api_url, k3s_server_directory)[0] in STRANGERS
    except (OSError, DqliteError) as error:
        warn(f"cannot check whether another machine uses {ip}: {error}")
        return False


def virtual_ip_problem(layout: Layout) -> str:
    """Return why this machine cannot take the virtual IP now; "" if it can, or if it has no such unit."""
    if not (layout.unit_directory / VIRTUAL_IP_UNIT).exists():
        return ""
    try:
        return PROBLEM_FILE.read_text()
    except FileNotFoundError:  # systemd deletes it when the unit stops
        if is_service_running(VIRTUAL_IP_UNIT):
            return f"{VIRTUAL_IP_UNIT} starts by itself after {K3S_UNIT}, which needs a quorum of the datastore"
        return f"keepalived is not running; start it with `systemctl start {VIRTUAL_IP_UNIT}`"


def check_virtual_ip(
    address: str,
    own_address: str,
    network: Network,
    keepalived: str,
    member_addresses: Collection[str],
    *,
    is_taken: bool = False,
) -> None:
    """Raise StartRefused unless this machine can hold ``address``. ``is_taken`` is from ``is_virtual_ip_taken``."""
    own = [one.ip for interface in network.interfaces if interface.name != DEVICE for one in interface.addresses]
    if (ip := _parse(address)) is None:
        reason = "it is not an IP address; give one such as 192.168.1.50, without a prefix length or port"
    elif ip in map(_parse, (own_address, *own, *member_addresses)):
        reason = "it is the address of one of the cluster's machines; choose an unused one outside the DHCP range"
    elif obstacle := _link_obstacle(ip, network):
        reason = f"{obstacle}; it must be an unused address of an Ethernet subnet that all servers share"
    elif is_taken:
        reason = "another machine or cluster responds at this address; choose an unused one outside the DHCP range"
    elif not keepalived:
        reason = "keepalived is not installed; run `apt-get install keepalived` or `dnf install keepalived` first"
    else:
        return
    raise StartRefused(reason=f"--virtual-ip {printable(address)}: {reason}")


def _parse(text: str) -> IPv4Address | IPv6Address | None:
    with suppress(ValueError):
        return None if "%" in text else ip_address(text)
    return None


def _link_obstacle(ip: IPv4Address | IPv6Address, network: Network) -> str:
    name = link_of(str(ip), network)
    interface = next((one for one in network.interfaces if one.name == name), None)
    if interface is None:
        return "no interface of this machine is on its subnet"
    if interface.kind in _TUNNEL_KINDS:
        return f"{name} is a tunnel"
    subnets = [ip_network((one.ip, one.prefix_length), strict=False) for one in interface.addresses]
    is_reserved = any(ip in (subnet.network_address, subnet.broadcast_address) for subnet in subnets)
    return "it is a link-local, network or broadcast address" if ip.is_link_local or is_reserved else ""


def virtual_ip_steps(
    address: str, keepalived: str, layout: Layout, program: Program, *, api_url: str, k3s_server_directory: Path
) -> Iterator[Step]:
    """Yield the steps that install and start the unit. It keeps running, and keeps the address, if it is unchanged.

    The unit names no interface and no machine's address, so it stays valid when those change.
    """
    path = layout.unit_directory / VIRTUAL_IP_UNIT
    text = _unit(program, [keepalived, ip_address(address), api_url, k3s_server_directory])
    # Stopping comes first, so that a repeated run never finds new settings beside an old process.
    stop = run("systemctl", "stop", VIRTUAL_IP_UNIT)
    yield replace(stop, is_needed=lambda: read_text(path) not in ("", text) and is_systemd_running(), unit=path.name)
    yield write(path, text)
    yield unit_steps.enable(VIRTUAL_IP_UNIT)
    yield unit_steps.start(VIRTUAL_IP_UNIT, partial(_start, layout))


def update_virtual_ip(
    k3s: K3s, keepalived: str, layout: Layout, program: Program, *, may_restart: bool
) -> Iterator[Step]:
    """Yield the steps that update the unit, which stays stopped or disabled if the operator has left it so."""
    render = partial(_unit, program, [keepalived, ip_address(k3s.virtual_ip), k3s.api_url, k3s.server_directory])
    return unit_steps.update_unit(layout.unit_directory / VIRTUAL_IP_UNIT, render, may_restart=may_restart)


def remove_virtual_ip(layout: Layout) -> Iterator[Step]:
    """Yield the steps that release the address and remove the unit, if there is one."""
    yield Step(
        f"remove {VIRTUAL_IP_UNIT}",
        lambda: carry_out(remove_unit_files(layout, VIRTUAL_IP_UNIT), is_dry_run=False),
        is_needed=(layout.unit_directory / VIRTUAL_IP_UNIT).exists,
    )


def _unit(program: Program, arguments: list[object]) -> str:
    return f"""\
[Unit]
Description=Virtual IP of the Kubernetes API (keepalived)
# At shutdown, another machine takes the address before k3s stops.
After=network.target {K3S_UNIT}
StartLimitIntervalSec=0

[Service]
ExecStart={unit_word(program.python)} -I -m dqlite_py.cli.installer.keepalived {" ".join(map(unit_argument, arguments))}
# A killed keepalived cannot release the address itself.
ExecStopPost=/bin/sh -c '[ ! -e /sys/class/net/{DEVICE} ] || ip link delete {DEVICE}'
Restart=always
RestartSec=2
KillMode=mixed
TimeoutStopSec=5
RuntimeDirectory={VIRTUAL_IP_DIRECTORY.name}
# A busy machine must still send its advertisements in time.
Nice=-10

CapabilityBoundingSet=CAP_NET_ADMIN CAP_NET_RAW CAP_DAC_READ_SEARCH
NoNewPrivileges=yes
ProtectSystem=strict
ProtectHome=read-only

[Install]
WantedBy=multi-user.target
"""


def _start(layout: Layout) -> None:
    """Start the unit, and warn if it does not become eligible. It keeps trying, so that is no failure."""
    if not is_systemd_running():
        return
    execute(["systemctl", "daemon-reload"])
    if is_skipped_by_policy("start", VIRTUAL_IP_UNIT):
        return
    execute(["systemctl", "start", "--no-block", VIRTUAL_IP_UNIT])
    deadline_s = time.monotonic() + _START_TIMEOUT_S
    while (problem := virtual_ip_problem(layout)) and time.monotonic() < deadline_s:
        time.sleep(_POLL_INTERVAL_S)
    if problem:
        warn(f"this machine cannot take the virtual IP yet: {problem}. See `journalctl -u {VIRTUAL_IP_UNIT}`")
