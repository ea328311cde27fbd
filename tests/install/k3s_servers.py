"""Real k3s servers and agents on the test machines, and calls to their Kubernetes API."""

from __future__ import annotations

import json
import re
import resource
import shlex
import shutil
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any

from harness.processes import eventually
from harness.toolchains import go_program
from tests.install.containers import CONTAINERS, SOCKET, install_containerd
from tests.install.networks import GATEWAY
from tests.install.roots import SYSTEMD_MACHINES, UNITS, SystemdMachine
from tests.interop import INTEROP
from tests.kit import requirements
from tests.kubernetes.api_client import JSON, MERGE, ApiError

CONFIG = "/etc/rancher/k3s/config.yaml"
K3S_DATA = "var/lib/rancher/k3s/server"
# k3s's build tags.
K3S_TAGS = "netcgo,osusergo,providerless,urfave_cli_no_docs,sqlite_omit_load_extension"
# For the full k3s server, without the other programs in its binary.
SERVER_TAGS = f"{K3S_TAGS},no_btrfs,no_stage"
CALL_TIMEOUT_S = 30
START_TIMEOUT_S = 300.0
INSTALLER = "/var/tmp/k3s-install.sh"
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
SETTINGS_WITHOUT_AGENT = """\
disable-agent: true
flannel-backend: none
disable-cloud-controller: true
disable: servicelb
"""
# This build bundles no manifests. These have the roles of k3s's own controllers, and the others need images.
MANIFESTS = ("ccm.yaml", "rolebindings.yaml")
CURL = (
    f"curl --silent --show-error --cacert /{K3S_DATA}/tls/server-ca.crt "
    f"--cert /{K3S_DATA}/tls/client-admin.crt --key /{K3S_DATA}/tls/client-admin.key"
)
API = "https://127.0.0.1:6443"


def k3s_program(*, build: bool) -> Path:
    """Return the k3s binary. Raises NotBuilt."""
    return go_program("k3s_start", "./server", build=build, tags=SERVER_TAGS, beside=INTEROP)


@cache
def _source() -> Path:
    """Return the source directory from which ``k3s_program`` is built."""
    words = ["go", "mod", "download", "-json", "github.com/k3s-io/k3s"]
    return Path(json.loads(subprocess.check_output(words, cwd=INTEROP / "k3s_start"))["Dir"])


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
    shutil.copy(_source() / "install.sh", machine.path / INSTALLER[1:])
    (machine.path / "local/kubectl").symlink_to("k3s")  # the installer makes none if /usr/bin has one
    (machine.path / CONFIG[1:]).parent.mkdir(parents=True)
    (machine.path / CONFIG[1:]).write_text((SETTINGS if registers_node else SETTINGS_WITHOUT_AGENT) + settings)
    # k3s and its units would load modules into the kernel of the real machine.
    (machine.path / "local/modprobe").symlink_to("/bin/true")
    for unit in ("k3s", "k3s-agent"):
        drop_in = machine.path / UNITS / f"{unit}.service.d/00-test.conf"
        drop_in.parent.mkdir(exist_ok=True)
        drop_in.write_text("[Service]\nExecStartPre=\n")
    machine.check_output(f"ip route replace default via {GATEWAY}")  # k3s needs one
    if registers_node:
        (machine.path / "etc/rancher/resolv.conf").write_text(f"nameserver {GATEWAY}\n")
        (machine.path / K3S_DATA / "manifests").mkdir(parents=True)
        for name in MANIFESTS:
            shutil.copy(_source() / "manifests" / name, machine.path / K3S_DATA / "manifests")
        install_containerd(machine)


def install_k3s(machine: SystemdMachine) -> None:
    """Run k3s's installer after ``copy_k3s``, and start k3s."""
    script = f"INSTALL_K3S_SKIP_DOWNLOAD=true INSTALL_K3S_SKIP_START=true sh {INSTALLER}"
    machine.check_output(f"{script} && systemctl start k3s")


def install_agent(machine: SystemdMachine, server: SystemdMachine, host: str = "10.0.0.1") -> None:
    """Make a machine an agent of the server's cluster at ``host`` after ``copy_k3s``, and start it."""
    token = server.check_output(f"cat /{K3S_DATA}/node-token").strip()
    variables = f"INSTALL_K3S_SKIP_DOWNLOAD=true INSTALL_K3S_SKIP_START=true K3S_URL=https://{host}:6443"
    machine.check_output(f"{variables} K3S_TOKEN={token} sh {INSTALLER} && systemctl restart k3s-agent")


def invocation_id(machine: SystemdMachine) -> str:
    """Return systemd's id of the running k3s, which changes at each start; empty unless it is ready."""
    done = machine.run("systemctl --quiet is-active k3s && systemctl show --value -p InvocationID k3s")
    return done.stdout.strip()


def wait_for_k3s(machine: SystemdMachine) -> None:
    """Wait until the machine's k3s has started and its API server is ready."""
    ready = f"systemctl is-active k3s && {CURL} --fail --max-time {CALL_TIMEOUT_S} {API}/readyz"
    eventually(lambda: machine.run(ready).returncode == 0, f"k3s on {machine.name} is ready", START_TIMEOUT_S, 1.0)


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
