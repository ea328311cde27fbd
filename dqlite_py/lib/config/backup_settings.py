"""Settings for backups and for disaster recovery."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any, ClassVar, Final

from dqlite_py.errors import InvalidSetting
from dqlite_py.lib.config import parsing
from dqlite_py.lib.config.declaration import Topic, setting, switch_setting, text_setting

RECOVERY_ONLY_FLAGS: Final = frozenset(
    {
        "cluster-reset",
        "cluster-reset-restore-path",
        "cluster-reset-ignore",
        "cluster-reset-replace",
        "restore",
        "bump-revision",
        "mark-compacted",
        "restore-until",
        "restore-revision",
        "restore-timeline",
        "restore-identity",
        "restore-auth",
    }
)
"""Flags that describe one recovery, not the server. They apply even with ``--config-file``."""

HISTORY_INTERVAL_S: Final = 300.0  # Kubernetes compacts only revisions that are at least this old
DEFAULT_RETENTION: Final = 5
MAX_REVISION_BUMP: Final = 10**12  # it leaves a tenth of all revisions


@dataclass(frozen=True, slots=True)
class SnapshotConfig:
    """Settings for scheduled snapshots, and for archiving changes for point-in-time recovery."""

    TOPIC: ClassVar[Topic] = Topic.BACKUPS

    schedule: str = setting(
        "snapshot-schedule",
        parsing.parse_cron,
        "",
        "Save snapshots on this cron schedule, in local time, such as '0 */12 * * *' or @daily.",
        placeholder="CRON",
    )
    retention: int = setting(  # 0: no limit
        "snapshot-retention",
        parsing.integer_parser(1),
        DEFAULT_RETENTION,
        "Number of scheduled snapshots to keep. With --snapshot-max-age, there is no limit by default.",
        placeholder="N",
    )
    max_age_s: float = setting(
        "snapshot-max-age",
        parsing.duration_parser(),
        "0s",
        "Delete scheduled snapshots older than this, except the newest. 0 means no age limit.",
        placeholder="DURATION",
    )
    directory: str = text_setting(
        "snapshot-dir",
        "Directory or s3://BUCKET/PREFIX in which to store backups.",
        placeholder="DIR",
        default_text="DATA_DIR-snapshots",
    )
    mirror: str = text_setting(
        "snapshot-mirror", "Second directory or bucket that receives all backups.", placeholder="DIR"
    )
    archive_interval_s: float = setting(
        "snapshot-changes",
        parsing.duration_parser(),
        "0s",
        "Archive all changes at this interval, for point-in-time recovery. 0 disables archiving.",
        placeholder="DURATION",
    )
    recipients: str = setting(
        "snapshot-recipients",
        parsing.parse_joined_list,
        "",
        "Encrypt backups to these age public keys, or to the keys in these files. If unset, the server uses the "
        "recipients of the other members. `none` permits plaintext in a destination that has encrypted backups.",
        placeholder="KEYS",
    )
    history_s: float = setting(
        "snapshot-history",
        parsing.duration_parser(),
        "0s",
        "Keep the changes of this period beside the scheduled snapshots, in a compressed archive of limited size. "
        "0 disables it, and --snapshot-changes replaces it.",
        placeholder="DURATION",
    )

    @property
    def keeps_history(self) -> bool:
        """Whether ``--snapshot-history`` is in effect. Removing the schedule turns off both kinds of backup."""
        return bool(self.history_s and self.schedule and not self.archive_interval_s)

    @property
    def primary_archive_interval_s(self) -> float:
        """The interval at which either setting archives changes to the first destination; 0 if neither does."""
        return HISTORY_INTERVAL_S if self.keeps_history else self.archive_interval_s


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

    TOPIC: ClassVar[Topic] = Topic.RECOVERY

    until: str = text_setting(
        "restore-until",
        "Restore the state at this time, such as '2026-06-01 14:02'. A time without a UTC offset is local.",
        placeholder="TIME",
    )
    revision: int | None = setting(
        "restore-revision", _optional_revision, "", "Restore the state at this revision.", placeholder="N"
    )
    timeline: int | None = setting(
        "restore-timeline",
        _optional_cluster_id,
        "",
        "Cluster ID to restore, if the source has backups of several clusters.",
        placeholder="ID",
    )
    identity_file: str = text_setting(
        "restore-identity", "File with the age private key that decrypts the backup.", placeholder="FILE"
    )
    takes_auth: bool = switch_setting(
        "restore-auth",
        "In a rollback, take the users, roles, tokens and authentication setting of the backup, instead of keeping "
        "the present ones.",
    )

    @property
    def given_flag_names(self) -> list[str]:
        """The names of the ``--restore-*`` flags that the user has set."""
        values = {
            "restore-until": self.until,
            "restore-revision": self.revision,
            "restore-timeline": self.timeline,
            "restore-identity": self.identity_file,
            "restore-auth": self.takes_auth or None,
        }
        return [name for name, value in values.items() if value not in ("", None)]


@dataclass(frozen=True, slots=True)
class ResetConfig:
    """Settings that turn a stopped member into a new cluster, with its own data or a backup's."""

    TOPIC: ClassVar[Topic] = Topic.RECOVERY

    reset_and_exit: bool = switch_setting(
        "cluster-reset",
        "Recover from quorum loss: make this member a single-member cluster, print a report, and exit.",
    )
    reset_and_serve: bool = switch_setting(
        "force-new-cluster", "Reset the cluster as --cluster-reset does, and then start serving."
    )
    restore_path: str = text_setting(
        "cluster-reset-restore-path",
        "With --cluster-reset, roll the data back to this snapshot, backup directory or bucket.",
        placeholder="SOURCE",
    )
    ignored_members: tuple[str, ...] = setting(
        "cluster-reset-ignore",
        parsing.parse_names,
        "",
        "Names or IDs of members that a reset treats as lost, although this machine has no network, or another "
        "program now listens at their peer address.",
        placeholder="MEMBERS",
    )
    replaced_clusters: tuple[int, ...] = setting(
        "cluster-reset-replace",
        parsing.parse_hex_ids,
        "",
        "IDs of clusters that have taken this member's place, and that the reset stops in favour of its data.",
        placeholder="CLUSTERS",
    )

    def __post_init__(self) -> None:
        if self.restore_path and not self.reset_and_exit:
            raise InvalidSetting(setting="cluster-reset-restore-path", reason="requires --cluster-reset")
        if (self.ignored_members or self.replaced_clusters) and not (self.reset_and_exit or self.reset_and_serve):
            name = "cluster-reset-ignore" if self.ignored_members else "cluster-reset-replace"
            raise InvalidSetting(setting=name, reason="requires --cluster-reset or --force-new-cluster")
        if self.reset_and_exit and self.reset_and_serve:
            raise InvalidSetting(setting="cluster-reset", reason="cannot be combined with --force-new-cluster")
