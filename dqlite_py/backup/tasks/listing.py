"""A member's knowledge of the files in one destination, which spares a bucket most listings.

A listing of a bucket costs about 300 bytes for each file, including those of other clusters. So a member lists
everything only rarely, and otherwise lists a few prefixes. The name of a segment begins with its writer and the
history mark before its first entry, so the end of one segment gives the prefix of the next.
"""

from __future__ import annotations

import os
import threading
from collections.abc import Collection, Iterable
from typing import Final, NamedTuple
from urllib.parse import quote

from dqlite_py.backup.formats import segments, snapshot_names
from dqlite_py.backup.formats.inventory import BackupInventory, BackupLister, Timeline, fork_marker_name
from dqlite_py.backup.formats.snapshot_file import Tick
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage import s3
from dqlite_py.backup.storage.files import FileVersion

FEW_FILES: Final = 100  # one listing of these is cheaper than several requests
_SNAPSHOT_KINDS: Final = (snapshot_names.SCHEDULED_PREFIX, snapshot_names.BASE_PREFIX, "on-demand")

# A member's name and a history mark, which identify the segments that this member has written from there on.
Position = tuple[str, int]


class _Change(NamedTuple):
    """The difference between the listing of a prefix and the remembered files."""

    added: set[str]
    has_lost: bool


class DestinationListing:
    """Lists one destination for all backup tasks of a member. Methods block, and raise SnapshotRefused.

    It is thread-safe. A directory is always listed completely. In a bucket, a file is remembered until this member
    deletes it, or until a listing that covers its name lacks it. The segments of unrelated clusters are not remembered.
    """

    def __init__(self, location: str) -> None:
        self._location, self._is_bucket = location, s3.is_s3_url(location)
        self.lister = BackupLister(location)
        self._lock = threading.Lock()
        self._first_listing = threading.Lock()  # the tasks start together, and share it
        self._files: dict[str, FileVersion] = {}
        self._has_listed = False  # a bucket, completely
        self.file_count = 0  # in the last such listing
        self._is_shared = False  # that listing had files of unrelated clusters

    def versions(self) -> dict[str, FileVersion]:
        """Return the remembered files of a bucket. Those that this member has only written have no tag."""
        with self._lock:
            return dict(self._files)

    def record_written(self, name: str, size_bytes: int) -> None:
        """Remember a file that this member has written. This does not block."""
        if self._is_bucket:
            self._update((), {name: FileVersion(size_bytes, None)})

    def record_deleted(self, names: Iterable[str]) -> None:
        """Forget files that this member has deleted. This does not block."""
        self._update(names, {})

    def list_all(self, cluster_id: int, tick: Tick) -> BackupInventory:
        """Return the backups of all clusters, as they are now."""
        if not self._is_bucket:
            return self.lister.list(tick)
        known, found = self.versions(), storage.list_versions(self._location)
        inventory = self.lister.describe(_sizes(found), tick)
        unrelated = _unrelated_timelines(inventory, cluster_id)
        foreign = {segment.name for timeline in unrelated for segment in timeline.segments}
        self._update(known, {name: one for name, one in found.items() if name not in foreign})
        self._has_listed, self.file_count, self._is_shared = True, len(found), bool(unrelated)
        return inventory

    def recall(self, cluster_id: int, tick: Tick) -> BackupInventory:
        """Return the backups as this member last saw them. In a bucket, only the first call sends requests."""
        if not self._is_bucket:
            return self.list_all(cluster_id, tick)
        with self._first_listing:
            if not self._has_listed:
                return self.list_all(cluster_id, tick)
        return self.lister.describe(_sizes(self.versions()), tick, retries_unreadable=False)

    def list_snapshots(self, cluster_id: int, members: Collection[str], tick: Tick) -> BackupInventory:
        """Return the backups with the cluster's present snapshots, except new ones with a name of the user's choice."""
        if not self._has_listed:
            return self.recall(cluster_id, tick)
        if max(self.file_count, len(self._files)) <= FEW_FILES:
            return self.list_all(cluster_id, tick)
        prefixes = [f"{kind}-" for kind in _SNAPSHOT_KINDS]
        if self._is_shared:
            series = [snapshot_names.member_file_name_prefix(kind, one) for kind in _SNAPSHOT_KINDS for one in members]
            # In a name without the cluster id, the Unix time follows the member.
            prefixes = [one + rest for one in series for rest in (snapshot_names.cluster_suffix(cluster_id), "-1")]
        for prefix in prefixes:
            self._list(prefix)
        has_lost = self._list(fork_marker_name(cluster_id)).has_lost
        timeline = (inventory := self.lister.describe(_sizes(self.versions()), tick)).timeline(cluster_id)
        # Retention may have deleted the segments before the newest snapshot, but no later one.
        saved_index = max((one.origin.index for one in timeline.snapshots), default=0)
        has_lost |= not all(self.look_up(one.name) for one in timeline.segments[-1:] if one.last_index > saved_index)
        return self.list_all(cluster_id, tick) if has_lost else inventory

    def list_successors(
        self, cluster_id: int, positions: Iterable[Position], tick: Tick, *, is_writer: bool
    ) -> BackupInventory:
        """Return a bucket's backups with the segments that begin at ``positions``, and with their successors.

        The writer also checks the fork marker and the newest snapshot. If a file has vanished, everything is listed.
        """
        pending, marker, has_lost = set(positions), fork_marker_name(cluster_id), False
        if is_writer or marker in self._files:
            newest = self.recall(cluster_id, tick).timeline(cluster_id).snapshots[-1:]
            has_lost = self._list(marker).has_lost or not all(self.look_up(one.file.name) for one in newest)
        while pending and not has_lost:
            tick()
            member, mark = pending.pop()
            added, has_lost = self._list(f"{quote(member, safe='')},{mark:08x}")
            found = filter(None, map(segments.parse_name, added))
            pending |= {(member, one.last_mark) for one in found if one.cluster_id == cluster_id}
        return self.list_all(cluster_id, tick) if has_lost else self.recall(cluster_id, tick)

    def look_up(self, name: str) -> bool:
        """Return whether a file exists in a bucket. The request costs about a tenth of the smallest listing."""
        version = storage.object_version(os.path.join(self._location, name))
        self._update([name], {name: version} if version else {})
        return version is not None

    def _list(self, prefix: str) -> _Change:
        known = {name for name in self.versions() if name.startswith(prefix)}
        self._update(known, found := storage.list_versions(self._location, prefix))
        return _Change(found.keys() - known, has_lost=bool(known - found.keys()))

    def _update(self, known: Iterable[str], found: dict[str, FileVersion]) -> None:
        """Replace the files that were ``known`` before a request. One that was written meanwhile stays."""
        with self._lock:
            for name in known:
                self._files.pop(name, None)
            self._files |= found


def _sizes(versions: dict[str, FileVersion]) -> Iterable[tuple[str, int]]:
    return ((name, one.size_bytes) for name, one in versions.items())


def _unrelated_timelines(inventory: BackupInventory, cluster_id: int) -> list[Timeline]:
    """Return the timelines that no series of resets and restores connects with a cluster."""
    links = [{one.cluster_id, one.parent_and_branch_index[0]} - {0} for one in inventory.timelines.values()]
    related = {cluster_id}
    while more := {one for link in links if link & related for one in link} - related:
        related |= more
    return [one for one in inventory.timelines.values() if one.cluster_id not in related]
