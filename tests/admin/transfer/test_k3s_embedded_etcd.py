"""The steps of docs/migration.md for a k3s with embedded etcd, run with real k3s servers."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from harness.processes import eventually
from harness.systemd.k3s import K3S_DATA, install_k3s, k3s_program, wait_for_k3s
from harness.systemd.machine import SystemdMachine, booted
from tests.admin.installer.k3s_page import type_block
from tests.admin.installer.k3s_servers import copy_k3s, without_download
from tests.admin.installer.roots import SYSTEMD_MACHINES
from tests.admin.installer.services import refusal
from tests.docs.pages import DOCS, code_blocks
from tests.kit.requirements import requires

pytestmark = [pytest.mark.process, pytest.mark.long, pytest.mark.timeout(5400)]  # k3s is built
NODE = '{"apiVersion": "v1", "kind": "Node", "metadata": {"name": "worker"}}'
SNAPSHOTS = "\n".join(
    json.dumps(
        {
            "apiVersion": "k3s.cattle.io/v1",
            "kind": "ETCDSnapshotFile",
            "metadata": {
                "name": name,
                "labels": {"etcd.k3s.cattle.io/snapshot-storage-node": "worker"},
                "finalizers": ["wrangler.cattle.io/managed-etcd-snapshots-controller"],
            },
            "spec": {"snapshotName": name, "nodeName": "worker", "location": f"file:///{name}"},
        }
    )
    for name in ("monday", "tuesday")
)
FINALIZERS = "kubectl get node worker --output=jsonpath={.metadata.finalizers}"


def start_k3s(machine: SystemdMachine, program: Path, settings: str) -> None:
    copy_k3s(machine, program, f"token: secret\n{settings}\n", registers_node=False)
    install_k3s(machine)
    machine.link_program()
    (machine.path / "local/dqlite-py").symlink_to("/opt/dqlite-py/bin/dqlite-py")


def add_traces_of_etcd(machine: SystemdMachine) -> None:
    """Give the node the role, the condition and a snapshot of a server. These servers register no node."""
    condition = '{"status": {"conditions": [{"type": "EtcdIsVoter", "status": "True"}]}}'
    machine.check_output(f"""set -e; kubectl label node worker node-role.kubernetes.io/etcd=true
        kubectl patch node worker --subresource=status --patch='{condition}'
        echo '{SNAPSHOTS}' | kubectl create -f -""")


def follow_the_page(word: str, machines: list[SystemdMachine]) -> None:
    blocks = [block for block in code_blocks(DOCS / "migration.md") if word in block.words]
    assert blocks
    for block in blocks:
        type_block(block, machines, "set -e\n")


def test_k3s_moves_from_its_embedded_etcd_and_back(tmp_path: Path, may_build: bool) -> None:
    requires(*SYSTEMD_MACHINES)
    program = k3s_program(build=may_build)
    with booted(3, tmp_path) as machines:
        first, *others = machines
        start_k3s(first, program, "cluster-init: true\netcd-expose-metrics: true")
        for machine in others:
            start_k3s(machine, program, "server: https://10.0.0.1:6443")
        first.check_output(f"kubectl create configmap before && echo '{NODE}' | kubectl create -f -")
        eventually(lambda: "managed-etcd" in first.check_output(FINALIZERS), "a finalizer", 120.0, 1.0)

        add_traces_of_etcd(first)

        too_early = without_download("dqlite-py service install --k3s --cluster-init --migrate")
        assert "10.0.0.3:2380" in refusal(first, too_early)

        follow_the_page("k3s-etcd", machines)

        for machine in machines:
            machine.check_output(f"kubectl get configmap before moved && kubectl create ns {machine.name}")
            query = f"SELECT key FROM kv WHERE key GLOB '/registry/namespaces/{machine.name}'"
            assert f"namespaces/{machine.name}" in first.check_output(f'dqlite-py sql etcd -c "{query}"')
            assert not (machine.path / K3S_DATA / "db/etcd/member").exists()
        assert "etcd" not in first.check_output("kubectl get node worker --output=json").lower()
        first.check_output("kubectl delete node worker --timeout=120s")
        first.check_output("kubectl delete etcdsnapshotfile monday tuesday --timeout=120s")
        assert "etcd_server_has_leader 1" in others[0].check_output("curl -sS --fail http://10.0.0.1:2381/metrics")

        follow_the_page("k3s-etcd-undo", machines)

        for machine in machines:
            wait_for_k3s(machine)
            names = machine.check_output("kubectl get configmap --output=name")
            assert ("configmap/before" in names, "configmap/moved" in names) == (True, False)
