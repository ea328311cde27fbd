"""The CA of clusters that install.sh makes, under real systemd."""

from __future__ import annotations

import json
import re
import shutil
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness.processes import eventually
from harness.products import etcd_binary
from harness.released import SECOND
from harness.systemd.machine import SystemdMachine, booted
from tests.admin.installer.roots import SYSTEMD_MACHINES
from tests.admin.installer.services import use_current_program, use_released_program
from tests.docs.pages import DOCS, code_blocks
from tests.kit.requirements import requires

pytestmark = [pytest.mark.process, pytest.mark.long, pytest.mark.timeout(900)]

TOKEN = "the-first-token-of-the-cluster-0123456789"
JOIN = f"--server https://10.0.0.1:2379 --token {TOKEN}"
NO_WAIT = "INSTALL_DQLITE_PY_SKIP_START=true INSTALL_DQLITE_PY_PROGRAM=/opt/dqlite-py sh install.sh"
PUT = "curl -sf --cacert /etc/dqlite-py/ca.crt --cert {0}.crt --key {0}.key {1}/v3/kv/put -d '{2}'"
ETCDCTL = (
    "etcdctl --endpoints https://localhost:2379 --cacert /etc/dqlite-py/ca.crt "
    "--cert /etc/dqlite-py/client.crt --key /etc/dqlite-py/client.key"
)


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[list[SystemdMachine]]:
    requires(*SYSTEMD_MACHINES)
    with booted(3, tmp_path) as found:
        for machine in found:
            machine.link_program()
            shutil.copy(etcd_binary("etcdctl"), machine.path / "local")
        yield found


def read(machine: SystemdMachine, name: str) -> bytes:
    return (machine.path / "etc/dqlite-py" / name).read_bytes()


def can_write(machine: SystemdMachine, pair: str) -> bool:
    words = PUT.format(pair, "https://10.0.0.1:2379", '{"key": "aw=="}')
    return machine.run(words).returncode == 0


def assert_one_cluster_with_a_random_ca(machines: Sequence[SystemdMachine]) -> None:
    for machine in machines:
        machine.wait_until_ready()
    (ca,) = {read(machine, "ca.crt") for machine in machines}
    assert ca.count(b"BEGIN") == 1
    rows = json.loads(machines[0].check_output("dqlite-py certificate status -o json"))
    assert [row["member"] for row in rows] == [machine.name for machine in machines]
    assert all(row["issuer"].startswith("dqlite-py CA ") for row in rows)
    assert can_write(machines[1], "/etc/dqlite-py/client")


def type_section(title: str, machines: Sequence[SystemdMachine], page_name: str = "tls.md") -> None:
    """Run the ``installed`` blocks of one section of the manual, each on its machines in turn.

    Exported variables carry over to later blocks, as they do in the reader's shell.
    """
    page = DOCS / page_name
    section = page.read_text().partition(f"\n## {title}\n")[2].partition("\n## ")[0]
    found = [block for block in code_blocks(page) if "installed" in block.words and block.text in section]
    assert found
    preamble = "cd /tmp\n"
    for block in found:
        for number in block.machines:
            if "fails" in block.words:
                assert "permission denied" in machines[number - 1].run(preamble + block.text).stderr
            else:
                machines[number - 1].check_output(preamble + block.text)
        preamble += "".join(re.findall(r"^export .*\n", block.text, re.MULTILINE))


def test_a_released_installation_is_upgraded_and_its_token_revoked(machines: list[SystemdMachine]) -> None:
    first, _, witness = machines
    roles = (f"--cluster-init --token {TOKEN}", JOIN, f"--witness {JOIN}")
    for machine, role in zip(machines, roles, strict=True):
        use_released_program(machine, SECOND)
        machine.check_output(f"INSTALL_DQLITE_PY_PROGRAM=/opt/dqlite-py sh /opt/released/install.sh {role}")
    first.check_output("cp -a /etc/dqlite-py /tmp/old")
    for machine in machines:
        machine.check_output("systemctl stop dqlite-py")
        use_current_program(machine)
    with ThreadPoolExecutor(len(machines)) as pool:  # the installer waits for a quorum
        list(pool.map(lambda machine: machine.install_successfully(""), machines))
    assert can_write(first, "/tmp/old/client")

    new_token = first.check_output("dqlite-py token --generate")
    for machine in machines:
        (machine.path / "etc/dqlite-py/token").write_text(new_token)
    type_section("After a token has leaked", machines)
    type_section("Rotating the CA", machines)

    assert_one_cluster_with_a_random_ca(machines)
    assert not can_write(first, "/tmp/old/client")
    assert not can_write(witness, "/etc/dqlite-py/peer")
    assert not [*witness.path.glob("etc/dqlite-py/c*.key")]
    before = [read(machine, "peer.crt") for machine in machines]
    for machine in machines:
        machine.install_successfully("")
    assert [read(machine, "peer.crt") for machine in machines] == before
    witness.install_successfully("--witness --server https://10.0.0.2:2379 --tls-san witness.example.org")
    assert read(witness, "peer.crt") != before[2]


def test_users_reset_and_rejoin_work_with_a_random_ca(machines: list[SystemdMachine]) -> None:
    first, second, witness = machines
    for machine, role in zip(machines, (f"--cluster-init --token {TOKEN}", JOIN, f"--witness {JOIN}"), strict=True):
        machine.install_successfully(role)
    assert_one_cluster_with_a_random_ca(machines)
    assert not [*witness.path.glob("etc/dqlite-py/c*.key")]
    assert not can_write(witness, "/etc/dqlite-py/server")
    type_section("Give an application access", machines, "multi-tenancy.md")
    type_section("Certificates for users", machines)
    first.check_output(f"{ETCDCTL} user delete client")
    assert "permission denied" in first.run(f"{ETCDCTL} get /registry/").stderr
    type_section("Recover from a lockout", machines, "multi-tenancy.md")
    first.check_output(f"{ETCDCTL} get /registry/")
    type_section("Rotating the CA", machines)
    for machine in (second, witness):
        machine.check_output("systemctl stop dqlite-py")
    first.check_output("dqlite-py service reset")
    for machine in (second, witness):
        machine.check_output("dqlite-py service rejoin --server https://10.0.0.1:2379")
    eventually(lambda: first.run("dqlite-py status --cluster").returncode == 0, "health", 60)
    first.check_output("dqlite-py sql billing -c 'SELECT 1'")


@pytest.mark.parametrize("is_listed", [True, False])
def test_servers_can_be_installed_and_started_in_any_order(machines: list[SystemdMachine], is_listed: bool) -> None:
    listed = ",".join(f"n{number}=https://10.0.0.{number}:2380" for number in (1, 2, 3))
    roles = [f"--cluster-init --token {TOKEN}", JOIN, JOIN]
    if is_listed:
        roles = [f"--initial-cluster {listed} --token {TOKEN}"] * 3
    for number in (3, 1, 2):
        machines[number - 1].check_output(f"{NO_WAIT} {roles[number - 1]} --address 10.0.0.{number}")
    for machine in reversed(machines):
        machine.check_output("systemctl start --no-block dqlite-py")
    assert_one_cluster_with_a_random_ca(machines)

    first, ca = machines[0], read(machines[1], "ca.crt")
    first.lose_disk()
    first.link_program()
    first.check_output(f"{NO_WAIT} {roles[0]} --address 10.0.0.1")
    assert read(first, "ca.crt") == ca
