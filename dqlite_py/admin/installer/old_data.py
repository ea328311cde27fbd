"""Setting a member's data aside, so that the server starts as a new member and nothing is deleted."""

from __future__ import annotations

import os
import time
from collections.abc import Collection
from contextlib import ExitStack
from itertools import chain, count
from pathlib import Path

from dqlite_py.admin.installer.deletion import is_backup_file
from dqlite_py.errors import DiskFailed
from dqlite_py.lib.system.disk import OsDisk
from dqlite_py.lib.system.ownership import as_owner_of
from dqlite_py.replica.journal.datadir import IDENTITY_FILE, LOCK_FILE, TOKEN_FILE


def set_aside(directory: Path, label: str, kept: Collection[Path] = ()) -> Path | None:
    """Move a member's files into a new subdirectory of its data directory, and return that path.

    The subdirectory's name is ``label``, which must begin with "before-", and the time. Return None
    if there are no files. The data directory itself is not renamed, because it may be a mount point.
    The file with the join token moves first, and the file with the member's identity moves last. If
    a crash interrupts the move, the server therefore refuses to start. Backup files stay in place, as do
    the directories that lead to ``kept``. Raises DiskFailed.
    """
    partial, disk, aside = directory / f"{label}.partial", OsDisk(), None
    if not (directory / LOCK_FILE).exists() and not (directory / IDENTITY_FILE).exists():
        return None
    try:
        with as_owner_of(str(directory)), ExitStack() as locked:
            locked.callback(disk.lock(f"{directory}/LOCK"))
            if (partial / IDENTITY_FILE).exists():
                aside = _name_by_time(partial)
            names = [name for name in os.listdir(directory) if not _stays(directory / name, kept)]
            for name in sorted(names, key=lambda name: (name != TOKEN_FILE, name == IDENTITY_FILE)):
                partial.mkdir(0o700, exist_ok=True)
                (directory / name).rename(partial / name)
                disk.sync_dir(str(partial))
                disk.sync_dir(str(directory))
            return _name_by_time(partial) if partial.exists() else aside
    except OSError as error:
        raise DiskFailed(path=str(directory), detail=str(error)) from error


def _name_by_time(partial: Path) -> Path:
    first = time.strftime(f"{partial.stem}-%Y%m%dT%H%M%SZ", time.gmtime())
    names = chain([first], (f"{first}-{number}" for number in count(2)))
    return partial.rename(next(path for path in map(partial.with_name, names) if not path.exists()))


def _stays(path: Path, kept: Collection[Path]) -> bool:
    is_kept = is_backup_file(path) or any(one.is_relative_to(path) for one in kept)
    return is_kept or path.name in (LOCK_FILE, "lost+found") or path.name.startswith("before-")
