"""Test helpers that inspect backups and wait for a server to archive its changes."""

from __future__ import annotations

import time
from pathlib import Path

from dqlite_py.backup.formats import segments
from dqlite_py.backup.formats.inventory import BackupLister, format_time
from dqlite_py.backup.formats.segments import ArchiveSegment
from dqlite_py.backup.formats.snapshot_file import SnapshotFileReader, SnapshotManifest
from dqlite_py.backup.restore.rewind import RecoveryTarget, write_snapshot_at
from dqlite_py.backup.storage import files as storage
from harness.processes import ServerProcess, eventually


def segments_in(place: Path) -> list[ArchiveSegment]:
    """Return the segments of all timelines, by first index."""
    parsed = (segments.parse_name(*file) for file in storage.list_files(str(place)))
    return sorted(filter(None, parsed))


def manifest_of(path: Path) -> SnapshotManifest:
    with SnapshotFileReader(str(path)) as opened:
        return opened.manifest


def rewind_to(place: Path, out: Path, target: RecoveryTarget | None = None) -> SnapshotManifest:
    """Rewind to the target, by default the latest state; warnings go to the test's output."""
    return write_snapshot_at(str(place), target or RecoveryTarget(), str(out), warn=print)


def wait_archived(member: ServerProcess, place: Path) -> None:
    """Return when a segment has the last entry that the member has applied."""
    status = member.client.status()
    eventually(
        lambda: any(
            segment.cluster_id == status.header.cluster_id and segment.last_index >= status.raftAppliedIndex
            for segment in segments_in(place)
        ),
        "the changes to be archived",
        60.0,
    )


def wait_recoverable(member: ServerProcess, place: Path) -> None:
    """Return when a window with a base reaches the last entry that the member has applied."""
    status, lister = member.client.status(), BackupLister(str(place))
    wait_archived(member, place)
    eventually(
        lambda: any(
            window.last_index >= status.raftAppliedIndex and window.period.from_ms < window.period.until_ms
            for window in lister.list().timeline(status.header.cluster_id).recovery_windows()
        ),
        "a recoverable window up to the last change",
        60.0,
    )


def moment_between_writes() -> str:
    """Return a time for ``--until`` that is well after earlier writes and before later ones."""
    margin_s = 0.1  # for the error of the cluster time
    moment_s = time.time() + margin_s
    eventually(lambda: time.time() > moment_s + margin_s, "the moment to pass")
    return format_time(segments.to_ms(moment_s))
