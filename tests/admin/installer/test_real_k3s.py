"""Real k3s servers, set up, upgraded and recovered by the commands of the manual.

``make k3s`` runs this module. ``K3S_STEPS=snapshot,rollback`` runs only these steps of
the first test.
"""

from __future__ import annotations

import copy
import json
import os
from dataclasses import replace
from itertools import count
from pathlib import Path

import pytest

from dqlite_py.version import PRODUCT_VERSION
from harness import released
from harness.processes import eventually
from harness.systemd.k3s import INSTALLER, K3S_DATA, install_k3s, invocation_id, k3s_program, wait_for_k3s
from harness.systemd.machine import SystemdMachine, booted
from harness.systemd.networks import address_of, connect, cut_power, replace_hardware
from tests.admin.installer import k3s_faults
from tests.admin.installer.k3s_cluster import (
    CONFIGMAPS,
    DROP_IN,
    TIMEOUT_S,
    Cluster,
    install_package,
    replace_files_of_running_members,
    set_up,
    uninterrupted,
)
from tests.admin.installer.k3s_faults import VIRTUAL_IP, listed_addresses, wait_for_virtual_ip
from tests.admin.installer.k3s_objects import (
    KINDS,
    list_objects,
    wait_for_writes,
    writing,
)
from tests.admin.installer.k3s_page import HEALTH, OPERATIONS_PAGE, UPGRADE_PAGE, find_leader, members, type_block
from tests.admin.installer.k3s_servers import K3S_NODES, call, copy_k3s, watch, without_download
from tests.admin.installer.packages import (
    PACKAGE_TOOLS,
    copy_package,
    deb_of_checkout,
    deb_of_release,
    install_deb,
    package_of_checkout,
)
from tests.admin.installer.recovery_pages import SNAPSHOT, follow
from tests.admin.installer.services import TOKEN, assert_cluster_recovered, refusal, run_steps, use_released_program
from tests.docs.pages import DOCS, code_blocks
from tests.interop.kubernetes.api_client import ApiError
from tests.kit.requirements import program

pytestmark = [
    pytest.mark.process,
    pytest.mark.long,
    pytest.mark.timeout(7200),  # k3s may have to be built
    pytest.mark.requires(*K3S_NODES, *PACKAGE_TOOLS),
]

KEEPALIVED = program("keepalived", "keepalived", also_in=[Path("/usr/sbin")])
OWN_FLAGS = ("--snapshot-schedule=@hourly", "--quota-backend-bytes=3000000000")
SECOND_ADDRESS = "10.0.0.33"
# The settings that the guide of 0.3.0 had its readers write.
BY_HAND = """\
token: the-token-of-k3s
datastore-endpoint: https://10.0.0.1:2379,https://10.0.0.2:2379,https://10.0.0.3:2379
datastore-cafile: /etc/dqlite-py/ca.crt
datastore-certfile: /etc/dqlite-py/client.crt
datastore-keyfile: /etc/dqlite-py/client.key
"""


def upgrade(cluster: Cluster) -> None:
    cluster.type_section("Before you upgrade", page=UPGRADE_PAGE)
    cluster.package = package_of_checkout("deb", "99.0.0")
    install_package(cluster, cluster.package)
    assert cluster.versions() == {"99.0.0"}


def failover(cluster: Cluster) -> None:
    """Stop a member as the guide does, and then kill the leader."""
    cluster.type_section("4. Test a failure")
    assert_cluster_recovered(cluster.machines)
    with uninterrupted(cluster) as writers:
        leader = find_leader(cluster.machines)
        leader.kill("dqlite-py.service")
        wait_for_writes(writers)
        leader.check_output("systemctl start dqlite-py")


def reboot(cluster: Cluster) -> None:
    """Reboot each server as soon as the manual's check permits it, while the others serve."""
    check, _ = code_blocks(OPERATIONS_PAGE, "Reboot a machine")
    for machine in cluster.machines:
        eventually(lambda one=machine: one.run(check.text).returncode == 0, "a member can stop", TIMEOUT_S, 1.0)
        with writing(cluster.ledger, [one for one in cluster.machines if one is not machine]):
            address = address_of(machine)
            cut_power(machine)
            connect(machine, address)
            machine.boot()
            wait_for_k3s(machine)
    wait_for_virtual_ip(cluster)
    assert_cluster_recovered(cluster.machines)
    cluster.type_section("Check the cluster", page=OPERATIONS_PAGE)


def snapshot(cluster: Cluster) -> None:
    cluster.machines[0].check_output(f"mkdir /mnt/backup && dqlite-py snapshot save /{SNAPSHOT}")
    cluster.ledger_at_snapshot = copy.deepcopy(cluster.ledger)


def encryption_key(cluster: Cluster) -> str:
    """Assert that all servers have one key, which encrypts every stored secret, and return its name."""
    files = {(machine.path / K3S_DATA / "cred/encryption-config.json").read_text() for machine in cluster.machines}
    assert len(files) == 1
    (key,) = json.loads(files.pop())["resources"][0]["providers"][0]["aescbc"]["keys"]
    prefix = f"k8s:enc:aescbc:v1:{key['name']}:".encode()
    query = f"SELECT DISTINCT hex(substr(value, 1, {len(prefix)})) FROM kv WHERE key GLOB '/registry/secrets/*'"
    rows = json.loads(cluster.machines[0].check_output(f'dqlite-py sql etcd -m json -c "{query}"'))
    assert [bytes.fromhex(value) for row in rows for value in row.values()] == [prefix]
    return key["name"]


def rotation(cluster: Cluster) -> None:
    """Rotate the key that encrypts secrets, while other objects are written."""
    old_key = encryption_key(cluster)
    # k3s's other servers cannot use secrets between the rotation and their restart.
    with writing(cluster.ledger, cluster.machines, ["configmaps"]):
        status = cluster.type_section("Rotate the secrets encryption key", page=DOCS / "cluster-management.md")
    assert "reencrypt_finished" in status
    # The last server annotates its node shortly after its start.
    first = cluster.machines[0]
    eventually(lambda: "All hashes match" in first.run("k3s secrets-encrypt status").stdout, "one key", TIMEOUT_S, 1.0)
    assert encryption_key(cluster) != old_key


def rollback(cluster: Cluster) -> None:
    """Restore the snapshot; neither lists, caches nor watches may show anything newer."""
    assert cluster.ledger_at_snapshot, "this step needs the step `snapshot`"
    first = cluster.machines[0]
    for kind in KINDS:
        changed, deleted, *_ = (key for key in cluster.ledger_at_snapshot.acknowledged if key.startswith(kind))
        cluster.ledger.update(first, changed)
        cluster.ledger.delete(first, deleted)
    cluster.ledger.verify(cluster.machines)
    lost_version = call(first, "GET", CONFIGMAPS)["metadata"]["resourceVersion"]

    follow("rollback", cluster.machines)

    cluster.ledger = cluster.ledger_at_snapshot
    encryption_key(cluster)
    for machine in cluster.machines:
        wait_for_k3s(machine)
        assert cluster.ledger.differences(list_objects(machine, "&resourceVersion=0")) == []
        assert int(call(machine, "GET", CONFIGMAPS)["metadata"]["resourceVersion"]) > int(lost_version)
        # A client that has seen the lost writes must be forced to list again.
        with watch(machine, CONFIGMAPS, lost_version) as stream:
            (event,) = eventually(stream.events, "the watch is refused", TIMEOUT_S)
        assert (event["type"], event["object"]["code"]) == ("ERROR", 410)
        with pytest.raises(ApiError) as refused:
            call(machine, "GET", f"{CONFIGMAPS}?resourceVersion={lost_version}&resourceVersionMatch=Exact")
        assert refused.value.status == 410


def assert_quorum_is_lost(cluster: Cluster) -> None:
    survivor = cluster.machines[0]
    with pytest.raises(ApiError):
        cluster.ledger.create(survivor, "configmaps")
    status = survivor.run("dqlite-py status --cluster")
    assert "quorum is lost" in status.stdout + status.stderr


def outage(cluster: Cluster) -> None:
    """Two machines lose power during writes. When they boot, everything recovers without a command."""
    survivor, *others = cluster.machines
    addresses = {machine: address_of(machine) for machine in others}
    with writing(cluster.ledger, [survivor]):
        for machine in others:
            cut_power(machine)
        assert_quorum_is_lost(cluster)
        for machine in others:
            connect(machine, addresses[machine])
            machine.boot()
        wait_for_k3s(survivor)


def reset(cluster: Cluster) -> None:
    """Two machines, one of them the leader, are lost for good; reset the survivor and add new ones."""
    survivor, *others = cluster.machines
    if find_leader(cluster.machines) is survivor:
        survivor.check_output("dqlite-py leader move n2")
    # A reset keeps only the writes that reached the survivor. After this read, it has them all.
    survivor.check_output(HEALTH)
    for machine in others:
        replace_hardware(machine)
    assert_quorum_is_lost(cluster)

    follow("reset", cluster.machines)

    wait_for_k3s(survivor)
    cluster.ledger.verify([survivor])
    survivor.check_output("kubectl delete node n2 n3")
    cluster.prepare(others)
    with writing(cluster.ledger, [survivor]):
        cluster.type_section("2. Join the other machines")


def replacement(cluster: Cluster) -> None:
    """Replace one machine while the other two serve."""
    *others, lost = cluster.machines
    with writing(cluster.ledger, others):
        replace_hardware(lost)
        cluster.type_section("1. Remove the old machine", page=OPERATIONS_PAGE)
        cluster.prepare([lost])
        cluster.type_section("2. Join the new machine", page=OPERATIONS_PAGE)


def reduction(cluster: Cluster) -> None:
    """Reduce three servers to one, which serves throughout."""
    survivor, *others = cluster.machines
    drain, uninstall = code_blocks(OPERATIONS_PAGE, "Remove a machine")
    uninstall_k3s, uninstall_member = uninstall.text.splitlines()
    with writing(cluster.ledger, [survivor]):
        for machine in others:
            survivor.check_output("set -e\n" + drain.text.replace("n3", machine.name))
            machine.check_output(uninstall_k3s)
            status = machine.run("dqlite-py status")
            assert "service uninstall" in status.stdout + status.stderr
            machine.check_output(uninstall_member)
            assert VIRTUAL_IP not in machine.check_output("ip address")
    cluster.machines = [survivor]
    assert list(members(survivor)) == [survivor.name]
    wait_for_virtual_ip(cluster)


# The manual's commands name the first addresses, so the steps that change them come late.
STEPS = {
    step.__name__: step
    for step in (
        *(upgrade, failover, reboot, snapshot, rotation, rollback, outage, reset, replacement),
        *(k3s_faults.power_loss, k3s_faults.late_network, k3s_faults.old_clock),
        *(k3s_faults.new_address, k3s_faults.swapped_addresses, k3s_faults.new_addresses, reduction),
    )
}


@pytest.mark.requires(KEEPALIVED, program("gcc", "gcc"))
def test_k3s_keeps_its_objects_and_pods_through_each_procedure(tmp_path: Path, may_build: bool) -> None:
    names = (os.environ.get("K3S_STEPS") or ",".join(STEPS)).split(",")
    assert set(names) <= set(STEPS), f"K3S_STEPS takes a list of {', '.join(STEPS)}"
    k3s = k3s_program(build=may_build)
    with booted(4, tmp_path) as (*servers, agent):
        print("\nlogs:", tmp_path / "m*" / "root" / "var/log/units")
        cluster = Cluster(servers, k3s, deb_of_checkout())
        set_up(cluster, f"--virtual-ip {VIRTUAL_IP}")
        cluster.add_agent(agent, VIRTUAL_IP)
        cluster.verify()
        cluster.run(*(STEPS[name] for name in names))


def test_two_servers_with_a_witness_tolerate_the_loss_of_any_machine(tmp_path: Path, may_build: bool) -> None:
    k3s = k3s_program(build=may_build)
    with booted(3, tmp_path) as machines:
        *servers, witness = machines
        cluster = Cluster(servers, k3s, deb_of_checkout())
        set_up(cluster)
        install_deb(witness, cluster.package)
        (block,) = (block for block in code_blocks(DOCS / "witness.md") if "service install --witness" in block.text)
        type_block(replace(block, words=(witness.name,)), machines)
        cluster.verify()
        for victim in machines:
            survivors, address = [one for one in servers if one is not victim], address_of(victim)
            with writing(cluster.ledger, survivors):
                cut_power(victim)
            cluster.verify_kubernetes(survivors)
            connect(victim, address)
            victim.boot()
            cluster.verify()


def assert_written_to_the_datastore(cluster: Cluster, machine: SystemdMachine) -> None:
    key = cluster.ledger.create(machine, "configmaps").replace("/", "/default/")
    assert key in machine.check_output(f"dqlite-py sql etcd -c \"SELECT key FROM kv WHERE key GLOB '*/{key}'\"")


def test_a_k3s_server_is_converted_from_sqlite(tmp_path: Path, may_build: bool) -> None:
    k3s = k3s_program(build=may_build)
    with booted(2, tmp_path) as machines:
        first, second = machines
        cluster = Cluster(machines, k3s, deb_of_checkout())
        cluster.prepare(machines)
        install_k3s(first)
        for kind in KINDS:
            cluster.ledger.create(first, kind)
        before, invocation = copy.deepcopy(cluster.ledger), invocation_id(first)
        assert "--migrate" in refusal(first, without_download("dqlite-py service install --k3s --cluster-init"))
        assert invocation_id(first) == invocation

        printed = cluster.type_section("Convert an existing k3s server")
        assert_written_to_the_datastore(cluster, first)
        cluster.ledger.verify([first])

        # k3s has kept its own token, so the datastore's token alone must not start another server.
        (join,) = (line.strip() for line in printed.splitlines() if "--server" in line)
        assert "another token" in refusal(second, join.partition("::k3s:")[0])
        second.check_output(join)
        cluster.ledger.verify(machines)

        assert "10.0.0.2" in refusal(first, "dqlite-py service undo-migration")
        second.power_off()
        cluster.type_section("Undo the migration", page=DOCS / "migration.md")
        wait_for_k3s(first)
        before.verify([first])
        cluster.ledger = before
        cluster.ledger.create(first, "secrets")
        cluster.type_section("Convert an existing k3s server")
        cluster.ledger.verify([first])

        first.check_output(f"dqlite-py status && rm {DROP_IN}")
        assert "SQLite" in refusal(first, "dqlite-py status")


def test_a_conversion_loses_no_write_if_it_is_interrupted_at_each_step(tmp_path: Path, may_build: bool) -> None:
    k3s = k3s_program(build=may_build)
    with booted(1, tmp_path) as (machine,):
        cluster = Cluster([machine], k3s, Path())
        machine.link_program()
        copy_k3s(machine, k3s, registers_node=False)
        install_k3s(machine)
        words = f"install --k3s --k3s-installer {INSTALLER} --cluster-init --migrate"
        for steps in count(1):
            if invocation_id(machine):
                wait_for_k3s(machine)
                cluster.ledger.create(machine, "configmaps")
            if run_steps(machine, steps, words):
                break
            if not invocation_id(machine):  # as after a reboot
                machine.check_output("systemctl daemon-reload && systemctl start --no-block k3s")
        wait_for_k3s(machine)
        assert_written_to_the_datastore(cluster, machine)
        cluster.ledger.verify([machine])


def install_release(cluster: Cluster, commit: str) -> None:
    """Install a release and k3s as its guide did, with ``OWN_FLAGS``. The last server has an explicit address."""
    has_k3s_option = commit != released.THIRD
    for machine in cluster.machines:
        copy_k3s(machine, cluster.k3s, "" if has_k3s_option else BY_HAND)
        machine.link_program()
        use_released_program(machine, commit)
        role = "--cluster-init" if machine is cluster.machines[0] else "--server https://10.0.0.1:2379"
        flags = [role, TOKEN, *OWN_FLAGS, *["--k3s"] * has_k3s_option]
        if machine is cluster.machines[-1]:
            machine.check_output(f"ip address add {SECOND_ADDRESS}/24 dev eth0")
            flags.append(f"--address {SECOND_ADDRESS} --tls-san {address_of(machine)}")
        installer = "INSTALL_DQLITE_PY_PROGRAM=/opt/dqlite-py sh /opt/released/install.sh"
        machine.check_output(without_download(" ".join([installer, *flags])))
    if not has_k3s_option:
        for machine in cluster.machines:
            install_k3s(machine)


def upgrade_together(cluster: Cluster) -> None:
    """Stop all members, install the package, and start them again."""
    for machine in cluster.machines:
        machine.check_output("systemctl stop dqlite-py")
    for machine in cluster.machines:
        copy_package(machine, cluster.package)
        machine.check_output("dpkg --install /var/tmp/dqlite-py_*.deb && systemctl start --no-block dqlite-py")
    assert_cluster_recovered(cluster.machines)
    for machine in cluster.machines:
        wait_for_k3s(machine)


def assert_settings_are_kept(cluster: Cluster) -> None:
    assert listed_addresses(cluster.machines[0]) == {"n1": {"10.0.0.1"}, "n2": {"10.0.0.2"}, "n3": {SECOND_ADDRESS}}
    for machine in cluster.machines:
        arguments = machine.check_output("cat /proc/$(systemctl show --value -p MainPID dqlite-py)/cmdline")
        assert set(OWN_FLAGS) <= set(arguments.split("\0"))


@pytest.mark.parametrize(
    ("version", "commit"),
    [(f"0.{minor}.0", commit) for minor, commit in enumerate(released.COMMITS[2:], 3)],
)
def test_a_released_cluster_is_upgraded_in_place(tmp_path: Path, may_build: bool, version: str, commit: str) -> None:
    k3s = k3s_program(build=may_build)
    with booted(3, tmp_path) as machines:
        cluster = Cluster(machines, k3s, deb_of_checkout())
        install_release(cluster, commit)
        cluster.verify()
        assert {found.partition("+")[0] for found in cluster.versions()} == {version}
        k3s_token = (machines[0].path / K3S_DATA / "token").read_text()

        if commit != released.PREVIOUS:
            upgrade_together(cluster)
        else:
            install_package(cluster, cluster.package)
        assert {found.partition("+")[0] for found in cluster.versions()} == {PRODUCT_VERSION.partition("+")[0]}
        assert_settings_are_kept(cluster)

        for machine in machines:
            machine.check_output(without_download("dqlite-py service install --k3s"))
            assert (machine.path / K3S_DATA / "token").read_text() == k3s_token
        if commit == released.THIRD:
            assert machines[0].check_output("dqlite-py service token").endswith("::k3s:the-token-of-k3s\n")
        assert_settings_are_kept(cluster)
        cluster.verify()


def assert_package_runs(cluster: Cluster, version: str) -> None:
    """Assert that the command and the member of each server have this version."""
    assert cluster.versions() == {version}
    for machine in cluster.machines:
        assert version in machine.check_output("dqlite-py --version").split()


@pytest.mark.requires(KEEPALIVED)
def test_the_package_of_the_previous_release_is_upgraded_and_rolled_back(tmp_path: Path, may_build: bool) -> None:
    k3s, old, new = k3s_program(build=may_build), deb_of_release(released.PREVIOUS), deb_of_checkout()
    with booted(4, tmp_path) as (*servers, agent):
        print("\nlogs:", tmp_path / "m*" / "root" / "var/log/units")
        cluster = Cluster(servers, k3s, old)
        set_up(cluster, f"--virtual-ip {VIRTUAL_IP}")
        cluster.add_agent(agent, VIRTUAL_IP)
        cluster.verify()
        (old_version,) = cluster.versions()
        assert old_version != PRODUCT_VERSION

        def upgrade_package(cluster: Cluster) -> None:
            cluster.type_section("Before you upgrade", page=UPGRADE_PAGE)
            install_package(cluster, new)
            assert_package_runs(cluster, PRODUCT_VERSION)
            # A package does not write all of k3s's files. After this command, they too are the new version's.
            for machine in servers:
                machine.check_output("dqlite-py service install --k3s")

        def roll_back_package(cluster: Cluster) -> None:
            servers[0].check_output("dqlite-py snapshot save ~/before-rollback.zip")
            install_package(cluster, old)
            assert_package_runs(cluster, old_version)

        def replace_files_only(cluster: Cluster) -> None:
            replace_files_of_running_members(cluster, new)
            assert cluster.versions() == {old_version}

        cluster.run(upgrade_package, roll_back_package, reboot)
        assert_package_runs(cluster, old_version)
        cluster.run(replace_files_only)
