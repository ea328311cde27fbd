"""Deletes files and directories without following a symbolic link or crossing a mount point."""

from __future__ import annotations

import os
import re
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from stat import S_ISDIR
from typing import Final

from dqlite_py.lib.system.mount_table import mount_points

# The endings of snapshots, sidecars, archived changes and fork markers. No file of a member has one.
_BACKUP_NAME: Final = re.compile(r"\.((zip|changes(\.z)?)(\.age(\.json)?)?|forked)$")
_MOUNT_TABLE: Final = "/proc/self/mounts"


def is_backup_file(path: Path) -> bool:
    """Return whether a path has the name of a file in a backup destination."""
    return bool(_BACKUP_NAME.search(path.name))


def is_mount_point(path: Path) -> bool:
    """Return whether something is mounted at a path whose parents are no symbolic links."""
    return _is_mounted(path, mount_points(_MOUNT_TABLE))


def _is_mounted(path: Path, table: set[Path]) -> bool:
    """Only the table shows a bind mount, and it does not wait for a share that hangs. A chroot may have none."""
    return path in table if table else os.path.isdir(path) and os.path.ismount(path)


def delete(*paths: Path, keeps: Callable[[Path], bool] = lambda _: False, may_be_mounted: bool = False) -> None:
    """Delete files and directories if they exist. Raises OSError.

    Mount points stay untouched, as do the paths that ``keeps`` selects, and the directories that lead to either.
    ``keeps`` gets paths whose parents are no symbolic links. With ``may_be_mounted``, a directory in ``paths``
    that is itself a mount point is emptied.
    """
    table = mount_points(_MOUNT_TABLE)
    for path in (Path(os.path.realpath(one.parent), one.name) for one in paths if os.path.lexists(one)):
        parent = os.open(path.parent, os.O_RDONLY | os.O_DIRECTORY)
        try:
            if may_be_mounted and _is_mounted(path, table):
                _empty(parent, path, lambda one: _is_mounted(one, table) or keeps(one))
            else:
                _delete(parent, path, lambda one: _is_mounted(one, table) or keeps(one))
        finally:
            os.close(parent)


def _delete(parent: int, path: Path, stays: Callable[[Path], bool]) -> None:
    """The service's user could swap a directory for a link, so each name is resolved from its parent's descriptor."""
    if stays(path):
        return
    try:
        with suppress(FileNotFoundError):
            if not S_ISDIR(os.lstat(path.name, dir_fd=parent).st_mode):
                os.unlink(path.name, dir_fd=parent)
            elif _empty(parent, path, stays):
                os.rmdir(path.name, dir_fd=parent)
    except OSError as error:
        error.filename = str(path) if error.filename == path.name else error.filename
        raise


def _empty(parent: int, path: Path, stays: Callable[[Path], bool]) -> bool:
    """Delete the entries of a directory, and return whether none has stayed."""
    directory = os.open(path.name, os.O_RDONLY | os.O_DIRECTORY | os.O_NOFOLLOW, dir_fd=parent)
    try:
        for name in os.listdir(directory):
            _delete(directory, path / name, stays)
        return not os.listdir(directory)
    finally:
        os.close(directory)
