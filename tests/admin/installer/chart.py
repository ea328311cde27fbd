"""A Kubernetes cluster for the Helm chart: a real control plane, helm and kubectl, and pods in podman."""

from __future__ import annotations

import json
import shlex
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from harness import REPOSITORY
from harness.machines import Machines
from harness.processes import eventually
from harness.toolchains import conda_programs
from tests.admin.installer.kubelet import Api, Kubelet, RunningPod
from tests.admin.installer.podman import IMAGE, Podman
from tests.docs.control_plane import CONFIG, VERSION, ControlPlane, programs
from tests.docs.pages import DOCS, code_blocks

CHART = REPOSITORY / "deploy" / "chart"
HELM_VERSION = "4.2.0"
TIMEOUT_S = 300.0
NODES = 5
VOLUMES = 12
POD_ADDRESSES = 9
# The controllers that the chart needs, in addition to those of ``ControlPlane``.
CONTROLLERS = "statefulset,job,disruption,persistentvolume-binder,pvc-protection"


def helm_program() -> Path:
    """Return the path of helm, which is installed into the cache if necessary. Raises NotBuilt."""
    return conda_programs("kubernetes-helm", HELM_VERSION, build=True) / "helm"


def page_block(words: str) -> str:
    """Return the text of the block of docs/containers.md that has these words."""
    (found,) = (one.text for one in code_blocks(DOCS / "containers.md") if words in one.text)
    return found


class Kubernetes:
    """A control plane on the machines 1 to 4. The operator works on machine 3, and pods get the others."""

    def __init__(self, machines: Machines) -> None:
        self._machines = machines
        self._operator = machines.all[2]
        self._path = f"{helm_program().parent}:{conda_programs('kubernetes-client', VERSION, build=True)}"
        self.api = Api(machines.ends[2].space)
        self.folder = self._operator.folder

    def start(self) -> None:
        """Start the control plane, with nodes and volumes, and a namespace that admits only restricted pods."""
        store, controllers, _, plane, *_ = self._machines.all
        binaries = programs(build=True)
        store.serve("dqlite-py server --allow-anonymous --listen-client-urls http://10.0.0.1:2379")
        store.wait_for()
        ControlPlane(plane, binaries).start("kube-apiserver --etcd-servers=http://10.0.0.1:2379")
        for machine in (controllers, self._operator):
            (machine.folder / "config").write_text(json.dumps(CONFIG))
        flags = f"--kubeconfig=config --leader-elect=false --secure-port=0 --controllers={CONTROLLERS}"
        controllers.serve(f"{binaries}/kube-controller-manager {flags}")
        (self.folder / "deploy").symlink_to(CHART.parent)
        self.shell("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted")
        room = {"cpu": "8", "memory": "8Gi", "pods": "100"}
        for name in (f"node{number}" for number in range(NODES)):
            metadata = {"name": name, "labels": {"kubernetes.io/hostname": name}}
            self.api.request("/api/v1/nodes", "POST", {"metadata": metadata, "status": {"allocatable": room}})
        modes = ["ReadWriteOnce", "ReadWriteMany"]
        for name in (f"volume{number}" for number in range(VOLUMES)):
            spec = {"capacity": {"storage": "8Gi"}, "accessModes": modes, "hostPath": {"path": f"/{name}"}}
            self.api.request("/api/v1/persistentvolumes", "POST", {"metadata": {"name": name}, "spec": spec})

    def shell(self, commands: str, *, fails: bool = False) -> str:
        """Run the operator's shell commands, and return their output."""
        setup = f"set -euo pipefail; export PATH=$PATH:{self._path} HOME=$PWD KUBECONFIG=$PWD/config"
        done = self._operator.run(f"{setup}\n{commands}", 2 * TIMEOUT_S)
        assert bool(done.returncode) == fails, f"{commands}\n{done.stdout}{done.stderr}"
        return done.stdout + done.stderr if fails else done.stdout


@contextmanager
def kubernetes(folder: Path) -> Iterator[tuple[Kubernetes, Machines]]:
    """Yield a running control plane without a kubelet, and its machines."""
    with Machines(4 + POD_ADDRESSES, folder) as machines:
        cluster = Kubernetes(machines)
        cluster.start()
        yield cluster, machines


class Release:
    """The release ``dqlite-py`` of the manual, whose pods run in podman."""

    def __init__(self, cluster: Kubernetes, kubelet: Kubelet, podman: Podman) -> None:
        self.cluster, self.kubelet, self.podman = cluster, kubelet, podman

    def write_values(self, **values: Any) -> None:
        """Write the manual's values.yaml, with the tests' image."""
        repository, tag = IMAGE.split(":")
        image = {"repository": repository, "tag": tag, "pullPolicy": "Never"}
        (self.cluster.folder / "values.yaml").write_text(json.dumps({"image": image, **values}))

    def upgrade(self, **values: Any) -> None:
        """Install or upgrade the release with the manual's command, which waits until its pods are ready."""
        self.write_values(**values)
        self.cluster.shell(page_block("helm upgrade --install"))

    def ready_pod(self, ordinal: int, *, other_than: str = "") -> RunningPod:
        """Wait until a member's pod is ready, and return it. ``other_than`` is the id of its former pod."""

        def ready() -> RunningPod | None:
            pod = self.kubelet.pod(f"dqlite-py-{ordinal}")
            is_new = pod is not None and pod.uid != other_than
            return pod if pod and is_new and self.kubelet.passes(pod, "readinessProbe") and pod.is_ready else None

        pod = eventually(ready, f"pod {ordinal} is ready", TIMEOUT_S, 0.5)
        assert pod is not None
        return pod

    def execute(self, ordinal: int, command: str) -> str:
        """Run a command in a member's container, as ``kubectl exec`` does, and return its output."""
        return self.podman.output("exec", self.ready_pod(ordinal).uid, *shlex.split(command))

    def members(self, ordinal: int = 0) -> dict[str, str]:
        """Return the ids of all members by name, after checking that they are voters."""
        listed = json.loads(self.execute(ordinal, "dqlite-py member list --output json"))
        assert not any(one["learner"] for one in listed), listed
        return {one["name"]: one["id"] for one in listed}

    def sql(self, ordinal: int, statement: str) -> list[str]:
        """Run a statement on the database ``shop`` through one member, and return the lines of its result."""
        return self.execute(ordinal, f"dqlite-py sql shop --create -m csv -c {shlex.quote(statement)}").split()[1:]


@contextmanager
def release(podman: Podman, folder: Path) -> Iterator[Release]:
    """Yield a cluster that runs pods, in which the chart is not installed yet."""
    with kubernetes(folder) as (cluster, machines):
        kubelet = Kubelet(cluster.api, podman, machines.ends[4:], folder / "kubelet")
        with kubelet.running():
            yield Release(cluster, kubelet, podman)
