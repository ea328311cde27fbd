"""docs/kubernetes.md, with Kubernetes' own API server, controllers and scheduler."""

from __future__ import annotations

import re
import shlex
import subprocess
from pathlib import Path

import pytest
import yaml

from harness import REPOSITORY
from harness.machines import Machines
from harness.processes import eventually
from tests.docs.certificates import create_certificates
from tests.docs.control_plane import ControlPlane, programs
from tests.docs.pages import DOCS, PAGE_REQUIREMENTS, CodeBlock, PageRunner, code_blocks
from tests.kit.requirements import requires

# The flags that k3s passes to kube-apiserver when its datastore is etcd.
K3S = {
    "--datastore-endpoint": "--etcd-servers",
    "--datastore-cafile": "--etcd-cafile",
    "--datastore-certfile": "--etcd-certfile",
    "--datastore-keyfile": "--etcd-keyfile",
}
JSON = " --storage-media-type=application/json"
PODS = 6


@pytest.fixture(scope="module")
def folder(request: pytest.FixtureRequest) -> Path:
    return programs(build=request.config.getoption("--long"))


def block(words: str) -> CodeBlock:
    """Return the block of the page with these words in it."""
    (found,) = (one for one in code_blocks(DOCS / "kubernetes.md") if words in one.text)
    return found


def validate_manifests(plane: ControlPlane) -> None:
    """Have the API server validate this project's manifests in a dry run."""
    for name in ("statefulset.yaml", "static-pod.yaml"):
        for one in yaml.safe_load_all((REPOSITORY / "deploy" / name).read_text()):
            group = f"apis/{one['apiVersion']}" if "/" in one["apiVersion"] else "api/v1"
            space = one["metadata"].get("namespace", "default")
            plural = f"{one['kind'].lower()}s"
            path = f"/{group}/namespaces/{space}/{plural}?dryRun=All&fieldValidation=Strict"
            answer = plane.request(f"'{path}'", one)
            assert '"uid"' in answer, f"{name}: {answer}"


@pytest.mark.process
def test_a_control_plane_runs_on_the_cluster(folder: Path, tmp_path: Path) -> None:
    requires(*PAGE_REQUIREMENTS)
    with Machines(4, tmp_path) as machines:
        create_certificates(machines)
        typist = PageRunner(machines)
        typist.run_block(block("dqlite-py server"))
        plane = ControlPlane(machines.all[3], folder)
        plane.start(block("kube-apiserver \\").text.strip() + JSON)
        plane.deploy(PODS, nodes=2)
        eventually(lambda: plane.scheduled_pod_count() == PODS, "pods on nodes", 60.0)
        validate_manifests(plane)
        typist.run_block(block("FROM kv"))
        counted = [int(count) for count in re.findall(r"^node\d +(\d+)", typist.printed, re.MULTILINE)]
        assert sum(counted) == PODS

        _, _, _, *flags = shlex.split(block("k3s server").text.replace("\\\n", " "))
        pairs = [flag.split("=", 1) for flag in flags]
        assert {name for name, _ in pairs} == K3S.keys()
        plane.start(" ".join(["kube-apiserver", *(f"{K3S[name]}={value}" for name, value in pairs)]))
        assert plane.scheduled_pod_count() == PODS


def test_kubeadm_accepts_the_configuration(folder: Path, tmp_path: Path) -> None:
    config = tmp_path / "config.yml"
    config.write_text(block("ClusterConfiguration").text)
    command = [folder / "kubeadm", "config", "validate", f"--config={config}"]
    done = subprocess.run(command, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done
