"""``service uninstall`` on members of a cluster that real systemd runs."""

from __future__ import annotations

import json
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from harness.processes import eventually
from harness.systemd.machine import UNITS, SystemdMachine, booted
from tests.admin.installer.roots import SYSTEMD_MACHINES
from tests.admin.installer.services import TOKEN, assert_cluster_recovered, insert, rows
from tests.kit.requirements import require_program, requires

pytestmark = pytest.mark.process

LEAVE = "/opt/dqlite-py/bin/dqlite-py service uninstall --data"
PLAIN_URLS = "--listen-client-urls http://0.0.0.0:2379 --listen-peer-urls http://10.0.0.{}:2380"
# Uninstalls, and dies when the cluster has removed the first member.
INTERRUPTED = """/opt/dqlite-py/bin/python -c '
import os
from dqlite_py.admin.installer.own_cluster import OwnCluster
from dqlite_py.cli.main import main
remove = OwnCluster.remove
OwnCluster.remove = lambda *arguments: remove(*arguments) or os._exit(137)
main(["service", "uninstall", "--data"])
'"""


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[list[SystemdMachine]]:
    requires(*SYSTEMD_MACHINES)
    with booted(3, tmp_path) as found:
        yield found


def form_cluster(machines: list[SystemdMachine], third_flags: str = "") -> list[SystemdMachine]:
    first, second, third = machines
    first.install_successfully(f"--cluster-init {TOKEN} --address 10.0.0.1")
    second.install_successfully(f"--server https://10.0.0.1:2379 {TOKEN} --address 10.0.0.2")
    third.install_successfully(f"--server https://10.0.0.1:2379 {TOKEN} --address 10.0.0.3 {third_flags}")
    insert(first, 1)
    return machines


def names(machine: SystemdMachine) -> set[str]:
    return {member["name"] for member in json.loads(machine.check_output("dqlite-py member list -o json"))}


def leave_without_warning(machine: SystemdMachine) -> None:
    done = machine.run(LEAVE)
    assert (done.returncode, done.stderr) == (0, ""), done
    assert not [*(machine.path / UNITS).rglob("dqlite-py*")]


def assert_works_alone(machine: SystemdMachine) -> None:
    assert names(machine) == {machine.name}
    insert(machine, 2)
    assert rows(machine) == [1, 2]


def test_three_servers_are_reduced_to_one(machines: list[SystemdMachine]) -> None:
    first, second, third = form_cluster(machines)
    (first.path / UNITS / "dqlite-py.other.path").write_text("[Path]\nPathChanged=/etc/hosts\n")
    (first.path / UNITS / "dqlite-py.other.service").write_text("[Service]\nExecStart=/bin/true\n")
    assert "n1 from the cluster" in first.check_output(f"{LEAVE} --dry-run")
    assert names(third) == {"n1", "n2", "n3"}
    leave_without_warning(first)  # the leader
    leave_without_warning(second)
    assert_works_alone(third)


@pytest.mark.long
def test_stopped_servers_leave(machines: list[SystemdMachine]) -> None:
    first, second, third = form_cluster(machines)
    for machine in (third, first):
        machine.check_output("systemctl stop dqlite-py")
        leave_without_warning(machine)
    assert_works_alone(second)


@pytest.mark.long
@pytest.mark.parametrize("role", ["", "--witness", "--replica"])
def test_an_interrupted_departure_is_repeated(machines: list[SystemdMachine], role: str) -> None:
    first, second, third = form_cluster(machines, role)
    assert second.run(INTERRUPTED).returncode == 137
    leave_without_warning(second)
    third.check_output(LEAVE)
    assert_works_alone(first)


@pytest.mark.long
def test_servers_that_refuse_remote_clients_count_for_the_quorum(machines: list[SystemdMachine]) -> None:
    _, second, third = machines
    for number, machine in enumerate(machines, 1):
        role = "--cluster-init" if number == 1 else "--server http://10.0.0.1:2379"
        machine.install_successfully(f"{role} {TOKEN} {PLAIN_URLS.format(number)}")
    second.check_output("dqlite-py service set --allow-anonymous")
    third.power_off()
    done = second.run("dqlite-py service set --log-level warn")
    assert (done.returncode, "would interrupt" in done.stderr) == (1, True), done.stderr


@pytest.mark.long
def test_a_restart_says_that_it_cannot_check_without_a_login(machine: SystemdMachine) -> None:
    machine.check_output("echo swordfish-12 > /etc/password; chmod 644 /etc/password")
    machine.install_successfully(f"--cluster-init --root-password-file /etc/password {PLAIN_URLS.format(1)}")
    done = machine.run("dqlite-py service set --log-level warn")
    assert (done.returncode, "cannot check" in done.stderr) == (0, True), done.stderr


@pytest.mark.long
def test_a_witness_keeps_running_while_the_quorum_needs_it(machines: list[SystemdMachine]) -> None:
    first, second, witness = form_cluster(machines, "--witness")
    change, invocation = "dqlite-py service set --log-level", "systemctl show --value -p InvocationID dqlite-py"
    witness.check_output(f"{change} warn")
    before = witness.check_output(invocation)
    second.power_off()
    insert(first, 1)
    for command in (f"{change} info", LEAVE):
        done = witness.run(command)
        assert (done.returncode, "--force" in done.stderr) == (1, True), done.stderr
    assert witness.check_output(invocation) == before
    witness.check_output(f"{change} info --force")
    assert witness.check_output(invocation) != before
    first.power_off()
    eventually(lambda: witness.run(LEAVE).returncode == 0, "a witness without a quorum may stop")


@pytest.mark.long
def test_a_server_leaves_after_the_witness_was_uninstalled(machines: list[SystemdMachine]) -> None:
    first, second, witness = form_cluster(machines, "--witness")
    assert "member remove n3" in witness.check_output(LEAVE)
    leave_without_warning(first)
    assert_works_alone(second)


@pytest.mark.long
def test_servers_leave_although_their_client_certificate_has_no_role(machines: list[SystemdMachine]) -> None:
    require_program("curl", "curl")
    first, second, third = form_cluster(machines)

    def post(path: str, **fields: str) -> None:
        tls = "--cacert /etc/dqlite-py/ca.crt --cert /etc/dqlite-py/client.crt --key /etc/dqlite-py/client.key"
        first.check_output(f"curl -sf {tls} https://localhost:2379/v3/auth/{path} -d '{json.dumps(fields)}'")

    post("user/add", name="root", password="secret")
    post("user/grant", user="root", role="root")
    post("enable")
    assert first.run("dqlite-py member remove n3").returncode
    leave_without_warning(third)
    leave_without_warning(second)
    assert len(json.loads(first.check_output("dqlite-py member list -o json --user root:secret"))) == 1


@pytest.mark.long
def test_members_with_kept_data_warn_of_a_lost_quorum_and_resume(machines: list[SystemdMachine]) -> None:
    first, second, third = form_cluster(machines)
    before = first.check_output("dqlite-py member list")
    assert "warning" not in third.check_output("dqlite-py service uninstall 2>&1")

    cancel = "timeout 60 sh -c 'until grep -qs Ctrl-C /tmp/terminal; do sleep 0.2; done'; printf '\\3'"
    second.run(f"({cancel}) | script --flush --quiet --command '{LEAVE}' /tmp/terminal")
    assert "Ctrl-C" in (second.path / "tmp/terminal").read_text()
    insert(second, 2)

    assert "(n3)" in second.check_output("dqlite-py service uninstall --all 2>&1").splitlines()[0]
    for machine in (second, third):
        machine.install_successfully("")
    assert_cluster_recovered(machines)
    assert first.check_output("dqlite-py member list") == before


@pytest.mark.long
@pytest.mark.parametrize("before", ["true", "systemctl stop dqlite-py"])
def test_all_machines_are_uninstalled_at_once(machines: list[SystemdMachine], before: str) -> None:
    for machine in form_cluster(machines):
        machine.check_output(before)
    with ThreadPoolExecutor() as pool:
        list(pool.map(lambda machine: machine.check_output(f"{LEAVE} && [ ! -e /var/lib/dqlite-py ]"), machines))


@pytest.mark.long
def test_status_explains_an_uninstalled_k3s_and_a_stopped_virtual_ip(machine: SystemdMachine) -> None:
    machine.install_successfully(f"--cluster-init {TOKEN} --address 10.0.0.1")
    assert "k3s" not in machine.check_output("dqlite-py status 2>&1")
    machine.check_output(f"cd /{UNITS} && mkdir k3s.service.d && touch k3s.service.d/dqlite-py.conf")
    assert "service uninstall --data" in machine.check_output("dqlite-py status 2>&1")
    for name in ("k3s", "dqlite-py.virtual-ip"):
        (machine.path / UNITS / f"{name}.service").write_text("[Service]\nExecStart=/bin/true server\n")
    assert "systemctl start dqlite-py.virtual-ip" in machine.run("systemctl daemon-reload; dqlite-py status").stderr
    machine.check_output(f"rm /{UNITS}/k3s.service && systemctl daemon-reload")
    leave_without_warning(machine)
