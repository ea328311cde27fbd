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

import os
import time
import zlib
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from dataclasses import replace
from functools import partial
from hashlib import sha256
from typing import IO, TYPE_CHECKING, Any, Final, cast
from urllib.parse import quote

import apsw

from dqlite_py.backup import encryption, s3, storage
from dqlite_py.backup.encryption import (
    NO_IDENTITIES,
    NO_RECIPIENTS,
    Identities,
    KeyRequired,
    Recipients,
)
from dqlite_py.backup.manifest import Manifest as Manifest
from dqlite_py.backup.manifest import Origin as Origin
from dqlite_py.backup.manifest import SavedDatabase as SavedDatabase
from dqlite_py.backup.manifest import Sidecar
from dqlite_py.backup.storage import SIDECAR_SUFFIX, FileMissing
from dqlite_py.backup.storage import SnapshotRefused as SnapshotRefused
from dqlite_py.backup.storage import store_bytes as store_bytes
from dqlite_py.backup.storage import write_paced as write_paced
from dqlite_py.backup.zip_stream import ZipStream
from dqlite_py.kv import store
from dqlite_py.records import dataclass
from dqlite_py.replica.catalog import PRIMARY
from dqlite_py.vfs.genesis import (
    HEADER_BYTES,
    genesis_image,
    keys_hold,
    page_count_of,
    page_size_of,
)

if TYPE_CHECKING:
    import zipfile

MANIFEST: Final = "manifest.json"
SUFFIX: Final = ".zip"
PAGE_BYTES: Final = 4096
_MANIFEST_BYTES_MAX: Final = 16 << 20
_CHUNK_BYTES: Final = 1 << 20
_FAST: Final = 1  # higher zlib levels take twice as long to save a few percent
SQLITE_MAGIC: Final = b"SQLite format 3\0"
_BOLT_MAGIC: Final = b"\xed\xda\x0c\xed"  # of etcd's own snapshot files
_BOLT_MAGIC_OFFSET: Final = 16
# Covers every magic number, and the first random bytes of an age file.
_BEGINNING_BYTES: Final = 256
_EARLIEST: Final = (1980, 1, 1, 0, 0, 0)  # that the ZIP format can represent


@dataclass(frozen=True, slots=True)
class Source:
    """A database to put in a snapshot: a closed file without a WAL, which nothing writes to."""

    name: str
    path: str
    quota_bytes: int = 0  # 0: no quota
    creation_index: int = 0  # of the log entry that created it; archived changes refer to it
    sha256: bytes = b""  # the file's expected digest, if known


@dataclass(frozen=True, slots=True)
class Summary:
    """The facts about a stored snapshot that are available without a private key."""

    origin: Origin
    revision: int
    databases: tuple[str, ...]  # names; empty if the snapshot is encrypted
    is_encrypted: bool


class _Encrypted(KeyRequired):
    """No identity was given. The attributes tie a sidecar to the file."""

    size_bytes: int
    header_sha256: str


# --- databases ------------------------------------------------------------------------------------
def create_database(path: str) -> None:
    """Create an empty database in the format that servers use. ``path`` must not exist.

    Any SQLite library can fill it. Close the last connection afterwards, so that no WAL remains.
    """
    with storage.create(path) as file:
        file.write(genesis_image(PAGE_BYTES))


@contextmanager
def reading(path: str) -> Iterator[apsw.Connection]:
    """Open a database that nothing writes to, read-only and without creating side files."""
    flags = apsw.SQLITE_OPEN_READONLY | apsw.SQLITE_OPEN_URI
    connection = apsw.Connection(f"file:{quote(path)}?immutable=1", flags=flags)
    try:
        yield connection
    finally:
        connection.close()


def require_database(header: bytes, size_bytes: int, what: str) -> None:
    """Raise SnapshotRefused unless ``header`` and the size fit a complete database in WAL mode."""
    page_bytes = page_size_of(header)
    if page_bytes is None or page_count_of(header) * page_bytes != size_bytes:
        raise SnapshotRefused(reason=f"{what} is no whole SQLite database in WAL format")


def _revisions(path: str) -> tuple[int, int]:
    """Return the current revision and the compact revision of a keyspace file."""
    try:
        with reading(path) as session:
            if not store.exists(session):
                return store.FIRST_REVISION, 0
            compacted = store.get_meta(session, store.COMPACT_REVISION, 0)
            return store.current_revision(session), max(0, compacted)
    except apsw.Error as error:
        raise SnapshotRefused(reason=f"{path} is no keyspace of etcd's: {error}") from error


# --- writing --------------------------------------------------------------------------------------
def nothing() -> None:
    """Do nothing; the default ``tick`` callback."""


def write(
    path: str,
    origin: Origin,
    databases: Sequence[Source],
    tick: Callable[[], None] = nothing,
    recipients: Recipients = NO_RECIPIENTS,
) -> Manifest:
    """Write a snapshot of ``databases``, which must include etcd's; see ``store_chunks``."""
    return store_pieces(path, pieces(origin, databases), tick, recipients)


def store_pieces(
    path: str,
    found: Iterable[bytes],
    tick: Callable[[], None] = nothing,
    recipients: Recipients = NO_RECIPIENTS,
) -> Manifest:
    """Store the output of ``snapshot_chunks`` at ``path``, encrypted if there are ``recipients``.

    The stream is verified against its manifest, and a local file is read back, before it replaces
    what was at ``path``. ``tick`` is called many times a second; if it raises, nothing has been
    written. Raises SnapshotRefused.
    """
    stream, tally = ZipStream(HEADER_BYTES, MANIFEST, _MANIFEST_BYTES_MAX), _Tally()

    def read_back(unfinished: str) -> None:
        if _digest_of(unfinished, tick) != tally.digest.hexdigest():
            raise _refused(path, "it differs from what was written; check the disk and retry")

    # A new snapshot gets its sidecar first, because retention cannot delete one without it.
    # A replaced snapshot keeps its old sidecar for as long as it may still survive a failure.
    is_new = bool(recipients) and not storage.exists(path)
    with ExitStack() as on_failure:
        with storage.writing(path, read_back) as write_stored:
            chunks = _inspected(path, _ticking(found, tick), stream)
            if recipients:
                encryption.encrypt(chunks, lambda data: write_stored(tally.add(data)), recipients)
            else:
                for chunk in chunks:
                    write_stored(tally.add(chunk))
            manifest = _verified_manifest(path, stream)
            if is_new:
                on_failure.callback(_remove_lone_sidecar, path)
                store_bytes(path + SIDECAR_SUFFIX, [tally.sidecar(manifest).to_json()])
        on_failure.pop_all()
    if recipients and not is_new:
        store_bytes(path + SIDECAR_SUFFIX, [tally.sidecar(manifest).to_json()])
    return manifest


class _Tally:
    """The size and digests of the bytes that were stored."""

    def __init__(self) -> None:
        self.digest = sha256()
        self._size_bytes = 0
        self._beginning = b""

    def add(self, data: bytes) -> bytes:
        """Count ``data`` and return it."""
        self.digest.update(data)
        self._size_bytes += len(data)
        self._beginning += data[: _BEGINNING_BYTES - len(self._beginning)]
        return data

    def sidecar(self, manifest: Manifest) -> Sidecar:
        """Return the sidecar for those bytes."""
        digests = self.digest.hexdigest(), sha256(self._beginning).hexdigest()
        return Sidecar(manifest.origin, manifest.revision, self._size_bytes, *digests)


def _remove_lone_sidecar(path: str) -> None:
    """Remove the sidecar of a failed write. If that fails too, ``remove_unfinished`` does it."""
    with suppress(SnapshotRefused):
        if not storage.exists(path):  # an upload may succeed although its response was lost
            storage.unlink(path + SIDECAR_SUFFIX)


def _ticking(found: Iterable[bytes], tick: Callable[[], None]) -> Iterator[bytes]:
    for piece in found:
        tick()
        yield piece


def _inspected(path: str, chunks: Iterable[bytes], stream: ZipStream) -> Iterator[bytes]:
    for chunk in chunks:
        try:
            stream.feed(chunk)
        except ValueError as error:
            raise _damaged(path, error) from error
        yield chunk


def _verified_manifest(path: str, stream: ZipStream) -> Manifest:
    """Return the manifest of a finished stream, provided that it describes the stream."""
    try:
        members = stream.finish()
        if MANIFEST not in members:
            raise ValueError(f"{MANIFEST} is missing")
        manifest = Manifest.from_json(members[MANIFEST].beginning)
    except ValueError as error:
        raise _damaged(path, error) from error
    for database in manifest.databases:
        member = members.get(database.member)
        expected = database.size_bytes, database.sha256
        if member is None or (member.size_bytes, member.sha256) != expected:
            raise _refused(path, f"{database.member} is not what was saved")
        require_database(member.beginning, member.size_bytes, f"{path}: {database.member}")
    return manifest


def pieces(origin: Origin, databases: Sequence[Source]) -> Iterator[bytes]:
    """Yield the bytes of a snapshot, in chunks of at most about a megabyte.

    Memory use is constant, so the consumer may be arbitrarily slow. Raises SnapshotRefused for a
    source file that is unreadable, damaged, or not a database in WAL mode.
    """
    ordered = sorted(databases, key=lambda one: (one.name != PRIMARY, one.name))
    if not ordered or ordered[0].name != PRIMARY:
        raise SnapshotRefused(reason="a snapshot needs etcd's database")
    moment = max(_EARLIEST, time.gmtime(origin.time_s)[:6])
    import zipfile  # imported lazily, because it takes a megabyte of memory

    drain, saved = _Drain(), []
    with zipfile.ZipFile(cast(Any, drain), "w") as archive:
        for one in ordered:
            with _readable(one.path) as file:
                described, digest = _describe(one, file), sha256()
                entry = _entry(described.member, described.size_bytes, moment)
                with archive.open(entry, "w") as packed:
                    while chunk := file.read(_CHUNK_BYTES):
                        digest.update(chunk)
                        packed.write(chunk)
                        yield drain.take()
            if one.sha256 not in (b"", digest.digest()):
                raise SnapshotRefused(
                    reason=f"the temporary copy {one.path} was damaged on the server's disk: "
                    "retry, and check that disk"
                )
            saved.append(replace(described, sha256=digest.hexdigest()))
        manifest = Manifest(origin, *_revisions(ordered[0].path), tuple(saved))
        text = manifest.to_json().encode()
        archive.writestr(_entry(MANIFEST, len(text), moment), text)
    yield drain.take()


@contextmanager
def _readable(path: str) -> Iterator[IO[bytes]]:
    try:
        with open(path, "rb") as file:
            yield file
    except OSError as error:
        raise SnapshotRefused(reason=f"{path} can not be read: {error.strerror}") from error


def _describe(source: Source, file: IO[bytes]) -> SavedDatabase:
    """Return a database's manifest record, with an empty digest because it is not read yet."""
    header, size_bytes = file.read(HEADER_BYTES), os.fstat(file.fileno()).st_size
    file.seek(0)
    require_database(header, size_bytes, source.path)
    if any(os.path.exists(source.path + ending) for ending in ("-wal", "-journal")):
        raise SnapshotRefused(reason=f"{source.path} is in use, or was not closed: SQLite has to")
    told = source.quota_bytes, source.creation_index
    return SavedDatabase(source.name, size_bytes, "", keys_hold(header), *told)


def _entry(name: str, size_bytes: int, moment: Any) -> zipfile.ZipInfo:
    import zipfile

    entry = zipfile.ZipInfo(name, moment)
    entry.compress_type = zipfile.ZIP_DEFLATED
    # ZipFile ignores its own level for an entry like this. The public name needs Python 3.13.
    cast(Any, entry)._compresslevel = _FAST  # noqa: SLF001
    entry.file_size = size_bytes  # lets zipfile decide whether it needs zip64
    entry.external_attr = storage.FILE_MODE << 16
    return entry


class _Drain:
    """The file object that ``zipfile`` writes to. ``take`` returns and clears its contents."""

    def __init__(self) -> None:
        self._held = bytearray()

    def write(self, data: bytes) -> int:
        self._held += data
        return len(data)

    def flush(self) -> None:
        """Do nothing; ``zipfile`` requires this method."""

    def take(self) -> bytes:
        held, self._held = bytes(self._held), bytearray()
        return held


# --- stored snapshots, without a private key ------------------------------------------------------
def describe(path: str) -> Summary:
    """Return a snapshot's summary, using only a few small reads. Raises SnapshotRefused.

    Raises KeyRequired for an encrypted snapshot whose sidecar is missing or is not its own.
    """
    try:
        with Archive(path) as archive:
            manifest = archive.manifest
    except _Encrypted as encrypted:
        sidecar = _read_sidecar(path, encrypted)
        return Summary(sidecar.origin, sidecar.revision, (), is_encrypted=True)
    names = tuple(database.name for database in manifest.databases)
    return Summary(manifest.origin, manifest.revision, names, is_encrypted=False)


def verify_stored(path: str, tick: Callable[[], None] = nothing) -> None:
    """Read a whole snapshot and compare it with its manifest or, if encrypted, its sidecar.

    Raises the same errors as ``read_summary``. ``tick`` is called for each megabyte.
    """
    try:
        with Archive(path) as archive:
            archive.verify(tick)
    except _Encrypted as encrypted:
        if _read_sidecar(path, encrypted).sha256 != _digest_of(path, tick):
            raise _refused(path, "it is damaged: its SHA-256 differs from its sidecar's") from None


def delete(path: str) -> None:
    """Delete a snapshot and its sidecar. Missing files are no error. Raises SnapshotRefused."""
    storage.unlink(path)
    if path.endswith(encryption.SUFFIX):
        storage.unlink(path + SIDECAR_SUFFIX)


def _read_sidecar(path: str, encrypted: _Encrypted) -> Sidecar:
    advice = "pass the private key file with --identity to read the snapshot itself"
    try:
        sidecar = Sidecar.from_json(storage.read_bytes(path + SIDECAR_SUFFIX))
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


def _digest_of(path: str, tick: Callable[[], None]) -> str:
    digest = sha256()
    with storage.opened(path) as file:
        for chunk in _ticking(_chunks_of(path, file), tick):
            digest.update(chunk)
    return digest.hexdigest()


def _chunks_of(path: str, file: IO[bytes]) -> Iterator[bytes]:
    with storage.reading(path):
        yield from iter(partial(file.read, _CHUNK_BYTES), b"")


def _refused(path: str, why: str) -> SnapshotRefused:
    return SnapshotRefused(reason=f"{path} can not be used: {why}")


def _damaged(path: str, error: Exception) -> SnapshotRefused:
    return _refused(path, f"it is damaged, cut off, or no ZIP file ({error})")


# --- reading --------------------------------------------------------------------------------------
class _Lone:
    """The file that ``etcdctl snapshot save`` writes: etcd's database followed by its SHA-256.

    It implements the methods of ``ZipFile`` that ``SnapshotFileReader`` uses.
    """

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        status = os.fstat(file.fileno())
        self.file_size = status.st_size - sha256().digest_size
        self.saved_s = status.st_mtime

    def getinfo(self, name: str) -> _Lone:
        """Return the argument for ``open``. Raises KeyError for any name but etcd's database."""
        if name != f"{PRIMARY}.sqlite":
            raise KeyError(name)
        return self

    @contextmanager
    def open(self, _entry: _Lone) -> Iterator[_Lone]:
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


class Archive:
    """An existing snapshot, open for reading. Close it, or use it as a context manager.

    It also reads a file that ``etcdctl snapshot save`` downloaded from one of our servers. Such a
    file has only etcd's keyspace, and records neither its cluster nor its log index.
    """

    def __init__(
        self,
        path: str,
        identities: Identities = NO_IDENTITIES,
        *,
        scratch_dir: str | None = None,
        tick: Callable[[], None] = nothing,
    ) -> None:
        """Open ``path`` and read its manifest. Raises SnapshotRefused or KeyRequired.

        An encrypted snapshot is decrypted immediately into an anonymous file, which the kernel
        frees when the process ends. That file is in ``scratch_dir``, by default in ``TMPDIR``, and
        ``tick`` is called for each megabyte of it.
        """
        self.path = path
        self._bytes = storage.opened(path)
        try:
            with self._judged():
                self.size_bytes = self._bytes.seek(0, os.SEEK_END)  # as stored
            self.is_encrypted = encryption.is_encrypted(beginning := self._beginning())
            if self.is_encrypted:
                self._decrypt(identities, scratch_dir, tick)
                beginning = self._beginning()
            self.manifest = self._open_content(beginning)
        except BaseException:
            self.close()
            raise

    def __enter__(self) -> Archive:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Close the file."""
        self._bytes.close()

    def verify(self, tick: Callable[[], None] = nothing) -> None:
        """Read every database, and raise SnapshotRefused unless it matches the manifest.

        ``tick`` is called for each megabyte.
        """
        for one in self.manifest.databases:
            for _ in self._chunks(one):
                tick()

    def extract(
        self,
        database: SavedDatabase,
        path: str,
        tick: Callable[[], None] = nothing,
        *,
        durable: bool = True,
    ) -> None:
        """Write one database of the snapshot to ``path``, which must not exist.

        If ``durable``, the content is synced on return, but the directory entry is not. ``tick`` is
        called for each megabyte. On failure, removes the file and raises SnapshotRefused.
        """
        chunks = _ticking(self._chunks(database), tick)
        try:
            file = storage.create(path)
            try:
                with file:
                    if durable:
                        write_paced(file, chunks)
                    else:
                        file.writelines(chunks)
            except BaseException:
                with suppress(OSError):
                    os.unlink(path)
                raise
        except OSError as error:
            raise SnapshotRefused(reason=f"{path} can not be written: {error.strerror}") from error

    def _beginning(self) -> bytes:
        with self._judged():
            self._bytes.seek(0)
            return self._bytes.read(_BEGINNING_BYTES)

    def _decrypt(
        self, identities: Identities, scratch_dir: str | None, tick: Callable[[], None]
    ) -> None:
        """Replace the open file by its plaintext."""
        import tempfile

        try:
            encryption.require_identities(identities, self.path)
        except KeyRequired as error:
            encrypted = _Encrypted(reason=error.reason)
            encrypted.size_bytes = self.size_bytes
            encrypted.header_sha256 = sha256(self._beginning()).hexdigest()
            raise encrypted from None
        try:
            with self._bytes as ciphertext:
                ciphertext.seek(0)
                chunks = _ticking(_chunks_of(self.path, ciphertext), tick)
                plaintext = self._bytes = tempfile.TemporaryFile(dir=scratch_dir)  # noqa: SIM115
                encryption.decrypt(chunks, plaintext.write, identities, self.path)
                plaintext.flush()
        except OSError as error:
            with suppress(OSError):  # closing repeats the write that failed
                self._bytes.close()
            place = scratch_dir or "the temporary directory (TMPDIR)"
            raise SnapshotRefused(
                reason=f"cannot decrypt {self.path} into {place}: {error.strerror}. It must be "
                f"writable and have {(self.size_bytes >> 20) + 1} MiB free"
            ) from error

    def _open_content(self, beginning: bytes) -> Manifest:
        import zipfile

        if beginning.startswith(_BOLT_MAGIC, _BOLT_MAGIC_OFFSET):
            raise self._refused(
                f"it is a file of etcd's: `dqlite-py import etcd {self.path} NEW{SUFFIX}` makes "
                "a snapshot for these servers of it"
            )
        is_lone = beginning.startswith(SQLITE_MAGIC)
        if is_lone and (self.is_encrypted or s3.is_in_bucket(self.path)):
            step = "decrypt it with `age -d`" if self.is_encrypted else "download it"
            raise self._refused(f"a bare database must be a plain local file; {step} first")
        with self._judged():
            self._file: Any = _Lone(self._bytes) if is_lone else zipfile.ZipFile(self._bytes)
        return self._describe() if is_lone else self._read_manifest()

    def _describe(self) -> Manifest:
        """Build a manifest for a bare database, which has none."""
        size_bytes, digest = self._file.file_size, self._file.digest()
        if size_bytes % 512 or len(digest) != 2 * sha256().digest_size:
            raise self._refused(
                "it is a database, but not from `etcdctl snapshot save`; of k3s's, "
                f"`dqlite-py import kine {self.path} NEW.zip` makes a snapshot"
            )
        etcd = SavedDatabase(PRIMARY, size_bytes, digest, foreign_keys=False)
        origin = Origin("", cluster_id=0, index=0, term=0, time_s=self._file.saved_s)
        return Manifest(origin, *_revisions(self.path), (etcd,))

    def _read_manifest(self) -> Manifest:
        with self._judged():
            try:
                entry = self._file.getinfo(MANIFEST)
            except KeyError:
                raise self._refused(
                    "it has no manifest.json, so it is no snapshot; if it is a compressed etcd "
                    "snapshot from k3s, convert it with `dqlite-py import etcd`"
                ) from None
            if entry.file_size > _MANIFEST_BYTES_MAX:
                raise self._refused("its manifest is too long")
            text = self._file.read(entry)
        try:
            return Manifest.from_json(text)
        except ValueError as error:
            raise self._refused(str(error)) from error

    def _chunks(self, database: SavedDatabase) -> Iterator[bytes]:
        """Yield a database in chunks. Raises SnapshotRefused at the end if its digest is wrong."""
        member, left_bytes, digest, header = database.member, database.size_bytes, sha256(), b""
        with self._judged():
            try:
                entry = self._file.getinfo(member)
            except KeyError:
                raise self._refused(f"{member} is missing") from None
            with self._file.open(entry) as packed:
                while chunk := packed.read(_CHUNK_BYTES):
                    header = header or chunk[:HEADER_BYTES]
                    left_bytes -= len(chunk)
                    if left_bytes < 0:
                        break
                    digest.update(chunk)
                    yield chunk
        if left_bytes or digest.hexdigest() != database.sha256:
            raise self._refused(f"{member} is not what was saved")
        require_database(header, database.size_bytes, f"{self.path}: {member}")

    @contextmanager
    def _judged(self) -> Iterator[None]:
        """Convert errors from reading the file to SnapshotRefused with a one-line reason."""
        from zipfile import BadZipFile

        try:
            with storage.reading(self.path):
                yield
        # zipfile raises RuntimeError for a password or an unknown compression method, and
        # ValueError for a damaged name or offset.
        except (BadZipFile, zlib.error, EOFError, RuntimeError, ValueError) as error:
            raise _damaged(self.path, error) from error

    def _refused(self, why: str) -> SnapshotRefused:
        return _refused(self.path, why)
