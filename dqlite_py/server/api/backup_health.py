"""Evaluation of a server's backup health for the Describe call and for the metrics.

The server decides here, once, whether a backup is overdue, so that `status`, the status page and
the alerts always agree.
"""

from __future__ import annotations

import asyncio
import os
import re
import time
from collections.abc import Iterable
from hashlib import sha256
from typing import Final

from dqlite_py.backup.tasks.health import BackupHealth, DestinationHealth
from dqlite_py.pb.admin_pb2 import BackupDestination, BackupSettings, DescribeResponse
from dqlite_py.replica.replica import Replica

# The settings that name the destinations, in the order of `BackupHealth.destinations`.
DESTINATION_SETTINGS: Final = ("snapshot-dir", "snapshot-mirror")
# A standby member takes over after about 1.5 intervals, and an election may precede that.
ARCHIVE_GRACE_INTERVALS: Final = 3
ARCHIVE_GRACE_S: Final = 30.0
SNAPSHOT_GRACE_S: Final = 120.0
# If the uploading member dies near the end of a snapshot, a standby member starts from scratch.
SNAPSHOT_GRACE_ATTEMPTS: Final = 3
SLOW_SNAPSHOT_BYTES_PER_S: Final = 3 << 20
SLOW_UPLOAD_BYTES_PER_S: Final = 256 << 10  # an upload that makes no progress fails by itself
MAX_TEXT_LENGTH: Final = 1000
REDACTED_ERROR: Final = "reason not shown"
_PRIVATE_TEXTS: Final = (
    "snapshot_error",
    "archive_error",
    "retention_error",
    "given_up",
    "restore_error",
    "older_damage",
    "check_error",
)


async def check_backup_files(backups: BackupHealth) -> None:
    """Have all destinations checked, and wait briefly for the results."""
    await asyncio.gather(*(request() for request in backups.audit_requests))


def assess_backups(backups: BackupHealth, replica: Replica) -> list[BackupDestination]:
    """Return the current state of each backup destination of this member."""
    if not backups.destinations:
        return []
    data_bytes = replica.db_size_bytes + sum(database.size_bytes for database in replica.databases.list_databases())
    return assess_backups_at(backups, data_bytes, time.time())


def assess_backups_at(backups: BackupHealth, data_bytes: int, now_unix_s: float) -> list[BackupDestination]:
    """Return the state of each backup destination at the given time, including whether a backup is
    overdue.

    ``data_bytes`` is the total size of the databases. The more data there is, the later a snapshot
    counts as overdue.
    """
    return [
        _assess(setting, health, data_bytes, now_unix_s)
        for setting, health in zip(DESTINATION_SETTINGS, backups.destinations, strict=False)
    ]


def _assess(setting: str, health: DestinationHealth, data_bytes: int, now_unix_s: float) -> BackupDestination:
    delay_s = max(now_unix_s - health.snapshot_due_unix_s, 0) if health.snapshot_due_unix_s else 0
    bytes_per_s = SLOW_UPLOAD_BYTES_PER_S if "://" in health.location else SLOW_SNAPSHOT_BYTES_PER_S
    attempt_s = max(health.snapshot_duration_s, data_bytes / bytes_per_s)
    lag_s = max(now_unix_s - health.archived_unix_s, 0) if health.archive_interval_s else 0
    return BackupDestination(
        setting=setting,
        place=_encodable(health.location),
        snapshot_unix_s=health.snapshot_unix_s,
        snapshot_delay_s=delay_s,
        snapshot_overdue=delay_s > SNAPSHOT_GRACE_ATTEMPTS * attempt_s + SNAPSHOT_GRACE_S,
        snapshot_error=_encodable(health.snapshot_error),
        archive_interval_s=health.archive_interval_s,
        archive_start_unix_s=health.archive_start_unix_s if health.archive_interval_s else 0,
        archive_start_revision=health.archive_start_revision if health.archive_interval_s else 0,
        archive_lag_s=lag_s,
        archive_overdue=lag_s > ARCHIVE_GRACE_INTERVALS * health.archive_interval_s + ARCHIVE_GRACE_S,
        archive_error=_encodable(health.archive_error),
        retention_error=_encodable(health.retention_error or health.audit.expiry_error),
        given_up=_encodable(health.given_up),
        restore_error=_encodable(health.audit.restore_error),
        has_rival=health.audit.has_rival,
        older_damage=_encodable(health.audit.older_damage),
        check_error=_encodable(health.audit.check_error),
        history_short=health.audit.short_history_s is not None,
        history_s=health.audit.short_history_s or 0,
    )


def describe_settings(backups: BackupHealth, member_names: Iterable[str]) -> BackupSettings:
    """Return a member's backup settings. Settings that have the same effect get the same values."""
    if not backups.destinations:
        return BackupSettings()
    config = backups.settings
    locations = dict(zip(DESTINATION_SETTINGS, (config.directory, config.mirror), strict=True))
    # A destination for each member, such as s3://backups/n1, is not a difference.
    names = "|".join(re.escape(name) for name in sorted(member_names, key=len, reverse=True) if name)
    any_name = re.compile(rf"(?<![^\W_])({names})(?![^\W_])")
    return BackupSettings(
        # The third field of an SSH key is a comment.
        recipient_digests=sorted({_digest(" ".join(key.split()[:2])) for key in backups.recipients}),
        recipients_inherited_from=backups.recipients_inherited_from,
        schedule=" ".join(config.schedule.split()),
        retention=config.retention,
        max_age_s=config.max_age_s,
        archive_interval_s=config.archive_interval_s,
        destination_digests={
            setting: _digest(any_name.sub("*", os.path.normpath(location))) if location else ""
            for setting, location in locations.items()
        },
    )


def _digest(text: str) -> str:
    return sha256(text.encode()).hexdigest()[:16]


def _encodable(text: str) -> str:
    """Return ``text`` truncated, and with invalid characters escaped, so that it fits a protobuf
    string field.

    The text may contain a file name that is not valid UTF-8.
    """
    return text[:MAX_TEXT_LENGTH].encode(errors="backslashreplace").decode()


def redact_backup_details(described: DescribeResponse) -> None:
    """Remove backup paths, bucket names and error texts, which only administrators may see."""
    for destination in described.backup_destinations:
        destination.place = ""
        for name in _PRIVATE_TEXTS:
            if getattr(destination, name):
                setattr(destination, name, REDACTED_ERROR)
