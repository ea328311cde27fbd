"""The manifests in ``deploy/``: their commands, run as a kubelet would, form one cluster.

The test of docs/kubernetes.md checks that an API server accepts the manifests.
"""

from __future__ import annotations

import json
import shlex
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest
import yaml

from dqlite_py.cli.main import main
from harness import REPOSITORY
from harness.machines import Machine, Machines
from harness.processes import eventually
from tests.docs.certificates import create_certificates
from tests.docs.pages import PAGE_REQUIREMENTS, SECRETS, write_secrets
from tests.kit.requirements import requires

DEPLOY = REPOSITORY / "deploy"
MEMBERS = 3
READY_TIMEOUT_S = 120.0


def spec_of(file: str, kind: str) -> Any:
    """Return the spec of the only object of this kind in a manifest file."""
    objects = yaml.safe_load_all((DEPLOY / file).read_text())
    (found,) = (one["spec"] for one in objects if one["kind"] == kind)
    return found


class Pod:
    """A container of a manifest on a machine of its own."""

    def __init__(self, machine: Machine, address: str, container: Any) -> None:
        self._machine = machine
        self._address = address
        self._container = container
        self._ports = {one["name"]: one["containerPort"] for one in container.get("ports", ())}

    def start(self, there: Mapping[str, str]) -> None:
        """Start the container's command. ``there`` has substitutes for what a kubelet provides."""
        line = shlex.join(["dqlite-py", *self._container["args"]])
        for name, here in there.items():
            assert name in line
            line = line.replace(name, here)
        self._machine.serve(f"exec {line}")

    def is_healthy(self) -> bool:
        """Return whether all of the container's probes succeed."""
        probes = [probe for name, probe in self._container.items() if name.endswith("Probe")]
        assert len(probes) == 3
        urls = [self._url(**probe["httpGet"]) for probe in probes]
        return self._machine.run(f"curl -sf {' '.join(urls)}").returncode == 0

    def _url(self, path: str, port: int | str, host: str = "") -> str:
        return f"http://{host or self._address}:{self._ports.get(str(port), port)}{path}"


def test_the_images_default_command_is_valid(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    *_, last = (DEPLOY / "Containerfile").read_text().splitlines()
    server, *flags = json.loads(last.removeprefix("CMD ").replace("=/data/", f"={tmp_path}/"))  # the image's volume
    assert main([server, "--check-config", *flags]) == 0
    assert capsys.readouterr().err == ""


def statefulset_substitutes(folder: Path, number: int) -> dict[str, str]:
    """Return the substitutes for a StatefulSet pod: its secret, its name and its peers' hosts."""
    hosts = {f"dqlite-py-{other}.dqlite-py-members": f"10.0.0.{other + 1}" for other in range(MEMBERS)}
    return {"/secret": str(folder), "$(NAME)": f"dqlite-py-{number}", **hosts}


def static_pod_substitutes(folder: Path, number: int) -> dict[str, str]:
    """Return the substitutes for a static pod: the machine's files and its name."""
    return {"/etc/dqlite-py": str(folder), "--name=n1": f"--name=n{number + 1}"}


@pytest.mark.process
@pytest.mark.parametrize("file", ["statefulset.yaml", "static-pod.yaml"])
def test_the_pods_form_a_cluster(file: str, tmp_path: Path) -> None:
    requires(*PAGE_REQUIREMENTS)
    if file == "static-pod.yaml":
        spec, given = spec_of(file, "Pod"), static_pod_substitutes
    else:
        of_set = spec_of(file, "StatefulSet")
        assert of_set["replicas"] == MEMBERS
        spec, given = of_set["template"]["spec"], statefulset_substitutes
    (container,) = spec["containers"]
    with Machines(MEMBERS, tmp_path) as machines:
        create_certificates(machines)
        pods = []
        for number, machine in enumerate(machines.all):
            folder = machine.folder
            write_secrets(machine)
            pods.append(Pod(machine, f"10.0.0.{number + 1}", container))
            pods[-1].start({"/data/": f"{folder}/", **given(folder, number)})
        eventually(lambda: all(pod.is_healthy() for pod in pods), "all are ready", READY_TIMEOUT_S)
        if file == "statefulset.yaml":
            members = "dqlite-py member list --endpoints 10.0.0.2:2379"
            assert machines.all[0].run(members).returncode == 1
            assert machines.all[0].run(f"{members} --user root:{SECRETS['root-password']}").returncode == 0
