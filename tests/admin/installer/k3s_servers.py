"""Real k3s servers and agents on the test machines, and calls to their Kubernetes API."""

from __future__ import annotations

import json
import re
import resource
import shlex
import shutil
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from harness.processes import eventually
from harness.systemd.k3s import (
    API,
    CALL_TIMEOUT_S,
    CURL,
    INSTALLER,
    K3S_DATA,
    SETTINGS_WITHOUT_AGENT,
    START_TIMEOUT_S,
    add_manifests,
    prepare_k3s,
    wait_for_k3s,
)
from harness.systemd.machine import SystemdMachine
from harness.systemd.networks import GATEWAY
from tests.admin.installer.containers import CONTAINERS, SOCKET, install_containerd
from tests.admin.installer.roots import SYSTEMD_MACHINES
from tests.interop.kubernetes.api_client import JSON, MERGE, ApiError
from tests.kit import requirements

# The requirements of a test with whole nodes.
K3S_NODES = (
    *SYSTEMD_MACHINES,
    *CONTAINERS,
    *(requirements.program(name, name, also_in=[Path("/usr/sbin")]) for name in ("curl", "iptables", "ipset")),
)
# The operator's own settings. Flannel, kube-proxy, network policies and the cloud controller run as by default.
SETTINGS = f"""\
container-runtime-endpoint: unix://{SOCKET}
resolv-conf: /etc/rancher/resolv.conf
kubelet-arg:
  - cgroup-driver=cgroupfs
  - cgroups-per-qos=false
  - enforce-node-allocatable=
  - fail-cgroupv1=false
  - image-gc-high-threshold=100
  - max-open-files={resource.getrlimit(resource.RLIMIT_NOFILE)[1]}
  - oom-score-adj=1000
  - volume-plugin-dir=/run/volume-plugins
"""


def without_download(command: str) -> str:
    """Return a command of the manual in its form for a site without internet access."""
    offline = rf"INSTALL_K3S_SKIP_DOWNLOAD=true \g<0> --k3s-installer {INSTALLER}"
    return re.sub(r"^.* --k3s(?= |$)", offline, command, flags=re.MULTILINE)


def copy_k3s(machine: SystemdMachine, program: Path, settings: str = "", *, registers_node: bool = True) -> None:
    """Put k3s's binary, installer and settings on a machine, without installing it.

    A machine that registers a node also gets containerd, which reboots it. Otherwise k3s runs without its agent.
    """
    if program.stat().st_dev == machine.path.stat().st_dev:
        (machine.path / "local/k3s").hardlink_to(program)  # the machines then share its pages
    else:
        shutil.copy(program, machine.path / "local/k3s")
    prepare_k3s(machine, (SETTINGS if registers_node else SETTINGS_WITHOUT_AGENT) + settings)
    if registers_node:
        (machine.path / "etc/rancher/resolv.conf").write_text(f"nameserver {GATEWAY}\n")
        add_manifests(machine)
        install_containerd(machine)


def install_agent(machine: SystemdMachine, server: SystemdMachine, host: str = "10.0.0.1") -> None:
    """Make a machine an agent of the server's cluster at ``host`` after ``copy_k3s``, and start it."""
    token = server.check_output(f"cat /{K3S_DATA}/node-token").strip()
    variables = f"INSTALL_K3S_SKIP_DOWNLOAD=true INSTALL_K3S_SKIP_START=true K3S_URL=https://{host}:6443"
    machine.check_output(f"{variables} K3S_TOKEN={token} sh {INSTALLER} && systemctl restart k3s-agent")


def ready_nodes(server: SystemdMachine) -> dict[str, str]:
    """Return the address of each node that is Ready and has no taint, by its name. Raises ApiError."""
    return {
        node["metadata"]["name"]: node["status"]["addresses"][0]["address"]
        for node in call(server, "GET", "/api/v1/nodes")["items"]
        if not node["spec"].get("taints")
        and any((one["type"], one["status"]) == ("Ready", "True") for one in node["status"].get("conditions", ()))
    }


def wait_for_nodes(machines: Sequence[SystemdMachine]) -> None:
    """Wait until the machines are nodes that accept pods. The first one must be a server."""
    wait_for_k3s(machines[0])
    names = {machine.name for machine in machines}
    eventually(lambda: names <= ready_nodes(machines[0]).keys(), f"{sorted(names)} are Ready", START_TIMEOUT_S, 1.0)


def call(machine: SystemdMachine, method: str, path: str, body: Any = None) -> Any:
    """Call the machine's own API server once, and return the parsed response. Raises ApiError."""
    command = f"{CURL} --max-time {CALL_TIMEOUT_S} --write-out '\\n%{{http_code}}' -X {method} '{API}{path}'"
    if body is not None:
        kind = MERGE if method == "PATCH" else JSON
        command += f" -H 'Content-Type: {kind}' --data {shlex.quote(json.dumps(body))}"
    done = machine.run(command)
    content, _, status = done.stdout.rpartition("\n")
    if done.returncode or not status.startswith("2"):
        text = f"{machine.name}: {method} {path}: {' '.join((content + done.stderr).split())[:300]}"
        raise ApiError(0 if done.returncode else int(status), text)
    return json.loads(content)


class Watch:
    """The events that one watch request has received so far."""

    def __init__(self, output: Path) -> None:
        self._output = output

    def events(self) -> list[Any]:
        *complete, _ = self._output.read_text().split("\n")
        return [json.loads(line) for line in complete]


@contextmanager
def watch(machine: SystemdMachine, path: str, resource_version: str) -> Iterator[Watch]:
    """Watch a collection through the machine's API server. The request is never repeated."""
    output = machine.path / "run/watch.json"
    output.write_text("")
    url = f"{API}{path}?watch=true&resourceVersion={resource_version}"
    pid = machine.check_output(f"{CURL} --no-buffer '{url}' >/run/watch.json 2>/run/watch.log & echo $!")
    try:
        yield Watch(output)
    finally:
        machine.run(f"kill {pid}")  # fails if the server has ended the watch
