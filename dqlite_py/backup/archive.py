"""The file of a snapshot: a ZIP file that holds a whole cluster as it was at one committed index.

======================  ==========================================================================
``manifest.json``       what is in the file, where it comes from, and the digests; see ``Manifest``
``etcd.sqlite``         etcd's keyspace as ``kv`` stores it, with leases, users and roles
``sql/NAME.sqlite``     each SQL database; NAME is percent-encoded, so that it is a safe path
======================  ==========================================================================

Any tool opens it, and ``sqlite3`` opens each database in it. Whoever has other data writes the same
file: ``create_database`` makes an empty database, ``kv.store.create`` the tables of the keyspace,
``write`` the file.

Everything here blocks and works on real files, which no server has open.
"""

from __future__ import annotations

import fcntl
import json
import os
import time
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import asdict, replace
from datetime import UTC, datetime
from hashlib import sha256
from typing import IO, TYPE_CHECKING, Any, Final, cast
from urllib.parse import quote

import apsw

from dqlite_py.backup import s3
from dqlite_py.errors import StartRefused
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

FORMAT: Final = 1
MANIFEST: Final = "manifest.json"
SUFFIX: Final = ".zip"
UNFINISHED_SUFFIX: Final = ".part"  # of a file that is being written
PAGE_BYTES: Final = 4096
_MANIFEST_BYTES_MAX: Final = 16 << 20
_CHUNK_BYTES: Final = 1 << 20
# Made durable before more is written: the log of a server on the same disk waits for all that is
# not yet, a second for a gigabyte and a tenth of that for this much.
_PACE_BYTES: Final = 2 << 20
_FAST: Final = 1  # zlib's level: the next ones take twice the time for a few percent
SQLITE_MAGIC: Final = b"SQLite format 3\0"
_BOLT_MAGIC: Final = b"\xed\xda\x0c\xed"  # of etcd's own files
_BEGINNING_BYTES: Final = 20  # with that at the end
_MODE: Final = 0o600  # a snapshot has everybody's data, and how passwords are hashed
_EARLIEST: Final = (1980, 1, 1, 0, 0, 0)  # that a ZIP file can tell


class SnapshotRefused(StartRefused):
    """A snapshot can not be written, or not be used. ``reason`` names the file, and is one line."""


@dataclass(frozen=True, slots=True)
class Origin:
    """Where and when the databases were as they are in the snapshot."""

    product: str  # version of the program that writes it
    cluster_id: int
    index: int  # of the last entry of the cluster's log that is in it; 0 if there is no such log
    term: int  # of that entry
    time_s: float  # Unix time
    # First entry without which no later state can be made: that of a large transaction, if one was
    # under way; 0: the next one.
    changes_from: int = 0

    @property
    def first_change(self) -> int:
        """Return the first entry that a later state needs."""
        return self.changes_from or self.index + 1


@dataclass(frozen=True, slots=True)
class Source:
    """A database to be saved: a file with all that belongs to it, which nobody writes."""

    name: str
    path: str
    quota_bytes: int = 0  # 0: no limit of its own
    creation_index: int = 0  # of the entry that made it, by which changes are recorded
    sha256: bytes = b""  # of the file as it was written, if that is known


@dataclass(frozen=True, slots=True)
class SavedDatabase:
    """What the manifest says of one database."""

    name: str
    size_bytes: int
    sha256: str  # hexadecimal
    foreign_keys: bool  # enforced unless a connection says otherwise; the file's header says it too
    quota_bytes: int = 0
    creation_index: int = 0

    @property
    def member(self) -> str:
        """Return what it is called in the ZIP file."""
        return f"{PRIMARY}.sqlite" if self.name == PRIMARY else f"sql/{quote(self.name, '')}.sqlite"


@dataclass(frozen=True, slots=True)
class Manifest:
    """What a snapshot is of. ``databases`` begins with etcd's."""

    origin: Origin
    revision: int
    compact_revision: int  # 0: never compacted
    databases: tuple[SavedDatabase, ...]

    def to_json(self) -> str:
        """Return the content of ``manifest.json``."""
        origin = self.origin
        fields = {
            "format": FORMAT,
            "product_version": origin.product,
            "cluster_id": f"{origin.cluster_id:x}",
            "time": time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(origin.time_s)),
            "unix_time": origin.time_s,
            "index": origin.index,
            "term": origin.term,
            "changes_from": origin.changes_from,
            "revision": self.revision,
            "compact_revision": self.compact_revision,
            "databases": [{"file": one.member, **asdict(one)} for one in self.databases],
        }
        return json.dumps(fields, indent=2) + "\n"

    @classmethod
    def from_json(cls, text: str | bytes) -> Manifest:
        """Inverse of ``to_json``; fields that are not known are passed over.

        Raises ValueError, with the reason where there is more to say than that it is no manifest.
        """
        try:
            fields = json.loads(text)
            if fields["format"] > FORMAT:
                raise ValueError(
                    f"its format is {fields['format']}, this version reads up to {FORMAT}"
                )
            origin = Origin(
                str(fields["product_version"]),
                int(fields["cluster_id"], 16),
                int(fields["index"]),
                int(fields["term"]),
                float(fields["unix_time"]),
                int(fields.get("changes_from", 0)),
            )
            datetime.fromtimestamp(origin.time_s, UTC)  # or it could not be told
            numbers = int(fields["revision"]), int(fields["compact_revision"])
            databases = tuple(map(_saved, fields["databases"]))
        except (LookupError, TypeError, AttributeError, OverflowError, RecursionError) as error:
            raise ValueError("its manifest is none of a snapshot") from error
        names = [one.name for one in databases]
        if names[:1] != [PRIMARY] or len(set(names)) < len(names):
            raise ValueError("its manifest does not name etcd's database and each other one once")
        return cls(origin, *numbers, databases)


def _saved(fields: Mapping[str, Any]) -> SavedDatabase:
    return SavedDatabase(
        str(fields["name"]),
        int(fields["size_bytes"]),
        str(fields["sha256"]),
        bool(fields["foreign_keys"]),
        int(fields.get("quota_bytes", 0)),
        int(fields.get("creation_index", 0)),
    )


# --- databases ------------------------------------------------------------------------------------
def create_database(path: str) -> None:
    """Create an empty database that a server takes as its own; ``path`` must not exist.

    Fill it with any SQLite, and close the last connection, so that nothing is left beside it.
    """
    with open(os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, _MODE), "wb") as file:
        file.write(genesis_image(PAGE_BYTES))


@contextmanager
def reading(path: str) -> Iterator[apsw.Connection]:
    """Open a database that nobody writes, for reading alone; no file appears beside it."""
    flags = apsw.SQLITE_OPEN_READONLY | apsw.SQLITE_OPEN_URI
    connection = apsw.Connection(f"file:{quote(path)}?immutable=1", flags=flags)
    try:
        yield connection
    finally:
        connection.close()


def require_database(header: bytes, size_bytes: int, what: str) -> None:
    """Refuse what a server could not take as a database, by its first ``HEADER_BYTES`` bytes."""
    page_bytes = page_size_of(header)
    if page_bytes is None or page_count_of(header) * page_bytes != size_bytes:
        raise SnapshotRefused(reason=f"{what} is no whole SQLite database in WAL format")


def _revisions(path: str) -> tuple[int, int]:
    """Return the newest revision of a keyspace and the compact one."""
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
    """Do what ``tick`` does where nobody wants to know."""


def write(
    path: str, origin: Origin, databases: Sequence[Source], tick: Callable[[], None] = nothing
) -> Manifest:
    """Write a snapshot of ``databases``, etcd's among them, and verify it.

    What was at ``path`` is replaced once the new file is whole and durable. ``tick`` is called
    many times a second; if it raises, nothing has been written. Raises SnapshotRefused.
    """
    return store_pieces(path, pieces(origin, databases), tick)


def store_pieces(path: str, found: Iterable[bytes], tick: Callable[[], None] = nothing) -> Manifest:
    """Make the file at ``path`` of pieces that come in order; otherwise as ``write``.

    What goes into a bucket is verified by the service, by checksums, and not read back whole.
    """

    def verified(unfinished: str) -> None:
        with Archive(unfinished) as archive:
            archive.verify(tick)

    store_bytes(path, _ticking(found, tick), verified)
    with Archive(path) as archive:
        return archive.manifest


def _ticking(found: Iterable[bytes], tick: Callable[[], None]) -> Iterator[bytes]:
    for piece in found:
        tick()
        yield piece


def store_bytes(
    path: str, found: Iterable[bytes], verify: Callable[[str], None] = lambda _: None
) -> None:
    """Make the file at ``path`` of pieces, whole and durable, or leave what is there.

    ``verify`` is given the path of the file before it gets its name, unless that is in a bucket.
    Raises SnapshotRefused.
    """
    if s3.is_in_bucket(path):
        try:
            s3.upload(path, found)
        except OSError as error:
            raise _unwritten(path, error) from error
        return
    unfinished = path + UNFINISHED_SUFFIX
    try:
        with _alone(unfinished) as file:
            try:
                write_paced(file, found)
                verify(unfinished)
                os.replace(unfinished, path)
            except BaseException:
                _remove(unfinished)
                raise
        _sync_directory(path)
    except OSError as error:
        raise _unwritten(path, error) from error


def _unwritten(path: str, error: OSError) -> SnapshotRefused:
    return SnapshotRefused(reason=f"{path} can not be written: {error.strerror}")


@contextmanager
def _alone(path: str) -> Iterator[IO[bytes]]:
    """Open a file to write it anew, and keep others from doing so. Raises SnapshotRefused.

    What a killed process has left is used again, so that it does not pile up.
    """
    with open(os.open(path, os.O_CREAT | os.O_WRONLY, _MODE), "wb") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
            # Whoever had it may have given it its name meanwhile.
            is_ours = os.path.samestat(os.stat(path), os.fstat(file.fileno()))
        except (BlockingIOError, FileNotFoundError):
            is_ours = False
        if not is_ours:
            raise SnapshotRefused(reason=f"{path} is being written by another process: try again")
        file.truncate(0)
        yield file


def write_paced(file: IO[bytes], found: Iterable[bytes]) -> None:
    """Write pieces, durable on return, and never with so much at once that others wait for it."""
    paced_bytes = 0
    for piece in found:
        file.write(piece)
        paced_bytes += len(piece)
        if paced_bytes >= _PACE_BYTES:
            paced_bytes = 0
            file.flush()
            os.fdatasync(file.fileno())
    file.flush()
    os.fsync(file.fileno())


def pieces(origin: Origin, databases: Sequence[Source]) -> Iterator[bytes]:
    """Yield the bytes of a snapshot, in pieces of about a megabyte at most.

    Nothing of it is kept in memory, so it may go to anybody at any pace. Raises SnapshotRefused
    for a file that cannot be read, is damaged, or is no such database.
    """
    ordered = sorted(databases, key=lambda one: (one.name != PRIMARY, one.name))
    if not ordered or ordered[0].name != PRIMARY:
        raise SnapshotRefused(reason="a snapshot needs etcd's database")
    moment = max(_EARLIEST, time.gmtime(origin.time_s)[:6])
    import zipfile  # only where one is used: a megabyte of ways to pack files

    drain, saved = _Drain(), []
    with zipfile.ZipFile(cast(Any, drain), "w", compresslevel=_FAST) as archive:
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
    """Return what is known of a database before it is read; the digest is empty."""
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
    entry.file_size = size_bytes  # tells whether it needs zip64
    entry.external_attr = _MODE << 16
    return entry


class _Drain:
    """Where ``zipfile`` writes; what has come is taken away again and again."""

    def __init__(self) -> None:
        self._held = bytearray()

    def write(self, data: bytes) -> int:
        self._held += data
        return len(data)

    def flush(self) -> None:
        """Nothing is kept back."""

    def take(self) -> bytes:
        held, self._held = bytes(self._held), bytearray()
        return held


def _sync_directory(path: str) -> None:
    """Make a rename in the directory of ``path`` durable."""
    descriptor = os.open(os.path.dirname(path) or ".", os.O_RDONLY)
    try:
        os.fsync(descriptor)
    finally:
        os.close(descriptor)


def _remove(path: str) -> None:
    with suppress(OSError):
        os.unlink(path)


# --- reading --------------------------------------------------------------------------------------
class _Lone:
    """The file that ``etcdctl snapshot save`` writes: etcd's database, and its SHA-256 behind it.

    Has the methods of a ``ZipFile`` that an ``Archive`` needs.
    """

    def __init__(self, file: IO[bytes]) -> None:
        self._file = file
        status = os.fstat(file.fileno())
        self.file_size = status.st_size - sha256().digest_size
        self.saved_s = status.st_mtime

    def getinfo(self, name: str) -> _Lone:
        """Return what ``open`` takes; raise KeyError for all but etcd's database."""
        if name != f"{PRIMARY}.sqlite":
            raise KeyError(name)
        return self

    @contextmanager
    def open(self, _entry: _Lone) -> Iterator[_Lone]:
        """Begin to read at the first byte."""
        self._file.seek(0)
        yield self

    def read(self, length: int) -> bytes:
        """Return so many bytes at most, none at the end of the database."""
        return self._file.read(min(length, self.file_size - self._file.tell()))

    def digest(self) -> str:
        """Return the digest that the file has, in hexadecimal."""
        self._file.seek(max(0, self.file_size))
        return self._file.read().hex()


class Archive:
    """A snapshot that is there. Close it, or use it in a ``with``.

    A file that ``etcdctl snapshot save`` has got from a server is one too: it has etcd's keyspace
    alone, and tells neither its cluster nor its index.
    """

    def __init__(self, path: str) -> None:
        """Open ``path`` and read its manifest, nothing else yet. Raises SnapshotRefused."""
        import zipfile

        self.path = path
        in_bucket = s3.is_in_bucket(path)
        with self._judged():
            self._bytes: IO[bytes] = s3.opened(path) if in_bucket else open(path, "rb")  # noqa: SIM115
        try:
            with self._judged():
                begins = b"" if in_bucket else self._bytes.read(_BEGINNING_BYTES)
                if begins.endswith(_BOLT_MAGIC):
                    raise self._refused(
                        f"it is a file of etcd's: `dqlite-py import etcd {path} NEW{SUFFIX}` makes "
                        "a snapshot for these servers of it"
                    )
                is_lone = begins.startswith(SQLITE_MAGIC)
                self._file: Any = _Lone(self._bytes) if is_lone else zipfile.ZipFile(self._bytes)
            self.manifest = self._describe() if is_lone else self._read_manifest()
        except BaseException:
            self._bytes.close()
            raise

    def __enter__(self) -> Archive:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Let go of the file."""
        self._bytes.close()

    @property
    def size_bytes(self) -> int:
        """Return how long the file is."""
        return self._bytes.seek(0, os.SEEK_END)

    def verify(self, tick: Callable[[], None] = nothing) -> None:
        """Read everything; raise SnapshotRefused unless it is what the manifest says.

        ``tick`` is called for each megabyte.
        """
        for one in self.manifest.databases:
            for _ in self._chunks(one):
                tick()

    def extract(
        self, database: SavedDatabase, path: str, tick: Callable[[], None] = nothing
    ) -> None:
        """Write a database to ``path``, which must not exist; durable on return, but for its name.

        ``tick`` is called for each megabyte. Raises SnapshotRefused, and has removed the file then.
        """
        try:
            with open(os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, _MODE), "wb") as file:
                try:
                    write_paced(file, _ticking(self._chunks(database), tick))
                except BaseException:
                    _remove(path)
                    raise
        except OSError as error:
            raise SnapshotRefused(reason=f"{path} can not be written: {error.strerror}") from error

    def _describe(self) -> Manifest:
        """Return what a manifest would say of a database that has none."""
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
                raise self._refused("it has no manifest.json, so it is no snapshot") from None
            if entry.file_size > _MANIFEST_BYTES_MAX:
                raise self._refused("its manifest is too long")
            text = self._file.read(entry)
        try:
            return Manifest.from_json(text)
        except ValueError as error:
            raise self._refused(str(error)) from error

    def _chunks(self, database: SavedDatabase) -> Iterator[bytes]:
        """Yield a database in pieces; raise SnapshotRefused at the end if it is another one."""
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
        """Tell in one line what is wrong with the file."""
        from zipfile import BadZipFile

        try:
            yield
        except OSError as error:
            raise self._refused(str(error.strerror)) from error
        # An encrypted file is a RuntimeError to zipfile, and so is a way of packing that it does
        # not know.
        except (BadZipFile, zlib.error, EOFError, RuntimeError) as error:
            raise self._refused(f"it is damaged, cut off, or no ZIP file ({error})") from error

    def _refused(self, why: str) -> SnapshotRefused:
        return SnapshotRefused(reason=f"{self.path} can not be used: {why}")
