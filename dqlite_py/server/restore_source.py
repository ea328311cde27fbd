"""Resolution of a server's restore flags into a backup location and a point in time."""

from __future__ import annotations

import logging
import os

from dqlite_py.backup.restore.new_cluster import RestoreSource
from dqlite_py.backup.restore.targets import RecoveryTarget
from dqlite_py.backup.restore.time_input import describe_moment, parse_time
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage import s3
from dqlite_py.backup.storage.encryption import AgeIdentities, load_identities
from dqlite_py.errors import InvalidSetting
from dqlite_py.lib.config import ServerConfig
from dqlite_py.lib.config.data_directory import default_snapshot_directory

log = logging.getLogger(__name__)


def build_restore_source(config: ServerConfig, path: str) -> RestoreSource:
    """Return the source of a restore: the backup at ``path``, the point in time to restore, and any
    decryption keys.

    As in k3s, a bare file name that is not in the working directory refers to that file in
    ``--snapshot-dir``. Raises InvalidSetting or SnapshotRefused if the flags or the location are
    unusable.
    """
    storage.require_usable_location(path)
    if _is_name_in_destination(path):
        named = os.path.join(destinations(config)[0], path)
        if s3.is_s3_url(named) or os.path.exists(named):
            path = named
    point = config.restore
    try:
        unix_s = parse_time(point.until) if point.until else None
    except ValueError as error:
        raise InvalidSetting(setting="restore-until", reason=str(error)) from None
    if unix_s is not None:
        log.info("restoring to a time", extra={"moment": describe_moment(unix_s)})
    return RestoreSource(path, RecoveryTarget(unix_s, point.revision, point.timeline), restore_identities(config))


def destinations(config: ServerConfig) -> list[str]:
    """Return the directories and buckets that have the server's backups."""
    backups = config.snapshots
    return [backups.directory or default_snapshot_directory(config.member.data_dir), *filter(None, [backups.mirror])]


def restores_own_backups(config: ServerConfig) -> bool:
    """Return whether ``--restore`` names one of the server's backup destinations, or a snapshot in one."""
    path, backups = config.join.restore, config.snapshots
    sources = path, backups.directory if _is_name_in_destination(path) else os.path.dirname(path)
    places = filter(None, (backups.directory, backups.mirror))
    return any(storage.is_same_location(source, one) for one in places for source in sources)


def _is_name_in_destination(path: str) -> bool:
    return not os.path.dirname(path) and not os.path.exists(path)


def restore_identities(config: ServerConfig) -> AgeIdentities:
    """Return the private keys of ``--restore-identity``. Raises SnapshotRefused."""
    path = config.restore.identity_file
    return load_identities([path] if path else [])
