"""Real pods, which a kubelet runs with containerd and runc, while the datastore's leader is killed."""

from __future__ import annotations

import json
import os
import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest

from harness.machines import Machine, Machines
from harness.processes import eventually
from harness.systemd.cgroups import is_empty, make_cgroups, namespace_launcher, remove_cgroup
from harness.toolchains import conda_programs
from tests.admin.installer.containers import CONTAINERS, IMAGE, image
from tests.docs.control_plane import CONFIG, STORE, VERSION, ControlPlane, programs
from tests.docs.pages import ANONYMOUS, PageRunner, start_member
from tests.kit.requirements import MOUNTS, NETWORK_NAMESPACES, ROOT_USER, program

TIMEOUT_S = 180.0


pytestmark = [
    pytest.mark.process,
    pytest.mark.long,
    pytest.mark.timeout(1200),
    pytest.mark.requires(
        *(ROOT_USER, MOUNTS, NETWORK_NAMESPACES, program("curl", "curl"), program("openssl", "openssl")),
        *CONTAINERS,
    ),
]


@contextmanager
def running_node(machine: Machine) -> Iterator[None]:
    """Run node.sh in new cgroups. All its containers end with it."""
    kubelet = conda_programs("kubernetes-node", VERSION, build=True) / "kubelet"
    (machine.folder / "kubeconfig").write_text(json.dumps(CONFIG))
    (machine.folder / "image.tar").write_bytes(image())
    groups = make_cgroups(with_controllers=True)
    try:
        # `ip netns exec` mounts a new /sys, so the cgroups are reached through this process's root.
        launcher = shlex.join(namespace_launcher([Path(f"/proc/{os.getpid()}/root{group}") for group in groups]))
        script = shlex.join(["bash", str(Path(__file__).with_name("node.sh")), str(kubelet)])
        machine.serve(f"exec {launcher} unshare --mount --uts --pid --fork --mount-proc --kill-child {script}")
        yield
    finally:
        machine.die()
        eventually(lambda: is_empty(groups[0]), "the node has ended", TIMEOUT_S)
        for group in groups:
            remove_cgroup(group)


def deploy(plane: ControlPlane, directory: Path) -> None:
    """Create a Deployment with one pod. Each pod keeps appending to its own file in ``directory``."""
    container = {
        "name": "web",
        "image": IMAGE,
        "imagePullPolicy": "Never",
        "command": ["/busybox", "sh", "-c", "while echo >>/beats/$(POD); do /busybox sleep 0.5; done"],
        "env": [{"name": "POD", "valueFrom": {"fieldRef": {"fieldPath": "metadata.name"}}}],
        "volumeMounts": [{"name": "beats", "mountPath": "/beats"}],
    }
    volumes = [{"name": "beats", "hostPath": {"path": str(directory)}}]
    pod = {"containers": [container], "volumes": volumes, "hostNetwork": True, "automountServiceAccountToken": False}
    labels = {"app": "web"}
    spec = {"selector": {"matchLabels": labels}, "template": {"metadata": {"labels": labels}, "spec": pod}}
    path = "/apis/apps/v1/namespaces/default/deployments"
    assert '"uid"' in plane.request(path, {"metadata": {"name": "web"}, "spec": spec})


def running_containers(plane: ControlPlane) -> dict[str, str]:
    """Return the id of the container of each ready pod. A restarted container has a new id."""
    pods = json.loads(plane.request("/api/v1/namespaces/default/pods")).get("items", ())
    statuses = [(pod["metadata"]["name"], one) for pod in pods for one in pod["status"].get("containerStatuses", ())]
    return {name: status["containerID"] for name, status in statuses if status["ready"]}


def wait_for_pods(plane: ControlPlane, count: int, directory: Path) -> dict[str, str]:
    """Wait until that many pods are ready and each has written again, and return their containers."""
    eventually(lambda: len(running_containers(plane)) == count, f"{count} pods are ready", TIMEOUT_S, 1.0)
    containers = running_containers(plane)
    for name in containers:
        (directory / name).write_text("")
    eventually(lambda: all((directory / name).read_text() for name in containers), "the pods write", TIMEOUT_S)
    return containers


def leader(machines: Machines) -> int:
    """Return the number of the leader's machine."""
    for number, machine in enumerate(machines.all[:3], 1):
        status: Any = json.loads(
            machine.run(f"curl -s -d {{}} http://10.0.0.{number}:2379/v3/maintenance/status").stdout
        )
        if status["leader"] == status["header"]["member_id"]:
            return number
    raise AssertionError("the cluster has no leader")


def test_pods_keep_running_and_new_ones_start_while_the_leader_is_dead(tmp_path: Path) -> None:
    beats = tmp_path / "beats"
    beats.mkdir()
    with Machines(5, tmp_path) as machines:
        PageRunner(machines).start_cluster(ANONYMOUS)
        plane = ControlPlane(machines.all[3], programs(build=True))
        plane.start(f"kube-apiserver {STORE}")
        with running_node(machines.all[4]):
            deploy(plane, beats)
            containers = wait_for_pods(plane, 1, beats)
            for count in (2, 3, 4):
                number = leader(machines)
                victim = machines.all[number - 1]
                victim.die()
                plane.scale(count)
                before, containers = containers, wait_for_pods(plane, count, beats)
                assert before.items() < containers.items()
                start_member(machines, number, ANONYMOUS)
                victim.wait_for()
