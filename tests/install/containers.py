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


def _archive(files: dict[str, bytes]) -> bytes:
    buffer = io.BytesIO()
    with tarfile.open(fileobj=buffer, mode="w") as tar:
        for name, content in files.items():
            entry = tarfile.TarInfo(name)
            entry.size, entry.mode = len(content), 0o755
            tar.addfile(entry, io.BytesIO(content))
    return buffer.getvalue()


def image() -> bytes:
    """Return an image that only has BusyBox. By default it sleeps, so it can also be a pod's sandbox."""
    layer = _archive({"busybox": BUSYBOX.read_bytes()})
    config = {
        "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[os.uname().machine],
        "os": "linux",
        "config": {"Entrypoint": ["/busybox", "sleep", "86400"]},
        "rootfs": {"type": "layers", "diff_ids": [f"sha256:{hashlib.sha256(layer).hexdigest()}"]},
    }
    manifest = [{"Config": "config.json", "RepoTags": [IMAGE], "Layers": ["layer.tar"]}]
    documents = {"config.json": config, "manifest.json": manifest}
    return _archive({"layer.tar": layer} | {name: json.dumps(value).encode() for name, value in documents.items()})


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
    (machine.path / "var/tmp/image.tar").write_bytes(image())
    machine.reboot()
    machine.check_output("systemctl enable --now containerd && ctr --namespace k8s.io images import /var/tmp/image.tar")
