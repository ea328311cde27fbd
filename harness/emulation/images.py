"""Cached disk images of Debian 13. No program of the target architecture runs during a build."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Sequence
from pathlib import Path

from harness.emulation.architectures import Architecture
from harness.toolchains import BUILD_TIMEOUT_S, cached_directory, digest_of_files

HERE = Path(__file__).parent
SUITE = "trixie"
PACKAGES = ("?essential", "busybox-static", "dbus", "iproute2", "kmod", "mawk", "mount", "passwd", "systemd-sysv")


def image(architecture: Architecture, further_packages: Sequence[str] = ()) -> Path:
    """Return a directory with the files ``kernel``, ``initrd`` and ``disk``, which the caller must not change."""
    unpacked = _unpacked(architecture, [*PACKAGES, architecture.kernel_package, *further_packages])

    def make(folder: Path) -> None:
        subprocess.run(["bash", HERE / "image.sh", unpacked], cwd=folder, check=True, timeout=BUILD_TIMEOUT_S)

    return cached_directory(f"machine-image-{digest_of_files(HERE.glob('*.sh'), unpacked.name)}", make)


def _unpacked(architecture: Architecture, packages: Sequence[str]) -> Path:
    """Return a directory with the files of these packages and their dependencies."""
    options = [f"--architectures={architecture.debian_name}", *(f"--include={name}" for name in packages), SUITE]

    def make(folder: Path) -> None:
        mirror = os.environ.get("DEBIAN_MIRROR", "http://deb.debian.org/debian")
        command = ["mmdebstrap", "--variant=extract", "--skip=check/qemu", *options, str(folder), mirror]
        subprocess.run(command, stdin=subprocess.DEVNULL, check=True, timeout=BUILD_TIMEOUT_S)

    return cached_directory(f"machine-files-{digest_of_files((), ' '.join(options))}", make)
