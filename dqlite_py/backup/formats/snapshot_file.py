"""The snapshot file: a ZIP file with all databases of a cluster at one committed index.

    manifest.json      contents, origin and digests; see SnapshotManifest
    etcd.sqlite        etcd's keyspace as kv stores it, with leases, users and roles
    sql/NAME.sqlite    each SQL database; NAME is percent-encoded to make a safe path

Any ZIP tool opens the file, and ``sqlite3`` opens each database in it. Importers produce the same
format: ``create_database`` makes an empty database, ``kv.store`` creates the keyspace's tables, and
``write_snapshot`` writes the file.

An encrypted snapshot is that ZIP file inside an age file. A plaintext sidecar, ``PATH.json``, holds
its origin and the digest of the ciphertext, so that servers can apply retention and verify the file
without a private key. Decryption does not need the sidecar.

Everything here blocks and works on real files that no server has open.
"""

from __future__ import annotations

import errno
import os
import time
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import dataclass, replace
from functools import partial
from hashlib import sha256
from typing import IO, TYPE_CHECKING, Any, Final, cast

import apsw

from dqlite_py.backup.formats.manifest import ManifestDatabaseEntry as ManifestDatabaseEntry
from dqlite_py.backup.formats.manifest import SnapshotManifest as SnapshotManifest
from dqlite_py.backup.formats.manifest import SnapshotOrigin as SnapshotOrigin
from dqlite_py.backup.formats.manifest import SnapshotSidecar
from dqlite_py.backup.formats.source_file import DatabaseSource as DatabaseSource
from dqlite_py.backup.formats.source_file import open_immutable as open_immutable
from dqlite_py.backup.formats.zip_stream import ZipStreamVerifier
from dqlite_py.backup.storage import encryption, s3
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage.encryption import NO_IDENTITIES, NO_RECIPIENTS, AgeIdentities, AgeRecipients, KeyRequired
from dqlite_py.backup.storage.files import SIDECAR_SUFFIX, FileMissing
from dqlite_py.backup.storage.files import SnapshotRefused as SnapshotRefused
from dqlite_py.etcd.kv import store
from dqlite_py.replica.core.catalog import PRIMARY_DATABASE
from dqlite_py.replica.sqlite.supervisor import STATEMENT_SUPERVISOR
from dqlite_py.vfs.file_header import (
    DATABASE_HEADER_BYTES,
    SQLITE_MAGIC,
    empty_database_image,
    enforces_foreign_keys,
    page_count_from_header,
    page_size_from_header,
)

if TYPE_CHECKING:
    import zipfile

MANIFEST_NAME: Final = "manifest.json"
SNAPSHOT_SUFFIX: Final = ".zip"
PAGE_BYTES: Final = 4096
_MANIFEST_BYTES_MAX: Final = 16 << 20
_CHUNK_BYTES: Final = 1 << 20
_COMPRESSION_LEVEL: Final = 1  # higher zlib levels take twice as long to save a few percent
_BOLT_MAGIC: Final = b"\xed\xda\x0c\xed"  # of etcd's own snapshot files
_BOLT_MAGIC_OFFSET: Final = 16
# Covers every magic number, and the first random bytes of an age file.
_PREFIX_BYTES: Final = 256
_EARLIEST_ZIP_TIME: Final = (1980, 1, 1, 0, 0, 0)  # that the ZIP format can represent

Tick = Callable[[], None]  # is called as work progresses; it may raise to cancel the work


@dataclass(frozen=True, slots=True)
class SnapshotSummary:
    """The facts about a stored snapshot that are available without a private key."""

    origin: SnapshotOrigin
    revision: int
    databases: tuple[str, ...]  # names; empty if the snapshot is encrypted
    is_encrypted: bool

    @classmethod
    def from_manifest(cls, manifest: SnapshotManifest, *, is_encrypted: bool) -> SnapshotSummary:
        """Return the summary of a snapshot whose manifest has been read."""
        names = tuple(database.name for database in manifest.databases)
        return cls(manifest.origin, manifest.revision, names, is_encrypted)


class StaleSnapshot(SnapshotRefused):
    """The member that sent a snapshot could not confirm that it had every acknowledged write."""


class ForeignZipFile(SnapshotRefused):
    """A ZIP file has no manifest, such as a compressed snapshot of k3s's embedded etcd."""


class _Encrypted(KeyRequired):
    """The error for an encrypted snapshot that was opened without a private key.

    The error carries the snapshot's size and a digest of its first bytes. The caller uses them to
    check that the plaintext metadata file next to the snapshot really describes this snapshot.
    """

    size_bytes: int
    header_sha256: str


# --- databases ------------------------------------------------------------------------------------
def create_database(path: str) -> None:
    """Create an empty database in the format that servers use. ``path`` must not exist.

    Any SQLite library can fill it. Close the last connection afterwards, so that no WAL remains.
    """
    with storage.create_private_file(path) as file:
        file.write(empty_database_image(PAGE_BYTES))


def require_valid_database(header: bytes, size_bytes: int, what: str) -> None:
    """Raise SnapshotRefused unless ``header`` and the size fit a complete database in WAL mode."""
    page_bytes = page_size_from_header(header)
    if page_bytes is None or page_count_from_header(header) * page_bytes != size_bytes:
        raise SnapshotRefused(reason=f"{what} is not a complete SQLite database in WAL mode")


def _revisions(source: DatabaseSource) -> tuple[int, int]:
    """Return the current revision and the compact revision of the SQLite file that holds etcd's
    keys.
    """

    def read() -> tuple[int, int]:
        with source.connect() as session:
            if not store.has_tables(session):
                return store.FIRST_REVISION, 0
            compacted = store.get_meta(session, store.META_COMPACT_REVISION, 0)
            return store.current_revision(session), max(0, compacted)

    try:
        return STATEMENT_SUPERVISOR.retry_on_oom(read)
    except apsw.Error as error:
        raise SnapshotRefused(reason=f"{source.path} is not a valid etcd database: {error}") from error


# --- writing --------------------------------------------------------------------------------------
def ignore_progress() -> None:
    """Do nothing. This is the default for ``tick``, the progress callback of long operations."""


def write_snapshot(
    path: str,
    origin: SnapshotOrigin,
    databases: Sequence[DatabaseSource],
    tick: Tick = ignore_progress,
    recipients: AgeRecipients = NO_RECIPIENTS,
) -> SnapshotManifest:
    """Write a snapshot file of ``databases`` to ``path``, and return its manifest.

    ``databases`` must include the one with etcd's keys. The file is verified before it replaces
    ``path``, and is encrypted if there are ``recipients``. ``tick`` is a progress callback that may
    raise to cancel. Raises SnapshotRefused.
    """
    expected_bytes = sum(source.size_bytes() for source in databases)
    return store_snapshot_stream(path, snapshot_chunks(origin, databases), tick, recipients, expected_bytes)


def store_snapshot_stream(
    path: str,
    source_chunks: Iterable[bytes],
    tick: Tick = ignore_progress,
    recipients: AgeRecipients = NO_RECIPIENTS,
    expected_bytes: int = 0,
    *,
    refuses_stale: bool = False,
) -> SnapshotManifest:
    """Write the byte stream of a snapshot to ``path``, and return the snapshot's manifest.

    The file is encrypted if there are ``recipients``. It replaces ``path`` only after verification:
    the stream is checked against its manifest, and a local file is also read back. ``tick`` is a
    progress callback that is called many times a second. If it raises, nothing is written. A bucket
    needs ``expected_bytes``, the size of the databases, for a file above 48 GiB. Raises SnapshotRefused,
    which is StaleSnapshot for a stale one with ``refuses_stale``.
    """
    stream, stored = (ZipStreamVerifier(DATABASE_HEADER_BYTES, MANIFEST_NAME, _MANIFEST_BYTES_MAX), _StoredDigest())

    def read_back(unfinished: str) -> None:
        if _digest_of(unfinished, tick) != stored.digest.hexdigest():
            raise _refused(path, "it differs from what was written; check the disk and retry")

    # A new snapshot gets its sidecar first, because retention cannot delete one without it.
    # A replaced snapshot keeps its old sidecar for as long as it may still survive a failure.
    # After a failure, a new snapshot must not appear once its sidecar has been removed.
    is_new = bool(recipients) and not storage.exists(path)
    with ExitStack() as on_failure:
        with storage.open_atomic_writer(path, read_back, tick, expected_bytes, is_revocable=is_new) as write_stored:
            chunks = _inspected(path, _with_ticks(source_chunks, tick), stream)
            if recipients:
                encryption.encrypt(chunks, lambda data: write_stored(stored.add(data)), recipients)
            else:
                for chunk in chunks:
                    write_stored(stored.add(chunk))
            manifest = _verified_manifest(path, stream)
            if refuses_stale and manifest.origin.stale:
                raise StaleSnapshot(reason=f"{path} was not written, because the server cannot reach a quorum")
            if is_new:
                on_failure.callback(_remove_lone_sidecar, path)
                storage.store_bytes(path + SIDECAR_SUFFIX, [stored.sidecar(manifest).to_json()])
        on_failure.pop_all()
    if recipients and not is_new:
        storage.store_bytes(path + SIDECAR_SUFFIX, [stored.sidecar(manifest).to_json()])
    return manifest


class _StoredDigest:
    """The running size and SHA-256 digests of a snapshot file while it is being written."""

    def __init__(self) -> None:
        self.digest = sha256()
        self._size_bytes = 0
        self._prefix = b""

    def add(self, data: bytes) -> bytes:
        """Add ``data`` to the size and the digests, and return it unchanged."""
        self.digest.update(data)
        self._size_bytes += len(data)
        self._prefix += data[: _PREFIX_BYTES - len(self._prefix)]
        return data

    def sidecar(self, manifest: SnapshotManifest) -> SnapshotSidecar:
        """Return the plaintext metadata (the sidecar) for the encrypted snapshot that was written."""
        digests = self.digest.hexdigest(), sha256(self._prefix).hexdigest()
        return SnapshotSidecar(manifest.origin, manifest.revision, self._size_bytes, *digests)


def _remove_lone_sidecar(path: str) -> None:
    """After a failed snapshot write, delete its metadata file (the sidecar) unless the snapshot
    exists.

    Errors are ignored, because ``remove_unfinished_writes`` deletes such files later.
    """
    with suppress(SnapshotRefused):
        if not storage.exists(path):  # an upload may succeed although its response was lost
            storage.unlink(path + SIDECAR_SUFFIX)


def _with_ticks(chunks: Iterable[bytes], tick: Tick) -> Iterator[bytes]:
    for chunk in chunks:
        tick()
        yield chunk


def _inspected(path: str, chunks: Iterable[bytes], stream: ZipStreamVerifier) -> Iterator[bytes]:
    for chunk in chunks:
        try:
            stream.feed(chunk)
        except ValueError as error:
            raise _damaged(path, error) from error
        yield chunk


def _verified_manifest(path: str, stream: ZipStreamVerifier) -> SnapshotManifest:
    """Return the manifest of a snapshot that was just written, after checking each database against
    it.

    Raises SnapshotRefused if a size or a digest differs.
    """
    try:
        members = stream.finish()
        if MANIFEST_NAME not in members:
            raise ValueError(f"{MANIFEST_NAME} is missing")
        manifest = SnapshotManifest.from_json(members[MANIFEST_NAME].prefix)
    except ValueError as error:
        raise _damaged(path, error) from error
    for database in manifest.databases:
        member = members.get(database.zip_entry_name)
        expected = database.size_bytes, database.sha256
        if member is None or (member.size_bytes, member.sha256) != expected:
            raise _refused(
                path, f"{database.zip_entry_name} is damaged: its size or checksum does not match the manifest"
            )
        require_valid_database(member.prefix, member.size_bytes, f"{path}: {database.zip_entry_name}")
    return manifest


def snapshot_chunks(origin: SnapshotOrigin, databases: Sequence[DatabaseSource]) -> Iterator[bytes]:
    """Yield the bytes of a snapshot, in chunks of at most about a megabyte.

    Memory use is constant, so the consumer may be arbitrarily slow. Raises SnapshotRefused for a
    source file that is unreadable, damaged, or not a database in WAL mode.
    """
    ordered = sorted(databases, key=lambda source: (source.name != PRIMARY_DATABASE, source.name))
    if not ordered or ordered[0].name != PRIMARY_DATABASE:
        raise SnapshotRefused(reason="a snapshot must include the etcd database")
    modified_time = max(_EARLIEST_ZIP_TIME, time.gmtime(origin.unix_time_s)[:6])
    import zipfile  # imported lazily, because it takes a megabyte of memory

    output, saved = _ZipOutputBuffer(), []
    with zipfile.ZipFile(cast(Any, output), "w") as archive:
        for source in ordered:
            with source.open() as read:
                described, digest = _describe(source, read(DATABASE_HEADER_BYTES, 0)), sha256()
                entry = _entry(described.zip_entry_name, described.size_bytes, modified_time)
                with archive.open(entry, "w") as packed:
                    for offset in range(0, described.size_bytes, _CHUNK_BYTES):
                        chunk = read(_CHUNK_BYTES, offset)
                        digest.update(chunk)
                        packed.write(chunk)
                        yield output.take()
            saved.append(replace(described, sha256=digest.hexdigest()))
        manifest = SnapshotManifest(origin, *_revisions(ordered[0]), tuple(saved))
        text = manifest.to_json().encode()
        archive.writestr(_entry(MANIFEST_NAME, len(text), modified_time), text)
    yield output.take()


def _describe(source: DatabaseSource, header: bytes) -> ManifestDatabaseEntry:
    """Return the manifest's record for one database.

    Its digest is empty, because the file has not been read yet.
    """
    size_bytes = source.size_bytes()
    require_valid_database(header, size_bytes, source.path)
    settings = source.quota_bytes, source.creation_index
    return ManifestDatabaseEntry(source.name, size_bytes, "", enforces_foreign_keys(header), *settings)


def _entry(name: str, size_bytes: int, moment: Any) -> zipfile.ZipInfo:
    import zipfile

    entry = zipfile.ZipInfo(name, moment)
    entry.compress_type = zipfile.ZIP_DEFLATED
    # ZipFile ignores its own level for an entry like this. The public name needs Python 3.13.
    cast(Any, entry)._compresslevel = _COMPRESSION_LEVEL  # noqa: SLF001
    entry.file_size = size_bytes  # lets zipfile decide whether it needs zip64
    entry.external_attr = storage.FILE_MODE << 16
    return entry


class _ZipOutputBuffer:
    """The file object that ``zipfile`` writes to. ``take`` returns and clears its contents."""

    def __init__(self) -> None:
        self._buffer = bytearray()

    def write(self, data: bytes) -> int:
        self._buffer += data
        return len(data)

    def flush(self) -> None:
        """Do nothing; ``zipfile`` requires this method."""

    def take(self) -> bytes:
        held, self._buffer = bytes(self._buffer), bytearray()
        return held


# --- stored snapshots, without a private key ------------------------------------------------------
def read_summary(path: str) -> SnapshotSummary:
    """Return a snapshot's metadata, using only a few small reads. Raises SnapshotRefused.

    Raises KeyRequired for an encrypted snapshot whose plaintext metadata file (its sidecar) is
    missing or belongs to another snapshot.
    """
    try:
        with SnapshotFileReader(path) as archive:
            return SnapshotSummary.from_manifest(archive.manifest, is_encrypted=False)
    except _Encrypted as encrypted:
        sidecar = _read_sidecar(path, encrypted)
        return SnapshotSummary(sidecar.origin, sidecar.revision, (), is_encrypted=True)


def verify_stored_snapshot(path: str) -> None:
    """Read a whole snapshot file and check it against its recorded digests. Raises SnapshotRefused.

    An encrypted snapshot is checked against its plaintext metadata file. KeyRequired is raised if
    that file is missing or belongs to another snapshot.
    """
    try:
        with SnapshotFileReader(path) as archive:
            archive.verify()
    except _Encrypted as encrypted:
        if _read_sidecar(path, encrypted).sha256 != _digest_of(path, ignore_progress):
            raise _refused(path, "it is damaged: its SHA-256 does not match its sidecar file") from None


def delete_snapshot(path: str) -> None:
    """Delete a snapshot and its plaintext metadata file, if any.

    Missing files are no error. Raises SnapshotRefused.
    """
    storage.unlink(path)
    if path.endswith(encryption.ENCRYPTED_SUFFIX):
        storage.unlink(path + SIDECAR_SUFFIX)


def _read_sidecar(path: str, encrypted: _Encrypted) -> SnapshotSidecar:
    advice = "pass the private key file with --identity to read the snapshot itself"
    try:
        sidecar = SnapshotSidecar.from_json(storage.read_bytes(path + SIDECAR_SUFFIX))
    except FileMissing:
        reason = f"{path} is encrypted, and its sidecar {path}{SIDECAR_SUFFIX} is missing: {advice}"
        raise KeyRequired(reason=reason) from None
    except ValueError as error:
        reason = f"the sidecar {path}{SIDECAR_SUFFIX} is unreadable ({error}): {advice}"
        raise KeyRequired(reason=reason) from error
    if encrypted.header_sha256 != sidecar.header_sha256:
        reason = f"{path} is damaged, or its sidecar belongs to another snapshot: {advice}"
        raise KeyRequired(reason=reason)
    if encrypted.size_bytes != sidecar.size_bytes:
        sizes = f"it has {encrypted.size_bytes} bytes, but its sidecar says {sidecar.size_bytes}"
        raise _refused(path, f"it is damaged or truncated: {sizes}")
    return sidecar


def _digest_of(path: str, tick: Tick) -> str:
    digest = sha256()
    with storage.open_file(path) as file:
        for chunk in _with_ticks(_chunks_of(path, file), tick):
            digest.update(chunk)
    return digest.hexdigest()


def _chunks_of(path: str, file: IO[bytes]) -> Iterator[bytes]:
    with storage.translate_read_errors(path):
        yield from iter(partial(file.read, _CHUNK_BYTES), b"")


def _refused(path: str, why: str) -> SnapshotRefused:
    return SnapshotRefused(reason=f"cannot use {path}: {why}")


def _damaged(path: str, error: Exception) -> SnapshotRefused:
    return _refused(path, f"it is damaged, truncated, or not a ZIP file ({error})")


# --- reading --------------------------------------------------------------------------------------
def read_encrypted_manifest(
    path: str, identities: AgeIdentities, tick: Tick = ignore_progress, scratch_dir: str | None = None
) -> SnapshotManifest:
    """Read a whole encrypted snapshot, and return its manifest. Raises SnapshotRefused or KeyRequired.

    Only a file that another tool has packed is decrypted into ``scratch_dir``.
    """
    stream = ZipStreamVerifier(0, MANIFEST_NAME, _MANIFEST_BYTES_MAX)
    with suppress(ValueError, KeyError), storage.open_file(path) as file:
        encryption.decrypt(_with_ticks(_chunks_of(path, file), tick), stream.feed, identities, path)
        return SnapshotManifest.from_json(stream.finish()[MANIFEST_NAME].prefix)
    with SnapshotFileReader(path, identities, scratch_dir=scratch_dir) as snapshot:
        snapshot.verify()
        return snapshot.manifest


def _open_zip(file: IO[bytes]) -> zipfile.ZipFile:
    """Read the directory of a ZIP file. A failed read raises OSError, although zipfile reports it as damage."""
    import zipfile

    try:
        return zipfile.ZipFile(file)
    except zipfile.BadZipFile as error:
        if isinstance(failure := error.__context__, OSError) and failure.errno not in (None, errno.EINVAL):
            raise failure from None
        raise


class _BareDatabase:
    """The file that ``etcdctl snapshot save`` writes: etcd's database followed by its SHA-256.

    It implements the methods of ``ZipFile`` that ``SnapshotFileReader`` uses.
    """

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        status = os.fstat(file.fileno())
        self.file_size = status.st_size - sha256().digest_size
        self.saved_s = status.st_mtime

    def getinfo(self, name: str) -> _BareDatabase:
        """Imitate ``ZipFile.getinfo``: return the object to pass to ``open``.

        Raises KeyError unless ``name`` is that of etcd's database, the only content of this file.
        """
        if name != f"{PRIMARY_DATABASE}.sqlite":
            raise KeyError(name)
        return self

    @contextmanager
    def open(self, _entry: _BareDatabase) -> Iterator[_BareDatabase]:
        """Start reading the database from its first byte."""
        self._file.seek(0)
        yield self

    def read(self, length: int) -> bytes:
        """Return up to ``length`` bytes of the database, and no bytes at its end."""
        return self._file.read(min(length, self.file_size - self._file.tell()))

    def digest(self) -> str:
        """Return the digest stored at the end of the file, in hexadecimal."""
        self._file.seek(max(0, self.file_size))
        return self._file.read().hex()


class SnapshotFileReader:
    """An existing snapshot, open for reading. Close it, or use it as a context manager.

    It also reads a file that ``etcdctl snapshot save`` downloaded from one of our servers. Such a
    file has only etcd's keyspace, and records neither its cluster nor its log index.
    """

    def __init__(self, path: str, identities: AgeIdentities = NO_IDENTITIES, *, scratch_dir: str | None = None) -> None:
        """Open ``path`` and read its manifest. Raises SnapshotRefused or KeyRequired.

        An encrypted snapshot is decrypted immediately into an anonymous file, which the kernel
        frees when the process ends. That file is in ``scratch_dir``, by default in ``TMPDIR``.
        """
        self.path = path
        self._raw_file = storage.open_file(path)
        try:
            with self._translate_errors():
                self.size_bytes = self._raw_file.seek(0, os.SEEK_END)  # as stored
            self.is_encrypted = encryption.is_encrypted(beginning := self._read_prefix())
            if self.is_encrypted:
                self._decrypt(identities, scratch_dir)
                beginning = self._read_prefix()
            self.manifest = self._open_content(beginning)
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> SnapshotFileReader:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the file."""
        self._raw_file.close()

    def verify(self, *, skips_keyspace: bool = False) -> None:
        """Read every database, and raise SnapshotRefused unless it matches the manifest.

        ``extract`` verifies too, so a caller that extracts the keyspace can skip it here.
        """
        for database in self.manifest.databases[skips_keyspace:]:
            for _ in self._chunks(database):
                pass

    def extract(
        self, database: ManifestDatabaseEntry, path: str, tick: Tick = ignore_progress, *, durable: bool = True
    ) -> None:
        """Write one database of the snapshot to ``path``, which must not exist.

        If ``durable``, the content is synced on return, but the directory entry is not. ``tick`` is
        called for each megabyte. On failure, removes the file and raises SnapshotRefused.
        """
        chunks = _with_ticks(self._chunks(database), tick)
        with storage.translate_os_errors(f"cannot write {path}"):
            file = storage.create_private_file(path)
            try:
                with file:
                    if durable:
                        storage.write_with_periodic_sync(file, chunks)
                    else:
                        file.writelines(chunks)
            except BaseException:
                with suppress(OSError):
                    os.unlink(path)
                raise

    def _read_prefix(self) -> bytes:
        with self._translate_errors():
            self._raw_file.seek(0)
            return self._raw_file.read(_PREFIX_BYTES)

    def _decrypt(self, identities: AgeIdentities, scratch_dir: str | None) -> None:
        """Replace the open file by its plaintext."""
        import tempfile

        try:
            encryption.require_identities(identities, self.path)
        except KeyRequired as error:
            encrypted = _Encrypted(reason=error.reason)
            encrypted.size_bytes = self.size_bytes
            encrypted.header_sha256 = sha256(self._read_prefix()).hexdigest()
            raise encrypted from None
        try:
            with self._raw_file as ciphertext:
                ciphertext.seek(0)
                chunks = _chunks_of(self.path, ciphertext)
                plaintext = self._raw_file = tempfile.TemporaryFile(dir=scratch_dir)  # noqa: SIM115
                encryption.decrypt(chunks, plaintext.write, identities, self.path)
                plaintext.flush()
        except OSError as error:
            with suppress(OSError):  # closing repeats the write that failed
                self._raw_file.close()
            place = scratch_dir or "the temporary directory (TMPDIR)"
            raise SnapshotRefused(
                reason=f"cannot decrypt {self.path} into {place}: {error.strerror}. It must be "
                f"writable and have {(self.size_bytes >> 20) + 1} MiB free"
            ) from error

    def _open_content(self, prefix: bytes) -> SnapshotManifest:
        if prefix.startswith(_BOLT_MAGIC, _BOLT_MAGIC_OFFSET):
            raise self._refused(
                f"it is an etcd snapshot; convert it with `dqlite-py import etcd {self.path} NEW{SNAPSHOT_SUFFIX}`"
            )
        is_bare = prefix.startswith(SQLITE_MAGIC)
        if is_bare and (self.is_encrypted or s3.is_s3_url(self.path)):
            step = "decrypt it with `age -d`" if self.is_encrypted else "download it"
            raise self._refused(f"a file from `etcdctl snapshot save` must be local and unencrypted; {step} first")
        with self._translate_errors():
            self._file: Any = _BareDatabase(self._raw_file) if is_bare else _open_zip(self._raw_file)
        return self._synthesize_manifest() if is_bare else self._read_manifest()

    def _synthesize_manifest(self) -> SnapshotManifest:
        """Build a manifest for a file from ``etcdctl snapshot save``, which holds only a database
        and has no manifest.
        """
        size_bytes, digest = self._file.file_size, self._file.digest()
        if size_bytes % 512 or len(digest) != 2 * sha256().digest_size:
            raise self._refused(
                "it is a SQLite database, not a snapshot; if it is k3s's state.db, convert it with "
                f"`dqlite-py import kine {self.path} NEW.zip`"
            )
        etcd = ManifestDatabaseEntry(PRIMARY_DATABASE, size_bytes, digest, foreign_keys=False)
        origin = SnapshotOrigin("", cluster_id=0, index=0, term=0, unix_time_s=self._file.saved_s)
        return SnapshotManifest(origin, *_revisions(DatabaseSource(PRIMARY_DATABASE, self.path)), (etcd,))

    def _read_manifest(self) -> SnapshotManifest:
        with self._translate_errors():
            try:
                entry = self._file.getinfo(MANIFEST_NAME)
            except KeyError:
                raise ForeignZipFile(
                    reason=f"cannot use {self.path}: it has no manifest.json, so it is not a snapshot; if it is a "
                    "compressed etcd snapshot from k3s, convert it with `dqlite-py import etcd`"
                ) from None
            if entry.file_size > _MANIFEST_BYTES_MAX:
                raise self._refused(f"its manifest is larger than {_MANIFEST_BYTES_MAX >> 20} MiB")
            text = self._file.read(entry)
        try:
            return SnapshotManifest.from_json(text)
        except ValueError as error:
            raise self._refused(str(error)) from error

    def _chunks(self, database: ManifestDatabaseEntry) -> Iterator[bytes]:
        """Yield a database in chunks. Raises SnapshotRefused at the end if its digest is wrong."""
        member, left_bytes, digest, header = (database.zip_entry_name, database.size_bytes, sha256(), b"")
        with self._translate_errors():
            try:
                entry = self._file.getinfo(member)
            except KeyError:
                raise self._refused(f"{member} is missing") from None
            with self._file.open(entry) as packed:
                while chunk := packed.read(_CHUNK_BYTES):
                    header = header or chunk[:DATABASE_HEADER_BYTES]
                    left_bytes -= len(chunk)
                    if left_bytes < 0:
                        break
                    digest.update(chunk)
                    yield chunk
        if left_bytes or digest.hexdigest() != database.sha256:
            raise self._refused(f"{member} is damaged: its size or checksum does not match the manifest")
        require_valid_database(header, database.size_bytes, f"{self.path}: {member}")

    @contextmanager
    def _translate_errors(self) -> Iterator[None]:
        """Convert errors from reading the file to SnapshotRefused with a one-line reason."""
        from zipfile import BadZipFile

        try:
            with storage.translate_read_errors(self.path):
                yield
        # zipfile raises RuntimeError for a password or an unknown compression method, and
        # ValueError for a damaged name or offset.
        except (BadZipFile, zlib.error, EOFError, RuntimeError, ValueError) as error:
            raise _damaged(self.path, error) from error

    def _refused(self, why: str) -> SnapshotRefused:
        return _refused(self.path, why)
