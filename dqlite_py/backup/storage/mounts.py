"""Notices that a backup directory has lost its share or disk, and has become a directory of the disk below."""

from __future__ import annotations

import json
import logging
import os
import threading
from contextlib import suppress
from pathlib import Path
from typing import Final

from dqlite_py.backup.storage import s3
from dqlite_py.backup.storage.files import SnapshotRefused, translate_os_errors
from dqlite_py.lib.system.disk import atomic_write
from dqlite_py.lib.system.mount_table import mount_points

log = logging.getLogger(__name__)

MOUNT_FILES: Final = {name: f"{name}.mount" for name in ("snapshot-dir", "snapshot-mirror")}  # in the data directory


def recorded_mount_points(data_dir: str) -> dict[str, str]:
    """Return the mount points that a member expects, by the names of their flags. No destination is accessed."""
    found = {}
    for name, file in MOUNT_FILES.items():
        with suppress(OSError, ValueError, AttributeError):  # its guard replaces a damaged record
            (found[name],) = map(str, json.loads(Path(data_dir, file).read_bytes()).values())
    return found


def record_mount_point(record: Path, location: str, mount_point: str) -> None:
    """Make the guard with this ``record`` expect a mount for the destination ``location``. Raises OSError."""
    with atomic_write(str(record), f"{record}.new") as file:
        file.write(json.dumps({location: mount_point}).encode() + b"\n")


class MountGuard:
    """Remembers the mount point of one destination in a file, which is in the data directory.

    The record is void if it is deleted or damaged, if it names another destination, or if the
    destination's symbolic links no longer lead below the mount point.
    """

    def __init__(self, location: str, record: Path) -> None:
        self._location = location
        self._record = record
        self._lock = threading.Lock()  # it is not held while the destination, which may hang, is accessed
        self._is_saved = True
        self._is_loaded = False
        self.mount_point = ""  # the expected one; empty for a bucket, the root file system and the data disk

    def check(self) -> None:
        """Raise SnapshotRefused if the expected mount is missing, and remember a new one. Blocks; is thread-safe."""
        if s3.is_s3_url(self._location):
            return
        with translate_os_errors(f"cannot access {self._location}"):
            directory = Path(os.path.realpath(self._location))
            actual, device = _find_mount(directory)
            is_separate = actual != actual.parent and device != self._record.parent.stat().st_dev
        found = str(actual) if is_separate else ""
        with self._lock:
            if self._is_saved and (found != self.mount_point or not self._is_loaded):
                self.mount_point, self._is_loaded = self._load(), True
            if actual in Path(self.mount_point).parents and directory.is_relative_to(self.mount_point):
                # A bind mount has no device of its own. Only the second table shows those of systemd's sandbox.
                if all(Path(self.mount_point) in mount_points(f"/proc/{one}/mounts") for one in ("1", "self")):
                    return
                remedy = f"delete {self._record}" if self._is_saved else "restart the server"
                raise SnapshotRefused(
                    reason=f"{self.mount_point} is not mounted, so backups would go to another disk. Mount it; "
                    f"if you have moved {self._location} on purpose, {remedy}"
                )
            if found != self.mount_point or not self._is_saved:
                self.mount_point = found
                self._save()

    def _load(self) -> str:
        try:
            return os.fsdecode(json.loads(self._record.read_bytes())[self._location])
        except FileNotFoundError:
            return ""
        except (OSError, ValueError, LookupError, TypeError):
            log.info("discarding an outdated or damaged record of a mount point", extra={"path": str(self._record)})
            self._is_saved = False
            return ""

    def _save(self) -> None:
        """The next check retries after a failure, because a full data disk must not prevent backups."""
        try:
            if self.mount_point:
                record_mount_point(self._record, self._location, self.mount_point)
            else:
                self._record.unlink(missing_ok=True)
        except OSError as error:
            if self._is_saved:
                fields = {"path": str(self._record), "reason": error.strerror}
                log.warning("cannot record the mount point of the backups; retrying", extra=fields)
            self._is_saved = False
        else:
            self._is_saved = True


def _find_mount(directory: Path) -> tuple[Path, int]:
    """Return the mount point and the device of a directory, which need not exist. Raises OSError.

    Unlike the mount table, device numbers do not show the bind mounts of systemd's sandbox.
    """
    top, device = directory, 0
    for path in (directory, *directory.parents):
        with suppress(FileNotFoundError, NotADirectoryError, PermissionError):  # a write reports these
            own = os.stat(f"{path}/").st_dev  # the slash triggers an automount
            if device not in (0, own):
                break
            top, device = path, own
    return top, device
