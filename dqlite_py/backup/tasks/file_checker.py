"""Finding the damaged files of a destination, without a private key and with few reads."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import suppress
from hashlib import sha256
from typing import Final, NamedTuple

from dqlite_py.backup.formats import snapshot_file
from dqlite_py.backup.formats.inventory import BackupInventory, BackupLister, Timeline
from dqlite_py.backup.formats.snapshot_file import Tick
from dqlite_py.backup.storage import encryption, s3
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage.files import SIDECAR_SUFFIX, FileMissing, FileVersion, ObjectArchived, SnapshotRefused
from dqlite_py.backup.tasks.fingerprints import Fingerprints, content_digest

REREAD_INTERVAL_S: Final = 7 * 24 * 3600.0  # in a directory, where a failing disk changes no timestamp
READ_BYTES_MAX: Final = 64 << 20  # a check starts no further file after this
_CHUNK_BYTES: Final = 1 << 20


class FileCheck(NamedTuple):
    """A listing, and the damage in one cluster's files."""

    inventory: BackupInventory
    damage: dict[str, str]  # the reasons, by file name
    is_complete: bool  # false if some files are left for the next check


class _Result(NamedTuple):
    version: FileVersion
    checked_s: float
    damage: str


class FileChecker:
    """Checks one cluster's backup files when they appear or change. Blocks; not thread-safe.

    An object in a bucket is downloaded only if its ETag shows that it has been replaced, or if it was archived.
    """

    def __init__(self, lister: BackupLister, fingerprints: Fingerprints) -> None:
        self._lister, self._location, self._fingerprints = lister, lister.location, fingerprints
        self._is_bucket = s3.is_s3_url(self._location)
        self._versions: dict[str, FileVersion] = {}
        self._inventory: BackupInventory | None = None  # of ``_versions``
        self._results: dict[str, _Result] = {}
        self._are_etags_digests = True  # until an intact object disproves it, as with SSE-KMS

    def check(self, cluster_id: int, versions: dict[str, FileVersion], now_s: float, tick: Tick) -> FileCheck:
        """Read the files of a listing that are due. Raises SnapshotRefused if the destination fails."""
        inventory = self._describe(_with_sidecars(versions), tick)
        names = [name for name in _names_to_check(inventory.timeline(cluster_id)) if versions[name].tag is not None]
        self._results = {name: self._results[name] for name in names if self._has_result(name)}
        due = [name for name in names if self._is_due(name, now_s)]
        read_bytes = 0
        while due and read_bytes < READ_BYTES_MAX:
            tick()
            version = self._versions[name := due.pop()]
            if self._is_bucket and not version.is_archived and self._is_unchanged_object(name):
                self._results[name] = _Result(version, now_s, "")
                continue
            read_bytes += version.size_bytes
            with suppress(FileMissing):  # it has expired since the listing
                self._results[name] = _Result(version, now_s, self._find_damage(name))
        damage = {name: result.damage for name, result in self._results.items() if result.damage}
        return FileCheck(inventory, damage, is_complete=not due)

    def _describe(self, versions: dict[str, FileVersion], tick: Tick) -> BackupInventory:
        inventory = self._inventory
        may_recover = inventory is None or any(storage.is_io_failure(error) for _, error in inventory.unreadable)
        if inventory is None or may_recover or versions != self._versions:
            # The metadata of a snapshot that was archived stays known, so that retention can delete it.
            self._lister.forget({name for name, old in self._versions.items() if versions.get(name, ())[:2] != old[:2]})
            inventory = self._lister.describe([(name, one.size_bytes) for name, one in versions.items()], tick)
            self._versions, self._inventory = versions, inventory
            self._fingerprints.retain(versions)
        for _, error in inventory.unreadable:
            if self._is_bucket and not _is_lasting(error):
                raise error
        return inventory

    def _has_result(self, name: str) -> bool:
        return name in self._results and self._results[name].version == self._versions[name]

    def _is_due(self, name: str, now_s: float) -> bool:
        result = self._results.get(name)
        return result is None or (not self._is_bucket and now_s - result.checked_s >= REREAD_INTERVAL_S)

    def _is_unchanged_object(self, name: str) -> bool:
        """Return whether an object has the expected ETag. That of a new object is recorded."""
        etag = str(self._versions[name].tag)
        is_same = self._fingerprints.matches(name, "etag", etag)
        if is_same is None and not self._contradicts_upload(name):
            self._fingerprints.record(name, "etag", etag)
            return True
        return bool(is_same)

    def _contradicts_upload(self, name: str) -> bool:
        """Return whether an object's ETag is the MD5 of other content than this member has uploaded."""
        etag = str(self._versions[name].tag)
        is_digest = self._are_etags_digests and "-" not in etag  # the ETag of a multipart upload has a dash
        return is_digest and self._fingerprints.matches(name, "content", etag) is False

    def _find_damage(self, name: str) -> str:
        """Read a file, and return why it is unusable; empty if it is intact. Raises SnapshotRefused."""
        path, plain_name = os.path.join(self._location, name), name.removesuffix(encryption.ENCRYPTED_SUFFIX)
        try:
            if plain_name.endswith(snapshot_file.SNAPSHOT_SUFFIX):
                snapshot_file.verify_stored_snapshot(path)
            elif plain_name == name:
                _verify_plain_segment(path, self._versions[name].size_bytes)
            else:
                self._verify_encrypted_segment(name, path)
        except SnapshotRefused as error:
            is_lasting = _is_lasting(error)
            if isinstance(error, FileMissing) or (self._is_bucket and not is_lasting):
                raise
            if not is_lasting:  # a bad sector fails again, but a share may only have been interrupted
                return self._confirm_read_error(path)
            return error.reason
        if self._is_bucket:
            self._are_etags_digests &= not self._contradicts_upload(name)
            self._fingerprints.record(name, "etag", str(self._versions[name].tag))
        return ""

    def _confirm_read_error(self, path: str) -> str:
        """Return the error of a file that cannot be read although its directory works. Raises SnapshotRefused."""
        try:
            content_digest(_chunks(path))
        except SnapshotRefused as error:
            storage.probe_destination(self._location)
            return error.reason
        raise SnapshotRefused(reason=f"reading {path} has failed once")

    def _verify_encrypted_segment(self, name: str, path: str) -> None:
        digest = content_digest(_chunks(path))
        is_same = self._fingerprints.matches(name, "content", digest)
        if is_same is None and not self._is_bucket:  # it has no recorded digest
            with storage.open_file(path) as file, storage.translate_read_errors(path):
                if not encryption.is_encrypted(file.read(_CHUNK_BYTES)):
                    raise SnapshotRefused(reason=f"{path} is damaged: it is not an age file")
            self._fingerprints.record(name, "content", digest)
        elif not is_same:
            raise SnapshotRefused(reason=f"{path} is damaged: it has changed since it was written")


def _is_lasting(error: SnapshotRefused) -> bool:
    """Return whether an error is a property of the file, rather than an outage."""
    return isinstance(error, ObjectArchived) or storage.is_denied(error) or not storage.is_io_failure(error)


def _names_to_check(timeline: Timeline) -> list[str]:
    """Return the files that a restore may read, the newest last. It reads no segment without entries."""
    files = [(one.last_index, one.name) for one in timeline.segments if one.first_index <= one.last_index]
    files += [(one.origin.index, one.file.name) for one in timeline.snapshots]
    return [name for _, name in sorted(files)]


def _with_sidecars(versions: dict[str, FileVersion]) -> dict[str, FileVersion]:
    """Make the version of each encrypted snapshot depend on that of its sidecar."""
    return {
        name: own._replace(tag=f"{own.tag} {sidecar.tag}") if (sidecar := versions.get(name + SIDECAR_SUFFIX)) else own
        for name, own in versions.items()
    }


def _chunks(path: str) -> Iterator[bytes]:
    with storage.open_file(path) as file, storage.translate_read_errors(path):
        while chunk := file.read(_CHUNK_BYTES):
            yield chunk


def _verify_plain_segment(path: str, size_bytes: int) -> None:
    """Compare a segment with the SHA-256 at its end, without loading its entries."""
    digest, stored = sha256(), b""
    body_bytes = size_bytes - digest.digest_size
    for chunk in _chunks(path):
        body = chunk[: max(0, body_bytes)]
        digest.update(body)
        stored += chunk[len(body) :]
        body_bytes -= len(body)
    if digest.digest() != stored:
        raise SnapshotRefused(reason=f"{path} is damaged: its SHA-256 does not match")
