"""Settings for backups and for disaster recovery."""

from __future__ import annotations

from typing import Any, Final

from dqlite_py.config import parsing
from dqlite_py.config.declaration import setting
from dqlite_py.errors import InvalidSetting
from dqlite_py.records import dataclass

ONE_TIME_FLAGS: Final = frozenset(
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
    """Settings for automatic snapshots and for the archive of changes."""

    schedule: str = setting(
        "snapshot-schedule",
        parsing.cron,
        "",
        "When to save a snapshot, local time: cron's five fields, as '0 */12 * * *', or @daily.",
    )
    retention: int = setting(
        "snapshot-retention", parsing.integer(1), 5, "How many scheduled snapshots are kept."
    )
    max_age_s: float = setting(
        "snapshot-max-age",
        parsing.duration(),
        "0s",
        "Also delete scheduled snapshots older than this, except the newest; 0: no age limit.",
    )
    folder: str = setting(
        "snapshot-dir",
        parsing.text,
        "",
        "Directory or s3://BUCKET/PREFIX for backups. [default: DATA_DIR-snapshots]",
    )
    mirror: str = setting(
        "snapshot-mirror", parsing.text, "", "A second directory or bucket that gets all backups."
    )
    record_every_s: float = setting(
        "snapshot-changes",
        parsing.duration(),
        "0s",
        "Archive all changes at this interval, for point-in-time recovery; 0: do not archive.",
    )
    recipients: str = setting(
        "snapshot-recipients",
        parsing.text,
        "",
        "Encrypt backups to these age public keys, separated by commas, or to those in this file.",
    )


def _optional_revision(name: str, value: Any) -> int | None:
    return None if value == "" else parsing.integer(1)(name, value)


def _optional_cluster_id(name: str, value: Any) -> int | None:
    text = parsing.text(name, value)
    try:
        return int(text, 16) if text else None
    except ValueError:
        reason = f"{text!r} is not a cluster id; `dqlite-py snapshot list` shows them"
        raise InvalidSetting(setting=name, reason=reason) from None


@dataclass(frozen=True, slots=True)
class RestoreConfig:
    """Settings that select which state of a backup is restored, and the key to decrypt it."""

    until: str = setting(
        "restore-until",
        parsing.text,
        "",
        "Restore the state at this time, such as '2026-06-01 14:02'; local without an offset.",
    )
    revision: int | None = setting(
        "restore-revision", _optional_revision, "", "Restore the state at this revision."
    )
    timeline: int | None = setting(
        "restore-timeline",
        _optional_cluster_id,
        "",
        "Restore this cluster id, if the directory has backups of several clusters.",
    )
    identity_file: str = setting(
        "restore-identity",
        parsing.text,
        "",
        "File with the age private key of an encrypted backup.",
    )

    @property
    def given(self) -> list[str]:
        """The names of the settings that are set."""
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

    ends: bool = setting(
        "cluster-reset",
        parsing.switch,
        False,
        "After the loss of a majority: make a cluster of this member alone, say what was found, "
        "and exit.",
    )
    serves: bool = setting(
        "force-new-cluster",
        parsing.switch,
        False,
        "The same as --cluster-reset, and go on serving.",
    )
    restore_path: str = setting(
        "cluster-reset-restore-path",
        parsing.text,
        "",
        "With --cluster-reset: roll back to this snapshot, backup directory or bucket.",
    )
    ignored: tuple[str, ...] = setting(
        "cluster-reset-ignore",
        parsing.names,
        "",
        "With a reset: lost members, by name or id, whose peer address another program now uses.",
    )

    def __post_init__(self) -> None:
        if self.restore_path and not self.ends:
            raise InvalidSetting(
                setting="cluster-reset-restore-path", reason="it requires --cluster-reset"
            )
        if self.ignored and not (self.ends or self.serves):
            raise InvalidSetting(
                setting="cluster-reset-ignore",
                reason="it requires --cluster-reset or --force-new-cluster",
            )
        if self.ends and self.serves:
            raise InvalidSetting(
                setting="cluster-reset", reason="give this or --force-new-cluster, not both"
            )
