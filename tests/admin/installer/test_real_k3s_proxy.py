"""A real k3s server keeps running while its proxy and its member fail."""

from __future__ import annotations

import time
from pathlib import Path

import pytest

from dqlite_py.admin.installer.layout import PROXY_PORT, PROXY_UNIT
from harness.processes import eventually
from harness.systemd.k3s import invocation_id, k3s_program, wait_for_k3s
from harness.systemd.machine import SystemdMachine, booted
from tests.admin.installer.k3s_servers import call, copy_k3s, watch, without_download
from tests.admin.installer.roots import SYSTEMD_MACHINES
from tests.admin.installer.services import TOKEN
from tests.interop.kubernetes.api_client import ApiError
from tests.kit.requirements import program

pytestmark = [
    pytest.mark.process,
    pytest.mark.long,
    pytest.mark.timeout(7200),  # k3s may have to be built
    pytest.mark.requires(*SYSTEMD_MACHINES, program("curl", "curl")),
]

JOIN = f"--server https://10.0.0.1:2379 {TOKEN}"
CONFIGMAPS = "/api/v1/namespaces/default/configmaps"
SERVICE_ACCOUNTS = "/api/v1/namespaces/default/serviceaccounts"


def create(machine: SystemdMachine) -> dict[str, str]:
    return dict(call(machine, "POST", CONFIGMAPS, {"metadata": {"generateName": "a-"}})["metadata"])


def can_create(machine: SystemdMachine) -> bool:
    try:
        return bool(create(machine))
    except ApiError:
        return False


def survive(machine: SystemdMachine, command: str) -> None:
    machine.check_output(command)
    began_s = time.monotonic()
    eventually(lambda: can_create(machine), f"a write after `{command}`", 25.0)  # before the watchdog acts
    print(f"{command}: the next write took {time.monotonic() - began_s:.1f} s")


def connections_to(machine: SystemdMachine, port: int) -> int:
    return len(machine.check_output(f"ss -Htn state established dport = :{port}").splitlines())


def proxy_starts(machine: SystemdMachine) -> int:
    return (machine.path / f"var/log/units/{PROXY_UNIT}.log").read_text().count("passing new connections")


def test_k3s_survives_a_crashed_proxy_and_a_frozen_member(tmp_path: Path) -> None:
    with booted(3, tmp_path) as (first, second, server):
        for machine in (first, second, server):
            machine.link_program()
        first.install_successfully(f"--cluster-init {TOKEN}")
        for machine in (second, server):
            machine.install_successfully(JOIN)
        copy_k3s(server, k3s_program(build=True), registers_node=False)
        server.check_output(without_download("/opt/dqlite-py/bin/dqlite-py service install --k3s"))
        wait_for_k3s(server)
        eventually(lambda: can_create(server), "the first write", 60.0)
        # The controller manager exits if a write fails while it initializes. It creates this account afterwards.
        eventually(lambda: call(server, "GET", SERVICE_ACCOUNTS)["items"], "the controllers run", 120.0, 1.0)
        invocation = invocation_id(server)
        with watch(server, CONFIGMAPS, create(server)["resourceVersion"]) as watched:
            starts = proxy_starts(server)
            survive(server, f"systemctl restart {PROXY_UNIT}")
            eventually(lambda: proxy_starts(server) > starts, "the proxy runs")
            survive(server, f"systemctl kill -s KILL {PROXY_UNIT}")
            eventually(lambda: proxy_starts(server) > starts + 1, "systemd restarts the proxy")
            eventually(lambda: is_linked(server), "the proxy has the descriptors again")
            survive(server, "systemctl kill -s STOP dqlite-py")
            survive(server, f"systemctl kill -s KILL {PROXY_UNIT}")
            server.check_output("systemctl kill -s CONT dqlite-py")
            deadline_s = time.monotonic() + 300
            while connections_to(server, 2379):  # no write may fail while the connections return
                assert time.monotonic() < deadline_s
                create(server)
            survive(server, "systemctl kill -s KILL dqlite-py")
            name = create(server)["name"]
            eventually(lambda: name in str(watched.events()), "the watch continues", 60.0, 1.0)
        assert invocation_id(server) == invocation
        server.reboot()
        wait_for_k3s(server)


def is_linked(machine: SystemdMachine) -> bool:
    descriptors = machine.check_output(f"ls /proc/$(systemctl show --value -p MainPID {PROXY_UNIT})/fd").split()
    return len(descriptors) > connections_to(machine, PROXY_PORT)
