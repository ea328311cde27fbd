"""Substitutes for the container images of the tests, made without a registry."""

from __future__ import annotations

import hashlib
import io
import json
import os
import re
import shutil
import subprocess
import tarfile
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

from harness.products import etcd_binary
from tests.admin.installer.containers import BUSYBOX

REGISTRY = "localhost"
PAUSE = "pause:3.10.1"
# The programs that tests run in agnhost and jessie-dnsutils, with their Debian packages.
NETWORK_TOOLS = {
    "curl": "curl",
    "dig": "bind9-dnsutils",
    "getent": "libc-bin",
    "nc.openbsd": "netcat-openbsd",
    "ss": "iproute2",
}
WEB_ROOT = "usr/share/nginx/html"
WEB_SERVER = ("sh", "-c", f"trap exit TERM; httpd -f -h /{WEB_ROOT} & wait")  # PID 1 ignores TERM by default


class Image(NamedTuple):
    layers: Sequence[str]
    entrypoint: Sequence[str] = ()
    command: Sequence[str] = ()


AGNHOST = Image(["shell", "agnhost"], ["/agnhost"], ["pause"])
NGINX = Image(["shell"], command=WEB_SERVER)
# `e2e.test --list-images` prints the tags. Tests name further images, but do not need them to start.
IMAGES = {
    PAUSE: Image(["pause"], ["/pause"]),
    "agnhost:2.55": AGNHOST,
    "agnhost:2.59": AGNHOST,
    "busybox:1.37.0-1": Image(["shell"], command=["sh"]),
    "etcd:3.6.6-0": Image(["shell", "etcd"]),
    "jessie-dnsutils:1.7": Image(AGNHOST.layers, command=["bash"]),
    "nautilus:1.7": AGNHOST._replace(command=["test-webserver"]),
    "nginx:1.14-4": NGINX,
    "nginx:1.15-4": NGINX,
    "nonewprivs:1.3": Image(["shell", "nonewprivs"], command=["/nonewprivs"]),
    # With k3s's libraries, it saves a certificate, and the test mounts the default directory read-only.
    "sample-apiserver:1.29.2": Image(["shell", "sample-apiserver"], ["/sample-apiserver", "--cert-dir=/tmp"]),
}


class Entry(NamedTuple):
    """A member of a tar archive."""

    content: bytes = b""
    mode: int = 0o755
    kind: bytes = tarfile.REGTYPE
    target: str = ""


def _link(target: str) -> Entry:
    return Entry(kind=tarfile.SYMTYPE, target=target)


def _tar(entries: Mapping[str, Entry]) -> bytes:
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for name, entry in entries.items():
            header = tarfile.TarInfo(name)
            header.size, header.mode = len(entry.content), entry.mode
            header.type, header.linkname = entry.kind, entry.target
            tar.addfile(header, io.BytesIO(entry.content))
    return archive.getvalue()


def _program(destination: str, source: str | Path, mode: int = 0o755) -> dict[str, Entry]:
    """Return a program with its shared libraries."""
    path = Path(shutil.which(source) or source)
    listing = subprocess.run(["ldd", path], capture_output=True, text=True, check=False)  # fails for static programs
    libraries = {
        # The image has no ld.so.conf, so each library except the loader goes to a default directory.
        f"usr/lib/{soname}" if soname else file: Entry(Path("/", file).read_bytes())
        for soname, file in re.findall(r"^\s(?:(\S+) => )?/(\S+) \(", listing.stdout, re.MULTILINE)
    }
    return libraries | {destination: Entry(path.read_bytes(), mode)}


def _shell_layer() -> dict[str, Entry]:
    applets = subprocess.check_output([BUSYBOX, "--list"], text=True).split()
    return {
        **{name: Entry(mode=0o1777, kind=tarfile.DIRTYPE) for name in ("root", "tmp", "uploads", "var/run")},
        **{f"{directory}/{name}": _link("/bin/busybox") for directory in ("bin", "usr/bin") for name in applets},
        **_program("bin/busybox", BUSYBOX),
        **_program("bin/bash", "bash"),
        # Tests that run `sh` need variables with hyphens, which Debian's BusyBox does not pass on.
        # A test that runs `/bin/sh` compares an error message with that of BusyBox.
        "usr/bin/sh": _link("/bin/bash"),
        "etc/passwd": Entry(b"root:x:0:0::/root:/bin/sh\nnobody:x:65534:65534::/:/bin/false\n"),
        "etc/group": Entry(b"root:x:0:\nnogroup:x:65534:\n"),
        "etc/nsswitch.conf": Entry(b"hosts: files dns\n"),
        f"{WEB_ROOT}/index.html": Entry(b"This server is a substitute for nginx.\n"),
    }


def _agnhost_layer(programs: Path) -> dict[str, Entry]:
    layer = _program("agnhost", programs / "agnhost")
    for tool in NETWORK_TOOLS:
        layer |= _program(f"usr/bin/{Path(tool).stem}", tool)
    for name in ("localhost.crt", "localhost.key", "data.json", "nautilus.jpg"):
        layer[name] = Entry((programs / name).read_bytes())
    # BusyBox's shell would run its own nc, which lacks options that the tests use.
    return layer | {"bin/sh": _link("bash"), "agnhost-2": _link("agnhost")}


def image_archive(programs: Path) -> bytes:
    """Return ``IMAGES`` in the format of ``docker save``. ``programs`` is the result of build.sh."""
    layers = {
        "shell": _shell_layer(),
        "agnhost": _agnhost_layer(programs),
        "pause": _program("pause", programs / "pause"),
        "nonewprivs": _program("nonewprivs", programs / "nonewprivs", mode=0o4755),
        "sample-apiserver": _program("sample-apiserver", programs / "sample-apiserver"),
        "etcd": _program("usr/local/bin/etcd", etcd_binary("etcd")),
    }
    files = {name: _tar(entries) for name, entries in layers.items()}
    digests = {name: f"sha256:{hashlib.sha256(content).hexdigest()}" for name, content in files.items()}
    manifest = []
    for tag, image in IMAGES.items():
        configuration = {
            "os": "linux",
            "architecture": {"x86_64": "amd64", "aarch64": "arm64"}[os.uname().machine],
            "rootfs": {"type": "layers", "diff_ids": [digests[name] for name in image.layers]},
            "config": {
                "Entrypoint": image.entrypoint,
                "Cmd": image.command,
                "Env": ["PATH=/usr/bin:/bin"],
                "Labels": {"tag": tag},  # gives each tag its own image id, so that tests can observe an update
            },
        }
        files[f"{tag}.json"] = json.dumps(configuration).encode()
        manifest.append({"RepoTags": [f"{REGISTRY}/{tag}"], "Config": f"{tag}.json", "Layers": image.layers})
    files["manifest.json"] = json.dumps(manifest).encode()
    return _tar({name: Entry(content) for name, content in files.items()})
