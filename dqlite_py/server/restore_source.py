"""Resolution of a server's restore flags into a backup location and a point in time."""

from __future__ import annotations

import logging
import os
from dataclasses import replace

from dqlite_py.backup import claims, s3, snapshot_names, storage
from dqlite_py.backup.encryption import AgeIdentities, load_identities
from dqlite_py.backup.inventory import BackupInventory, BackupLister, Timeline
from dqlite_py.backup.restore import RestoreSource
from dqlite_py.backup.storage import SnapshotRefused
from dqlite_py.backup.targets import RecoveryTarget, choose_timeline, parse_time
from dqlite_py.config import ServerConfig
from dqlite_py.errors import InvalidSetting

log = logging.getLogger(__name__)


def build_restore_source(config: ServerConfig, path: str) -> RestoreSource:
    """Return the source of a restore: the backup at ``path``, the point in time to restore, and any
    decryption keys.

    As in k3s, a bare file name that is not in the working directory refers to that file in
    ``--snapshot-dir``. Raises InvalidSetting or SnapshotRefused if the flags or the location are
    unusable.
    """
    storage.require_usable_location(path)
    if not os.path.dirname(path) and not os.path.exists(path):
        directory = config.snapshots.directory or f"{config.member.data_dir}-snapshots"
        named = os.path.join(directory, path)
        if s3.is_s3_url(named) or os.path.exists(named):
            path = named
    point = config.restore
    try:
        unix_s = parse_time(point.until) if point.until else None
    except ValueError as error:
        raise InvalidSetting(setting="restore-until", reason=str(error)) from None
    return RestoreSource(path, RecoveryTarget(unix_s, point.revision, point.timeline), _identities(config))


def find_newest_backup(config: ServerConfig) -> RestoreSource | None:
    """Return what ``--auto-restore`` restores, or None if all destinations are writable and empty.

    The mirror is used only if the primary destination is empty. Blocks. Raises SnapshotRefused in
    any other case, because an empty cluster must never take the place of one that has backups.
    """
    identities = _identities(config)
    locations = [one for one in (config.snapshots.directory, config.snapshots.mirror) if one]
    try:
        for location in locations:
            inventory = BackupLister(location, identities).list()
            if not _is_empty(inventory):
                return RestoreSource(location, _newest_target(inventory), identities)
            storage.probe_destination(location)  # a missing directory, such as a share's, is listed as empty
    except SnapshotRefused as error:
        reason = f"--auto-restore neither restores a backup nor creates an empty cluster: {error.reason}"
        raise SnapshotRefused(reason=reason) from error
    return None


def _is_empty(inventory: BackupInventory) -> bool:
    has_backups = inventory.timelines or inventory.unreadable
    return not has_backups and all(_is_leftover(name) for name, _ in inventory.other_files)


def _is_leftover(name: str) -> bool:
    """Return whether a server that was killed before it completed its first snapshot leaves such a file."""
    final_name = storage.final_name(name, set())
    is_unfinished_base = final_name.startswith(f"{snapshot_names.BASE_PREFIX}-")
    return is_unfinished_base or storage.is_probe_file(name) or claims.is_claim_file(final_name or name)


def _newest_target(inventory: BackupInventory) -> RecoveryTarget:
    """Return the target for the newest state that a destination can restore.

    A timeline may have archived changes but no snapshot on which to replay them, for example if
    release 0.4.0 wrote it. It is passed over, so that the next start needs no operator.
    """
    if inventory.unreadable:  # one of these may be that timeline's snapshot
        return RecoveryTarget()
    usable = {cluster_id: one for cluster_id, one in inventory.timelines.items() if one.snapshots}
    if not usable:
        raise SnapshotRefused(
            reason=f"{inventory.location} is not empty, but has no snapshot. Check the location; to create an empty "
            "cluster, use an empty one"
        )
    ends = {cluster_id: one for cluster_id, one in usable.items() if not _is_continued(one, inventory)}
    newest = choose_timeline(replace(inventory, timelines=ends or usable), RecoveryTarget())
    for cluster_id in inventory.timelines.keys() - usable.keys():
        log.warning("cannot restore archived changes that have no snapshot", extra={"timeline": f"{cluster_id:x}"})
    return RecoveryTarget(timeline=newest.cluster_id)


def _is_continued(timeline: Timeline, inventory: BackupInventory) -> bool:
    """Return whether another timeline began with all of this one. Unlike their times, this needs no clock."""
    branches = (one.parent_and_branch_index for one in inventory.timelines.values())
    is_inherited = any(parent == timeline.cluster_id and index >= timeline.last_index for parent, index in branches)
    return is_inherited and not inventory.is_forked(timeline.cluster_id)


def _identities(config: ServerConfig) -> AgeIdentities:
    path = config.restore.identity_file
    return load_identities([path] if path else [])
