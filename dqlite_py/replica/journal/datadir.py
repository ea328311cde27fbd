"""The data directory: its layout, lock, member identity, token and small state files."""

from __future__ import annotations

import json
import struct
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Any, Final
from zlib import crc32

from dqlite_py.errors import CorruptFile, DataDirInUse, NewerFormat, StartRefused, classify_disk_error
from dqlite_py.lib.seams import Disk, replace_file
from dqlite_py.replica.journal import token_file

FORMAT_VERSION: Final = 1

# The layout of the data directory. These names are part of the on-disk format. The config package
# is below this one and reads peer-urls.json, so it declares that name itself (PEER_URLS_FILE).
LOCK_FILE: Final = "LOCK"
IDENTITY_FILE: Final = "identity.json"
MANIFEST_FILE: Final = "manifest"
TOKEN_FILE: Final = "token"  # noqa: S105 - a file name
FORMER_TOKEN_FILE: Final = "token.former"  # noqa: S105 - exists during a token rotation
WITNESS_FILE: Final = "witness.json"  # exists if this member is a witness
DISK_ID_FILE: Final = "mark.json"  # identifies this directory during cluster bootstrap
CLUSTER_ORIGIN_FILE: Final = "origin.json"  # the members that bootstrapped the cluster
MISSING_MEMBER_FILE: Final = "missed.json"  # this server is a member but has lost its data
RESET_FILE: Final = "reset.json"  # progress of a cluster reset, and former cluster IDs
RESET_FLAG_FILE: Final = "reset-flag"  # prevents a second reset by accident
RAISE_REVISION_FILE: Final = "raise-revision.json"  # the cluster must do that before it serves clients
ROLLBACK_FILE: Final = "rollback.json"  # a committed rollback to a backup
RAFT_DIRECTORY: Final = "raft"
DATABASES_DIRECTORY: Final = "db"
PKI_DIRECTORY: Final = "pki"
CA_BUNDLE_FILE: Final = "authority.pem"  # in PKI_DIRECTORY
RESTORE_DIRECTORY: Final = "restoring"  # databases from a backup that are not loaded yet
ROLLBACK_DIRECTORY: Final = "rollback.in-progress"
DAMAGED_DIRECTORY: Final = "damaged"  # corrupt files, retained for inspection
# Scratch directories, removed at every start.
EXPORT_DIRECTORY: Final = "export"
STAGING_DIRECTORY: Final = "staging"
REPAIR_DIRECTORY: Final = "healing"
TEMPORARY_DIRECTORY: Final = "temp"

LOG_SUFFIXES: Final = (".seg", ".tmp")  # every file in RAFT_DIRECTORY has one of these

_HEADER: Final = struct.Struct("<4sIII")
_CHECKSUMMED_FIELDS: Final = struct.Struct("<4sII")


@dataclass(frozen=True, slots=True)
class MemberIdentity:
    """The cluster ID, member ID and name of this member; stored when it joins a cluster."""

    cluster_id: int
    member_id: int
    name: str


class DataDir:
    """An open, locked data directory. All methods block."""

    def __init__(self, disk: Disk, path: str, release: Callable[[], None]) -> None:
        self._disk = disk
        self._release_lock = release
        self.path = path
        self.identity: MemberIdentity | None = None

    @classmethod
    def open(cls, disk: Disk, path: str, *, cluster_id: int | None = None) -> DataDir:
        """Create ``path`` if needed (mode 0700), lock it and read its identity.

        ``identity`` is ``None`` if the directory does not belong to a cluster yet. A directory with
        databases but no identity file is reported as corrupt. Existing files are not modified, and
        all directory entries are durable on return.

        Raises DataDirInUse if a running server holds the lock, and StartRefused if ``cluster_id``
        is given and the directory belongs to another cluster. Also raises NewerFormat, CorruptFile
        and DiskFailed.
        """
        try:
            disk.mkdir(path)
            release = disk.lock(f"{path}/{LOCK_FILE}")
        except BlockingIOError as error:
            raise DataDirInUse(
                reason=f"the data directory {path} is in use by another running server; stop that server first"
            ) from error
        except OSError as error:
            raise classify_disk_error(path, error) from error
        directory = cls(disk, path, release)
        try:
            directory.identity = directory._load_identity()
            if directory.identity is None:
                directory._require_no_databases()
                directory._require_no_foreign_log_files()
            elif cluster_id is not None:
                directory._require_cluster(directory.identity.cluster_id, cluster_id)
            directory._sync_directories()
        except Exception:
            release()
            raise
        return directory

    @staticmethod
    def has_identity(disk: Disk, path: str) -> bool:
        """Return whether the data directory ``path`` belongs to a cluster, without locking it.

        The directory need not be open.
        """
        return disk.exists(f"{path}/{IDENTITY_FILE}")

    @property
    def raft_path(self) -> str:
        """The directory of the Raft log."""
        return f"{self.path}/{RAFT_DIRECTORY}"

    @property
    def databases_path(self) -> str:
        """The directory that has one subdirectory for each generation of database files.

        A generation is a complete, numbered set of the files. The manifest names the current one.
        """
        return f"{self.path}/{DATABASES_DIRECTORY}"

    def generation_path(self, generation: int) -> str:
        """Return the directory of the complete set of database files numbered ``generation``."""
        return f"{self.databases_path}/{generation}"

    def database_path(self, generation: int, name: str) -> str:
        """Return the path of the main file of database ``name``."""
        return f"{self.generation_path(generation)}/{name}.sqlite"

    def base_index_path(self, generation: int, name: str) -> str:
        """Return the path of the file that records a database's last checkpointed Raft log index."""
        return f"{self.generation_path(generation)}/{name}.base"

    def checksums_path(self, generation: int, name: str) -> str:
        """Return the path of the page checksum file of database ``name``."""
        return f"{self.generation_path(generation)}/{name}.sums"

    def undo_path(self, generation: int, name: str) -> str:
        """Return the path of the undo file, where a checkpoint saves pages before overwriting them."""
        return f"{self.generation_path(generation)}/{name}.undo"

    @property
    def token_path(self) -> str:
        """The path of the cluster token, which new members need to join."""
        return f"{self.path}/{TOKEN_FILE}"

    @property
    def pki_path(self) -> str:
        """The directory of the certificates that the server generates itself."""
        return f"{self.path}/{PKI_DIRECTORY}"

    @property
    def ca_bundle_path(self) -> str:
        """The path of the CA bundle that verifies the client port. The file may not exist."""
        return f"{self.pki_path}/{CA_BUNDLE_FILE}"

    def store_identity(self, identity: MemberIdentity) -> None:
        """Durably write the identity file, which makes this the data directory of a member.

        This must be the last step of initializing a member: until then, a starting server treats
        the directory as new. Raises DiskFailed.
        """
        self.store_state_file(
            IDENTITY_FILE,
            {
                "cluster_id": f"{identity.cluster_id:016x}",
                "member_id": f"{identity.member_id:016x}",
                "name": identity.name,
            },
        )
        self.identity = identity

    def load_token(self) -> str | None:
        """Return the stored cluster token, or ``None`` if there is none.

        Raises CorruptFile, NewerFormat or DiskFailed.
        """
        data = self._read(self.token_path)
        return None if data is None else token_file.decode(self.token_path, data)

    def store_token(self, token: str) -> None:
        """Durably write the cluster token, readable only by the file's owner. Raises DiskFailed."""
        self._replace(self.token_path, token_file.encode(token))

    def close(self) -> None:
        """Release the lock on the data directory."""
        self._release_lock()

    def load_state_file(self, name: str) -> dict[str, Any] | None:
        """Return the fields of the JSON state file ``name``, or ``None`` if it does not exist.

        Raises CorruptFile if any byte differs from what was stored, NewerFormat or DiskFailed.
        """
        path = f"{self.path}/{name}"
        data = self._read(path)
        if data is None:
            return None
        try:
            document: dict[str, Any] = json.loads(data)
            is_intact = document["check"] == _document_checksum(document)
            if not is_intact or _encode_document(document) != data:
                raise CorruptFile(path=path, detail="its content does not match its checksum")
            if document["format"] > FORMAT_VERSION:
                raise NewerFormat(path=path, found=document["format"], supported=FORMAT_VERSION)
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise CorruptFile(path=path, detail="its content is incomplete or malformed") from error
        return document

    def has_state_file(self, name: str) -> bool:
        """Return whether the state file ``name`` exists."""
        return self._disk.exists(f"{self.path}/{name}")

    def store_state_file(self, name: str, fields: Mapping[str, Any]) -> None:
        """Atomically and durably write ``fields`` as JSON to the state file ``name``.

        Raises DiskFailed.
        """
        document: dict[str, Any] = {"format": FORMAT_VERSION, **fields}
        document["check"] = _document_checksum(document)
        self._replace(f"{self.path}/{name}", _encode_document(document))

    def remove_state_file(self, name: str) -> None:
        """Durably remove the state file ``name`` if it exists. Raises DiskFailed."""
        path = f"{self.path}/{name}"
        try:
            if self._disk.exists(path):
                self._disk.unlink(path)
                self._disk.sync_dir(self.path)
        except OSError as error:
            raise classify_disk_error(path, error) from error  # pragma: no cover - disk error

    def _sync_directories(self) -> None:
        """Sync the directories in which the previous process may have left an unsynced rename.

        The content of a state file is always synced before the rename. But a process that stopped
        right after the rename leaves a manifest, identity or token that the next process acts on,
        and that a power failure could still undo.
        """
        try:
            for directory in (self.path, self.databases_path, self.pki_path):
                if self._disk.exists(directory):
                    self._disk.sync_dir(directory)
        except OSError as error:
            raise classify_disk_error(self.path, error) from error

    def _load_identity(self) -> MemberIdentity | None:
        document = self.load_state_file(IDENTITY_FILE)
        if document is None:
            return None
        try:
            cluster_id = int(document["cluster_id"], 16)
            return MemberIdentity(cluster_id, int(document["member_id"], 16), document["name"])
        except (ValueError, KeyError, TypeError) as error:
            path = f"{self.path}/{IDENTITY_FILE}"
            raise CorruptFile(path=path, detail="it is not a valid identity file") from error

    def _require_no_databases(self) -> None:
        """Raise CorruptFile if this directory, which has no member identity file, has databases.

        The directory would otherwise count as new, and initializing it would delete them.
        """
        try:
            generations = []
            if self._disk.exists(self.databases_path):
                generations = self._disk.listdir(self.databases_path)
            has_databases = any(self._disk.listdir(f"{self.databases_path}/{one}") for one in generations)
        except OSError as error:
            raise classify_disk_error(self.databases_path, error) from error
        if has_databases:
            raise CorruptFile(
                path=f"{self.path}/{IDENTITY_FILE}",
                detail=f"the file is missing, but there are databases in {self.databases_path}",
            )

    def _require_no_foreign_log_files(self) -> None:
        """Refuse a log directory with another program's files: initialization would delete them."""
        try:
            names = self._disk.listdir(self.raft_path) if self._disk.exists(self.raft_path) else []
        except OSError as error:  # pragma: no cover - disk error
            raise classify_disk_error(self.raft_path, error) from error
        if foreign := [name for name in names if not name.endswith(LOG_SUFFIXES)]:
            raise StartRefused(
                reason=f"{self.raft_path}/{foreign[0]} is not a dqlite-py file, so this directory belongs to another "
                "program; choose another --data-dir"
            )

    def _require_cluster(self, actual: int, expected: int) -> None:
        if actual != expected:
            raise StartRefused(
                reason=f"the data directory {self.path} belongs to cluster {actual:x}, not to cluster {expected:x}; "
                "use another --data-dir, or move this directory away"
            )

    def _read(self, path: str) -> bytes | None:
        try:
            return self._disk.read(path)
        except FileNotFoundError:
            return None
        except OSError as error:
            raise classify_disk_error(path, error) from error

    def _replace(self, path: str, data: bytes) -> None:
        try:
            replace_file(self._disk, path, data)
        except OSError as error:
            raise classify_disk_error(path, error) from error


def _document_checksum(document: dict[str, Any]) -> str:
    """Return the CRC-32 of all fields of a state file except its ``check`` field."""
    content = {key: value for key, value in document.items() if key != "check"}
    return f"{crc32(json.dumps(content, sort_keys=True).encode()):08x}"


def _encode_document(document: dict[str, Any]) -> bytes:
    return (json.dumps(document, indent=2, sort_keys=True) + "\n").encode()


# --- checksummed binary files: magic, version, length, checksum, body -----------------------------
def load_checksummed(disk: Disk, path: str, magic: bytes, version: int) -> bytes | None:
    """Verify a file written by ``store_checksummed`` and return its body; ``None`` if it is absent.

    Raises CorruptFile if any byte differs from what was stored, NewerFormat if the file is intact
    but has a later format version, and DiskFailed.
    """
    try:
        data = disk.read(path)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise classify_disk_error(path, error) from error
    if len(data) < _HEADER.size:
        raise CorruptFile(path=path, detail="the file is too short for its header")
    stored_magic, stored_version, length, checksum = _HEADER.unpack_from(data)
    body = data[_HEADER.size :]
    checked = _CHECKSUMMED_FIELDS.pack(stored_magic, stored_version, length)
    if length != len(body) or checksum != crc32(body, crc32(checked)):
        raise CorruptFile(path=path, detail="its length or checksum is wrong")
    if stored_magic != magic:
        raise CorruptFile(path=path, detail="its header identifies a different type of file")
    if stored_version > version:
        raise NewerFormat(path=path, found=stored_version, supported=version)
    return body


def store_checksummed(disk: Disk, path: str, magic: bytes, version: int, body: bytes) -> None:
    """Atomically and durably replace ``path`` with ``body`` and a header that has its checksum.

    After a crash the file has either the old or the new content. Raises DiskFailed.
    """
    checked = _CHECKSUMMED_FIELDS.pack(magic, version, len(body))
    header = _HEADER.pack(magic, version, len(body), crc32(body, crc32(checked)))
    try:
        replace_file(disk, path, header + body)
    except OSError as error:
        raise classify_disk_error(path, error) from error
