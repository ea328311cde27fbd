"""The steps of docs/migration.md for a k3s with embedded etcd, run with real k3s servers."""

from __future__ import annotations

from pathlib import Path

import pytest

from harness.processes import eventually
from tests.docs.pages import DOCS, code_blocks
from tests.install.k3s_servers import K3S_DATA, copy_k3s, k3s_program
from tests.install.roots import INSTALL, SYSTEMD_MACHINES, SystemdMachine, booted
from tests.kit.requirements import requires

pytestmark = [pytest.mark.process, pytest.mark.long, pytest.mark.timeout(5400)]  # k3s is built
NODE = '{"apiVersion": "v1", "kind": "Node", "metadata": {"name": "worker"}}'
FINALIZERS = "kubectl get node worker --output=jsonpath={.metadata.finalizers}"


def start_k3s(machine: SystemdMachine, program: Path, settings: str) -> None:
    copy_k3s(machine, program)
    config = machine.path / "etc/rancher/k3s/config.yaml"
    config.parent.mkdir(parents=True)
    config.write_text(f"token: secret\netcd-snapshot-compress: true\n{settings}\n")
    machine.link_program()
    machine.check_output("systemctl daemon-reload && systemctl start k3s")


def follow_the_page(machines: list[SystemdMachine]) -> None:
    for block in code_blocks(DOCS / "migration.md"):
        if "k3s-etcd" not in block.words:
            continue
        text = block.text.replace("sh install.sh", INSTALL)
        if "TOKEN" in text:
            text = text.replace("TOKEN", machines[0].check_output("cat /etc/dqlite-py/token").strip())
        for number in block.machines:
            machines[number - 1].check_output(f"set -e\n{text}")


def test_k3s_moves_from_its_embedded_etcd(tmp_path: Path, may_build: bool) -> None:
    requires(*SYSTEMD_MACHINES)
    program = k3s_program(build=may_build)
    with booted(3, tmp_path) as machines:
        first, *others = machines
        start_k3s(first, program, "cluster-init: true")
        for machine in others:
            start_k3s(machine, program, "server: https://10.0.0.1:6443")
        first.check_output(f"kubectl create configmap before && echo '{NODE}' | kubectl create -f -")
        eventually(lambda: "managed-etcd" in first.check_output(FINALIZERS), "a finalizer", 120.0, 1.0)

        follow_the_page(machines)

        for machine in machines:
            machine.check_output(f"kubectl get configmap before moved && kubectl create ns {machine.name}")
            query = f"SELECT key FROM kv WHERE key GLOB '/registry/namespaces/{machine.name}'"
            assert f"namespaces/{machine.name}" in first.check_output(f'dqlite-py sql etcd -c "{query}"')
            assert not (machine.path / K3S_DATA / "db/etcd/member").exists()
        first.check_output("kubectl delete node worker --timeout=120s")
