"""The calls that k3s makes to its datastore, on an installed cluster whose members it lists by hand."""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness.processes import eventually
from harness.systemd.k3s import HARNESS, K3S_DATA, K3S_TAGS
from harness.systemd.machine import SystemdMachine
from harness.toolchains import go_program
from tests.admin.installer.k3s_page import HEALTH, find_leader, install_datastore
from tests.admin.installer.roots import SYSTEMD_MACHINES, roots
from tests.interop.clients import INTEROP
from tests.kit.requirements import requires

pytestmark = [pytest.mark.process, pytest.mark.long, pytest.mark.timeout(1200)]  # pip is slow

DATASTORE_FLAGS = (
    "--datastore-endpoint=https://10.0.0.1:2379,https://10.0.0.2:2379,https://10.0.0.3:2379 "
    "--datastore-cafile=/etc/dqlite-py/ca.crt --datastore-certfile=/etc/dqlite-py/client.crt "
    "--datastore-keyfile=/etc/dqlite-py/client.key"
)
FAILOVER_S = 60.0


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[list[SystemdMachine]]:
    requires(*SYSTEMD_MACHINES)
    with roots(3, tmp_path) as found:
        yield found


def kill_leader(machines: list[SystemdMachine]) -> SystemdMachine:
    leader = find_leader(machines)
    leader.kill("dqlite-py.service")
    return leader


def test_k3s_calls_survive_the_loss_of_the_leader(machines: list[SystemdMachine], may_build: bool) -> None:
    """Make k3s's own datastore calls while the leader is killed."""
    program = go_program("k3s", ".", build=may_build, beside=INTEROP)
    install_datastore(machines)
    lost = find_leader(machines)
    client_machine = next(one for one in machines if one is not lost)
    shutil.copy(program, client_machine.path / "local" / "k3s-calls")
    until, printed = client_machine.path / "run" / "until", client_machine.path / "run" / "printed"
    os.mkfifo(until)

    def lines() -> int:
        return printed.read_text().count("\n") if printed.exists() else 0

    with ThreadPoolExecutor(1) as thread:
        calling = thread.submit(client_machine.run, f"k3s-calls {DATASTORE_FLAGS} </run/until >/run/printed")
        with until.open("w"):  # the program runs until this is closed
            eventually(lambda: calling.done() or lines() > 1, "k3s writes", FAILOVER_S)
            lost.kill("dqlite-py.service")
            before = lines()
            eventually(lambda: calling.done() or lines() > before + 2, "it goes on", FAILOVER_S)
        done = calling.result()
    assert done.returncode == 0, done
    found = json.loads(printed.read_text().splitlines()[-1])
    print(found)
    assert found["leader_elect"]
    assert len(found["versions"]) == len(machines)


def test_k3s_servers_share_their_bootstrap_data(machines: list[SystemdMachine], may_build: bool) -> None:
    """Run k3s's startup code on one machine after the other, while a member is down."""
    program = go_program("k3s_start", ".", build=may_build, tags=K3S_TAGS, beside=HARNESS)
    install_datastore(machines)
    lost = kill_leader(machines)
    machines = [machine for machine in machines if machine is not lost]
    eventually(lambda: machines[0].run(HEALTH).returncode == 0, "a new leader", FAILOVER_S)
    authorities = set()
    for machine in machines:
        shutil.copy(program, machine.path / "local" / "k3s-start")
        # k3s needs a default route; nothing is there.
        machine.check_output("ip route replace default via 10.0.0.250")
        machine.check_output(f"k3s-start {DATASTORE_FLAGS} --token=K3S_TOKEN --data-dir=/{K3S_DATA}")
        files = sorted((machine.path / K3S_DATA / "tls").glob("*-ca.*"))
        assert files
        authorities.add(b"".join(file.read_bytes() for file in files))
    assert len(authorities) == 1  # the second server read the first one's CAs from the datastore
    refused = machines[0].run(f"k3s-start {DATASTORE_FLAGS} --token=another --data-dir=/tmp/other")
    assert "encrypted with different token" in refused.stderr
