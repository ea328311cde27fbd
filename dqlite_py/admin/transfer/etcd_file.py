"""Import and export of etcd's snapshot files, such as ``etcdctl snapshot save`` writes.

Such a file is etcd's bbolt database followed by its SHA-256. Each change of an etcd key is one
bbolt entry. The entry's key consists of eight bytes for the main revision, ``_``, eight bytes for
the sub-revision, and a final ``t`` if the change is a deletion.
"""

from __future__ import annotations

import json
import os
import struct
import zipfile
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from hashlib import file_digest, sha256
from typing import IO, Final

import apsw
from google.protobuf.message import DecodeError

from dqlite_py.admin.transfer import etcd_auth, keyspace
from dqlite_py.admin.transfer.bolt import BoltReader, BoltWriter, DamagedBolt, is_bolt
from dqlite_py.admin.transfer.keyspace import (
    KeyChange,
    ProgressCallback,
    TransferRefused,
    WarningCallback,
    change_from_key_value,
)
from dqlite_py.backup.formats import snapshot_file
from dqlite_py.backup.storage import files as storage
from dqlite_py.etcd.kv import leases, store
from dqlite_py.pb import kv_pb2, lease_pb2
from dqlite_py.vfs.file_header import SQLITE_MAGIC

_REVISION: Final = struct.Struct(">QcQ")
_TOMBSTONE: Final = b"t"
_NUMBER: Final = struct.Struct(">Q")
_LEASE_ID: Final = struct.Struct(">q")  # clients may choose negative ids
ETCD_3_5_LEASE_IDS: Final = range(2**63 - 1)
_DIGEST_BYTES: Final = 32
_BLOCK_BYTES: Final = 512  # divides every page size, so a remainder indicates a digest
_CHUNK_BYTES: Final = 1 << 20
_ZIP: Final = b"PK\3\4"
# zipfile raises RuntimeError for an encrypted entry and for an unknown compression method,
# and ValueError or OSError for a damaged name or offset.
_ZIP_ERRORS: Final = (zipfile.BadZipFile, zlib.error, EOFError, RuntimeError, ValueError, OSError)
_EMPTY_BUCKETS: Final = (b"alarm", b"cluster", b"members", b"members_removed")


# --- import ---------------------------------------------------------------------------------------
def is_snapshot(path: str) -> bool:
    """Return whether ``path`` is a readable etcd snapshot, plain or in a ZIP file."""
    try:
        with open(path, "rb") as file:
            if is_bolt(file):
                return True
            with zipfile.ZipFile(file) as zipped:
                return bool(_snapshots_in(zipped))
    except _ZIP_ERRORS:
        return False


def unzip_if_needed(path: str, directory: str) -> str:
    """Return the path of an uncompressed etcd snapshot, given a file that may be a ZIP archive.

    An archive is extracted into ``directory``. For any other file, ``path`` is returned unchanged.
    k3s and RKE2 write such archives with ``--etcd-snapshot-compress``. Raises TransferRefused, and
    OSError if the extracted file cannot be written.
    """
    with _open(path, path) as file:
        if file.read(len(_ZIP)) != _ZIP:
            return path
        extracted = os.path.join(directory, "unzipped.db")
        with open(extracted, "wb") as target:
            storage.write_with_periodic_sync(target, _zipped_chunks(path, file))
    return extracted


def _zipped_chunks(path: str, file: IO[bytes]) -> Iterator[bytes]:
    try:
        with zipfile.ZipFile(file) as zipped, zipped.open(_only_snapshot(path, zipped)) as entry:
            yield from iter(partial(entry.read, _CHUNK_BYTES), b"")
    except _ZIP_ERRORS as error:
        raise TransferRefused(
            reason=f"cannot unpack {path}: {str(error) or 'unexpected end of data'}. "
            "If it is damaged or truncated, copy it again or use another snapshot"
        ) from error


def _only_snapshot(path: str, zipped: zipfile.ZipFile) -> zipfile.ZipInfo:
    if snapshot_file.MANIFEST_NAME in zipped.namelist():
        raise TransferRefused(
            reason=f"{path} is a dqlite-py snapshot and needs no import: "
            f"start the first server with --cluster-init --restore {path}"
        )
    snapshots = _snapshots_in(zipped)
    if not snapshots:
        raise TransferRefused(reason=f"{path} is a ZIP file that contains no etcd snapshot")
    if len(snapshots) > 1:
        raise TransferRefused(reason=f"{path} contains {len(snapshots)} etcd snapshots: unzip it and import one")
    return snapshots[0]


def _snapshots_in(zipped: zipfile.ZipFile) -> list[zipfile.ZipInfo]:
    snapshots = []
    for info in zipped.infolist():
        with zipped.open(info) as entry:
            if is_bolt(entry):
                snapshots.append(info)
    return snapshots


def _open(path: str, name: str) -> IO[bytes]:
    try:
        return open(path, "rb")
    except OSError as error:
        raise TransferRefused(reason=f"cannot read {name}: {error.strerror}") from error


@contextmanager
def open_snapshot(path: str, name: str = "", *, skip_hash_check: bool = False) -> Iterator[BoltReader]:
    """Verify the digest of an etcd snapshot file, and yield a reader for its database.

    Error messages use ``name`` instead of the path. Raises TransferRefused, also for damage that is
    found while the caller reads.
    """
    name = name or path
    with _open(path, name) as file:
        head = file.read(len(SQLITE_MAGIC))
        if head == SQLITE_MAGIC:
            remedy = (
                "if it is k3s's state.db, use `dqlite-py import kine`"
                if name == path
                else "to back up a dqlite-py server, use `dqlite-py snapshot save`"
            )
            raise TransferRefused(reason=f"{name} provides a SQLite database, not an etcd snapshot: {remedy}")
        if not skip_hash_check:
            _verify(name, file)
        try:
            yield BoltReader(file)
        except (DamagedBolt, DecodeError, struct.error) as error:
            raise TransferRefused(reason=f"{name} is damaged or is not an etcd snapshot: {error}") from error


def _verify(name: str, file: IO[bytes]) -> None:
    """Raise TransferRefused unless the file ends with the SHA-256 of the preceding bytes."""
    size_bytes = os.fstat(file.fileno()).st_size
    if size_bytes % _BLOCK_BYTES != _DIGEST_BYTES:
        raise TransferRefused(
            reason=f"{name} does not end with a checksum, so it may be truncated. If it was copied from an etcd "
            "data directory, pass --skip-hash-check."
        )
    file.seek(0)
    digest, left = sha256(), size_bytes - _DIGEST_BYTES
    while left:
        chunk = file.read(min(left, _CHUNK_BYTES))
        digest.update(chunk)
        left -= len(chunk)
    if file.read() != digest.digest():
        raise TransferRefused(
            reason=f"{name} is damaged: its checksum does not match; copy it again or use another snapshot"
        )


def other_peer_urls(path: str, own_name: str) -> list[str]:
    """Return the peer URLs of the other members in a member's database file. Raises TransferRefused."""
    with open_snapshot(path, skip_hash_check=True) as bolt:
        members = [json.loads(value) for _, value in bolt.bucket(b"members")]
    return [url for member in members if member.get("name") != own_name for url in member["peerURLs"]]


def count_changes(bolt: BoltReader) -> int:
    """Return the number of key changes in an etcd snapshot."""
    return sum(1 for _ in bolt.bucket(b"key"))


def import_keyspace(
    bolt: BoltReader, session: apsw.Connection, on_progress: ProgressCallback, warn: WarningCallback
) -> int:
    """Copy an etcd snapshot's keys, leases and users into the empty database ``session``.

    The stored key changes are then read back and compared with the snapshot, so ``on_progress``
    counts each change twice. Return the snapshot's compact revision, or 0 if it was never
    compacted. The caller passes that to ``keyspace.finish_import``.
    """
    if b"key" not in bolt:
        raise DamagedBolt("it has no bucket named key")
    with session:
        for _, packed in bolt.bucket(b"lease"):
            lease = lease_pb2.Lease.FromString(packed)
            leases.insert_lease(session, lease.ID, lease.TTL)
    keyspace.insert_changes(session, _changes(bolt), on_progress)
    keyspace.verify_changes(session, _changes(bolt), on_progress)
    etcd_auth.import_auth(bolt, session, warn)
    meta = dict(bolt.bucket(b"meta"))
    compacted = meta.get(b"scheduledCompactRev") or meta.get(b"finishedCompactRev")
    compact_revision = int(_REVISION.unpack(compacted)[0]) if compacted else 0
    if compact_revision >= keyspace.REVISION_LIMIT:
        raise DamagedBolt(f"its compact revision {compact_revision} is out of range")
    return compact_revision


def _changes(bolt: BoltReader) -> Iterator[KeyChange]:
    for name, packed in bolt.bucket(b"key"):
        main, _, sub = _REVISION.unpack_from(name)
        if main >= keyspace.REVISION_LIMIT or sub >= store.SUB_REVISION_LIMIT:
            raise DamagedBolt(f"revision {main}.{sub} is out of range")
        is_deletion = name[_REVISION.size :] == _TOMBSTONE
        yield change_from_key_value(kv_pb2.KeyValue.FromString(packed), main, sub, is_deletion=is_deletion)


# --- export ---------------------------------------------------------------------------------------
def export_keyspace(
    session: apsw.Connection, directory: str, path: str, on_progress: ProgressCallback, warn: WarningCallback
) -> None:
    """Export the keys, leases and users in ``session`` as a new etcd snapshot file at ``path``.

    The file is verified by reading it back.
    """
    _preserve_revision(session, warn)
    unfinished = os.path.join(directory, "snapshot.db")
    with open(unfinished, "w+b") as file:
        _write(session, file, keyspace.progress_callback_with_fsync(unfinished, on_progress))
        file.seek(0)
        file.write(file_digest(file, sha256).digest())
    with open_snapshot(unfinished) as bolt:
        keyspace.verify_changes(session, _changes(bolt), on_progress)
    keyspace.fsync_and_rename_output(unfinished, path)
    if unusual := [lease for lease, _ in leases.load_leases(session) if lease not in ETCD_3_5_LEASE_IDS]:
        warn(
            f"older releases of etcd, such as 3.5.1, do not load lease {unusual[0]} or any other "
            "whose id is negative or 2^63-1, so its keys would never expire. Use a current etcd"
        )


def _preserve_revision(session: apsw.Connection, warn: WarningCallback) -> None:
    """Compact the exported history if etcd would otherwise restart at an older revision.

    An etcd snapshot does not record the current revision. etcd uses the revision of the newest
    change or the compact revision, whichever is higher. The current revision can be higher than
    both after an import from kine (k3s's etcd emulation), whose bookkeeping rows consume revisions.
    This function then compacts at the current revision, and reports the loss of history to
    ``warn``.
    """
    revision = store.current_revision(session)
    compact_revision = store.get_meta(session, store.META_COMPACT_REVISION, 0)
    if revision > max(store.FIRST_REVISION, compact_revision, keyspace.newest_change_revision(session)):
        warn(
            f"the history before revision {revision} is left out: no key changed at that "
            "revision, and etcd can resume from it only if it is the compact revision"
        )
        store.set_meta(session, store.META_COMPACT_REVISION, revision)
        keyspace.compact(session, revision)


def _write(session: apsw.Connection, file: IO[bytes], on_progress: ProgressCallback) -> None:
    bolt = BoltWriter(file)
    bolt.add_bucket(b"key", _revisions(session, on_progress))
    bolt.add_bucket(b"lease", sorted(_leases(session)))
    compact_revision = store.get_meta(session, store.META_COMPACT_REVISION, 0)
    meta = {b"consistent_index": _NUMBER.pack(1), b"term": _NUMBER.pack(1)}
    if compact_revision > 0:
        packed = _REVISION.pack(compact_revision, b"_", 0)
        meta |= {b"scheduledCompactRev": packed, b"finishedCompactRev": packed}
    bolt.add_bucket(b"meta", sorted(meta.items()))
    etcd_auth.export_auth(session, bolt)
    for name in _EMPTY_BUCKETS:
        bolt.add_bucket(name, ())
    bolt.finish()


def _revisions(session: apsw.Connection, on_progress: ProgressCallback) -> Iterator[tuple[bytes, bytes]]:
    for change in keyspace.read_changes(session):
        on_progress(1)
        main = change.id >> store.MAIN_REVISION_SHIFT
        sub = change.id >> store.SUB_REVISION_SHIFT & store.SUB_REVISION_LIMIT - 1
        name = _REVISION.pack(main, b"_", sub)
        if change.id & store.TOMBSTONE_BIT:
            yield name + _TOMBSTONE, kv_pb2.KeyValue(key=change.key).SerializeToString()
            continue
        kept = kv_pb2.KeyValue(
            key=change.key,
            create_revision=change.create_revision,
            mod_revision=main,
            version=change.version,
            value=change.value or b"",
            lease=change.lease,
        )
        yield name, kept.SerializeToString()


def _leases(session: apsw.Connection) -> Iterator[tuple[bytes, bytes]]:
    for lease_id, ttl_s in keyspace.read_leases(session):
        yield _LEASE_ID.pack(lease_id), lease_pb2.Lease(ID=lease_id, TTL=ttl_s).SerializeToString()
