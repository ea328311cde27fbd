"""Temporary directories that are cleaned up even after a crash.

A killed process cannot remove its directory. Each directory is therefore locked while its process
lives, and creating a new one removes the unlocked ones in the same parent.
"""

from __future__ import annotations

import fcntl
import os
import shutil
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Final

from dqlite_py.backup.formats.snapshot_file import SnapshotRefused

_SUFFIX: Final = ".dqlite-py-unfinished"


@contextmanager
def temporary_directory(parent: str = "", size_bytes: int = 0) -> Iterator[str]:
    """Yield the path of an empty directory in ``parent``, by default in ``TMPDIR``.

    Raises SnapshotRefused if the default location has less than ``size_bytes`` free, or OSError.
    """
    place = parent or tempfile.gettempdir()  # which fails if no directory is writable
    remove_abandoned(place)
    if not parent and shutil.disk_usage(place).free < size_bytes:
        raise SnapshotRefused(
            reason=f"not enough disk space in {place} for {(size_bytes >> 20) + 1} MiB of temporary files: "
            "free some space, or set TMPDIR to another directory"
        )
    made = tempfile.mkdtemp(prefix=".", dir=place)
    path = made + _SUFFIX
    with _locked(made):
        os.rename(made, path)  # the suffix exposes it to cleanup, so lock it first
        try:
            yield path
        finally:
            shutil.rmtree(path)  # while locked, so that no other process removes it too


@contextmanager
def _locked(path: str) -> Iterator[None]:
    """Lock a directory. Raises BlockingIOError if another process holds the lock."""
    descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY)
    try:
        fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        yield
    finally:
        os.close(descriptor)


def remove_abandoned(parent: str) -> None:
    """Remove the directories that killed processes left, as far as permissions allow."""
    with suppress(OSError):
        for name in os.listdir(parent):
            if name.endswith(_SUFFIX):
                left = os.path.join(parent, name)
                with suppress(OSError), _locked(left):
                    shutil.rmtree(left)
