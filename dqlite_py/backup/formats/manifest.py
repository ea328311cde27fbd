"""The JSON documents that describe a snapshot: its manifest and its sidecar.

The manifest is inside the snapshot. The sidecar is a plaintext file next to an encrypted snapshot.
Readers ignore unknown fields, so an optional field needs no new format number.
"""

from __future__ import annotations

import json
import time
from collections.abc import Mapping
from dataclasses import asdict, dataclass
from datetime import UTC, datetime
from hashlib import sha256
from typing import Any, Final
from urllib.parse import quote

from dqlite_py.replica.core.catalog import PRIMARY_DATABASE

MANIFEST_FORMAT: Final = 1
SIDECAR_FORMAT: Final = 1
_MALFORMED: Final = (LookupError, TypeError, AttributeError, OverflowError, RecursionError)


def format_utc(unix_s: float) -> str:
    """Format a Unix time as ``YYYY-MM-DD HH:MM:SS UTC``."""
    return datetime.fromtimestamp(unix_s, UTC).strftime("%Y-%m-%d %H:%M:%S UTC")


@dataclass(frozen=True, slots=True)
class SnapshotOrigin:
    """The cluster, log position and time at which a snapshot was taken."""

    product_version: str  # of the program that wrote the snapshot
    cluster_id: int
    index: int  # of the last log entry in the snapshot; 0 if it does not come from a Raft log
    term: int  # of that entry
    unix_time_s: float  # Unix time
    # The first entry of a large transaction that was in progress, where replay must begin. 0 means
    # the entry after ``index``.
    open_transaction_index: int = 0
    stale: bool = False  # the member could not confirm that it had all committed entries
    trigger: str = ""  # "schedule", "base", or "" for a snapshot that a user requested
    parent_cluster_id: int = 0  # the cluster that this timeline branched from; 0 if there is none
    branch_index: int = 0  # the last entry that this timeline took from its parent
    has_reliable_time: bool = True  # false if no clock majority agreed on ``unix_time_s``
    stopped_member: str = ""  # the member whose data directory was read; "" if a server was running
    # The number of entries, ending at ``index``, that the stopped member did not know to be
    # committed. A leader of a later term may have replaced them.
    unconfirmed_entries: int = 0
    history_mark: int = 0  # identifies the log that led to ``index`` (see ``history``); 0 if unknown
    auto_restore_index: int = 0  # see ``Catalog``
    # The backup settings of the server that saved it, for a rebuild; None if they are unknown. The sidecar lacks them.
    backup_flags: tuple[str, ...] | None = None

    @property
    def first_replay_index(self) -> int:
        """The index of the first log entry that is needed to replay changes on this snapshot."""
        return self.open_transaction_index or self.index + 1

    def describe_stopped_member(self) -> str:
        """Return which writes a snapshot of a stopped member is known to contain, as text for the operator."""
        name, written = self.stopped_member, format_utc(self.unix_time_s)
        text = (
            f"The snapshot contains every write in the log of {name}, which ends at index {self.index} in term "
            f"{self.term} and was last written at {written}."
        )
        if self.unconfirmed_entries:
            text += (
                f" The entries from index {self.index - self.unconfirmed_entries + 1} on were not recorded as "
                "committed, so they may include writes whose clients got no response."
            )
        if self.stale:
            return f"{text} If the other members committed writes that never reached {name}, only they have those."
        return f"{text} No write could be committed without {name}, so no acknowledged write is missing."


@dataclass(frozen=True, slots=True)
class ManifestDatabaseEntry:
    """The manifest's record of one database."""

    name: str
    size_bytes: int
    sha256: str  # hexadecimal
    foreign_keys: bool  # the default for connections; also stored in the file's header
    quota_bytes: int = 0
    creation_index: int = 0

    @property
    def zip_entry_name(self) -> str:
        """The database's path inside the ZIP file."""
        return f"{PRIMARY_DATABASE}.sqlite" if self.name == PRIMARY_DATABASE else f"sql/{quote(self.name, '')}.sqlite"


@dataclass(frozen=True, slots=True)
class SnapshotManifest:
    """The description of a snapshot: where it was taken, its etcd revision, and its databases.

    The first item of ``databases`` is the one that holds etcd's keys.
    """

    origin: SnapshotOrigin
    revision: int
    compact_revision: int  # 0: never compacted
    databases: tuple[ManifestDatabaseEntry, ...]

    def to_json(self) -> str:
        """Return the content of ``manifest.json``."""
        fields = {
            "format": MANIFEST_FORMAT,
            **_origin_to_fields(self.origin),
            "backup_flags": self.origin.backup_flags,
            "revision": self.revision,
            "compact_revision": self.compact_revision,
            "databases": [{"file": one.zip_entry_name, **asdict(one)} for one in self.databases],
        }
        return json.dumps(fields, indent=2) + "\n"

    @classmethod
    def from_json(cls, text: str | bytes) -> SnapshotManifest:
        """Parse ``manifest.json``, ignoring unknown fields. Raises ValueError with the reason."""
        try:
            fields = json.loads(text)
            if fields["format"] > MANIFEST_FORMAT:
                raise ValueError(
                    f"it has format {fields['format']}, but this version reads up to format "
                    f"{MANIFEST_FORMAT}; use a newer version"
                )
            origin = _origin_from_fields(fields)
            numbers = int(fields["revision"]), int(fields["compact_revision"])
            databases = tuple(map(_database_from_fields, fields["databases"]))
        except _MALFORMED as error:
            raise ValueError("its manifest.json is not a valid snapshot manifest") from error
        names = [one.name for one in databases]
        if names[:1] != [PRIMARY_DATABASE] or len(set(names)) < len(names):
            raise ValueError("its manifest does not list the etcd database first, or lists a database twice")
        return cls(origin, *numbers, databases)


@dataclass(frozen=True, slots=True)
class SnapshotSidecar:
    """The content of a sidecar: the plaintext file that describes an encrypted snapshot next to it."""

    origin: SnapshotOrigin
    revision: int
    size_bytes: int  # of the ciphertext
    sha256: str  # of the ciphertext, hexadecimal
    header_sha256: str  # of its first bytes, which are random: reveals a file that was replaced

    def to_json(self) -> bytes:
        """Return the content of the sidecar file."""
        fields = {
            "format": SIDECAR_FORMAT,
            **_origin_to_fields(self.origin),
            "revision": self.revision,
            "size_bytes": self.size_bytes,
            "sha256": self.sha256,
            "header_sha256": self.header_sha256,
        }
        return json.dumps(fields | {"checksum": _checksum(fields)}, indent=2).encode() + b"\n"

    @classmethod
    def from_json(cls, text: bytes) -> SnapshotSidecar:
        """Parse the JSON text of an encrypted snapshot's metadata file. Raises ValueError."""
        try:
            fields = json.loads(text)
            if fields["format"] > SIDECAR_FORMAT:
                raise ValueError(f"its format {fields['format']} needs a newer version")
            if fields.pop("checksum") != _checksum(fields):
                raise ValueError("its checksum does not match")
            numbers = int(fields["revision"]), int(fields["size_bytes"])
            digests = str(fields["sha256"]), str(fields["header_sha256"])
            return cls(_origin_from_fields(fields), *numbers, *digests)
        except _MALFORMED as error:
            raise ValueError("a field is missing or has the wrong type") from error


def _checksum(fields: Mapping[str, Any]) -> str:
    """Return the SHA-256 of the fields in an encrypted snapshot's metadata file.

    Damage to those fields must be detected, because they decide which backups are deleted.
    """
    return sha256(json.dumps(fields, sort_keys=True).encode()).hexdigest()


def _origin_to_fields(origin: SnapshotOrigin) -> dict[str, Any]:
    return {
        "product_version": origin.product_version,
        "cluster_id": f"{origin.cluster_id:x}",
        "time": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(origin.unix_time_s)),
        "unix_time": origin.unix_time_s,
        "index": origin.index,
        "term": origin.term,
        "changes_from": origin.open_transaction_index,
        "stale": origin.stale,
        "trigger": origin.trigger,
        "parent_id": f"{origin.parent_cluster_id:x}",
        "branch_index": origin.branch_index,
        "reliable_time": origin.has_reliable_time,
        "stopped_member": origin.stopped_member,
        "unconfirmed_entries": origin.unconfirmed_entries,
        "history_mark": origin.history_mark,
        "auto_restore_index": origin.auto_restore_index,
    }


def _origin_from_fields(fields: Mapping[str, Any]) -> SnapshotOrigin:
    origin = SnapshotOrigin(
        str(fields["product_version"]),
        int(fields["cluster_id"], 16),
        int(fields["index"]),
        int(fields["term"]),
        float(fields["unix_time"]),
        int(fields.get("changes_from", 0)),
        bool(fields.get("stale", False)),
        str(fields.get("trigger", "")),
        int(fields.get("parent_id", "0"), 16),
        int(fields.get("branch_index", 0)),
        bool(fields.get("reliable_time", True)),
        str(fields.get("stopped_member", "")),
        int(fields.get("unconfirmed_entries", 0)),
        int(fields.get("history_mark", 0)),
        int(fields.get("auto_restore_index", 0)),
        None if (flags := fields.get("backup_flags")) is None else tuple(map(str, flags)),
    )
    datetime.fromtimestamp(origin.unix_time_s, UTC)  # raises for a time that cannot be displayed
    return origin


def _database_from_fields(fields: Mapping[str, Any]) -> ManifestDatabaseEntry:
    return ManifestDatabaseEntry(
        str(fields["name"]),
        int(fields["size_bytes"]),
        str(fields["sha256"]),
        bool(fields["foreign_keys"]),
        int(fields.get("quota_bytes", 0)),
        int(fields.get("creation_index", 0)),
    )
