"""Real ansible-core sets up, extends, upgrades and reboots real k3s, without internet access."""

from __future__ import annotations

from pathlib import Path

import pytest

from dqlite_py.version import RELEASE
from harness import released
from harness.systemd.k3s import invocation_id, k3s_program
from harness.systemd.machine import booted
from harness.systemd.networks import address_of
from tests.admin.installer.control_node import FLAG_ERROR, MANAGED_MACHINES, MISTYPED_FLAG, ControlNode
from tests.admin.installer.k3s_cluster import Cluster
from tests.admin.installer.k3s_faults import VIRTUAL_IP
from tests.admin.installer.k3s_objects import writing
from tests.admin.installer.k3s_pods import assert_pods_start
from tests.admin.installer.k3s_servers import K3S_NODES, call, copy_k3s, without_download
from tests.admin.installer.packages import deb_of_checkout, deb_of_release
from tests.admin.installer.services import TOKEN, assert_cluster_recovered
from tests.kit.requirements import program

pytestmark = [
    pytest.mark.process,
    pytest.mark.long,
    pytest.mark.timeout(7200),  # k3s may have to be built
    pytest.mark.requires(*K3S_NODES, *MANAGED_MACHINES),
]

NODES = ["n1", "n2", "n3", "n4"]


def assert_refused_while_a_member_is_down(control: ControlNode, cluster: Cluster, playbook: str) -> None:
    cluster.machines[2].check_output("systemctl stop dqlite-py")
    errors = control.refusal(playbook)
    assert "member n3" in errors
    assert "unreachable" in errors
    cluster.machines[2].check_output("systemctl start dqlite-py")


@pytest.mark.requires(program("keepalived", "keepalived", also_in=["/usr/sbin"]))
def test_ansible_sets_up_reboots_and_extends_a_cluster(tmp_path: Path, may_build: bool) -> None:
    k3s = k3s_program(build=may_build)
    with booted(6, tmp_path) as (*servers, agent, later, own):
        cluster = Cluster(servers, k3s, deb_of_checkout(), agents=[agent])
        control = ControlNode(own, cluster.package, k3s)
        control.variables["dqlite_py_virtual_ip"] = VIRTUAL_IP
        control.inventory["server"]["hosts"]["n1"]["dqlite_py_k3s_config"] = {"secrets-encryption": True}  # inherited
        for machine in (*servers, agent, later):
            copy_k3s(machine, k3s)
            machine.check_output("rm /usr/local/bin/k3s")  # the playbook provides it
            control.manage(machine)
        assert control.preview("site") == {*NODES}
        assert control.run("site").changed == {*NODES}
        cluster.verify()
        assert VIRTUAL_IP in agent.check_output("grep K3S_URL /etc/systemd/system/k3s-agent.service.env")
        control.assert_converged()
        assert control.preview("site") == set()

        assert_refused_while_a_member_is_down(control, cluster, "reboot")
        assert control.preview("reboot") == {*NODES}
        with writing(cluster.ledger, servers):
            assert control.run("reboot").rebooted == NODES
        cluster.verify()

        group = control.inventory["server"]
        group["hosts"] = {later.name: {"ansible_host": address_of(later)}, **group["hosts"]}
        assert control.run("site").changed == {later.name}
        assert_cluster_recovered([*servers, later])
        assert_pods_start([later, *servers, agent])
        cluster.ledger.verify([later])


def test_a_mistyped_flag_stops_only_the_first_server(tmp_path: Path, may_build: bool) -> None:
    k3s = k3s_program(build=may_build)
    with booted(4, tmp_path) as (*servers, own):
        first, *others = servers
        cluster = Cluster(servers, k3s, deb_of_checkout())
        control = ControlNode(own, cluster.package, k3s)
        control.set_group("agent", [])
        for machine in servers:
            copy_k3s(machine, k3s)
            control.manage(machine)
        control.run("site")
        cluster.verify()

        control.variables["dqlite_py_k3s_config"] = MISTYPED_FLAG
        with writing(cluster.ledger, others) as writers:
            for _ in range(2):
                assert FLAG_ERROR in control.failure_on(first, "site")
        assert [writer.errors for writer in writers] == [[], []]

        control.variables["dqlite_py_k3s_config"] = {"kubelet-arg+": ["max-pods=77"]}
        assert control.run("site").changed == {"n1", "n2", "n3"}
        invocations = [*map(invocation_id, servers)]
        cluster.verify()
        assert [node["status"]["capacity"]["pods"] for node in call(first, "GET", "/api/v1/nodes")["items"]] == [
            "77"
        ] * 3
        control.assert_converged()
        assert [*map(invocation_id, servers)] == invocations


def test_ansible_upgrades_the_previous_release_and_k3s(tmp_path: Path, may_build: bool) -> None:
    k3s = k3s_program(build=may_build)
    with booted(5, tmp_path) as (*servers, agent, own):
        control = ControlNode(own, deb_of_checkout(), k3s)
        with (control.folder / "k3s").open("ab") as binary:
            binary.write(b"next")  # the tests build only one release of k3s
        cluster = Cluster(servers, k3s, deb_of_release(released.PREVIOUS))
        cluster.prepare(servers)
        for machine in servers:
            role = "--cluster-init" if machine is servers[0] else "--server https://10.0.0.1:2379"
            machine.check_output(without_download(f"dqlite-py service install --k3s {role} {TOKEN}"))
        cluster.add_agent(agent)
        for machine in (*servers, agent):
            control.manage(machine)
        cluster.verify()
        assert not any(version.startswith(RELEASE) for version in cluster.versions())

        assert_refused_while_a_member_is_down(control, cluster, "upgrade")
        assert control.preview("upgrade") == {*NODES}
        with writing(cluster.ledger, servers):
            assert control.run("upgrade").changed == {*NODES}
        cluster.verify()
        assert {version.partition("+")[0] for version in cluster.versions()} == {RELEASE}
        for machine in (*servers, agent):
            unit = "k3s-agent" if machine is agent else "k3s"
            assert machine.check_output(f"tail -c 4 /proc/$(systemctl show --value -p MainPID {unit})/exe") == "next"
        control.assert_converged("upgrade")
        control.assert_converged("site")
