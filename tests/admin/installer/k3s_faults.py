"""Procedures in which the machines of a k3s cluster lose power, their addresses or the time.

They need three servers with a virtual IP, and an agent.
"""

from __future__ import annotations

import json
import time
from collections.abc import Mapping
from datetime import UTC, datetime
from urllib.parse import urlsplit

from harness.processes import eventually
from harness.systemd.k3s import wait_for_k3s
from harness.systemd.machine import SystemdMachine
from harness.systemd.networks import address_of, connect, cut_power
from tests.admin.installer.clocks import own_clock
from tests.admin.installer.k3s_cluster import TIMEOUT_S, Cluster
from tests.admin.installer.k3s_objects import wait_for_writes, writing
from tests.admin.installer.k3s_page import HEALTH, find_leader
from tests.admin.installer.services import assert_cluster_recovered

VIRTUAL_IP = "10.0.0.50"
FAILOVER_LIMIT_S = 10.0
FAULT_DURATION_S = 20.0  # longer than k3s waits for its datastore
KUBECONFIG = "etc/rancher/k3s/k3s.yaml"
# kubectl has no timeout by default, and would wait for a connection to the lost machine.
REMOTE_WRITE = f"kubectl --server https://{VIRTUAL_IP}:6443 --request-timeout 2s create configmap probe-$SRANDOM"


def _holders(cluster: Cluster) -> list[SystemdMachine]:
    return [machine for machine in cluster.machines if f" {VIRTUAL_IP}/" in machine.check_output("ip address")]


def wait_for_virtual_ip(cluster: Cluster) -> None:
    """Wait until each server can take the virtual IP, one has it, and kubectl on the agent writes through it."""
    (agent,) = cluster.agents
    (agent.path / KUBECONFIG).write_text((cluster.machines[0].path / KUBECONFIG).read_text())
    problems = [machine.path / "run/dqlite-py.virtual-ip/problem" for machine in cluster.machines]
    eventually(lambda: all(one.exists() and not one.read_text() for one in problems), "all are eligible", TIMEOUT_S)
    eventually(lambda: len(_holders(cluster)) == 1, "one server has the virtual IP", TIMEOUT_S, 1.0)
    _write_remotely(agent)


def _write_remotely(client: SystemdMachine) -> None:
    eventually(lambda: client.run(REMOTE_WRITE).returncode == 0, "kubectl works through the virtual IP", TIMEOUT_S)


def power_loss(cluster: Cluster) -> None:
    """Lose each server in turn, while it leads the datastore. The holder of the virtual IP goes first."""
    remaining, pauses_s = list(cluster.machines), []
    while remaining:
        wait_for_virtual_ip(cluster)
        (holder,) = _holders(cluster)
        victim = holder if holder in remaining else remaining[0]
        remaining.remove(victim)
        if find_leader(cluster.machines) is not victim:
            victim.check_output(f"dqlite-py leader move {victim.name}")
        address, start = address_of(victim), time.monotonic()
        cut_power(victim)
        _write_remotely(cluster.agents[0])
        pauses_s.append(time.monotonic() - start)
        print(f"  kubectl wrote {pauses_s[-1]:.1f} s after the loss of {victim.name}; {holder.name} had the virtual IP")
        if len(pauses_s) == 1:
            cluster.verify_kubernetes([machine for machine in cluster.machines if machine is not victim])
        connect(victim, address)
        victim.boot()
        wait_for_k3s(victim)
        assert_cluster_recovered(cluster.machines)
    assert max(pauses_s) <= FAILOVER_LIMIT_S


def late_network(cluster: Cluster) -> None:
    """Boot a machine without a link or an address. When they arrive, it returns without a command."""
    *others, machine = cluster.machines
    address = address_of(machine)
    with writing(cluster.ledger, others) as writers:
        cut_power(machine)
        machine.boot()
        time.sleep(FAULT_DURATION_S)
        wait_for_writes(writers)
        connect(machine, address)


def _wait_for_log(machine: SystemdMachine, unit: str, text: str) -> None:
    log = machine.path / f"var/log/units/{unit}.service.log"
    eventually(lambda: text.encode() in log.read_bytes(), f"{unit} logs {text}", TIMEOUT_S, 1.0)


def old_clock(cluster: Cluster) -> None:
    """Boot a machine with its clock years behind. When NTP corrects it, the machine returns without a command."""
    *others, machine = cluster.machines
    address = address_of(machine)
    with writing(cluster.ledger, others) as writers, own_clock(machine) as clock:
        cut_power(machine)
        clock.jump(datetime(2019, 2, 14, 12, tzinfo=UTC).timestamp() - time.time())
        connect(machine, address)
        machine.boot()
        _wait_for_log(machine, "dqlite-py", "2019-02-14T")
        machine.wait_until_ready()
        machine.check_output(HEALTH)
        _wait_for_log(machine, "k3s", "2019-02-14T")
        time.sleep(FAULT_DURATION_S)
        wait_for_writes(writers)


def listed_addresses(machine: SystemdMachine) -> dict[str, set[str]]:
    """Return the hosts of each member's URLs by its name; empty if the machine does not respond."""
    files = "--cacert ca.crt --cert client.crt --key client.key"
    done = machine.run(
        f"cd /etc/dqlite-py && curl -fs -m 10 {files} -d {{}} https://localhost:2379/v3/cluster/member/list"
    )
    return {
        member["name"]: {str(urlsplit(url).hostname) for url in member["peerURLs"] + member.get("clientURLs", [])}
        for member in (json.loads(done.stdout)["members"] if done.returncode == 0 else ())
    }


def _wait_for_member_list(cluster: Cluster) -> None:
    expected = {machine.name: {address_of(machine)} for machine in cluster.machines}
    start = time.monotonic()
    eventually(lambda: listed_addresses(cluster.machines[0]) == expected, f"the members are {expected}", TIMEOUT_S, 1.0)
    print(f"  the member list had the new addresses after {time.monotonic() - start:.0f} s")


def _boot_with(cluster: Cluster, addresses: Mapping[SystemdMachine, str]) -> None:
    """Switch the machines off together, and boot them with these addresses."""
    for machine in addresses:
        cut_power(machine)
    for machine, address in addresses.items():
        connect(machine, address)
        machine.boot()
    _wait_for_member_list(cluster)
    wait_for_virtual_ip(cluster)


def new_address(cluster: Cluster) -> None:
    """Give the running leader a new address. Its member and its k3s follow without a command."""
    machine = find_leader(cluster.machines)
    with writing(cluster.ledger, cluster.machines):
        connect(machine, "10.0.0.13")
        _wait_for_member_list(cluster)
    wait_for_virtual_ip(cluster)


def swapped_addresses(cluster: Cluster) -> None:
    """Boot two servers with each other's address. The cluster returns without a command."""
    _, second, third = cluster.machines
    _boot_with(cluster, {second: address_of(third), third: address_of(second)})


def new_addresses(cluster: Cluster) -> None:
    """Boot all servers with new addresses. They return without a command, and the agent finds the virtual IP."""
    removals = [f"outdated address {address_of(machine)} " for machine in cluster.machines]
    _boot_with(cluster, {machine: f"10.0.0.{number}" for number, machine in enumerate(cluster.machines, 21)})
    # Without this help, k3s returns only if it wins a race with its own network policy controller.
    logs = [machine.path / "var/log/units/k3s.service.log" for machine in cluster.machines]
    eventually(
        lambda: any(text.encode() in log.read_bytes() for text, log in zip(removals, logs, strict=True)),
        "a node is corrected",
        TIMEOUT_S,
        1.0,
    )
