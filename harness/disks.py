"""File systems of a bounded size, for servers whose disks must fill up. Mounting them needs root."""

from __future__ import annotations

import shutil
import tempfile
from pathlib import Path

from harness.ledger import ResourceLedger
from harness.processes import run


def mount_disk(directory: Path, capacity_bytes: int, ledger: ResourceLedger) -> None:
    """Mount an empty file system on ``directory``. Raises RuntimeError."""
    _mount(directory, ledger, "-t", "tmpfs", "-o", f"size={capacity_bytes}", "harness")


def mount_ext4(directory: Path, capacity_bytes: int, ledger: ResourceLedger) -> None:
    """Mount an empty ext4 file system with few inodes and no reserve for root. Raises RuntimeError."""
    with tempfile.NamedTemporaryFile(prefix="harness-disk-") as image:  # the loop device keeps it open
        image.truncate(capacity_bytes)
        done = run(["mkfs.ext4", "-q", "-b", "4096", "-m", "0", "-N", "2048", image.name])
        if done.returncode != 0:
            raise RuntimeError(f"cannot create a file system for {directory}: {done.stderr.strip()}")
        _mount(directory, ledger, "-o", "loop", image.name)
    (directory / "lost+found").rmdir()


def bind(source: Path, directory: Path, ledger: ResourceLedger) -> None:
    """Create the directory ``source``, and mount it on ``directory``. Raises RuntimeError."""
    source.mkdir(0o700)
    _mount(directory, ledger, "--bind", str(source))


def _mount(directory: Path, ledger: ResourceLedger, *arguments: str) -> None:
    directory.mkdir(parents=True, exist_ok=True)
    ledger.add("mounts", str(directory))
    done = run(["mount", *arguments, str(directory)])
    if done.returncode != 0:
        raise RuntimeError(f"cannot mount a disk on {directory}: {done.stderr.strip()}")


def erase(directory: Path) -> None:
    """Empty a directory without removing it, since it may be a mount point."""
    for path in directory.iterdir():
        shutil.rmtree(path) if path.is_dir() and not path.is_symlink() else path.unlink()
