"""``--auto-restore``: waits for a predecessor to stop, and unpacks the newest state of all destinations."""

from __future__ import annotations

import asyncio
import logging
import os
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import replace
from typing import Final

from dqlite_py.backup.formats.inventory import BackupInventory, BackupLister
from dqlite_py.backup.newest import TimelineCopy, find_newest, is_empty, restore_advice
from dqlite_py.backup.restore.new_cluster import RestoreSource, StagedDatabases
from dqlite_py.backup.restore.targets import NewestUnreachable, RecoveryTarget
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage.files import SnapshotRefused
from dqlite_py.backup.storage.s3 import is_s3_url
from dqlite_py.backup.storage.s3_client import STALL_TIMEOUT_S, trust_endpoint
from dqlite_py.backup.storage.threads import run_in_backup_thread
from dqlite_py.backup.tasks.claims import (
    CLAIM_POLL_INTERVAL_S,
    RUN_EXPIRY_S,
    MarkerObserver,
    clean_stop_path,
    is_run_marker,
)
from dqlite_py.lib.config import ServerConfig
from dqlite_py.server.restore_source import restore_identities

MIRROR_TIMEOUT_S: Final = 30.0  # without progress in the listing of a directory
_BUCKET_PROBE_TIMEOUT_S: Final = 2 * STALL_TIMEOUT_S  # outlasts an outage
_RUNNING_PREDECESSOR_WAIT_S: Final = 2 * RUN_EXPIRY_S  # its supervisor may be about to stop it

Stage = Callable[[RestoreSource], Awaitable[StagedDatabases]]
log = logging.getLogger(__name__)


class AutoRestore:
    """The restore of one start. Methods raise SnapshotRefused."""

    def __init__(self, config: ServerConfig) -> None:
        trust_endpoint()
        self._identities = restore_identities(config)
        locations = filter(None, (config.snapshots.directory, config.snapshots.mirror))
        self._listers = {one: BackupLister(one, self._identities) for one in locations}
        self._markers = MarkerObserver()
        self._used_locations: list[str] = []  # those that are not empty
        self._mirror_failures: list[str] = []  # why its listing is missing or incomplete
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
        self._used_locations = [one.location for one in inventories if not is_empty(one)]
        self._mirror_failures += [error.reason for one in inventories[1:] for _, error in one.unreadable[:1]]
        return find_newest(inventories, self._warn)

    async def _list_after_predecessors(self) -> list[BackupInventory]:
        """Wait for a stopping server without a limit. A drill on read-only backups need not wait for a running one."""
        now_s = asyncio.get_running_loop().time
        give_up_at_s, is_drill = now_s() + _RUNNING_PREDECESSOR_WAIT_S, None
        while markers := await self._markers.live_markers(inventories := await self._list(), now_s()):
            if not all(is_run_marker(os.path.basename(path)) for path in markers):
                self._warn("waiting for a stopping server to save its last backup")
                give_up_at_s = now_s() + _RUNNING_PREDECESSOR_WAIT_S
            elif is_drill := await _is_read_only(os.path.dirname(markers[0])) if is_drill is None else is_drill:
                break
            elif now_s() < give_up_at_s:
                self._warn("waiting for the server that has used this destination to stop, or for its marker to expire")
            else:
                raise SnapshotRefused(
                    reason=f"another server is running with this destination, and renews {markers[0]}. Stop it before "
                    "its replacement starts: a Deployment needs the strategy Recreate. Give each cluster its own "
                    "destination"
                )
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
                self._mirror_failures.append(error.reason)
                self._warn(f"restoring without the mirror {location}, which may have newer writes: {error.reason}")
        return inventories

    async def _stage_furthest(self, copies: Sequence[TimelineCopy], stage: Stage) -> StagedDatabases:
        """Unpack the first copy that has every archived write. Only an operator accepts an older state."""
        first, failures = copies[0], list[tuple[str, SnapshotRefused]]()
        for copy in (one for one in copies if one.last_index == first.last_index):
            # The last server to stop has no quorum, and no confirmed backup reaches further than the chosen one.
            source = RestoreSource(copy.location, RecoveryTarget(timeline=copy.cluster_id), self._identities)
            try:
                staged = await stage(replace(source, expects_stale=True, is_complete=await _has_stopped_cleanly(copy)))
            except SnapshotRefused as error:
                failures.append((copy.location, error))
            else:
                return replace(staged, auto_restore_index=max(first.last_index, staged.saved_index))
        older = [
            restore_advice(place, first.cluster_id, one.until)
            for place, one in failures
            if isinstance(one, NewestUnreachable)
        ]
        older += [
            restore_advice(one.location, one.cluster_id) for one in copies if 0 < one.last_index < first.last_index
        ]
        older += [restore_advice(one) for one in self._used_locations[:1] if all(one != c.location for c in copies)]
        reasons = (one.problem if isinstance(one, NewestUnreachable) else one.reason.rstrip(".") for _, one in failures)
        raise SnapshotRefused(
            reason=f"--auto-restore cannot restore every write: {'; '.join((*reasons, *self._mirror_failures))}. "
            "Remove the cause and start again"
            + "".join(f". To give up those writes instead, {one}" for one in older[:1])
        )

    def _warn(self, message: str) -> None:
        if message not in self._warnings:
            self._warnings.add(message)
            log.warning(message)


async def _is_read_only(location: str) -> bool:
    try:
        await run_in_backup_thread(lambda _: storage.probe_destination(location))
    except SnapshotRefused as error:
        return storage.is_denied(error)
    return False


async def _has_stopped_cleanly(copy: TimelineCopy) -> bool:
    try:
        record = await run_in_backup_thread(
            lambda _: storage.read_bytes(clean_stop_path(copy.location, copy.cluster_id))
        )
    except SnapshotRefused:  # without the record, the revision is raised, which is always safe
        return False
    return record == b"%d" % copy.last_index
