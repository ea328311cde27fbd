"""Three members and a real control plane on loopback, with kubectl and Helm."""

from __future__ import annotations

import json
import os
import signal
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from pathlib import Path

from harness.processes import Cluster, run
from harness.products import Dqlite, Options
from harness.toolchains import conda_programs
from tests.admin.installer.chart import helm_program
from tests.docs.control_plane import VERSION
from tests.interop.kubernetes.local_control_plane import ControlPlane
from tests.interop.kubernetes.programs import Programs
from tests.scenarios.accidents import manifests
from tests.scenarios.accidents.controller import Controller
from tests.scenarios.accidents.machines import Machines
from tests.scenarios.accidents.manifests import Object

UPGRADE_PATH = ("1.32.3", "1.33.4", VERSION)
SERVICE_RANGE, OLD_SERVICES = "10.96.0.0/26", 50
MEMBER_FLAGS = (
    "--snapshot-count=1000",  # a member that was off soon needs a snapshot
    "--watch-progress-notify-interval=5s",
    "--max-request-bytes=131072",  # a small application then needs several commits
)
DEFAULT_ARCHIVE = ("--snapshot-schedule=0 */12 * * *", "--snapshot-history=48h")  # as the installer sets it


def server_programs(version: str) -> Path:
    return conda_programs("kubernetes-server", version, build=True)


class Site:
    """The cluster that many scenarios share. Only they compact its history."""

    def __init__(self, cluster: Cluster, machines: Machines, plane: ControlPlane, folder: Path) -> None:
        self.cluster, self.machines, self.plane, self.folder = cluster, machines, plane, folder
        self.api, self.controller = plane.apis[0], Controller(plane.apis[0])
        self._apiserver = plane.apiservers[0]
        self._controllers, self._scheduler, _ = plane.workers
        self._kubectl = conda_programs("kubernetes-client", VERSION, build=True) / "kubectl"
        self._environment = {"HOME": str(folder), "KUBECONFIG": str(folder / "kubernetes/config")}

    def start(self) -> None:
        """Start the control plane with one node."""
        # Secrets are not encrypted, as in k3s by default, so a careless command could print them.
        self._apiserver.command += ["--encryption-provider-config=", f"--service-cluster-ip-range={SERVICE_RANGE}"]
        for process in (self._controllers, self._scheduler):
            process.command.append("--leader-elect=false")
        self._controllers.command += ["--pvclaimbinder-sync-period=2s", "--node-monitor-grace-period=1h"]
        self.plane.start()
        room = {"cpu": "100", "memory": "100Gi", "pods": "1000"}
        status = {"capacity": room, "allocatable": room, "conditions": [{"type": "Ready", "status": "True"}]}
        self.api.create("/api/v1/nodes", {"metadata": {"name": "node"}, "status": status})
        # The garbage collector needs up to 30 s to discover a kind, so the kind of the owners is shared.
        for kind in ("Till", "Bundle"):
            self.define(manifests.definition(kind, manifests.SHARED_GROUP))

    def upgrade(self) -> None:
        """Upgrade Kubernetes by one minor version at a time.

        Afterwards, most addresses of Services are free, but marked in the bitmap that 1.34 has abandoned.
        """
        services = [manifests.service(f"old-{number}", "ClusterIP") for number in range(OLD_SERVICES)]
        self.kubectl("create", objects=services)
        for version in UPGRADE_PATH[1:]:
            for process in (self._controllers, self._scheduler, self._apiserver):
                process.kill()
                process.command[0] = str(server_programs(version) / Path(process.command[0]).name)
            self.plane.start_api_server(0)
            assert self.api.get("/version")["minor"] == version.split(".")[1]
            self._controllers.start()
            self._scheduler.start()
        self.kubectl("delete --wait=false", objects=services)

    def kubectl(self, words: str, objects: Sequence[Object] = ()) -> None:
        """Run kubectl, with ``objects`` as its file. Raises AssertionError if it fails."""
        file = ["--filename=-"] if objects else []
        self._run([str(self._kubectl), *words.split(), *file], "\n".join(map(json.dumps, objects)))

    def helm(self, words: str) -> None:
        """Run Helm. Raises AssertionError if it fails."""
        self._run([str(helm_program()), *words.split()], "")

    def _run(self, command: list[str], text: str) -> None:
        done = run(command, input=text, env=self._environment)
        assert done.returncode == 0, f"{Path(command[0]).name} {command[1]}: {done.stderr.strip()}"

    def define(self, definition: Object) -> None:
        """Create a CustomResourceDefinition, and wait until kubectl can discover its kind."""
        self.kubectl("apply --validate=false", [definition])
        group, plural = definition["spec"]["group"], definition["spec"]["names"]["plural"]
        self.plane.wait_until(lambda: plural in str(self.api.get(f"/apis/{group}/v1")), "a new kind")

    @contextmanager
    def paused_controllers(self) -> Iterator[None]:
        os.kill(self._controllers.pid, signal.SIGSTOP)
        try:
            yield
        finally:
            os.kill(self._controllers.pid, signal.SIGCONT)


@contextmanager
def running_site(product: Dqlite, version: str, folder: Path) -> Iterator[Site]:
    """Yield a started site with this version of Kubernetes. Raises NotBuilt."""
    programs = Programs(server_programs(version), version)
    options = Options(extra=(*DEFAULT_ARCHIVE, *MEMBER_FLAGS))
    with Cluster(product, options=options, directory=folder) as cluster:
        machines = Machines(cluster)
        urls = ",".join(member.address.client_url for member in cluster.start().members)
        store = [f"--etcd-servers={urls}", "--etcd-compaction-interval=0"]
        with ControlPlane(programs, store, folder / "kubernetes") as plane, closing(plane.apis[0]):
            site = Site(cluster, machines, plane, folder)
            site.start()
            with site.controller.running():
                yield site
