"""The names of snapshot files in a backup directory or bucket: NAME-MEMBER-CLUSTER-UNIXTIME.zip.

Clusters that share a destination often have the same member names and the same schedule, so only the cluster id
keeps one from overwriting the snapshot of another. A name without the id is valid too.
"""

from __future__ import annotations

import os
import re
from dataclasses import dataclass
from typing import Final
from urllib.parse import quote

from dqlite_py.backup.formats.snapshot_file import SNAPSHOT_SUFFIX
from dqlite_py.backup.storage import encryption
from dqlite_py.backup.storage import files as storage

SCHEDULED_PREFIX: Final = "scheduled"
BASE_PREFIX: Final = "base"  # for a snapshot that was saved because archived changes had no base
_NAME: Final = re.compile(r"(?P<series>.+)-(?P<time>[0-9]{1,11})\.zip(?:\.age)?")
_CLUSTER_SUFFIX: Final = re.compile(r"-([0-9a-f]{16})$")


@dataclass(frozen=True, slots=True)
class SnapshotName:
    """The path and size of a snapshot file, and the fields parsed from its file name."""

    path: str
    series: str  # the name up to the time
    unix_s: int
    size_bytes: int

    @property
    def name(self) -> str:
        """The file name without its directory."""
        return os.path.basename(self.path)

    @property
    def cluster_id(self) -> int:
        """The cluster id in the name, or 0. In a name without one, the end of the member's name may look like it."""
        return int(match[1], 16) if (match := _CLUSTER_SUFFIX.search(self.series)) else 0


def member_file_name_prefix(name: str, node: str, cluster_id: int = 0) -> str:
    """Return the start of the file names of all snapshots that one member saves under ``name``."""
    return f"{quote(name, safe='')}-{quote(node, safe='')}{cluster_suffix(cluster_id)}"


def cluster_suffix(cluster_id: int) -> str:
    """Return the part of a name that identifies a cluster; empty for the id 0."""
    return f"-{cluster_id:016x}" if cluster_id else ""


def format_file_name(series: str, unix_s: float, *, encrypted: bool = False) -> str:
    """Return a snapshot's file name. That of an encrypted snapshot also ends in .age."""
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
