"""The .deb and the .rpm of the checkout, and their installation on test machines.

Python and the dependencies are built once into the cache of the tests. The packages are cached by
the content of the wheel, so they include changes that are not committed.
"""

from __future__ import annotations

import platform
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Literal

from harness import REPOSITORY, released
from harness.systemd.machine import SystemdMachine
from harness.toolchains import cache, cached_directory, digest_of_files
from tests.admin.installer.roots import build_tools, wheel_of_checkout
from tests.kit.requirements import program

Format = Literal["deb", "rpm"]

BUILD_TIMEOUT_S = 1800.0
HOST = platform.machine()
KEPT_PACKAGES = 8  # each takes 60 MB, and every change to the program makes a new one
# The requirements of a test that builds or installs a package.
PACKAGE_TOOLS = (program("go", "golang"), program("apt-get", "apt"), program("dpkg", "dpkg"))
# After a reboot, boot.sh mounts the same overlay. It hides the policy-rc.d of a host that is a container.
WRITABLE_USR = """
if [ ! -d /usr.upper ]; then
    mkdir -p /usr.upper /usr.work /var/lib/dpkg /run/local && mount --rbind /usr/local /run/local &&
    mount -t overlay overlay -o lowerdir=/usr,upperdir=/usr.upper,workdir=/usr.work /usr &&
    mount --rbind /run/local /usr/local && rm -f /usr/sbin/policy-rc.d
fi
"""


def deb_of_checkout() -> Path:
    """Return the .deb of the checkout for this machine. The first call takes several minutes."""
    return package_of_checkout("deb")


def package_of_checkout(kind: Format, version: str = "", architecture: str = HOST) -> Path:
    """Return a package of the checkout, which reports ``version`` if one is given."""
    with tempfile.TemporaryDirectory() as scratch:
        wheel = Path(wheel_of_checkout(build_tools(), Path(scratch)))
        runtime = _runtime(architecture)

        def make(folder: Path) -> None:
            tree = Path(scratch, "tree")
            shutil.copytree(runtime, tree, symlinks=True)
            _run_script("deploy/onefile/program.sh", sys.executable, wheel, tree)
            if version:
                (metadata,) = tree.glob("lib/python3/dist-packages/dqlite_py-*.dist-info")
                metadata.rename(metadata.with_name(f"dqlite_py-{version}.dist-info"))
            _run_script("deploy/packages/build.sh", sys.executable, tree, folder, kind)

        sources = [wheel, REPOSITORY / "deploy/onefile/program.sh", *(REPOSITORY / "deploy/packages").rglob("*.*")]
        sources += (REPOSITORY / "docs").glob("*.md")
        folder = cached_directory(f"package-{kind}-{digest_of_files(sources, f'{runtime} {version}')}", make)
    folder.touch()
    for old in sorted(cache().glob("package-*"), key=lambda path: path.stat().st_mtime)[:-KEPT_PACKAGES]:
        shutil.rmtree(old, ignore_errors=True)  # another test run may be removing it too
    (package,) = folder.iterdir()
    return package


def deb_of_release(commit: str, architecture: str = HOST) -> Path:
    """Return a .deb with a release's program and package scripts, and the checkout's dependencies."""
    released.source(commit)  # raises NotInClone
    runtime = _runtime(architecture)

    def make(folder: Path) -> None:
        with tempfile.TemporaryDirectory() as scratch:
            source, tree, archive = (Path(scratch, name) for name in ("source", "tree", "source.tar"))
            subprocess.run(["git", "archive", "--prefix=source/", "-o", archive, commit], cwd=REPOSITORY, check=True)
            subprocess.run(["tar", "-xf", archive], cwd=scratch, check=True)
            wheel = wheel_of_checkout(build_tools(), Path(scratch), source)
            shutil.copytree(runtime, tree, symlinks=True)
            (script,) = source.glob("**/onefile/program.sh")  # its directory depends on the release
            _run_script(script, sys.executable, wheel, tree, checkout=source)
            _run_script("deploy/packages/build.sh", sys.executable, tree, folder, "deb", checkout=source)

    (package,) = cached_directory(f"released-deb-{commit}-{runtime.parent.name}", make).iterdir()
    return package


def copy_package(machine: SystemdMachine, package: Path) -> str:
    """Copy a package to a machine, make the machine's /usr writable, and return the path there."""
    machine.check_output(WRITABLE_USR)
    shutil.copy(package, machine.path / "var/tmp")
    return f"/var/tmp/{package.name}"


def install_deb(machine: SystemdMachine, package: Path) -> None:
    """Install or upgrade a .deb with dpkg."""
    machine.check_output(f"dpkg --install {copy_package(machine, package)}")


def _runtime(architecture: str) -> Path:
    """Return the tree with Python and the dependencies."""
    sources = [REPOSITORY / "deploy/onefile" / name for name in ("runtime.sh", "python.sh", "dqlite-py.sh")]
    sources += (REPOSITORY / "dqlite_py/requirements").glob("*.txt")

    def make(folder: Path) -> None:
        _run_script("deploy/onefile/runtime.sh", sys.executable, architecture, folder / "tree")

    return cached_directory(f"runtime-{architecture}-{digest_of_files(sources, sys.version)}", make) / "tree"


def _run_script(*words: str | Path, checkout: Path = REPOSITORY) -> None:
    subprocess.run(["sh", *words], cwd=checkout, check=True, timeout=BUILD_TIMEOUT_S)
