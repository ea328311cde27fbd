"""The state of a server's backups, for `status`, the status page and metrics."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from dqlite_py.lib.config import SnapshotConfig
from dqlite_py.lib.config.inheritance import BACKUP_FLAGS


class AuditResult(NamedTuple):
    """The problems that the last check of a destination's files has found. An empty text means none."""

    restore_error: str = ""  # why the newest snapshot, or a change after it, cannot be restored
    has_rival: bool = False  # that reason is another cluster, which continues the same backups
    older_damage: str = ""  # why a backup that a newer one supersedes cannot be restored
    expiry_error: str = ""  # why a snapshot stays although it has expired
    short_history_s: float | None = None  # the length of a bounded archive, if it is much too short
    check_error: str = ""  # why the last check failed; the other fields are then those of an earlier one


@dataclass(slots=True)
class DestinationHealth:
    """The status of this cluster's backups in one directory or bucket, whichever member wrote them.

    The tasks that write to the destination update it on the event loop. Times are Unix seconds.
    """

    location: str
    # The newest snapshot that is not stale; zeros if there is none.
    snapshot_unix_s: float = 0.0
    snapshot_size_bytes: int = 0
    snapshot_duration_s: float = 0.0  # of the last snapshot that this process saved
    snapshot_failures: int = 0
    snapshot_error: str = ""  # why the last attempt failed; empty after a success
    # When the oldest snapshot that is still missing became due; 0 if none is missing. It stays set
    # while an attempt runs, so that a destination that hangs is noticed.
    snapshot_due_unix_s: float = 0.0
    archive_interval_s: float = 0.0  # 0: changes are not archived
    # When the archive was last known to hold every committed change; initially the server's start.
    archived_unix_s: float = 0.0
    archive_start_unix_s: float = 0.0  # from when on the archive has every change; 0 without a base snapshot
    archive_start_revision: int = 0  # the revision at that time
    archive_failures: int = 0
    archive_error: str = ""  # why the last attempt failed; empty after a success
    retention_failures: int = 0
    retention_error: str = ""  # why old backups could not be deleted; empty after a success
    # Which backups this process recently deleted before they expired, for lack of space; or empty.
    given_up: str = ""
    audit: AuditResult = field(default_factory=AuditResult)


@dataclass(slots=True)
class BackupHealth:
    """The status of a server's backups, with one record for each destination.

    There are no records if the server neither takes scheduled snapshots nor archives changes.
    """

    destinations: list[DestinationHealth] = field(default_factory=list)
    # Why changes get no reliable commit time at present, for example because the members' clocks
    # disagree; empty if they do. A rewind to a time is refused for such periods.
    clock_error: str = ""
    settings: SnapshotConfig = field(default_factory=SnapshotConfig)
    recipients: tuple[str, ...] = ()  # the public keys to which new backups are encrypted
    recipients_inherited_from: list[str] = field(default_factory=list)  # names of members
    # Each function has the files of one destination checked, and waits briefly for the result.
    audit_requests: list[Callable[[], Awaitable[None]]] = field(default_factory=list)

    def effective_flags(self, given: Iterable[tuple[str, str]]) -> tuple[str, ...]:
        """Return the backup settings among the ``given`` names and values as flags, with the keys that are in use."""
        flags = {name: value for name, value in given if name in BACKUP_FLAGS}
        flags |= {"snapshot-recipients": ",".join(self.recipients)} if self.recipients else {}
        return tuple(f"--{name}={value}" for name, value in flags.items())
