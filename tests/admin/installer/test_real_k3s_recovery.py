"""Real k3s nodes, recovered with one command per machine.

``make k3s`` runs this module. test_real_k3s.py has the rollback to a snapshot from before a key rotation.
"""

from __future__ import annotations

import copy
import shutil
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path

import pytest

from harness.processes import eventually
from harness.systemd.k3s import K3S_DATA, invocation_id, k3s_program, wait_for_k3s
from harness.systemd.machine import SystemdMachine, booted
from harness.systemd.networks import address_of
from tests.admin.installer.k3s_cluster import CONFIGMAPS, TIMEOUT_S, Cluster, set_up
from tests.admin.installer.k3s_page import HEALTH
from tests.admin.installer.k3s_servers import K3S_NODES, call, watch, without_download
from tests.admin.installer.packages import PACKAGE_TOOLS, deb_of_checkout
from tests.admin.installer.recovery_pages import EXAMPLE_TIME, follow, wait_for_archive, wait_until_archived
from tests.admin.installer.services import refusal

pytestmark = [
    pytest.mark.process,
    pytest.mark.long,
    pytest.mark.timeout(7200),  # k3s may have to be built
    pytest.mark.requires(*K3S_NODES, *PACKAGE_TOOLS),
]

NEW_TOKEN = "the-rotated-token-of-k3s"


@contextmanager
def caches_reloaded(machine: SystemdMachine) -> Iterator[None]:
    """Assert that no watch can resume from before the block."""
    version = call(machine, "GET", CONFIGMAPS)["metadata"]["resourceVersion"]
    yield
    wait_for_k3s(machine)
    with watch(machine, CONFIGMAPS, version) as stream:
        (event,) = eventually(stream.events, "the watch is refused", TIMEOUT_S)
    assert (event["type"], event["object"]["code"]) == ("ERROR", 410)


@contextmanager
def undone(cluster: Cluster) -> Iterator[None]:
    """Delete and create an object. The block must undo both."""
    first, expected = cluster.machines[0], copy.deepcopy(cluster.ledger)
    cluster.ledger.delete(first, next(iter(expected.acknowledged)))
    cluster.ledger.create(first, "secrets")
    with caches_reloaded(first):
        yield
    cluster.ledger = expected


def assert_node_passwords_accepted(machines: Sequence[SystemdMachine]) -> None:
    def log(machine: SystemdMachine) -> str:
        return (machine.path / "var/log/units/k3s.service.log").read_text()

    for machine in machines:
        secret = f"kubectl get secret -n kube-system {machine.name}.node-password.k3s"
        eventually(lambda secret=secret: machines[0].run(secret).returncode == 0, "a node password", TIMEOUT_S, 1.0)
        assert "hash does not match" not in log(machine)


def rotate_token(cluster: Cluster) -> None:
    cluster.machines[0].check_output(f'k3s token rotate --token "$(cat /{K3S_DATA}/token)" --new-token {NEW_TOKEN}')
    for machine in cluster.machines:
        machine.check_output(f"K3S_TOKEN={NEW_TOKEN} dqlite-py service install --k3s")


class Manual:
    """The procedures of the manual."""

    def point_in_time(self, cluster: Cluster, meanwhile: Callable[[Cluster], None] | None = None) -> None:
        first = cluster.machines[0]
        follow("archive", cluster.machines, {"--snapshot-changes 1m": "--snapshot-changes 5s"})
        wait_for_archive(first)
        wait_for_k3s(first)  # with fewer than three servers, that restart was an outage
        cluster.ledger.create(first, "secrets")
        moment = first.check_output("date '+%F %T.%3N'").strip()
        with undone(cluster):
            if meanwhile:
                meanwhile(cluster)
            wait_until_archived(first, moment)
            follow("until", cluster.machines, {EXAMPLE_TIME: moment})

    def point_before_token_rotation(self, cluster: Cluster) -> None:
        self.point_in_time(cluster, rotate_token)
        for machine in cluster.machines:
            assert invocation_id(machine)
            passwords = machine.check_output(f"cut -d, -f1 /{K3S_DATA}/cred/passwd")
            assert {*passwords.split()} == {NEW_TOKEN}
        cluster.machines[0].check_output("systemctl restart k3s")  # it compares its files with the datastore

    def reset_and_rejoin(self, cluster: Cluster) -> None:
        survivor, *others = cluster.machines
        survivor.check_output(HEALTH)  # after this read, it has all writes
        with caches_reloaded(survivor):
            for machine in others:
                machine.power_off()
            follow("reset", cluster.machines)
        for machine in others:
            machine.boot()
        follow("rejoin", cluster.machines)

    def reset_and_replace(self, cluster: Cluster) -> None:
        survivor, *others = cluster.machines
        survivor.check_output(HEALTH)
        with caches_reloaded(survivor):
            for machine in others:
                machine.lose_disk()
            follow("reset", cluster.machines)
        cluster.prepare(others)
        follow("add", cluster.machines)
        assert_node_passwords_accepted(others)

    def rebuild(self, cluster: Cluster) -> None:
        first, *others = cluster.machines
        token, saved = first.check_output("dqlite-py service token").strip(), first.path.with_name("backup")
        first.check_output("dqlite-py snapshot save --dir /mnt/backup")
        shutil.copytree(first.path / "mnt/backup", saved, ignore=shutil.ignore_patterns("*.part"))
        with undone(cluster):
            first.lose_disk()
            cluster.prepare([first])
            saved.rename(first.path / "mnt/backup")
            first.check_output("chmod -R a+rwX /mnt/backup")  # the service's user does not exist yet
            command = without_download("dqlite-py service install --k3s --cluster-init --restore /mnt/backup")
            assert "--snapshot-dir=/mnt/backup" in refusal(first, command)
            command += " --snapshot-dir=/mnt/backup"
            assert "K3S_TOKEN" in refusal(first, command)
            for machine in others:
                assert address_of(machine) in refusal(first, f"{command} --token {token}")
                machine.lose_disk()
                cluster.prepare([machine])
            follow("rebuild", cluster.machines, {"TOKEN": token})
        assert_node_passwords_accepted(cluster.machines)


def test_k3s_is_recovered_with_one_command_per_machine(tmp_path: Path, may_build: bool) -> None:
    k3s, manual = k3s_program(build=may_build), Manual()
    with booted(3, tmp_path) as machines:
        cluster = Cluster(machines, k3s, deb_of_checkout())
        cluster.run(set_up, manual.point_before_token_rotation, manual.rebuild)
        cluster.run(manual.reset_and_replace, manual.reset_and_rejoin)
