"""Validation of the backup settings before a server starts.

A server refuses to start with settings that can never work. It must still start while a backup
destination is unreachable, so only ``--check-config`` contacts the destinations.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from dqlite_py.backup.storage import encryption
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage.files import FileMissing, SnapshotRefused
from dqlite_py.backup.storage.s3 import is_s3_url
from dqlite_py.errors import InvalidSetting
from dqlite_py.lib.config import ServerConfig
from dqlite_py.lib.config.data_directory import default_snapshot_directory
from dqlite_py.lib.system.disk import OsDisk
from dqlite_py.replica.journal.datadir import DataDir


def require_valid_backup_settings(config: ServerConfig) -> None:
    """Raise InvalidSetting for backup settings that cannot work. Contacts no destination."""
    snapshots = config.snapshots
    if snapshots.max_age_s and not snapshots.schedule:
        reason = "applies only to scheduled snapshots; add --snapshot-schedule, or remove this setting"
        raise InvalidSetting(setting="snapshot-max-age", reason=reason)
    for name, value in (("mirror", snapshots.mirror), ("recipients", snapshots.recipients)):
        if value not in ("", encryption.PLAINTEXT) and not _makes_backups(config):
            reason = "this server makes no backups: add --snapshot-schedule or --snapshot-changes"
            raise InvalidSetting(setting=f"snapshot-{name}", reason=reason)
    for setting, place in _destinations(config).items():
        with _validating(setting):
            (storage.require_usable_location if _makes_backups(config) else storage.require_supported_location)(place)
    if snapshots.mirror and storage.is_same_location(*_destinations(config).values()):
        reason = f"{snapshots.mirror} is already the primary destination; choose a different one"
        raise InvalidSetting(setting="snapshot-mirror", reason=reason)
    with _validating("snapshot-recipients"):
        encryption.parse_recipients(snapshots.recipients)
    # A member that already has data ignores --restore, so the flag can stay in a unit file.
    if (config.join.restore or config.join.auto_restore) and not DataDir.has_identity(OsDisk(), config.member.data_dir):
        with _validating("restore"):
            storage.require_usable_location(config.join.restore)
        if config.restore.identity_file and _makes_backups(config) and not snapshots.recipients:
            reason = (
                "the new backups of a cluster that is restored with --restore-identity would be plaintext; set this to "
                f"the public keys (`age-keygen -y KEY_FILE` prints one), or to {encryption.PLAINTEXT}"
            )
            raise InvalidSetting(setting="snapshot-recipients", reason=reason)


def probe_destinations(config: ServerConfig) -> list[str]:
    """Try to access each backup destination and the bucket of a pending restore, with a timeout, and
    return a message for each one that has a problem.
    """
    faults = []
    if config.snapshots.history_s and not _makes_backups(config):
        faults.append("--snapshot-history has no effect without --snapshot-schedule")
    for setting, place in _destinations(config).items() if _makes_backups(config) else ():
        try:
            storage.probe_destination(place)
        except FileMissing as error:
            if setting == "snapshot-mirror" or config.snapshots.directory:
                advice = "The server will create it. If it belongs on another disk, mount that disk first"
                faults.append(f"--{setting}: {error.reason}. {advice}")
        except SnapshotRefused as error:
            advice = "The server will start, but its backups will fail until this is fixed"
            faults.append(f"--{setting}: {error.reason.rstrip('.')}. {advice}")
    if is_s3_url(config.join.restore) and not DataDir.has_identity(OsDisk(), config.member.data_dir):
        try:
            _probe_source(config.join.restore)
        except SnapshotRefused as error:
            faults.append(f"--restore: {error.reason}")
    return faults


def _probe_source(place: str) -> None:
    """Raise SnapshotRefused unless a bucket can be read. A single file needs no permission to list."""
    try:
        storage.list_files(place)
    except SnapshotRefused as error:
        if not (storage.is_denied(error) and storage.exists(place)):
            raise


def _makes_backups(config: ServerConfig) -> bool:
    return bool(config.snapshots.schedule or config.snapshots.archive_interval_s)


def _destinations(config: ServerConfig) -> dict[str, str]:
    """Return a mapping from flag name to backup location: "snapshot-dir" first, then
    "snapshot-mirror" if it is set.
    """
    places = {"snapshot-dir": config.snapshots.directory or default_snapshot_directory(config.member.data_dir)}
    if config.snapshots.mirror:
        places["snapshot-mirror"] = config.snapshots.mirror
    return places


@contextmanager
def _validating(setting: str) -> Iterator[None]:
    try:
        yield
    except SnapshotRefused as error:
        raise InvalidSetting(setting=setting, reason=error.reason) from None
