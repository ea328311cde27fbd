"""A local copy of k3s's download site, from which its real script installs two builds of the same source."""

from __future__ import annotations

import hashlib
import os
import platform
import subprocess
from pathlib import Path

from harness.systemd.k3s import HARNESS, SERVER_TAGS
from harness.toolchains import built

OLD, NEW = "v1.35.1+k3s1", "v1.35.2+k3s1"
MOUNT_POINT = "/srv/k3s-releases"
_VERSION_SYMBOLS = ("github.com/k3s-io/k3s/pkg/version.Version", "k8s.io/component-base/version.gitVersion")


def download_site(*, build: bool) -> Path:
    """Return the directory, whose channel ``stable`` has the release NEW. Raises NotBuilt."""
    return built("go", "k3s_start", f"{OLD} {NEW}", _make, build=build, beside=HARNESS) / "site"


def _make(folder: Path) -> None:
    environment = os.environ | {"GOFLAGS": f"-mod=readonly -buildvcs=false -tags={SERVER_TAGS}"}
    architecture, name = {"x86_64": ("amd64", "k3s"), "aarch64": ("arm64", "k3s-arm64")}[platform.machine()]
    for release in (OLD, NEW):
        program = folder / "site/download" / release / name
        flags = " ".join(["-ldflags=-s -w", *(f"-X {symbol}={release}" for symbol in _VERSION_SYMBOLS)])
        subprocess.run(["go", "build", flags, "-o", program, "./server"], cwd=folder, env=environment, check=True)
        digest = hashlib.sha256(program.read_bytes()).hexdigest()
        program.with_name(f"sha256sum-{architecture}.txt").write_text(f"{digest}  {name}\n")
    (folder / "site/download/stable").symlink_to(NEW)


# It takes the place of curl on a machine, and redirects the script's URLs to the copy.
CURL = f"""\
#!/bin/bash
set -- "${{@/#https:\\/\\/get.k3s.io/file:///var/tmp/k3s-install.sh}}"
set -- "${{@/#https:\\/\\/update.k3s.io\\/v1-release\\/channels/file://{MOUNT_POINT}/download}}"
exec /usr/bin/curl "${{@/#https:\\/\\/github.com\\/k3s-io\\/k3s\\/releases/file://{MOUNT_POINT}}}"
"""
