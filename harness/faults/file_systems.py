"""File systems without space, without inodes, or without write access. These faults need root.

``disk`` is the mount point of a file system that the caller has created, as with ``disks.mount_ext4``.
"""

from __future__ import annotations

import errno
import fcntl
import os
import shutil
import tempfile
from array import array
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager, suppress
from itertools import count
from pathlib import Path
from typing import Final

from harness.faults.injection import NotInjected, sustained

MAX_INODES: Final = 100_000
SLACK_BYTES: Final = 256 * 1024  # a server may free this much before the fault is verified
FS_IOC_GETFLAGS: Final = 0x80086601
FS_IOC_SETFLAGS: Final = 0x40086602
FS_IMMUTABLE_FL: Final = 0x10


@contextmanager
def full(disk: Path, free_bytes: int = 0) -> Iterator[None]:
    """Leave ``free_bytes`` and any reserve for root, and also take space that is freed later. Raises NotInjected."""
    _check_is_separate(disk)
    with tempfile.TemporaryFile(dir=disk) as filler:

        def fill() -> None:
            for _ in range(64):  # in halves, because a request fails as a whole if a server writes meanwhile
                if (excess_bytes := shutil.disk_usage(disk).free - free_bytes) <= 0:
                    return
                with _until_no_space():
                    os.posix_fallocate(filler.fileno(), filler.seek(0, os.SEEK_END), excess_bytes // 2 + 1)

        with sustained(fill):
            if (left_bytes := shutil.disk_usage(disk).free) > free_bytes + SLACK_BYTES:
                raise NotInjected(f"{disk} still has {left_bytes} free bytes")
            yield


@contextmanager
def without_inodes(disk: Path) -> Iterator[None]:
    """Take all free inodes, including those that are freed later. Raises NotInjected."""
    _check_is_separate(disk)
    if not 0 < os.statvfs(disk).f_files <= MAX_INODES:
        raise NotInjected(f"{disk} needs a limit of at most {MAX_INODES} inodes")
    names = count()
    with tempfile.TemporaryDirectory(dir=disk, prefix="filler-") as filler:

        def fill() -> None:
            with _until_no_space():
                for _ in range(MAX_INODES):
                    os.mknod(f"{filler}/{next(names)}")
                raise NotInjected(f"{disk} does not run out of inodes")

        with sustained(fill):
            yield


@contextmanager
def read_only(disk: Path) -> Iterator[None]:
    """Make every write to an ext4 file system fail, also to open files. Raises NotInjected.

    Linux cannot remount a file system that is in use as read-only and back. This makes all files and
    directories immutable instead, so the error is EPERM, not EROFS.
    """
    _check_is_separate(disk)
    with tempfile.NamedTemporaryFile(dir=disk, buffering=0) as probe, ExitStack() as undo:
        undo.callback(_set_immutable, disk, immutable=False)
        _set_immutable(disk, immutable=True)
        with suppress(PermissionError):
            probe.write(b"x")
            raise NotInjected(f"open files on {disk} are still writable; the fault needs ext4")
        yield


def _set_immutable(path: Path, *, immutable: bool) -> None:
    """Change a tree, except for other file systems. A directory is listed only while it is immutable."""
    if immutable:
        _set_flag(path, FS_IMMUTABLE_FL)
    for child in path.iterdir() if path.is_dir() else ():
        if not child.is_symlink() and (child.is_file() or (child.is_dir() and not child.is_mount())):
            _set_immutable(child, immutable=immutable)
    if not immutable:
        _set_flag(path, 0)


def _set_flag(path: Path, flag: int) -> None:
    descriptor, flags = os.open(path, os.O_RDONLY | os.O_NOFOLLOW), array("I", [0])
    try:
        fcntl.ioctl(descriptor, FS_IOC_GETFLAGS, flags)
        flags[0] = flags[0] & ~FS_IMMUTABLE_FL | flag
        fcntl.ioctl(descriptor, FS_IOC_SETFLAGS, flags)
    finally:
        os.close(descriptor)


def _check_is_separate(disk: Path) -> None:
    if not disk.is_mount() or disk.stat().st_dev == Path("/").stat().st_dev:
        raise NotInjected(f"{disk} is not the mount point of a separate file system")


@contextmanager
def _until_no_space() -> Iterator[None]:
    try:
        yield
    except OSError as error:
        if error.errno != errno.ENOSPC:
            raise
