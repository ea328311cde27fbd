"""Small file systems that a test can fill."""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.kit.requirements import MOUNTS, requires


@contextmanager
def mounted(path: Path, size_bytes: int) -> Iterator[Path]:
    """Yield a new directory with a tmpfs of this size."""
    requires(MOUNTS)
    path.mkdir(exist_ok=True)
    subprocess.run(["mount", "-t", "tmpfs", "-o", f"size={size_bytes}", "tmpfs", path], check=True)
    try:
        yield path
    finally:
        subprocess.run(["umount", "--lazy", path], check=True)


def free_bytes(disk: Path) -> int:
    return shutil.disk_usage(disk).free


def leave_free(disk: Path, size_bytes: int) -> None:
    """Let another program fill the disk."""
    (disk / "filler").unlink(missing_ok=True)
    subprocess.run(["fallocate", "-l", str(max(1, free_bytes(disk) - size_bytes)), disk / "filler"], check=True)
