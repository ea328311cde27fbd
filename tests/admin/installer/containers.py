"""Debian's containerd on a test machine, with one image that needs no registry."""

from __future__ import annotations

import hashlib
import io
import json
import os
import tarfile
from pathlib import Path

from harness.systemd.cgroups import why_no_controllers
from harness.systemd.machine import UNITS, SystemdMachine
from tests.kit.requirements import Requirement, program

BUSYBOX = Path("/bin/busybox")
IMAGE = "localhost/busybox:test"
SOCKET = "/run/containerd/containerd.sock"
CNI_PLUGINS = Path("/usr/lib/cni")
CONFIG = f"""\
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{IMAGE}"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {{bin_dir = "/usr/local/bin", conf_dir = "/etc/cni"}}
"""
UNIT = """\
[Unit]
Before=k3s.service k3s-agent.service
[Service]
Type=notify
ExecStart=containerd
KillMode=process
Delegate=yes
[Install]
WantedBy=multi-user.target
"""
# Debian lacks flannel's CNI plugin, which connects pods to a bridge with the node's subnet.
FLANNEL_PLUGIN = f"""\
#!/bin/sh
[ "$CNI_COMMAND" != DEL ] || [ -e /run/flannel/subnet.env ] || exit 0 # the pod is from an earlier boot
. /run/flannel/subnet.env
exec {CNI_PLUGINS}/bridge <<END
{{"cniVersion": "0.3.1", "name": "pods", "type": "bridge", "isDefaultGateway": true, "mtu": $FLANNEL_MTU,
 "ipam": {{"type": "host-local", "subnet": "${{FLANNEL_SUBNET%.*}}.0/24", "dataDir": "/run/cni"}}}}
END
"""


def _why_no_static_busybox() -> str:
    return "" if BUSYBOX.exists() and b"/ld-linux" not in BUSYBOX.read_bytes() else "apt install busybox-static"


# The requirements of a test that runs containers.
CONTAINERS = (
    program("containerd", "containerd"),
    program("runc", "runc"),
    program(f"{CNI_PLUGINS}/loopback", "containernetworking-plugins"),
    Requirement("busybox-static", _why_no_static_busybox),
    Requirement("cgroup-controllers", why_no_controllers),
)


def archive(files: dict[str, bytes]) -> bytes:
    """Return a tar file in which all files are executable."""
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as tar:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(content), 0o755
            tar.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()


def image(name: str = IMAGE, files: dict[str, bytes] | None = None, **settings: object) -> bytes:
    """Return an image with BusyBox and ``files``. By default it sleeps, so it can also be a pod's sandbox."""
    layer = archive({"busybox": BUSYBOX.read_bytes()} | (files or {}))
    config = {
        "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[os.uname().machine],
        "os": "linux",
        "config": {"Entrypoint": ["/busybox", "sleep", "86400"]} | settings,
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [name], "Layers": ["layer.tar"]}]
    documents = {"config.json": config, "manifest.json": manifest}
    return archive({"layer.tar": layer} | {path: json.dumps(value).encode() for path, value in documents.items()})


def install_containerd(machine: SystemdMachine) -> None:
    """Start containerd with ``IMAGE``. This reboots the machine, to give it cgroup controllers."""
    files = {
        "etc/containerd/config.toml": CONFIG,
        "etc/cni/pods.conf": json.dumps({"cniVersion": "0.3.1", "name": "pods", "type": "flannel"}),
        "local/flannel": FLANNEL_PLUGIN,
        f"{UNITS}/containerd.service": UNIT,
    }
    for name, text in files.items():
        (machine.path / name).parent.mkdir(exist_ok=True)
        (machine.path / name).write_text(text)
    (machine.path / "local/flannel").chmod(0o755)
    for plugin in ("loopback", "host-local"):
        (machine.path / "local" / plugin).symlink_to(CNI_PLUGINS / plugin)
    machine.reboot()
    machine.check_output("systemctl enable --now containerd")
    import_image(machine, image())


def import_image(machine: SystemdMachine, content: bytes) -> None:
    """Make an image available to the machine's pods."""
    (machine.path / "var/tmp/image.tar").write_bytes(content)
    machine.check_output("ctr --namespace k8s.io images import /var/tmp/image.tar")
