"""Real k3s servers on the test machines. The program is built from harness/k3s_start."""

from __future__ import annotations

import json
import shutil
import subprocess
from functools import cache
from pathlib import Path

from harness import REPOSITORY
from harness.processes import eventually
from harness.systemd.machine import UNITS, SystemdMachine
from harness.systemd.networks import GATEWAY
from harness.toolchains import go_program

HARNESS = REPOSITORY / "harness"
CONFIG = "/etc/rancher/k3s/config.yaml"
K3S_DATA = "var/lib/rancher/k3s/server"
# k3s's build tags.
K3S_TAGS = "netcgo,osusergo,providerless,urfave_cli_no_docs,sqlite_omit_load_extension"
# For the full k3s server, without the other programs in its binary.
SERVER_TAGS = f"{K3S_TAGS},no_btrfs,no_stage"
CALL_TIMEOUT_S = 30
START_TIMEOUT_S = 300.0
INSTALLER = "/var/tmp/k3s-install.sh"
# This build bundles no manifests. These have the roles of k3s's own controllers, and the others need images.
MANIFESTS = ("ccm.yaml", "rolebindings.yaml")
SETTINGS_WITHOUT_AGENT = """\
disable-agent: true
flannel-backend: none
disable-cloud-controller: true
disable: servicelb
"""
CURL = (
    f"curl --silent --show-error --cacert /{K3S_DATA}/tls/server-ca.crt "
    f"--cert /{K3S_DATA}/tls/client-admin.crt --key /{K3S_DATA}/tls/client-admin.key"
)
API = "https://127.0.0.1:6443"


def k3s_program(*, build: bool) -> Path:
    """Return the k3s binary. Raises NotBuilt."""
    return go_program("k3s_start", "./server", build=build, tags=SERVER_TAGS, beside=HARNESS)


@cache
def k3s_source() -> Path:
    """Return the source directory from which ``k3s_program`` is built."""
    words = ["go", "mod", "download", "-json", "github.com/k3s-io/k3s"]
    return Path(json.loads(subprocess.check_output(words, cwd=HARNESS / "k3s_start"))["Dir"])


def prepare_k3s(machine: SystemdMachine, settings: str) -> None:
    """Put k3s's installer and settings on a machine. The caller provides /usr/local/bin/k3s."""
    shutil.copy(k3s_source() / "install.sh", machine.path / INSTALLER[1:])
    (machine.path / "local/kubectl").symlink_to("k3s")  # the installer makes none if /usr/bin has one
    (machine.path / CONFIG[1:]).parent.mkdir(parents=True)
    (machine.path / CONFIG[1:]).write_text(settings)
    # k3s and its units would load modules into the kernel of the real machine.
    (machine.path / "local/modprobe").symlink_to("/bin/true")
    for unit in ("k3s", "k3s-agent"):
        drop_in = machine.path / UNITS / f"{unit}.service.d/00-test.conf"
        drop_in.parent.mkdir(exist_ok=True)
        drop_in.write_text("[Service]\nExecStartPre=\n")
    machine.check_output(f"ip route replace default via {GATEWAY}")  # k3s needs one


def add_manifests(machine: SystemdMachine) -> None:
    """Provide the roles of k3s's own controllers. Without them, k3s exits after 15 minutes."""
    directory = machine.path / K3S_DATA / "manifests"
    directory.mkdir(parents=True)
    for name in MANIFESTS:
        shutil.copy(k3s_source() / "manifests" / name, directory)


def install_k3s(machine: SystemdMachine) -> None:
    """Run k3s's installer after ``prepare_k3s``, and start k3s."""
    script = f"INSTALL_K3S_SKIP_DOWNLOAD=true INSTALL_K3S_SKIP_START=true sh {INSTALLER}"
    machine.check_output(f"{script} && systemctl start k3s")


def invocation_id(machine: SystemdMachine) -> str:
    """Return systemd's id of the running k3s, which changes at each start; empty unless it is ready."""
    done = machine.run("systemctl --quiet is-active k3s && systemctl show --value -p InvocationID k3s")
    return done.stdout.strip()


def wait_for_k3s(machine: SystemdMachine) -> None:
    """Wait until the machine's k3s has started and its API server is ready."""
    ready = f"systemctl is-active k3s && {CURL} --fail --max-time {CALL_TIMEOUT_S} {API}/readyz"
    eventually(lambda: machine.run(ready).returncode == 0, f"k3s on {machine.name} is ready", START_TIMEOUT_S, 1.0)
