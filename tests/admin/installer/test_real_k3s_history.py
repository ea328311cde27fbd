"""Three real k3s servers with default settings keep a deleted application beyond Kubernetes' compactions."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from harness.processes import eventually
from harness.systemd.k3s import k3s_program
from harness.systemd.machine import SystemdMachine, booted
from tests.admin.installer.k3s_cluster import TIMEOUT_S
from tests.admin.installer.k3s_namespaces import (
    SHOP_KINDS,
    create_shop,
    documented,
    run,
    wait_for_garbage_collector,
    wait_for_pods,
    wait_until_bound,
)
from tests.admin.installer.k3s_page import HEALTH, PAGE, find_leader, type_block
from tests.admin.installer.k3s_pods import assert_containers_kept, deploy
from tests.admin.installer.k3s_servers import K3S_NODES, copy_k3s, wait_for_nodes
from tests.admin.installer.packages import PACKAGE_TOOLS, deb_of_checkout, install_deb
from tests.admin.installer.services import assert_cluster_recovered
from tests.docs.pages import code_blocks

pytestmark = [
    pytest.mark.process,
    pytest.mark.long,
    pytest.mark.timeout(7200),  # k3s may have to be built
    pytest.mark.requires(*K3S_NODES, *PACKAGE_TOOLS),
]

COMPACTIONS_TIMEOUT_S = 1800.0  # Kubernetes compacts every five minutes, up to the revision of its previous round
COMPACTIONS = "SELECT coalesce(max(version), 0) AS n FROM kv WHERE CAST(key AS TEXT) = 'compact_rev_key'"
VERSIONS = "SELECT count(*) AS n FROM kv_history WHERE CAST(key AS TEXT) = '/registry/deployments/shop/web'"


def install_by_guide(machines: list[SystemdMachine], k3s: Path) -> None:
    package = deb_of_checkout()
    for machine in machines:
        copy_k3s(machine, k3s)
        install_deb(machine, package)
    for heading in ("1. Create the cluster", "2. Join the other machines"):
        (block,) = code_blocks(PAGE, heading)
        type_block(block, machines)
    wait_for_nodes(machines)


def count(machine: SystemdMachine, query: str) -> int:
    return json.loads(machine.check_output(f'dqlite-py sql etcd -m json -c "{query}"'))[0]["n"]


def wait_until_compacted_twice(machine: SystemdMachine) -> None:
    """Wait for Kubernetes' own compactions, until the live history has no trace of the application."""
    assert count(machine, VERSIONS) > 0
    target = count(machine, COMPACTIONS) + 2
    eventually(lambda: count(machine, COMPACTIONS) >= target, "two compactions", COMPACTIONS_TIMEOUT_S, 15.0)
    eventually(lambda: count(machine, VERSIONS) == 0, "the deletion is compacted", COMPACTIONS_TIMEOUT_S, 15.0)


def change_leader(machines: list[SystemdMachine]) -> SystemdMachine:
    """Stop the leader's member until another one serves, and return the new leader."""
    old = find_leader(machines)
    other = next(machine for machine in machines if machine is not old)
    old.check_output("systemctl stop dqlite-py")
    eventually(lambda: other.run(HEALTH).returncode == 0, "a new leader", TIMEOUT_S, 1.0)
    old.check_output("systemctl start dqlite-py")
    assert_cluster_recovered(machines)
    wait_for_nodes(machines)
    new = find_leader(machines)
    assert new is not old
    return new


def test_an_application_returns_after_two_compactions_and_a_change_of_the_leader(
    tmp_path: Path, may_build: bool
) -> None:
    k3s, history, restore = k3s_program(build=may_build), documented("history"), documented("restore")
    with booted(3, tmp_path) as machines:
        print("\nlogs:", tmp_path / "m*" / "root" / "var/log/units")
        install_by_guide(machines, k3s)
        # The application is newer than the snapshots of the installation, so only the archive can have it.
        shop = create_shop(machines[0])
        deploy(machines, "bystander")
        assert_containers_kept(machines, "bystander")
        containers, before = wait_for_pods(shop), shop.contents(*SHOP_KINDS)
        shop.delete()
        wait_until_compacted_twice(machines[0])
        leader = change_leader(machines)

        for machine in machines:
            listing = run(machine, history)
            assert listing.code == 0
            assert "deployments/shop/web" in listing.output
            assert "dqlite-py snapshot restore" in listing.output
        report = run(leader, restore)
        # k3s deletes objects of its own meanwhile, such as the helper pods of local-path.
        assert (report.code, [one for one in report.listed("missing") if "/kube-system/" not in one]) == (0, [])

        wait_for_pods(shop, containers)
        wait_until_bound(shop, "data", "disk")
        wait_for_garbage_collector(shop)
        assert shop.contents(*SHOP_KINDS) == before
        assert_containers_kept(machines, "bystander")
