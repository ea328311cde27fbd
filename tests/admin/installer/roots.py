"""The requirements of the systemd test machines, and the wheels from which they install the program."""

from __future__ import annotations

import hashlib
import os
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from deploy import pin_requirements
from harness import REPOSITORY
from harness.systemd import cgroups
from harness.systemd.machine import LINKS, SYSTEMD, SystemdMachine, booted
from harness.toolchains import NotBuilt, cache
from tests.kit.requirements import MOUNTS, NETWORK_NAMESPACES, Requirement, program

WHEELS_TIMEOUT_S = 600.0


def _why_no_merged_usr() -> str:
    is_merged = all(Path("/", name).is_symlink() for name in LINKS[:3])
    return "" if is_merged else "use a distribution whose programs are all in /usr"


def _why_no_cgroups() -> str:
    return "" if cgroups.own_cgroup() else "systemd needs a writable cgroup v2 hierarchy"


# The requirements of a test that boots these machines.
SYSTEMD_MACHINES = (
    NETWORK_NAMESPACES,
    MOUNTS,
    Requirement("merged-usr", _why_no_merged_usr),
    program("systemd", "systemd", also_in=[SYSTEMD.parent]),
    Requirement("cgroups", _why_no_cgroups),
)


def wheels() -> Path:
    """Return a directory with all packages that an installation needs.

    The machines cannot reach a registry. Raises NotBuilt if this one cannot either.
    """
    return _downloaded("build", "runtime", "s3", "encryption")


def all_wheels() -> Path:
    """Return a directory with the pinned packages of all features. Raises NotBuilt."""
    return _downloaded(*pin_requirements.groups())


def build_tools() -> Path:
    """Return a directory with the packages that build a wheel of this project; raises NotBuilt."""
    return _downloaded("build")


def _downloaded(*groups: str) -> Path:
    pins = [REPOSITORY / "dqlite_py" / "requirements" / f"{group}.txt" for group in groups]
    what = [f"--requirement={path}" for path in pins]
    about = b"".join(path.read_bytes() for path in pins) + sys.version.encode()
    place = cache() / f"wheels-{hashlib.sha256(about).hexdigest()[:16]}"
    if place.exists():
        return place
    cache().mkdir(parents=True, exist_ok=True)
    scratch = tempfile.mkdtemp(prefix="building-", dir=cache())
    try:
        pip = [sys.executable, "-m", "pip", "wheel", "--quiet", "--retries=2", "--timeout=10"]
        done = subprocess.run(
            [*pip, f"--wheel-dir={scratch}", *what],
            capture_output=True,
            text=True,
            timeout=WHEELS_TIMEOUT_S,
            check=False,
        )
        if done.returncode:
            raise NotBuilt("pip:pinned-wheels", f"pip failed: {done.stderr[-200:]}")
        with suppress(OSError):  # another test run has made it meanwhile
            Path(scratch).rename(place)
    finally:
        shutil.rmtree(scratch, ignore_errors=True)
    return place


def build_environment(packages: Path) -> dict[str, str]:
    """Return variables with which the build backend runs from its wheels without installation."""
    return {**os.environ, "PYTHONPATH": os.pathsep.join(map(str, packages.glob("*-none-any.whl")))}


def wheel_of_checkout(packages: Path, folder: Path, checkout: Path = REPOSITORY) -> str:
    """Build a checkout into ``folder`` and return the path of the wheel."""
    subprocess.run(
        [sys.executable, "-m", "hatchling", "build", "--target=wheel", f"--directory={folder}"],
        cwd=checkout,
        env=build_environment(packages),
        check=True,
        capture_output=True,
        timeout=WHEELS_TIMEOUT_S,
    )
    (wheel,) = folder.glob("*.whl")
    return str(wheel)


@contextmanager
def roots(count: int, folder: Path) -> Iterator[list[SystemdMachine]]:
    """Yield machines ``n1``, ``n2`` and so on, at 10.0.0.1 and up. Raises NotBuilt.

    The first installs from the checkout, and the others from a wheel of it, which is faster.
    """
    packages = wheels()
    own = wheel_of_checkout(packages, folder / "own")
    with booted(count, folder, packages, own) as found:
        yield found
