"""Three k3s servers that are also nodes, with the images, DNS and pod network that the tests need."""

from __future__ import annotations

import json
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from harness.disks import mount_ext4
from harness.ledger import ResourceLedger
from harness.products import etcd_binary
from harness.systemd.k3s import CONFIG, K3S_DATA, install_k3s, k3s_program, wait_for_k3s
from harness.systemd.machine import INSTALL, SystemdMachine, booted
from tests.admin.installer.containers import CNI_PLUGINS, IMAGE, SOCKET
from tests.admin.installer.k3s_servers import copy_k3s, wait_for_nodes, without_download
from tests.interop.kubernetes.conformance.datastore import ETCD, ETCDCTL_DIRECTORY, Datastore, Members
from tests.interop.kubernetes.conformance.images import PAUSE, REGISTRY, image_archive

FIRST_ADDRESS = "10.0.0.1"
KUBECONFIG = "/etc/rancher/k3s/k3s.yaml"
PROGRAMS = "/srv/conformance"
RESULTS = "mnt/results"  # on the first machine
DATA_DISK_BYTES = 2 * 2**30
# Three servers and the tests share the CPUs of one machine, and k3s exits when it loses a lease.
LEASES = "[leader-elect-lease-duration=60s, leader-elect-renew-deadline=45s, leader-elect-retry-period=5s]"
SETTINGS = f"""\
container-runtime-endpoint: {SOCKET}  # with unix://, the kubelet lacks memory statistics
kubelet-arg+:
  - cgroups-per-qos=true  # resizing a pod needs the pod's cgroup
  - cluster-dns={FIRST_ADDRESS}
disable: servicelb
disable-helm-controller: true
disable-network-policy: true
kube-controller-manager-arg: {LEASES}
kube-cloud-controller-manager-arg: {LEASES}
kube-scheduler-arg: {LEASES}
"""
POD_NETWORK = {
    "cniVersion": "0.3.1",
    "name": "pods",
    "plugins": [{"type": "flannel"}, {"type": "portmap", "capabilities": {"portMappings": True}}],
}
COREFILE = f"""\
. {{
    kubernetes cluster.local in-addr.arpa {{
        kubeconfig {KUBECONFIG}
        pods insecure
    }}
}}
"""


@contextmanager
def installed_cluster(datastore: Datastore, programs: Path, output: Path, *, data_disks: bool) -> Iterator[Members]:
    """Yield a cluster whose nodes are ready. With ``data_disks``, each member has a file system of its own.

    The machines' logs and ``RESULTS`` appear in ``output`` as they are written, and remain there.
    """
    with (
        tempfile.TemporaryDirectory(prefix="machines-", dir=output) as scratch,
        ExitStack() as kept,
        closing(ResourceLedger.claim()) as ledger,
        booted(3, Path(scratch)) as machines,
    ):
        first, images = machines[0], Path(scratch, "images")
        images.mkdir()
        (images / "all.tar").write_bytes(image_archive(programs))
        shared = {PROGRAMS: programs, "/srv/images": images, ETCDCTL_DIRECTORY: Path(etcd_binary("etcdctl")).parent}
        kept.enter_context(_kept(first.path / RESULTS, output / "suite"))
        for machine in machines:
            machine.shared = shared
            kept.enter_context(_kept(machine.path / "var/log/units", output / machine.name))
            if data_disks:
                mount_ext4(machine.path / datastore.directory, DATA_DISK_BYTES, ledger)
            _prepare_node(machine)
        for machine in machines:
            (_install_with_etcd if datastore is ETCD else _install_with_dqlite_py)(machine, first)
            wait_for_k3s(machine)
        wait_for_nodes(machines)
        (first.path / "etc/Corefile").write_text(COREFILE)
        first.serve(f"{PROGRAMS}/coredns -conf /etc/Corefile &>/var/log/units/coredns.log")
        yield Members(datastore, machines)


@contextmanager
def _kept(directory: Path, destination: Path) -> Iterator[None]:
    """Link to a machine's directory during the block, and then move the directory in place of the link."""
    directory.mkdir(exist_ok=True)
    destination.symlink_to(directory)
    try:
        yield
    finally:
        destination.unlink()
        directory.rename(destination)


def _prepare_node(machine: SystemdMachine) -> None:
    copy_k3s(machine, k3s_program(build=False))  # its reboot makes the new mounts visible
    _add_settings(machine, "conformance", SETTINGS)
    (machine.path / "etc/cni/pods.conf").unlink()
    (machine.path / "etc/cni/pods.conflist").write_text(json.dumps(POD_NETWORK))
    (machine.path / "local/portmap").symlink_to(CNI_PLUGINS / "portmap")
    containerd = machine.path / "etc/containerd/config.toml"
    containerd.write_text(containerd.read_text().replace(IMAGE, f"{REGISTRY}/{PAUSE}"))
    machine.check_output("systemctl restart containerd && ctr --namespace k8s.io images import /srv/images/all.tar")


def _add_settings(machine: SystemdMachine, name: str, text: str) -> None:
    directory = machine.path / f"{CONFIG[1:]}.d"
    directory.mkdir(exist_ok=True)
    (directory / f"00-{name}.yaml").write_text(text)


def _install_with_dqlite_py(machine: SystemdMachine, first: SystemdMachine) -> None:
    role = "--cluster-init"
    if machine is not first:
        role = f"--server https://{FIRST_ADDRESS}:2379 --token {first.check_output('dqlite-py service token').strip()}"
    machine.link_program()
    machine.check_output(without_download(f"{INSTALL} --k3s {role}"))


def _install_with_etcd(machine: SystemdMachine, first: SystemdMachine) -> None:
    role = "cluster-init: true\n"
    if machine is not first:
        role = f"server: https://{FIRST_ADDRESS}:6443\ntoken: {(first.path / K3S_DATA / 'token').read_text()}"
    _add_settings(machine, "etcd", role)
    install_k3s(machine)
