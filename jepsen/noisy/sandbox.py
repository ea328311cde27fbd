"""Private mount and network namespaces, and a small file system for each server.

Mounts and loop devices disappear with the last process of the namespace, even after a SIGKILL.
Connection floods stay on the private loopback interface.
"""

from __future__ import annotations

import os
import shutil
import subprocess
from collections.abc import Callable, Sequence
from pathlib import Path

from harness.ledger import ResourceLedger
from harness.products import Address
from jepsen.net.namespaces import CLIENT_PORT, METRICS_PORT, PEER_PORT, run
from jepsen.run import CannotRun

UNSHARE = ("unshare", "--mount", "--net")
ENTERED = "JEPSEN_SANDBOX_PID"
SECOND_PREFIX = "sql-"
SECOND_PORT_OFFSET = 100


def unavailable() -> str | None:
    """Return why this machine cannot provide the sandbox, or None if it can."""
    if not shutil.which("unshare") or not shutil.which("ip"):
        return "the noisy-neighbour suite needs Debian's util-linux and iproute2"
    if subprocess.run([*UNSHARE, "true"], capture_output=True, check=False).returncode != 0:
        return "the noisy-neighbour suite needs root, for mount and network namespaces"
    return None


def enter(command: Sequence[str]) -> None:
    """Replace this process by ``command`` in new namespaces, or return if that has been done.

    Raises CannotRun.
    """
    if os.environ.get(ENTERED) == str(os.getpid()):
        run("ip", "link", "set", "lo", "up")
        return
    if reason := unavailable():
        raise CannotRun(reason)
    os.execvpe(UNSHARE[0], [*UNSHARE, *command], {**os.environ, ENTERED: str(os.getpid())})


class PrivateLoopback:
    """The part of ``Network`` that a cluster without network faults needs.

    The members of a second cluster have the hosts of the first, with other names and ports.
    """

    def __init__(self, *, is_second: bool) -> None:
        self._prefix, self._port_offset = (SECOND_PREFIX, SECOND_PORT_OFFSET) if is_second else ("", 0)

    def place(self, name: str, number: int, directory: Path) -> Address:
        client, peer, metrics = (port + self._port_offset for port in (CLIENT_PORT, PEER_PORT, METRICS_PORT))
        return Address(self._prefix + name, directory, client, peer, peer, metrics, f"127.0.0.{10 + number}")

    def watch_processes(self, pids: Callable[[], dict[str, int]]) -> None:
        """Do nothing: there is no proxy that has to identify the members."""

    def close(self) -> None:
        """Do nothing: the interface belongs to the namespace."""


def mount_disk(mount_point: Path, size_bytes: int, ledger: ResourceLedger) -> str:
    """Mount an empty file system and return its type: ext4, or tmpfs without loop devices."""
    mount_point.mkdir()
    ledger.add("mounts", str(mount_point))
    try:
        _mount_image(mount_point, size_bytes)
    except (RuntimeError, FileNotFoundError):  # the report names the type that was used
        run("mount", "-t", "tmpfs", "-o", f"size={size_bytes}", "jepsen", str(mount_point))
        return "tmpfs"
    return "ext4"


def _mount_image(mount_point: Path, size_bytes: int) -> None:
    image = mount_point.with_suffix(".img")
    with image.open("wb") as file:
        os.posix_fallocate(file.fileno(), 0, size_bytes)
    run("mkfs.ext4", "-q", "-m", "0", "-b", "4096", "-E", "nodiscard", str(image))
    # Without direct I/O, each page would be cached twice and charged to the server twice.
    device = run("losetup", "--find", "--show", "--direct-io=on", str(image)).strip()
    try:
        run("mount", device, str(mount_point))
    finally:
        run("losetup", "--detach", device)  # takes effect when the file system is unmounted
