"""``--auto-restore``: waits for a predecessor's last backup, and unpacks the newest state of all destinations."""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import Final

from dqlite_py.backup import storage
from dqlite_py.backup.claims import CLAIM_POLL_INTERVAL_S, StopMarkerObserver
from dqlite_py.backup.inventory import BackupInventory, BackupLister
from dqlite_py.backup.newest import TimelineCopy, find_newest, is_empty
from dqlite_py.backup.restore import RestoreSource, StagedDatabases
from dqlite_py.backup.s3 import is_s3_url
from dqlite_py.backup.s3_client import STALL_TIMEOUT_S, trust_endpoint
from dqlite_py.backup.storage import SnapshotRefused
from dqlite_py.backup.targets import RecoveryTarget
from dqlite_py.backup.threads import run_in_backup_thread
from dqlite_py.config import ServerConfig
from dqlite_py.server.restore_source import restore_identities

MIRROR_TIMEOUT_S: Final = 30.0  # without progress in the listing of a directory
_BUCKET_PROBE_TIMEOUT_S: Final = 2 * STALL_TIMEOUT_S  # outlasts an outage

Stage = Callable[[RestoreSource], Awaitable[StagedDatabases]]
log = logging.getLogger(__name__)


class AutoRestore:
    """The restore of one start. Methods raise SnapshotRefused."""

    def __init__(self, config: ServerConfig) -> None:
        trust_endpoint()
        self._identities = restore_identities(config)
        locations = filter(None, (config.snapshots.directory, config.snapshots.mirror))
        self._listers = {one: BackupLister(one, self._identities) for one in locations}
        self._markers = StopMarkerObserver()
        self._used_locations: list[str] = []  # those that are not empty
        self._mirror_failure: SnapshotRefused | None = None  # why its listing is missing or incomplete
        self._warnings: set[str] = set()

    async def stage_newest(self, stage: Stage) -> StagedDatabases | None:
        """Unpack the newest state, or return None if there is none. Each call of ``stage`` replaces the last result."""
        if not (copies := await self.find_newest()):
            return None
        staged = await self._stage_furthest(copies, stage)
        # A predecessor may have stopped meanwhile. One that keeps running would make a loop endless.
        newer = await self.find_newest()
        if newer and (newer[0].cluster_id != copies[0].cluster_id or newer[0].last_index > staged.auto_restore_index):
            log.info("restoring again, because another server has saved a newer backup")
            return await self._stage_furthest(newer, stage)
        return staged

    async def find_newest(self) -> list[TimelineCopy]:
        """Return the copies of the state to restore. Returns none only if all destinations are empty and writable."""
        try:
            inventories = await self._list_after_predecessors()
            return await run_in_backup_thread(lambda _: self._choose(inventories))
        except SnapshotRefused as error:
            reason = f"--auto-restore neither restores a backup nor creates an empty cluster: {error.reason}"
            raise SnapshotRefused(reason=reason) from error

    def _choose(self, inventories: Sequence[BackupInventory]) -> list[TimelineCopy]:
        for inventory in inventories:
            if not is_empty(inventory):
                break
            # A missing directory, such as a share's, is listed as empty.
            timeout_s = _BUCKET_PROBE_TIMEOUT_S if is_s3_url(inventory.location) else storage.PROBE_TIMEOUT_S
            storage.probe_destination(inventory.location, timeout_s)
        used = [one for one in inventories if not is_empty(one)]
        self._used_locations = [one.location for one in used]
        for mirror in used[1:]:
            self._mirror_failure = next((error for _, error in mirror.unreadable if storage.is_io_failure(error)), None)
        return find_newest(inventories, self._warn)

    async def _list_after_predecessors(self) -> list[BackupInventory]:
        now_s = asyncio.get_running_loop().time
        while await self._markers.live_markers(inventories := await self._list(), now_s()):
            self._warn("waiting for a stopping server to save its last backup")
            await asyncio.sleep(CLAIM_POLL_INTERVAL_S)
        return inventories

    async def _list(self) -> list[BackupInventory]:
        """List the destinations. A clean stop completes all of them, so the first suffices if the mirror fails."""
        inventories: list[BackupInventory] = []
        for location, lister in list(self._listers.items()):
            is_optional = not all(map(is_empty, inventories))
            timeout_s = MIRROR_TIMEOUT_S if is_optional and not is_s3_url(location) else None  # S3 has its own
            try:
                inventories.append(await run_in_backup_thread(lister.list, timeout_s))
            except SnapshotRefused as error:
                if not is_optional:
                    raise
                del self._listers[location]
                self._mirror_failure = error
                self._warn(f"restoring without the mirror {location}, which may have newer writes: {error.reason}")
        return inventories

    async def _stage_furthest(self, copies: Sequence[TimelineCopy], stage: Stage) -> StagedDatabases:
        """Unpack the first copy, or the second if damage ends the first before it.

        Damaged entries are skipped only after every copy that may have them was read.
        """
        first, second = copies[0], copies[-1]
        staged = await self._stage_copy(first, second, stage)
        if second is not first and second.last_index > staged.saved_index:
            other = await self._stage_copy(second, first, stage)
            staged = other if other.saved_index >= staged.saved_index else await self._stage_copy(first, second, stage)
        if staged.saved_index < first.last_index and self._mirror_failure is not None:
            raise _unusable_copy("the mirror", self._mirror_failure, self._used_locations[0], first.cluster_id)
        return replace(staged, auto_restore_index=max(first.last_index, staged.saved_index))

    async def _stage_copy(self, copy: TimelineCopy, other: TimelineCopy, stage: Stage) -> StagedDatabases:
        """Unpack ``copy``, or refuse and name an alternative. ``other`` is the same copy if there is only one."""
        target = RecoveryTarget(timeline=copy.cluster_id)
        try:
            # The last server to stop has no quorum, and no confirmed backup reaches further than the chosen one.
            return await stage(RestoreSource(copy.location, target, self._identities, expects_stale=True))
        except SnapshotRefused as error:
            if other is not copy and other.last_index:
                raise _unusable_copy(copy.location, error, other.location, other.cluster_id) from error
            if copy.location != self._used_locations[0]:
                raise _unusable_copy(copy.location, error, self._used_locations[0]) from error
            raise

    def _warn(self, message: str) -> None:
        if message not in self._warnings:
            self._warnings.add(message)
            log.warning(message)


def _unusable_copy(location: str, error: SnapshotRefused, alternative: str, cluster_id: int = 0) -> SnapshotRefused:
    timeline = f" --restore-timeline {cluster_id:x}" if cluster_id else ""
    return SnapshotRefused(
        reason=f"--auto-restore cannot restore {location}, which may have writes that {alternative} lacks: "
        f"{error.reason.rstrip('.')}. Remove the cause and start again. If those backups are beyond repair, give up "
        f"such writes: start a single server once, on an empty data directory, with "
        f"--restore {alternative}{timeline} instead of --auto-restore"
    )
