"""docs/k3s.md, run on test machines, followed by the calls that k3s makes to its datastore."""

from __future__ import annotations

import json
import os
import re
import shutil
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from pathlib import Path

import pytest
import yaml

from harness.processes import eventually
from harness.toolchains import go_program
from tests.docs.pages import code_blocks
from tests.install.k3s_page import HEALTH, PAGE, find_leader, install_datastore, members, type_block
from tests.install.k3s_servers import CONFIG, K3S_DATA, K3S_TAGS
from tests.install.roots import SYSTEMD_MACHINES, SystemdMachine, roots
from tests.interop import INTEROP
from tests.kit.requirements import requires
from tests.transfer.kine_writer import KineWriter, list_at_revision

pytestmark = [pytest.mark.process, pytest.mark.long, pytest.mark.timeout(1200)]  # pip is slow

ROWS = 500
STATE_DB = "var/lib/rancher/k3s/server/db/state.db"
FAILOVER_S = 60.0


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[list[SystemdMachine]]:
    requires(*SYSTEMD_MACHINES)
    with roots(4, tmp_path) as found:
        yield found


def test_the_page_makes_a_datastore_for_k3s(machines: list[SystemdMachine]) -> None:
    *three, alone = machines
    state_db = alone.path / STATE_DB
    state_db.parent.mkdir(parents=True)
    with closing(KineWriter(state_db, seed=5)) as writer:
        writer.write_random_rows(ROWS)
        live = sum(row[0].startswith("/registry/") for row in list_at_revision(writer.connection, ROWS))
    for block in code_blocks(PAGE):
        if block.language == "sh" and "unrun" not in block.words:
            type_block(block, machines)
            if CONFIG in block.text:
                assert {*members(three[0])} == {"n1", "n2", "n3"}
    assert {*members(three[0])} == {"n1", "n2", "n3"}
    count = "SELECT 'live', count(*) FROM kv WHERE key GLOB '/registry/*'"
    assert re.search(rf"live\W+{live}\b", alone.check_output(f'dqlite-py sql etcd -c "{count}"'))


def datastore_flags(machine: SystemdMachine) -> str:
    config = yaml.safe_load((machine.path / CONFIG[1:]).read_text())
    return " ".join(f"--{key}={value}" for key, value in config.items() if key != "token")


def kill_leader(machines: list[SystemdMachine]) -> SystemdMachine:
    leader = find_leader(machines)
    leader.kill("dqlite-py.service")
    return leader


def test_k3s_calls_survive_the_loss_of_the_leader(machines: list[SystemdMachine], may_build: bool) -> None:
    """Make k3s's own datastore calls with the settings of the page while the leader is killed."""
    program = go_program("k3s", ".", build=may_build, beside=INTEROP)
    machines = machines[:3]
    install_datastore(machines)
    lost = find_leader(machines)
    client_machine = next(one for one in machines if one is not lost)
    shutil.copy(program, client_machine.path / "local" / "k3s-calls")
    flags = datastore_flags(client_machine)
    until, printed = client_machine.path / "run" / "until", client_machine.path / "run" / "printed"
    os.mkfifo(until)

    def lines() -> int:
        return printed.read_text().count("\n") if printed.exists() else 0

    with ThreadPoolExecutor(1) as thread:
        calling = thread.submit(client_machine.run, f"k3s-calls {flags} </run/until >/run/printed")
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
    program = go_program("k3s_start", ".", build=may_build, tags=K3S_TAGS, beside=INTEROP)
    install_datastore(machines)
    lost = kill_leader(machines[:3])
    machines = [machine for machine in machines[:3] if machine is not lost]
    flags = datastore_flags(machines[0])
    eventually(lambda: machines[0].run(HEALTH).returncode == 0, "a new leader", FAILOVER_S)
    authorities = set()
    for machine in machines:
        shutil.copy(program, machine.path / "local" / "k3s-start")
        # k3s needs a default route; nothing is there.
        machine.check_output("ip route replace default via 10.0.0.250")
        machine.check_output(f"k3s-start {flags} --token=K3S_TOKEN --data-dir=/{K3S_DATA}")
        files = sorted((machine.path / K3S_DATA / "tls").glob("*-ca.*"))
        assert files
        authorities.add(b"".join(file.read_bytes() for file in files))
    assert len(authorities) == 1  # the second server read the first one's CAs from the datastore
    refused = machines[0].run(f"k3s-start {flags} --token=another --data-dir=/tmp/other")
    assert "encrypted with different token" in refused.stderr
