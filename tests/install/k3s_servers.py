"""Real k3s servers on the test machines, without an agent, and calls to their Kubernetes API."""

from __future__ import annotations

import json
import shlex
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from harness.processes import eventually
from harness.toolchains import go_program
from tests.install.roots import UNITS, SystemdMachine
from tests.interop import INTEROP
from tests.kubernetes.api_client import JSON, MERGE, ApiError

CONFIG = "/etc/rancher/k3s/config.yaml"
K3S_DATA = "var/lib/rancher/k3s/server"
# k3s's build tags.
K3S_TAGS = "netcgo,osusergo,providerless,urfave_cli_no_docs,sqlite_omit_load_extension"
# For the full k3s server, without the other programs in its binary.
SERVER_TAGS = f"{K3S_TAGS},no_btrfs,no_stage"
CALL_TIMEOUT_S = 30
START_TIMEOUT_S = 300.0
# Like k3s's own unit, for a machine that runs no containers. The cloud controller would wait for a
# role from the bundled manifests, which this build lacks.
UNIT = """\
[Service]
Type=notify
ExecStart=/usr/local/bin/k3s server --disable-agent --flannel-backend=none \\
    --disable-cloud-controller --disable=servicelb
TimeoutStartSec=0
Restart=always
RestartSec=5s
[Install]
WantedBy=multi-user.target
"""
# At each start, a server with an agent registers its Node and annotates it with the state of its
# encryption keys. `k3s secrets-encrypt` needs both, so this script does it in place of the agent.
REGISTER_NODE = f"""\
set -e
for attempt in $(seq 120); do
    kubectl apply --validate=false -f - <<END && k3s secrets-encrypt status && exit
apiVersion: v1
kind: Node
metadata:
  name: $(hostname)
  labels: {{node-role.kubernetes.io/control-plane: "true"}}
  annotations: {{k3s.io/encryption-config-hash: "$(cat /{K3S_DATA}/cred/encryption-state.json)"}}
status:
  nodeInfo: {{kubeletVersion: v1.35.0}}
END
    sleep 2
done
exit 1
"""
CURL = (
    f"curl --silent --show-error --cacert /{K3S_DATA}/tls/server-ca.crt "
    f"--cert /{K3S_DATA}/tls/client-admin.crt --key /{K3S_DATA}/tls/client-admin.key"
)
API = "https://127.0.0.1:6443"


def k3s_program(*, build: bool) -> Path:
    """Return the k3s binary. Raises NotBuilt."""
    return go_program("k3s_start", "./server", build=build, tags=SERVER_TAGS, beside=INTEROP)


def copy_k3s(machine: SystemdMachine, program: Path) -> None:
    """Put k3s, kubectl and the unit on a machine."""
    shutil.copy(program, machine.path / "local/k3s")
    (machine.path / "local/kubectl").symlink_to("k3s")
    (machine.path / UNITS / "k3s.service").write_text(UNIT)
    machine.check_output("ip route replace default via 10.0.0.250")  # k3s needs one; nothing is there


def install_k3s(machine: SystemdMachine, program: Path) -> None:
    """Stand in for k3s's installer: enable and start a server that registers its Node."""
    copy_k3s(machine, program)
    (machine.path / "local/register-node").write_text(REGISTER_NODE)
    drop_in = machine.path / UNITS / "k3s.service.d/node.conf"
    drop_in.parent.mkdir(exist_ok=True)
    drop_in.write_text("[Service]\nExecStartPost=/bin/sh /usr/local/bin/register-node\n")
    machine.check_output("systemctl daemon-reload && systemctl enable --now k3s")


def invocation_id(machine: SystemdMachine) -> str:
    """Return systemd's id of the running k3s, which changes at each start; empty unless it is ready."""
    done = machine.run("systemctl --quiet is-active k3s && systemctl show --value -p InvocationID k3s")
    return done.stdout.strip()


def wait_for_k3s(machine: SystemdMachine) -> None:
    """Wait until the machine's k3s has started and its API server is ready."""
    ready = f"systemctl is-active k3s && {CURL} --fail --max-time {CALL_TIMEOUT_S} {API}/readyz"
    eventually(lambda: machine.run(ready).returncode == 0, f"k3s on {machine.name} is ready", START_TIMEOUT_S, 1.0)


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
