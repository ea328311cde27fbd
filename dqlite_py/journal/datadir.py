"""The data directory: lock, identity, token, where everything lies, and files replaced whole."""

from __future__ import annotations

import json
import struct
from collections.abc import Callable, Mapping
from typing import Any, Final
from zlib import crc32

from dqlite_py.errors import (
    CorruptFile,
    DataDirInUse,
    NewerFormat,
    StartRefused,
    disk_failure,
)
from dqlite_py.journal import token_file
from dqlite_py.records import dataclass
from dqlite_py.seams import Disk, replace_file

FORMAT: Final = 1

# The layout of the data directory. These names are part of the on-disk format. The config package
# is below this one and reads peer-urls.json, so it declares that name itself (PEER_URLS_FILE).
LOCK_FILE: Final = "LOCK"
IDENTITY_FILE: Final = "identity.json"
MANIFEST_FILE: Final = "manifest"
TOKEN_FILE: Final = "token"  # noqa: S105 - a file name
FORMER_TOKEN_FILE: Final = "token.former"  # noqa: S105 - exists during a token rotation
WITNESS_FILE: Final = "witness.json"  # exists if this member is a witness
MARK_FILE: Final = "mark.json"  # identifies this directory during cluster bootstrap
ORIGIN_FILE: Final = "origin.json"  # the members that bootstrapped the cluster
MISSED_FILE: Final = "missed.json"  # the cluster was bootstrapped without this server
RESET_FILE: Final = "reset.json"  # progress of a cluster reset, and former cluster IDs
RESET_FLAG_FILE: Final = "reset-flag"  # prevents a second reset by accident
ROLLBACK_FILE: Final = "rollback.json"  # a committed rollback to a backup
RAFT_DIRECTORY: Final = "raft"
DATABASES_DIRECTORY: Final = "db"
PKI_DIRECTORY: Final = "pki"
AUTHORITY_FILE: Final = "authority.pem"  # in PKI_DIRECTORY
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
_CHECKED: Final = struct.Struct("<4sII")


@dataclass(frozen=True, slots=True)
class Identity:
    """Who this member is; written once, when the directory joins a cluster."""

    cluster_id: int
    member_id: int
    name: str


class DataDir:
    """An open, locked data directory. All methods block."""

    def __init__(self, disk: Disk, path: str, release: Callable[[], None]) -> None:
        self._disk = disk
        self._release = release
        self.path = path
        self.identity: Identity | None = None

    @classmethod
    def open(cls, disk: Disk, path: str, *, cluster_id: int | None = None) -> DataDir:
        """Create ``path`` if needed (mode 0700), lock it and read its identity.

        ``identity`` is ``None`` in a directory that belongs to no cluster yet; databases without
        one are a member's that lost it. Nothing in an existing directory is changed, and the names
        in it are durable on return. Raises DataDirInUse when a running server holds it,
        StartRefused when ``cluster_id`` is given and the directory belongs to another cluster,
        NewerFormat, CorruptFile, DiskFailed.
        """
        try:
            disk.mkdir(path)
            release = disk.lock(f"{path}/{LOCK_FILE}")
        except BlockingIOError as error:
            raise DataDirInUse(
                reason=f"the data directory {path} is in use by another running server: "
                "stop that one first"
            ) from error
        except OSError as error:
            raise disk_failure(path, error) from error
        directory = cls(disk, path, release)
        try:
            directory.identity = directory._load_identity()
            if directory.identity is None:
                directory._require_no_databases()
                directory._require_own_log()
            elif cluster_id is not None:
                directory._require_cluster(directory.identity.cluster_id, cluster_id)
            directory._sync_names()
        except Exception:
            release()
            raise
        return directory

    @staticmethod
    def has_identity(disk: Disk, path: str) -> bool:
        """Tell whether ``path`` belongs to a cluster, without touching it."""
        return disk.exists(f"{path}/{IDENTITY_FILE}")

    @property
    def raft_path(self) -> str:
        """Where the Raft log lies."""
        return f"{self.path}/{RAFT_DIRECTORY}"

    @property
    def databases_path(self) -> str:
        """Where the generations of database files lie."""
        return f"{self.path}/{DATABASES_DIRECTORY}"

    def generation_path(self, generation: int) -> str:
        """Where the database files of ``generation`` lie."""
        return f"{self.databases_path}/{generation}"

    def database_path(self, generation: int, name: str) -> str:
        """Return the main file of database ``name``."""
        return f"{self.generation_path(generation)}/{name}.sqlite"

    def base_path(self, generation: int, name: str) -> str:
        """Return the base index file of database ``name``."""
        return f"{self.generation_path(generation)}/{name}.base"

    def sums_path(self, generation: int, name: str) -> str:
        """Return the file of checksums of database ``name``."""
        return f"{self.generation_path(generation)}/{name}.sums"

    def undo_path(self, generation: int, name: str) -> str:
        """Return the file of pages that a checkpoint of database ``name`` writes over."""
        return f"{self.generation_path(generation)}/{name}.undo"

    @property
    def token_path(self) -> str:
        """Where the token lies that lets others join."""
        return f"{self.path}/{TOKEN_FILE}"

    @property
    def pki_path(self) -> str:
        """Where certificates of the server's own making lie."""
        return f"{self.path}/{PKI_DIRECTORY}"

    @property
    def authority_path(self) -> str:
        """Where the bundle lies that vouches for the client port, if there is one."""
        return f"{self.pki_path}/{AUTHORITY_FILE}"

    def store_identity(self, identity: Identity) -> None:
        """Make this directory a member's; durable on return.

        Ordering: the last step of setting a member up; until it has happened a start treats the
        directory as new. Raises DiskFailed.
        """
        self.store_document(
            IDENTITY_FILE,
            {
                "cluster_id": f"{identity.cluster_id:016x}",
                "member_id": f"{identity.member_id:016x}",
                "name": identity.name,
            },
        )
        self.identity = identity

    def load_token(self) -> str | None:
        """Return the stored token, ``None`` if there is none.

        Raises CorruptFile, NewerFormat or DiskFailed.
        """
        data = self._read(self.token_path)
        return None if data is None else token_file.decode(self.token_path, data)

    def store_token(self, token: str) -> None:
        """Store the token, readable by the owner only; durable on return. Raises DiskFailed."""
        self._replace(self.token_path, token_file.encode(token))

    def close(self) -> None:
        """Release the lock."""
        self._release()

    def load_document(self, name: str) -> dict[str, Any] | None:
        """Return the fields of a small file, ``None`` if there is none.

        Raises CorruptFile when any byte differs from what was stored, NewerFormat or DiskFailed.
        """
        path = f"{self.path}/{name}"
        data = self._read(path)
        if data is None:
            return None
        try:
            document: dict[str, Any] = json.loads(data)
            whole = document["check"] == _check(document)
            if not whole or _text(document) != data:
                raise CorruptFile(path=path, detail="its checksum is wrong")
            if document["format"] > FORMAT:
                raise NewerFormat(path=path, found=document["format"], supported=FORMAT)
        except (ValueError, KeyError, TypeError, AttributeError) as error:
            raise CorruptFile(path=path, detail="it is not whole") from error
        return document

    def has_document(self, name: str) -> bool:
        """Tell whether there is a small file of this name."""
        return self._disk.exists(f"{self.path}/{name}")

    def store_document(self, name: str, fields: Mapping[str, Any]) -> None:
        """Make ``fields``, plain values, the content of a small file; durable on return.

        Raises DiskFailed.
        """
        document: dict[str, Any] = {"format": FORMAT, **fields}
        document["check"] = _check(document)
        self._replace(f"{self.path}/{name}", _text(document))

    def remove_document(self, name: str) -> None:
        """Remove a small file, if it is there; durable on return. Raises DiskFailed."""
        path = f"{self.path}/{name}"
        try:
            if self._disk.exists(path):
                self._disk.unlink(path)
                self._disk.sync_dir(self.path)
        except OSError as error:
            raise disk_failure(path, error) from error

    def _sync_names(self) -> None:
        """Sync the directories in which the previous process may have left an unsynced rename.

        The content of a small file is always synced before the file gets its name. But a process
        that stopped after the rename leaves a manifest, identity or token that the next one acts
        on, and that a power cut would take back.
        """
        try:
            for folder in (self.path, self.databases_path, self.pki_path):
                if self._disk.exists(folder):
                    self._disk.sync_dir(folder)
        except OSError as error:
            raise disk_failure(self.path, error) from error

    def _load_identity(self) -> Identity | None:
        document = self.load_document(IDENTITY_FILE)
        if document is None:
            return None
        try:
            cluster_id = int(document["cluster_id"], 16)
            return Identity(cluster_id, int(document["member_id"], 16), document["name"])
        except (ValueError, KeyError, TypeError) as error:
            path = f"{self.path}/{IDENTITY_FILE}"
            raise CorruptFile(path=path, detail="not an identity file") from error

    def _require_no_databases(self) -> None:
        """Setting a member up begins by removing what is there: never someone's databases."""
        try:
            generations = []
            if self._disk.exists(self.databases_path):
                generations = self._disk.listdir(self.databases_path)
            held = any(self._disk.listdir(f"{self.databases_path}/{one}") for one in generations)
        except OSError as error:
            raise disk_failure(self.databases_path, error) from error
        if held:
            raise CorruptFile(
                path=f"{self.path}/{IDENTITY_FILE}",
                detail=f"the file is missing, but there are databases in {self.databases_path}",
            )

    def _require_own_log(self) -> None:
        """As little may it remove what somebody else keeps in a folder of this name."""
        try:
            found = self._disk.listdir(self.raft_path) if self._disk.exists(self.raft_path) else []
        except OSError as error:
            raise disk_failure(self.raft_path, error) from error
        if strange := [name for name in found if not name.endswith(LOG_SUFFIXES)]:
            raise StartRefused(
                reason=f"{self.raft_path}/{strange[0]} is no file of a server: this folder belongs "
                "to something else; choose another --data-dir"
            )

    def _require_cluster(self, found: int, wanted: int) -> None:
        if found != wanted:
            raise StartRefused(
                reason=f"the data directory {self.path} belongs to cluster {found:x}, not to "
                f"{wanted:x}; use another --data-dir or move this one away"
            )

    def _read(self, path: str) -> bytes | None:
        try:
            return self._disk.read(path)
        except FileNotFoundError:
            return None
        except OSError as error:
            raise disk_failure(path, error) from error

    def _replace(self, path: str, data: bytes) -> None:
        try:
            replace_file(self._disk, path, data)
        except OSError as error:
            raise disk_failure(path, error) from error


def _check(document: dict[str, Any]) -> str:
    """Return the checksum of everything but the checksum."""
    content = {key: value for key, value in document.items() if key != "check"}
    return f"{crc32(json.dumps(content, sort_keys=True).encode()):08x}"


def _text(document: dict[str, Any]) -> bytes:
    return (json.dumps(document, indent=2, sort_keys=True) + "\n").encode()


# --- sealed files: magic, version, length, checksum, body -----------------------------------------
def load_sealed(disk: Disk, path: str, magic: bytes, version: int) -> bytes | None:
    """Return the body of ``path``, ``None`` if there is no such file.

    Raises CorruptFile when any byte differs from what was stored, NewerFormat when the file is
    whole but of a later version, DiskFailed.
    """
    try:
        data = disk.read(path)
    except FileNotFoundError:
        return None
    except OSError as error:
        raise disk_failure(path, error) from error
    if len(data) < _HEADER.size:
        raise CorruptFile(path=path, detail="the file is too short for its header")
    found_magic, found, length, checksum = _HEADER.unpack_from(data)
    body = data[_HEADER.size :]
    checked = _CHECKED.pack(found_magic, found, length)
    if length != len(body) or checksum != crc32(body, crc32(checked)):
        raise CorruptFile(path=path, detail="length or checksum is wrong")
    if found_magic != magic:
        raise CorruptFile(path=path, detail="the file is of another kind")
    if found > version:
        raise NewerFormat(path=path, found=found, supported=version)
    return body


def store_sealed(disk: Disk, path: str, magic: bytes, version: int, body: bytes) -> None:
    """Durably replace ``path``; after a crash it holds the old or the new body, whole.

    Raises DiskFailed.
    """
    checked = _CHECKED.pack(magic, version, len(body))
    header = _HEADER.pack(magic, version, len(body), crc32(body, crc32(checked)))
    try:
        replace_file(disk, path, header + body)
    except OSError as error:
        raise disk_failure(path, error) from error
