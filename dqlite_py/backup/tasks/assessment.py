"""The conclusions from a check of the backup files: what cannot be restored or expired. No I/O."""

from __future__ import annotations

import os
from collections.abc import Collection, Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Final, NamedTuple

from dqlite_py.backup.formats import retention, segments
from dqlite_py.backup.formats.inventory import BackupInventory, Timeline, UnreadableSnapshot
from dqlite_py.backup.formats.segments import ArchiveSegment
from dqlite_py.backup.formats.snapshot_file import ForeignZipFile
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage.encryption import KeyRequired

_SHORT_HISTORY_SHARE: Final = 0.25  # of the configured length
_EARLIEST_NAME_UNIX_S: Final = 10**9  # a name such as photos-2024.zip is not that of a snapshot


class Damage(NamedTuple):
    """The reasons why files are unusable. Each names its file."""

    newest: list[str]  # of the newest snapshot, or of the changes after it
    older: list[str]  # a newer intact backup supersedes these


def intact_part(timeline: Timeline, damage: Collection[str]) -> Timeline:
    """Return a timeline without the files that ``damage`` names."""
    snapshots = [one for one in timeline.snapshots if one.file.name not in damage]
    return Timeline(timeline.cluster_id, snapshots, [one for one in timeline.segments if one.name not in damage])


@dataclass(slots=True)
class KnownBackups:
    """The automatic backups that a member has written or listed, by which it notices missing files.

    A gap alone proves no loss, because an archiver also leaves one after an outage.
    """

    _snapshots: dict[str, int] = field(default_factory=dict)  # indexes, by name
    _segments: dict[str, ArchiveSegment] = field(default_factory=dict)
    _applied_index: int = 0  # reached by an earlier process; this one may still be replaying its log

    def add_segments(self, written: Iterable[ArchiveSegment]) -> None:
        """Remember segments that have been written."""
        self._segments |= {one.name: one for one in written if one.first_index <= one.last_index}

    def add_missing(self, missing: Mapping[str, int]) -> None:
        """Remember the result of ``update`` in an earlier process."""
        self.add_segments(filter(None, map(segments.parse_name, missing)))
        self._snapshots |= {name: index for name, index in missing.items() if name not in self._segments}
        self._applied_index = max(missing.values(), default=0)

    def update(self, timeline: Timeline, reached_index: int, applied_index: int) -> dict[str, int]:
        """Remember a listing, and return the last index of each missing file, by name.

        A file is forgotten once it has expired or been replaced. ``reached_index`` is the end of the newest restore.
        """
        listed = {one.file.name for one in timeline.snapshots} | {one.name for one in timeline.segments}
        chains, applied_index = timeline.segment_chains(), max(applied_index, self._applied_index)
        starts = {one.is_compressed: one.first_index for one in reversed(timeline.segments)}

        def is_needed(segment: ArchiveSegment) -> bool:
            if any(one.first_index <= segment.first_index and segment.last_index <= one.last_index for one in chains):
                return False
            has_older = starts.get(segment.is_compressed, segment.first_index) < segment.first_index
            return segment.last_index <= applied_index and (has_older or segment.last_index > reached_index)

        self._segments = {name: one for name, one in self._segments.items() if name not in listed and is_needed(one)}
        self._snapshots = {
            name: index
            for name, index in self._snapshots.items()
            if name not in listed and reached_index < index <= applied_index
        }
        missing = self._snapshots | {name: one.last_index for name, one in self._segments.items()}
        self.add_segments(timeline.segments)
        self._snapshots |= {one.file.name: one.origin.index for one in timeline.snapshots if one.origin.trigger}
        return missing


def classify_damage(
    inventory: BackupInventory, cluster_id: int, damage: Mapping[str, str], missing: Mapping[str, int]
) -> Damage:
    """Divide the unusable files into those of the newest backup and older ones.

    ``damage`` has the reasons for listed files, and ``missing`` the last indexes of lost ones, both by name.
    """
    timeline = inventory.timeline(cluster_id)
    intact = intact_part(timeline, damage)
    reached, base = intact.recoverable_index(), intact.snapshots[-1] if intact.snapshots else None
    # Each item has a reason, whether the newest backup is affected, and the time in the file's name.
    found: list[tuple[str, bool, int]] = []
    for snapshot in timeline.snapshots:
        if reason := damage.get(snapshot.file.name):
            is_newest = base is None or timeline.snapshots.index(snapshot) > timeline.snapshots.index(base)
            found.append((reason, is_newest, snapshot.file.unix_s))
    private_times = [one.file.unix_s for one in inventory.unreadable_of(cluster_id) if _is_private(one)]
    for one in inventory.unreadable_of(cluster_id):
        if not (_is_private(one) or _is_foreign(one, inventory)):
            is_newest = base is None or one.file.unix_s >= base.file.unix_s
            found.append((one.error.reason, is_newest, one.file.unix_s))
    found += [(damage[s.name], s.last_index > reached, s.written_unix_s) for s in timeline.segments if s.name in damage]
    found += [
        (f"{os.path.join(inventory.location, name)} is missing", index > reached, _time_in_name(name))
        for name, index in missing.items()
        if all(name != one.file.name for one in inventory.unreadable)
    ]
    newest = [reason for reason, is_newest, unix_s in found if is_newest and unix_s > max(private_times, default=-1)]
    return Damage(newest, [reason for reason, _, _ in found if reason not in newest])


def _is_private(snapshot: UnreadableSnapshot) -> bool:
    """Whether another user has saved the snapshot by hand. The server cannot read it, and assumes that it is intact."""
    return storage.is_denied(snapshot.error) and not retention.is_automatic(snapshot.file)


def _is_foreign(snapshot: UnreadableSnapshot, inventory: BackupInventory) -> bool:
    """Whether another program may have written the file, so that it neither counts as a backup nor as damage."""
    file, error = snapshot
    sidecar = file.name + storage.SIDECAR_SUFFIX
    lacks_sidecar = isinstance(error, KeyRequired) and all(name != sidecar for name, _ in inventory.other_files)
    is_unlike_ours = lacks_sidecar or isinstance(error, ForeignZipFile) or file.unix_s < _EARLIEST_NAME_UNIX_S
    return is_unlike_ours and not retention.is_automatic(file)


def _time_in_name(name: str) -> int:
    """Return the Unix time with which the name of a snapshot or a segment ends."""
    return int(name.rpartition("-")[2].partition(".")[0])


def summarize(reasons: Sequence[str]) -> str:
    """Return the first reason, with the number of the others; empty if there is none."""
    return f"{reasons[0]} (and {len(reasons) - 1} more)" if len(reasons) > 1 else "".join(reasons)


def short_history_s(intact: Timeline, configured_s: float, unix_s: float) -> float | None:
    """Return how far a bounded archive reaches back if that is much less than configured, or else None."""
    oldest = intact.oldest_base_snapshot()
    length_s = unix_s - oldest.origin.unix_time_s if oldest and oldest.origin.has_reliable_time else -1
    return length_s if 0 <= length_s < _SHORT_HISTORY_SHARE * configured_s else None
