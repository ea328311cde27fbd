"""The migration from kubeadm of docs/migration.md, on three nodes with the real kubeadm, API server and etcd."""

from __future__ import annotations

import shutil
from pathlib import Path

import pytest
import yaml

from harness.processes import eventually
from harness.products import NEWER_ETCD, etcd_binary
from harness.systemd.machine import SystemdMachine, booted
from harness.toolchains import conda_programs
from tests.admin.installer.packages import PACKAGE_TOOLS, deb_of_checkout, install_deb
from tests.admin.installer.roots import SYSTEMD_MACHINES
from tests.docs.control_plane import VERSION, programs
from tests.docs.pages import DOCS, code_blocks
from tests.kit.requirements import program, requires

pytestmark = [pytest.mark.process, pytest.mark.long, pytest.mark.timeout(3600)]

READY_TIMEOUT_S = 300.0
KUBECTL = "kubectl --kubeconfig /etc/kubernetes/admin.conf"
SHARED_KEYS = ("ca.*", "front-proxy-ca.*", "sa.*", "etcd/ca.*")
CONFIGURATION = """\
apiVersion: kubeadm.k8s.io/v1beta4
kind: InitConfiguration
localAPIEndpoint: {{advertiseAddress: 10.0.0.{number}}}
nodeRegistration: {{criSocket: "unix:///run/containerd/containerd.sock"}}
---
apiVersion: kubeadm.k8s.io/v1beta4
kind: ClusterConfiguration
kubernetesVersion: v{version}
networking: {{podSubnet: 10.244.0.0/16}}
etcd:
  local:
    extraArgs:
      - name: initial-cluster
        value: n1=https://10.0.0.1:2380,n2=https://10.0.0.2:2380,n3=https://10.0.0.3:2380
"""


def install_programs(machine: SystemdMachine) -> None:
    server = programs(build=True)
    kubectl = conda_programs("kubernetes-client", VERSION, build=True) / "kubectl"
    for path in (server / "kubeadm", server / "kube-apiserver", kubectl):
        shutil.copy(path, machine.path / "local")
    shutil.copy(etcd_binary("etcd", NEWER_ETCD, build=True), machine.path / "local/etcd")
    install_deb(machine, deb_of_checkout())


def create_control_plane(machines: list[SystemdMachine]) -> None:
    """Run the phases of `kubeadm init` that need no kubelet."""
    first = machines[0].path / "etc/kubernetes/pki"
    for number, machine in enumerate(machines, 1):
        (machine.path / "srv/kubeadm.yaml").write_text(CONFIGURATION.format(number=number, version=VERSION))
        pki = machine.path / "etc/kubernetes/pki"
        (pki / "etcd").mkdir(parents=True)
        for path in [path for pattern in SHARED_KEYS for path in first.glob(pattern)]:
            shutil.copy(path, pki / path.relative_to(first))
        machine.check_output("ip route add default via 10.0.0.254")  # kubeadm requires one
        for phase in ("certs all", "kubeconfig all", "etcd local", "control-plane apiserver"):
            machine.check_output(f"kubeadm init phase {phase} --config /srv/kubeadm.yaml")
    for machine in machines:
        machine.serve("PYTHONPATH=/srv/packages exec python3 tests/admin/installer/static_pods.py")
    wait_for_api_servers(machines)
    machines[0].check_output("kubeadm init phase upload-config kubeadm --config /srv/kubeadm.yaml")


def wait_for_api_servers(machines: list[SystemdMachine]) -> None:
    def is_ready(machine: SystemdMachine) -> bool:
        return machine.run(f"{KUBECTL} get --raw /readyz").returncode == 0

    eventually(lambda: all(map(is_ready, machines)), "the API servers are ready", READY_TIMEOUT_S)


def follow_page(machines: list[SystemdMachine], word: str) -> None:
    for block in code_blocks(DOCS / "migration.md"):
        for number in block.machines if word in block.words else ():
            text = block.text
            if "TOKEN" in text:
                text = text.replace("TOKEN", machines[0].check_output("cat /etc/dqlite-py/token").strip())
            machines[number - 1].check_output(f"set -euo pipefail\n{text}")


def config_map(machine: SystemdMachine, words: str) -> dict:
    return yaml.safe_load(machine.check_output(f"{KUBECTL} get configmap {words} --output yaml"))


def cluster_configuration(machine: SystemdMachine) -> dict:
    return yaml.safe_load(config_map(machine, "--namespace kube-system kubeadm-config")["data"]["ClusterConfiguration"])


def test_a_kubeadm_cluster_moves_to_the_datastore_and_back(tmp_path: Path) -> None:
    requires(*SYSTEMD_MACHINES, *PACKAGE_TOOLS, program("pgrep", "procps"))
    with booted(3, tmp_path) as machines:
        for machine in machines:
            install_programs(machine)
        create_control_plane(machines)
        first = machines[0]
        first.check_output(f"{KUBECTL} create configmap before --from-literal=greeting=hello")
        before, configuration = config_map(first, "before"), cluster_configuration(first)

        follow_page(machines, "kubeadm")
        wait_for_api_servers(machines)
        for machine in machines:
            assert machine.run("pgrep -x etcd").returncode == 1
            assert config_map(machine, "before") == before  # this includes its resourceVersion
            assert config_map(machine, "moved")["metadata"]["name"] == "moved"
        moved = cluster_configuration(first)
        assert moved["etcd"].keys() == {"external"}
        assert moved | {"etcd": configuration["etcd"]} == configuration

        follow_page(machines, "kubeadm-undo")
        wait_for_api_servers(machines)
        assert config_map(first, "before") == before
        assert cluster_configuration(first) == configuration
