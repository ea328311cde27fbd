"""The virtual IP under real keepalived and systemd. A small HTTPS server stands in for the API server."""

from __future__ import annotations

import random
import shutil
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

import pytest

from dqlite_py.admin.installer.keepalived import DEVICE, PROBLEM_FILE
from dqlite_py.admin.installer.layout import VIRTUAL_IP_DIRECTORY
from dqlite_py.admin.installer.link_probes import vrrp_channel
from dqlite_py.admin.installer.virtual_ip import VIRTUAL_IP_UNIT
from harness.processes import eventually
from harness.systemd.k3s import CONFIG
from harness.systemd.machine import UNITS, SystemdMachine, booted
from harness.systemd.networks import connect, cut_power
from tests.admin.installer.roots import SYSTEMD_MACHINES
from tests.admin.installer.services import TOKEN
from tests.kit.requirements import program, requires

pytestmark = pytest.mark.process

IPV4, IPV6 = "10.0.0.50", "fd00::50"
TLS = "var/lib/k3s/tls"
TIMEOUT_S = 90.0
API_SERVER = f"""
import http.server, os, socket, ssl
class Handler(http.server.BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    def do_GET(self):
        status = 500 if os.path.exists("/run/unready") else 200
        self.send_response_only(status if self.request.getpeercert() else 401)
        self.send_header("Content-Length", "2")
        self.end_headers()
        self.wfile.write(socket.gethostname().encode())
context = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH, cafile="/{TLS}/server-ca.crt")
context.load_cert_chain("/{TLS}/client-admin.crt", "/{TLS}/client-admin.key")
context.verify_mode = ssl.CERT_OPTIONAL
server = http.server.ThreadingHTTPServer(None, Handler, bind_and_activate=False)
listener = socket.create_server(("::", 6443), family=socket.AF_INET6, dualstack_ipv6=True)
server.socket = context.wrap_socket(listener, server_side=True, do_handshake_on_connect=False)
server.serve_forever()
"""
API_UNIT = "[Service]\nExecStart=/usr/local/bin/python3 /opt/api.py\n[Install]\nWantedBy=multi-user.target\n"
PRELUDE = """
from dqlite_py.admin.installer.virtual_ip import *
from dqlite_py.lib.system.interfaces import read_network
api = dict(api_url="https://127.0.0.1:6443", k3s_server_directory=Path("/var/lib/k3s"))
"""


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[list[SystemdMachine]]:
    """Four machines with both address families and strict reverse-path filtering. The last one is the client."""
    tools = (program(name, name, also_in=["/usr/sbin"]) for name in ("keepalived", "curl", "openssl"))
    requires(*SYSTEMD_MACHINES, *tools)
    with booted(4, tmp_path) as found:
        for number, machine in enumerate(found, 1):
            machine.configure_network("echo 1 >/proc/sys/net/ipv4/conf/all/rp_filter")
            give_addresses(machine, number)
        yield found


def give_addresses(machine: SystemdMachine, number: int) -> None:
    connect(machine, f"10.0.0.{number}")
    machine.configure_network(f"ip -6 address flush dev eth0 scope global; ip address add fd00::{number}/64 dev eth0")


def start_api_servers(servers: Sequence[SystemdMachine]) -> None:
    """Start the API servers of one cluster, which has a CA of its own."""
    servers[0].check_output(
        f"mkdir -p /{TLS} && cd /{TLS} && openssl req -x509 -newkey ed25519 -nodes -subj /CN=k3s "
        "-keyout client-admin.key -out client-admin.crt && cp client-admin.crt server-ca.crt"
    )
    for machine in servers[1:]:
        shutil.copytree(servers[0].path / TLS, machine.path / TLS)
    for machine in servers:
        machine.link_program()
        (machine.path / "opt/api.py").write_text(API_SERVER)
        (machine.path / UNITS / "k3s.service").write_text(API_UNIT)
        machine.check_output("systemctl enable --now k3s")


def evaluate(machine: SystemdMachine, expression: str) -> str:
    return machine.check_output(f"/opt/dqlite-py/bin/python -c '{PRELUDE}print({expression})' 2>&1").strip()


def install(machine: SystemdMachine, address: str) -> str:
    steps = f'virtual_ip_steps("{address}", find_keepalived(), Layout(), Program(Path("/opt/dqlite-py")), **api)'
    return evaluate(machine, f"carry_out({steps}, is_dry_run=False)")


def holders(servers: Sequence[SystemdMachine], address: str) -> list[SystemdMachine]:
    return [one for one in servers if f" {address}/" in one.check_output("ip -oneline address")]


def wait_for_holder(client: SystemdMachine, servers: Sequence[SystemdMachine], address: str) -> SystemdMachine:
    """Wait until exactly one of ``servers`` has the address, and the client reaches that one."""
    request = (
        f"curl --silent --insecure --connect-timeout 1 https://{f'[{address}]' if ':' in address else address}:6443"
    )

    def reached() -> list[SystemdMachine]:
        found = holders(servers, address)
        return found if len(found) == 1 and client.run(request).stdout == found[0].name else []

    return eventually(reached, f"one machine serves {address}", TIMEOUT_S, poll_s=0.3)[0]


def wait_for_problem(machine: SystemdMachine, text: str = "") -> None:
    """Wait until the machine reports a problem with ``text``, or without ``text`` until it has none."""

    def is_reported() -> bool:
        done = machine.run(f"cat {PROBLEM_FILE}")
        return done.returncode == 0 and (text in done.stdout if text else not done.stdout)

    eventually(is_reported, f"{machine.name} reports {text!r}", TIMEOUT_S, poll_s=0.3)


# The commands that break and repair a machine.
FAULTS = {
    "k3s stops": ("systemctl stop k3s", "systemctl start k3s"),
    "k3s hangs": ("systemctl kill --signal=STOP k3s", "systemctl kill --signal=CONT k3s"),
    "k3s is not ready": ("touch /run/unready", "rm /run/unready"),
    "keepalived is killed": (f"kill -9 $(cat {VIRTUAL_IP_DIRECTORY}/vrrp.pid)", "true"),
    "the unit is killed": (f"systemctl kill --signal=KILL {VIRTUAL_IP_UNIT}", "true"),
    "the device is deleted": (f"ip link delete {DEVICE}", "true"),
}


@pytest.mark.long
@pytest.mark.parametrize(("address", "seed"), [(IPV4, 0), (IPV6, 1)])
def test_one_working_machine_has_the_address_after_each_fault(
    machines: list[SystemdMachine], address: str, seed: int
) -> None:
    *servers, client = machines
    start_api_servers(servers)
    for machine in servers:
        install(machine, address)
    faults = [*FAULTS, "power loss", "new address"]
    random.Random(seed).shuffle(faults)
    for number, fault in enumerate(faults, 11):
        for machine in servers:
            wait_for_problem(machine)
        victim = wait_for_holder(client, servers, address)
        others, started_s = [one for one in servers if one is not victim], time.monotonic()
        if fault == "new address":
            give_addresses(victim, number)
            others = servers
        elif fault == "power loss":
            cut_power(victim)
        else:
            victim.check_output(FAULTS[fault][0])
        wait_for_holder(client, others, address)
        print(f"{fault}: served again after {time.monotonic() - started_s:.1f} s")
        if fault == "power loss":
            victim.boot()
            wait_for_problem(victim, "subnet")
            give_addresses(victim, number)
        elif fault in FAULTS:
            wait_for_holder(client, servers, address)
            victim.check_output(FAULTS[fault][1])
        assert not any(f"{address}/" in one.check_output("ip address show eth0") for one in servers)
    while servers:  # each machine can still take it
        holder = wait_for_holder(client, servers, address)
        holder.check_output("systemctl stop k3s")
        servers.remove(holder)


def test_the_address_survives_an_unready_cluster_and_moves_when_it_is_removed(machines: list[SystemdMachine]) -> None:
    *servers, _, client = machines
    start_api_servers(servers)
    for machine in servers:
        install(machine, IPV4)
    holder = wait_for_holder(client, servers, IPV4)
    process = holder.check_output(f"cat {VIRTUAL_IP_DIRECTORY}/vrrp.pid")
    install(holder, IPV4)
    assert holder.check_output(f"cat {VIRTUAL_IP_DIRECTORY}/vrrp.pid") == process
    holder.configure_network(f"echo 1 >/proc/sys/net/ipv4/conf/{DEVICE}/rp_filter")  # as udev may do

    for machine in servers:
        machine.check_output("touch /run/unready")
    for machine in servers:
        wait_for_problem(machine, "500")
    holder = wait_for_holder(client, servers, IPV4)
    evaluate(holder, "carry_out(remove_virtual_ip(Layout()), is_dry_run=False)")
    assert DEVICE not in holder.check_output("ip link")
    assert wait_for_holder(client, servers, IPV4) is not holder


@pytest.mark.long
def test_other_clusters_and_the_operators_keepalived_are_not_disturbed(machines: list[SystemdMachine]) -> None:
    first, second, _, client = machines
    colliding, operators = "10.0.1.49", "10.0.0.60"
    router_id = vrrp_channel(IPV4)[1]
    assert vrrp_channel(colliding)[1] == router_id
    for number, machine in enumerate(machines, 1):
        machine.check_output(f"ip address add 10.0.1.{number}/24 dev eth0")
    (first.path / "etc/own.conf").write_text(
        f"vrrp_instance own {{\ninterface eth0\nvirtual_router_id {router_id}\n"
        f"virtual_ipaddress {{\n{operators}\n}}\n}}\n"
    )
    first.check_output("systemd-run --unit keepalived keepalived --dont-fork --log-console --use-file /etc/own.conf")
    start_api_servers([first])
    install(first, IPV4)
    wait_for_holder(client, [first], IPV4)

    is_taken = 'is_virtual_ip_taken("{}", read_network(), **api)'.format
    start_api_servers([second])
    assert evaluate(first, is_taken(IPV4)) == evaluate(second, is_taken(colliding)) == "False"
    assert evaluate(second, is_taken(IPV4)) == evaluate(second, is_taken("10.0.0.3")) == "True"
    assert "warning" in install(second, IPV4)
    wait_for_problem(second, IPV4)
    assert DEVICE not in second.check_output("ip link")

    install(second, colliding)
    for address, owner in ((colliding, second), (IPV4, first), (operators, first)):
        assert wait_for_holder(client, [first, second], address) is owner
    assert first.logs().count("Entering MASTER") == 2


@pytest.mark.long
@pytest.mark.requires(program("nft", "nftables"))
@pytest.mark.parametrize(("address", "of_client"), [(IPV4, "10.0.0.4"), (IPV6, "fd00::4")])
def test_firewalls_hide_neither_a_device_nor_a_second_holder(
    machines: list[SystemdMachine], address: str, of_client: str
) -> None:
    first, second, _, client = machines
    drop = (
        "nft add table inet t; nft add chain inet t c '{ type filter hook input priority 0; }'; nft add rule inet t c"
    )
    start_api_servers([first, second])
    eventually(
        lambda: not any(one.check_output("ip -6 address show tentative") for one in machines),
        "duplicate address detection has ended",
    )
    client.check_output(f"{drop} tcp dport 1-10000 drop")
    assert evaluate(first, f'is_virtual_ip_taken("{of_client}", read_network(), **api)') == "True"
    for machine in (first, second):
        assert "warning" not in install(machine, address)
        wait_for_holder(client, [first], address)

    for machine in (first, second):
        machine.check_output(f"{drop} meta l4proto 112 drop")
    for machine in (first, second):
        wait_for_problem(machine, "VRRP")
    second.check_output(f"systemctl restart {VIRTUAL_IP_UNIT}")
    wait_for_problem(second, "VRRP")
    wait_for_problem(first)
    assert holders([first, second], address) == [first]
    first.check_output("systemctl stop k3s")
    assert wait_for_holder(client, [first, second], address) is second


@pytest.mark.long
@pytest.mark.parametrize("second_token", [TOKEN, f"{TOKEN}-other"], ids=["same token", "other token"])
def test_a_k3s_with_another_datastore_never_takes_the_address(
    machines: list[SystemdMachine], second_token: str
) -> None:
    first, second, *_, client = machines
    start_api_servers([first, second])  # as after a rebuild, both clusters have one CA of k3s
    settings = "datastore-endpoint: https://localhost:2379\ndatastore-cafile: /etc/dqlite-py/ca.crt"
    for machine, token in ((first, TOKEN), (second, second_token)):
        machine.install_successfully(f"--cluster-init {token}")
        machine.check_output(f"mkdir -p {CONFIG}.d && echo '{settings}' >{CONFIG}")
        install(machine, IPV4)
        wait_for_holder(client, [first], IPV4)
    wait_for_problem(second, "another cluster")
    first.check_output(f"systemctl stop k3s && rm {CONFIG}")
    wait_for_problem(second, "systemctl restart")
    first.check_output("systemctl start k3s")
    wait_for_problem(first, "datastore")
    assert not holders([first, second], IPV4)
    second.check_output(f"systemctl restart {VIRTUAL_IP_UNIT}")
    assert wait_for_holder(client, [first, second], IPV4) is second
