"""The state of one backup destination, shared by a member's snapshot scheduler and log archiver."""

from __future__ import annotations

import asyncio
import os
from collections import deque
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final

from dqlite_py.backup.formats import snapshot_names
from dqlite_py.backup.formats.history import AppliedLog, applied_entry, fingerprint_in_log, mark_in_log, marks_differ
from dqlite_py.backup.formats.inventory import ListedSnapshot, Timeline, fork_marker_name
from dqlite_py.backup.formats.segments import ArchiveSegment
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage.encryption import AgeRecipients
from dqlite_py.backup.storage.files import SnapshotRefused
from dqlite_py.backup.storage.mounts import MountGuard
from dqlite_py.backup.storage.threads import run_in_backup_thread
from dqlite_py.backup.tasks.fingerprints import Fingerprints
from dqlite_py.backup.tasks.health import DestinationHealth
from dqlite_py.backup.tasks.listing import DestinationListing
from dqlite_py.backup.tasks.missing_record import MissingRecord

_UNAUDITED_SEGMENTS_MAX: Final = 1024


@dataclass(slots=True)
class BackupDestination:
    """A directory or bucket that this member writes backups to. Event loop only."""

    location: str
    member_name: str
    recipients: AgeRecipients
    health: DestinationHealth
    mount: MountGuard  # check it before each listing and each new backup
    fingerprints: Fingerprints
    missing_record: MissingRecord
    history_s: float = 0.0  # the age limit of a bounded archive (``--snapshot-history``); 0 for any other
    was_cut_for_size: bool = False  # this process has trimmed that archive to its size limit
    prune_at_s: float | None = None  # when to run retention again, after a failure or a trim of that archive
    # The archiver sets this when its changes have no snapshot to be replayed on.
    base_snapshot_needed: asyncio.Event = field(default_factory=asyncio.Event)
    audit_needed: asyncio.Event = field(default_factory=asyncio.Event)
    # The segments that this member has written since the last audit.
    written_segments: deque[ArchiveSegment] = field(default_factory=lambda: deque(maxlen=_UNAUDITED_SEGMENTS_MAX))
    # If not 0, a snapshot at this index or a later one is needed, mostly to replace changes that take space.
    early_base_index: int = 0
    update_recipients: Callable[[], Awaitable[None]] | None = None  # set if they are inherited
    # Set for a mirror. It raises SnapshotRefused while the cluster's backups must not begin here.
    check_new_timeline: Callable[[], Awaitable[None]] | None = None
    listing: DestinationListing = field(init=False)

    def __post_init__(self) -> None:
        self.listing = DestinationListing(self.location)

    async def require_writable(self, timeline: Timeline) -> None:
        """Raise SnapshotRefused if the cluster, whose backups here are ``timeline``, must not add any yet."""
        if self.check_new_timeline is not None and not (timeline.snapshots or timeline.segments):
            await self.check_new_timeline()

    async def current_recipients(self) -> AgeRecipients:
        """Return the keys to encrypt the next file to. Raises SnapshotRefused if they are unknown."""
        if self.update_recipients is not None:
            await self.update_recipients()
        return self.recipients

    def request_base(self, index: int) -> None:
        """Make the scheduler save a snapshot, unless there is one at ``index`` or later."""
        self.early_base_index = max(1, index)
        self.base_snapshot_needed.set()

    def record_listing(self, timeline: Timeline, now_s: float) -> None:
        """Record the newest automatic snapshot and the archive's start in ``health``, whichever member wrote them."""
        base = timeline.oldest_base_snapshot() if timeline.segments else None
        self.health.archive_start_unix_s = base.origin.unix_time_s if base else 0.0
        self.health.archive_start_revision = base.summary.revision if base else 0
        newest = newest_automatic_snapshot(timeline, now_s)
        self.health.snapshot_unix_s = newest.file.unix_s if newest else 0.0
        self.health.snapshot_size_bytes = newest.file.size_bytes if newest else 0

    async def write_fork_marker(self, cluster_id: int) -> SnapshotRefused:
        """Write a marker file to record that the cluster has diverged from its backups.

        The backups then hold changes that the cluster's log lacks. This happens when a data
        directory is replaced by an older copy. Returns the error to report.
        """
        path = os.path.join(self.location, fork_marker_name(cluster_id))
        await run_in_backup_thread(lambda _: None if storage.exists(path) else storage.store_bytes(path, []))
        self.listing.record_written(fork_marker_name(cluster_id), 0)
        return SnapshotRefused(
            reason=f"{self.location} has backups of changes that are not in this cluster's log, "
            "probably because a data directory was replaced by an older copy, or a copy of a server saves its backups "
            "there. Stop any such copy, and move this cluster's files to another directory, so that a new series of "
            "backups can begin"
        )


def contradicts_log(timeline: Timeline, log: AppliedLog) -> bool:
    """Return whether a backup has another entry than the log. Entries that the log lacks are not compared."""
    origins = (snapshot.origin for snapshot in timeline.snapshots)
    ends = [(one.index, one.term, one.history_mark) for one in origins if not (one.stale or one.unconfirmed_entries)]
    newest = [chain.last_segment for chain in timeline.segment_chains()]
    # A segment without marks that ends with an empty entry identifies no history.
    newest += [segment for segment in timeline.segments if segment.last_crc][-1:]
    for segment in newest:
        archived, own = (segment.last_term, segment.last_crc), fingerprint_in_log(log, segment.last_index)
        if archived[0] and own[0] and archived != own:
            return True
        ends.append((segment.last_index, segment.last_term, segment.last_mark))
    return any(
        (entry := applied_entry(log, index)) is not None
        and (term not in (0, entry.term) or marks_differ(mark, mark_in_log(log, index)))
        for index, term, mark in ends
    )


def is_in_log(snapshot: ListedSnapshot, log: AppliedLog) -> bool:
    """Return whether the log has the entry at which a snapshot was taken. A copy of a server has other entries."""
    origin = snapshot.origin
    entry, mark = applied_entry(log, origin.index), mark_in_log(log, origin.index)
    return entry is not None and entry.term == origin.term and not marks_differ(origin.history_mark, mark)


def confirmed_last_index(timeline: Timeline) -> int:
    """Return the highest log index that a backup shows to be committed."""
    ends = [snapshot.origin.index - snapshot.origin.unconfirmed_entries for snapshot in timeline.snapshots]
    return max(ends + [segment.last_index for segment in timeline.segments], default=0)


def newest_automatic_snapshot(timeline: Timeline, now_s: float) -> ListedSnapshot | None:
    """Return the newest snapshot that a server saved automatically, or None.

    Stale snapshots, whose member could not confirm that it was up to date, do not count.
    """
    automatic = [
        snapshot
        for snapshot in timeline.snapshots
        if snapshot.origin.trigger or snapshot.file.series.startswith(f"{snapshot_names.SCHEDULED_PREFIX}-")
    ]
    fresh = (snapshot for snapshot in automatic if not snapshot.origin.stale)
    return max(fresh, key=lambda snapshot: snapshot.recency_key(now_s), default=None)
