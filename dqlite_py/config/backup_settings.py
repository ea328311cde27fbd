"""Settings for backups and for disaster recovery."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, Final

from dqlite_py.config import parsing
from dqlite_py.config.declaration import setting, switch_setting, text_setting
from dqlite_py.errors import InvalidSetting

RECOVERY_ONLY_FLAGS: Final = frozenset(
    {
        "cluster-reset",
        "cluster-reset-restore-path",
        "cluster-reset-ignore",
        "restore",
        "bump-revision",
        "mark-compacted",
        "restore-until",
        "restore-revision",
        "restore-timeline",
        "restore-identity",
    }
)
"""Flags that describe one recovery, not the server. They apply even with ``--config-file``."""


@dataclass(frozen=True, slots=True)
class SnapshotConfig:
    """Settings for scheduled snapshots, and for archiving changes for point-in-time recovery."""

    schedule: str = setting(
        "snapshot-schedule",
        parsing.parse_cron,
        "",
        "When to save a snapshot, local time: cron's five fields, as '0 */12 * * *', or @daily.",
    )
    retention: int = setting(
        "snapshot-retention", parsing.integer_parser(1), 5, "How many scheduled snapshots are kept."
    )
    max_age_s: float = setting(
        "snapshot-max-age",
        parsing.duration_parser(),
        "0s",
        "Also delete scheduled snapshots older than this, except the newest; 0: no age limit.",
    )
    directory: str = text_setting(
        "snapshot-dir", "Directory or s3://BUCKET/PREFIX for backups. [default: DATA_DIR-snapshots]"
    )
    mirror: str = text_setting("snapshot-mirror", "A second directory or bucket that gets all backups.")
    archive_interval_s: float = setting(
        "snapshot-changes",
        parsing.duration_parser(),
        "0s",
        "Archive all changes at this interval, for point-in-time recovery; 0: do not archive.",
    )
    recipients: str = text_setting(
        "snapshot-recipients",
        "Encrypt backups to these age public keys, separated by commas, or to those in this file.",
    )


def _optional_revision(name: str, value: Any) -> int | None:
    return None if value == "" else parsing.integer_parser(1)(name, value)


def _optional_cluster_id(name: str, value: Any) -> int | None:
    text = parsing.parse_text(name, value)
    try:
        return int(text, 16) if text else None
    except ValueError:
        reason = f"{text!r} is not a cluster ID; `dqlite-py snapshot list` shows the IDs"
        raise InvalidSetting(setting=name, reason=reason) from None


@dataclass(frozen=True, slots=True)
class RestoreConfig:
    """Settings that select which state of a backup is restored, and the key to decrypt it."""

    until: str = text_setting(
        "restore-until", "Restore the state at this time, such as '2026-06-01 14:02'; local without an offset."
    )
    revision: int | None = setting("restore-revision", _optional_revision, "", "Restore the state at this revision.")
    timeline: int | None = setting(
        "restore-timeline",
        _optional_cluster_id,
        "",
        "Restore this cluster id, if the directory has backups of several clusters.",
    )
    identity_file: str = text_setting("restore-identity", "File with the age private key of an encrypted backup.")

    @property
    def given_flag_names(self) -> list[str]:
        """The names of the ``--restore-*`` flags that the user has set."""
        values = {
            "restore-until": self.until,
            "restore-revision": self.revision,
            "restore-timeline": self.timeline,
            "restore-identity": self.identity_file,
        }
        return [name for name, value in values.items() if value not in ("", None)]


@dataclass(frozen=True, slots=True)
class ResetConfig:
    """Settings that turn a stopped member into a new cluster, with its own data or a backup's."""

    reset_and_exit: bool = switch_setting(
        "cluster-reset",
        "After the loss of a majority: make a cluster of this member alone, say what was found, and exit.",
    )
    reset_and_serve: bool = switch_setting("force-new-cluster", "The same as --cluster-reset, and go on serving.")
    restore_path: str = text_setting(
        "cluster-reset-restore-path", "With --cluster-reset: roll back to this snapshot, backup directory or bucket."
    )
    ignored_members: tuple[str, ...] = setting(
        "cluster-reset-ignore",
        parsing.parse_names,
        "",
        "With a reset: lost members, by name or id, whose peer address another program now uses.",
    )

    def __post_init__(self) -> None:
        if self.restore_path and not self.reset_and_exit:
            raise InvalidSetting(setting="cluster-reset-restore-path", reason="requires --cluster-reset")
        if self.ignored_members and not (self.reset_and_exit or self.reset_and_serve):
            raise InvalidSetting(
                setting="cluster-reset-ignore", reason="requires --cluster-reset or --force-new-cluster"
            )
        if self.reset_and_exit and self.reset_and_serve:
            raise InvalidSetting(setting="cluster-reset", reason="cannot be combined with --force-new-cluster")
