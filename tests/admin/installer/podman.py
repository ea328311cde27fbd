"""The image of deploy/Containerfile, built and run by podman without a registry.

The base image is a minimal Debian from debootstrap, which stands in for ``python:slim``. Images and
containers are kept in a directory of the test, so the machine's own storage is never used.
"""

from __future__ import annotations

import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from harness import REPOSITORY
from harness.toolchains import BUILD_TIMEOUT_S, NotBuilt, cache
from tests.admin.installer.roots import all_wheels, wheel_of_checkout
from tests.kit.requirements import MOUNTS, NETWORK_NAMESPACES, ROOT_USER, Requirement, program, requires

# The release of Debian that has the tests' version of Python, for which the wheels were downloaded.
DEBIAN_SUITE = {11: "bookworm", 13: "trixie"}.get(sys.version_info.minor)
BASE_IMAGE = "localhost/debian-python"
IMAGE = "localhost/dqlite-py:test"
# podman's default limits exceed the hard limits of a machine that is itself a container.
LIMITS = ("--ulimit=nofile=4096:4096", "--ulimit=nproc=4096:4096")
CONTAINERS = (
    ROOT_USER,
    MOUNTS,
    NETWORK_NAMESPACES,
    program("podman", "podman"),
    program("runc", "runc"),
    program("debootstrap", "debootstrap"),
    Requirement("debian-python", lambda: "" if DEBIAN_SUITE else "run the tests with Python 3.11 or 3.13"),
)


def base_archive() -> Path:
    """Return a tar file of a Debian system with Python, from the cache if possible. Raises NotBuilt."""
    archive = cache() / f"debian-{DEBIAN_SUITE}-python.tar"
    if archive.exists():
        return archive
    cache().mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix="building-", dir=cache()) as scratch:
        options = ["--variant=minbase", "--include=python3-venv,ca-certificates"]
        # debootstrap mounts /proc in the new system; the namespace ends that mount with the program.
        command = ["unshare", "--mount", "debootstrap", *options, str(DEBIAN_SUITE), f"{scratch}/root"]
        done = subprocess.run(command, capture_output=True, text=True, timeout=BUILD_TIMEOUT_S, check=False)
        if done.returncode:
            raise NotBuilt("debian-base-image", f"debootstrap failed: {(done.stdout + done.stderr)[-200:]}")
        unused = [f"--exclude=./{path}/*" for path in ("var/cache/apt", "var/lib/apt/lists", "usr/share/doc", "dev")]
        subprocess.run(["tar", "--create", "--file=../base.tar", *unused, "."], cwd=f"{scratch}/root", check=True)
        Path(scratch, "base.tar").rename(archive)
    return archive


class Podman:
    """podman with its storage in ``folder``. ``command`` is its command line up to the subcommand."""

    def __init__(self, folder: Path) -> None:
        self._folder = folder
        self.command = [
            *("podman", "--runtime=runc", "--cgroup-manager=cgroupfs", "--events-backend=none"),
            *(f"--root={folder}/storage", f"--runroot={folder}/run", f"--tmpdir={folder}/tmp"),
        ]

    def run(self, *words: str, timeout_s: float = 120.0) -> subprocess.CompletedProcess[str]:
        """Run a subcommand, and return its result."""
        return subprocess.run(
            [*self.command, *words],
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
        )

    def output(self, *words: str, timeout_s: float = 120.0) -> str:
        """Run a subcommand that must succeed, and return its standard output."""
        done = self.run(*words, timeout_s=timeout_s)
        assert done.returncode == 0, f"podman {' '.join(words)}\n{done.stdout}{done.stderr}"
        return done.stdout

    def start(self, name: str, network: str, *words: str) -> None:
        """Start a container in the network namespace ``network``; ``words`` are options, an image and a command."""
        self.output("run", "--detach", f"--name={name}", *self.run_options(network), *words)

    def run_options(self, network: str) -> list[str]:
        """Return the options of a container in a network namespace, which knows no name server of the machine."""
        resolver = self._folder / "resolv.conf"
        resolver.write_text("nameserver 127.0.0.1\n")
        return [
            *("--pull=never", *LIMITS, "--log-driver=k8s-file", "--http-proxy=false"),
            *(f"--network=ns:/run/netns/{network}", "--dns=none", f"--volume={resolver}:/etc/resolv.conf:ro"),
        ]

    def logs(self, name: str) -> str:
        """Return everything that a container has printed."""
        done = self.run("logs", name)
        return done.stdout + done.stderr

    def remove_containers(self) -> None:
        """Kill and delete all containers in this storage, with their anonymous volumes."""
        self.output("rm", "--all", "--force", "--volumes", "--time=0")

    def import_base(self) -> None:
        """Create ``BASE_IMAGE``. Raises NotBuilt."""
        path = "--change=ENV=PATH=/usr/bin:/usr/sbin"
        self.output("import", path, str(base_archive()), BASE_IMAGE, timeout_s=BUILD_TIMEOUT_S)

    def build_options(self, apt_sources: str = "") -> list[str]:
        """Return the options of a build on ``BASE_IMAGE`` that has no network, and installs the pinned wheels."""
        settings = self._folder / "pip.conf"
        settings.write_text("[global]\nno-index = true\nfind-links = /mnt\n")
        (self._folder / "sources.list").write_text(apt_sources)
        return [
            f"--volume={self._folder}/sources.list:/etc/apt/sources.list:ro",
            *("--pull=never", "--network=none", *LIMITS, f"--build-arg=PYTHON={BASE_IMAGE}"),
            *(f"--volume={all_wheels()}:/mnt:ro", f"--volume={settings}:/etc/pip.conf:ro"),
        ]

    def build_image(self, apt_sources: str = "") -> None:
        """Build ``IMAGE`` from this checkout."""
        context = self._folder / "context"
        wheel_of_checkout(all_wheels(), context)
        what = f"--tag={IMAGE}", f"--file={REPOSITORY}/deploy/Containerfile", str(context)
        self.output("build", *self.build_options(apt_sources), *what, timeout_s=BUILD_TIMEOUT_S)


@contextmanager
def podman_with_base() -> Iterator[Podman]:
    """Yield a podman whose storage has only ``BASE_IMAGE``, and delete that storage afterwards."""
    with tempfile.TemporaryDirectory(prefix="podman-") as folder:  # podman limits the length of --runroot
        podman = Podman(Path(folder))
        try:
            podman.import_base()
            yield podman
        finally:
            podman.remove_containers()
            if (overlay := f"{folder}/storage/overlay") in Path("/proc/self/mounts").read_text():
                subprocess.run(["umount", overlay], check=True)


@contextmanager
def podman_with_image() -> Iterator[Podman]:
    """Yield a podman whose storage has ``IMAGE``, or skip the test if containers cannot run."""
    requires(*CONTAINERS)
    with podman_with_base() as podman:
        podman.build_image()
        yield podman
