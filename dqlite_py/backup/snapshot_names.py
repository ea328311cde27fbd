"""The names of snapshot files in a backup directory or bucket."""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from typing import Final
from urllib.parse import quote

from dqlite_py.backup import encryption, storage
from dqlite_py.backup.snapshot_file import SNAPSHOT_SUFFIX

SCHEDULED_PREFIX: Final = "scheduled"
BASE_PREFIX: Final = "base"  # for a snapshot that was saved because archived changes had no base
_NAME: Final = re.compile(r"(?P<series>.+)-(?P<time>[0-9]{1,11})\.zip(?:\.age)?")
_TIMELINE_SUFFIX: Final = re.compile(r"-[0-9a-f]{16}$")


@dataclass(frozen=True, slots=True)
class SnapshotName:
    """The path and size of a snapshot file, and the fields parsed from its file name."""

    path: str
    series: str  # its purpose and the member that saved it
    unix_s: int
    size_bytes: int

    @property
    def name(self) -> str:
        """The file name without its directory."""
        return os.path.basename(self.path)


def member_file_name_prefix(name: str, node: str) -> str:
    """Return ``NAME-NODE``, the start of the file names of all snapshots that one member saves
    under ``name``.
    """
    return f"{quote(name, safe='')}-{quote(node, safe='')}"


def with_timeline(series: str, cluster_id: int) -> str:
    """Return a variant of ``NAME-NODE`` that a member of the same name in another cluster does not use."""
    return f"{series}-{cluster_id:016x}"


def without_timeline(series: str) -> str:
    """Return the ``NAME-NODE`` from which ``with_timeline`` has formed a series. Any other is returned unchanged."""
    return _TIMELINE_SUFFIX.sub("", series)


def format_file_name(series: str, unix_s: float, *, encrypted: bool = False) -> str:
    """Return a snapshot's file name as k3s forms it: NAME-NODE-UNIXTIME.zip.

    ``series`` is the NAME-NODE part. The name of an encrypted snapshot also ends in .age.
    """
    return f"{series}-{int(unix_s)}{SNAPSHOT_SUFFIX}{encryption.ENCRYPTED_SUFFIX if encrypted else ''}"


def parse_name(location: str, name: str, size_bytes: int = 0) -> SnapshotName | None:
    """Return the snapshot that has this file name, or None for any other file."""
    match = _NAME.fullmatch(name)
    if match is None:
        return None
    return SnapshotName(os.path.join(location, name), match["series"], int(match["time"]), size_bytes)


def list_snapshots(location: str) -> list[SnapshotName]:
    """Return the snapshots in a destination by their names alone, the newest first.

    A missing directory has none. Raises SnapshotRefused if the destination cannot be listed.
    """
    parsed = (parse_name(location, name, size) for name, size in storage.list_files(location))
    return sorted(filter(None, parsed), key=lambda found: (-found.unix_s, found.name))
