"""Files in a backup destination, which is a directory or an S3 bucket.

Every function blocks, is thread-safe, and raises SnapshotRefused with a one-line reason.

Directories may be network shares. On SMB a lock is mandatory, an open file may not be renamed, and
modes and directory fsync may be unsupported. So the lock is held on a separate file, a file is
closed before it is verified and renamed, and nothing calls chmod.
"""

from __future__ import annotations

import errno
import fcntl
import os
import re
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import wait
from contextlib import AbstractContextManager, ExitStack, contextmanager, suppress
from importlib.util import find_spec
from typing import IO, Final

from dqlite_py.backup.storage import s3
from dqlite_py.backup.storage.s3 import FileVersion as FileVersion
from dqlite_py.backup.storage.s3_client import ArchivedError
from dqlite_py.errors import StartRefused
from dqlite_py.lib.loop.daemon_thread import start_daemon_thread
from dqlite_py.lib.system.disk import UNSUPPORTED_ERRNOS, atomic_write

UNFINISHED_SUFFIX: Final = ".part"  # of a file that is being written
SIDECAR_SUFFIX: Final = ".json"  # of the description beside an encrypted snapshot
FILE_MODE: Final = 0o600  # backups contain all data, including password hashes
PROBE_TIMEOUT_S: Final = 10.0
_SIDECAR_ENDING: Final = ".age" + SIDECAR_SUFFIX
_LOCK_SUFFIX: Final = ".lock" + UNFINISHED_SUFFIX
_UNFINISHED: Final = re.compile(r"(?P<final>.+?)(\.lock|\.tmp-[0-9a-f]{16})?\.part", re.DOTALL)
_PROBE_PREFIX: Final = "dqlite-py-probe-"
# Data is synced in steps of this size, because an fsync of the Raft log on the same disk waits for
# all dirty data: a second for a gigabyte.
_PACE_BYTES: Final = 2 << 20
# One slash is enough, because path normalization turns "gs://bucket" into "gs:/bucket".
_URL: Final = re.compile(r"\s*(?P<scheme>[A-Za-z][A-Za-z0-9+.-]*):/|\s*[sS]3:")
_BUCKET: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,254}")
_MARKER_BYTES_MAX: Final = 4096  # claims are renewed even while every backup hangs
# Set whenever this process advances in writing a backup. An observer clears it.
WRITE_PROGRESS: Final = threading.Event()

WriteFunction = Callable[[bytes], object]


class SnapshotRefused(StartRefused):
    """A backup cannot be written or used. ``reason`` is one line and names the file."""


class FileMissing(SnapshotRefused):
    """The destination is reachable, but the file does not exist."""


class ObjectArchived(SnapshotRefused):
    """A lifecycle rule has moved the object to a storage class that allows no reads. It is not damaged."""


class Overtaken(SnapshotRefused):
    """Another server has written backups that conflict with this server's. ``reason`` includes the remedy."""


class _BeingWritten(SnapshotRefused):
    """The backup file cannot be written now, because another writer holds its lock."""


def is_io_failure(error: SnapshotRefused) -> bool:
    """Return whether ``error`` was caused by failed disk or network I/O, rather than by a file with
    wrong content.
    """
    # A damaged offset in a ZIP file makes a seek fail with EINVAL.
    cause = error.__cause__
    return isinstance(cause, OSError) and cause.errno not in (None, errno.EINVAL)


def is_disk_full(error: SnapshotRefused) -> bool:
    """Return whether ``error`` was caused by a lack of space in a directory's file system."""
    return isinstance(error.__cause__, OSError) and error.__cause__.errno == errno.ENOSPC


def is_denied(error: SnapshotRefused) -> bool:
    """Return whether ``error`` was caused by a read-only file system or by missing permissions."""
    if isinstance(cause := error.__cause__, SnapshotRefused):
        return is_denied(cause)
    return isinstance(cause, OSError) and cause.errno in (errno.EACCES, errno.EPERM, errno.EROFS)


@contextmanager
def translate_os_errors(failure: str) -> Iterator[None]:
    """Convert an OSError to SnapshotRefused, whose reason is ``failure`` and the error's text."""
    try:
        yield
    except OSError as error:
        raise SnapshotRefused(reason=f"{failure}: {error.strerror}") from error


# --- destinations ---------------------------------------------------------------------------------
def require_supported_location(location: str) -> None:
    """Reject a location that is neither a path nor a well-formed s3:// URL. Performs no I/O."""
    if s3.is_s3_url(location):
        if not _BUCKET.fullmatch(s3.split_url(location)[0]) or "?" in location:
            raise SnapshotRefused(
                reason=f"{_without_secrets(location)} is not a valid S3 location: write "
                "s3://BUCKET/PREFIX, and set the endpoint and credentials in AWS_ENDPOINT_URL_S3, "
                "AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"
            )
    elif _URL.match(location):
        raise SnapshotRefused(
            reason=f"{_without_secrets(location)} is not a supported backup location: use a local "
            "path, a mounted share, or s3://BUCKET/PREFIX (set AWS_ENDPOINT_URL_S3 for an "
            "S3-compatible service)"
        )


def require_usable_location(location: str) -> None:
    """Reject a backup location that is malformed, or that is an S3 bucket while boto3 is not
    installed.
    """
    require_supported_location(location)
    if s3.is_s3_url(location) and find_spec("boto3") is None:
        raise SnapshotRefused(reason=f"cannot use {location}: {s3.MISSING_BOTO3_MESSAGE}")


def is_same_location(first: str, second: str) -> bool:
    """Return whether two destinations are spelled alike after normalization. Performs no I/O."""
    if s3.is_s3_url(first) and s3.is_s3_url(second):
        return s3.split_url(first) == s3.split_url(second)
    return os.path.abspath(first) == os.path.abspath(second)


def _without_secrets(url: str) -> str:
    """Hide the user, password and query of a URL."""
    return re.sub(r"\?.*", "?...", re.sub(r"(?<=:/)(/?).*@", r"\1...@", url))


def create_destination(location: str) -> None:
    """Create a destination directory, private to its owner, unless it exists or is a bucket."""
    require_supported_location(location)
    if not s3.is_s3_url(location):
        with _using_directory(location, "create"):
            os.makedirs(location, mode=0o700, exist_ok=True)


def list_files(location: str, prefix: str = "") -> list[tuple[str, int]]:
    """Return the name and size of each file that ``list_versions`` finds."""
    return [(name, version.size_bytes) for name, version in list_versions(location, prefix).items()]


def list_versions(location: str, prefix: str = "") -> dict[str, FileVersion]:
    """Return the files in a destination whose names begin with ``prefix``. A missing directory is empty.

    In a directory, the tag also changes with a file's owner and mode.
    """
    require_supported_location(location)
    with _using_directory(location, "list the files in"):
        if s3.is_s3_url(location):
            return s3.list_objects(location, prefix)
        files = {}
        with suppress(FileNotFoundError), os.scandir(location) as entries:
            for entry in (one for one in entries if one.name.startswith(prefix)):
                with suppress(FileNotFoundError):  # renamed or deleted since it was listed
                    # Unlike the entry's method, isfile is false for a link that leads nowhere.
                    if os.path.isfile(entry.path) if entry.is_symlink() else entry.is_file():
                        status = entry.stat()
                        files[entry.name] = FileVersion(status.st_size, f"{status.st_mtime_ns} {status.st_ctime_ns}")
        return files


def object_version(path: str) -> FileVersion | None:
    """Return what a listing would show of an object in a bucket, or None if it does not exist."""
    with translate_read_errors(path), suppress(FileNotFoundError):
        return s3.object_version(path)
    return None


def remove_unfinished_writes(
    location: str, is_own: Callable[[str], bool], listed: Iterable[str] | None = None
) -> list[str]:
    """Delete the leftovers of interrupted writes from a backup directory or bucket.

    Returns the names that the finished files would have had. Leftovers are temporary files,
    multipart uploads, and metadata files whose snapshot is missing.

    ``is_own`` selects the leftovers to delete. It receives the name of the finished file; for a
    metadata file, the name of its snapshot. In a directory, a file is skipped if its writer is
    still running. A bucket has no locks, so ``is_own`` must not accept a name that is being
    uploaded. The names in ``listed`` replace a new listing of a bucket.
    """
    names = set(listed if listed is not None and s3.is_s3_url(location) else list_versions(location))
    leftovers = [
        (name, final)
        for name in sorted(names)
        if (final := final_name(name, names)) and is_own(final.removesuffix(SIDECAR_SUFFIX))
    ]
    with _using_directory(location, "delete incomplete files in"):
        if not s3.is_s3_url(location):
            return sorted({final for name, final in leftovers if _remove_idle(location, name, final)})
        for name, _ in leftovers:
            unlink(os.path.join(location, name))
        uploads = [upload for upload in s3.unfinished_uploads(location) if is_own(upload[0])]
        for name, upload_id in uploads:
            s3.abort_upload(os.path.join(location, name), upload_id)
    return sorted({final for _, final in leftovers} | {name for name, _ in uploads})


def final_name(name: str, names: set[str]) -> str:
    """If ``name`` is left over from an interrupted write, return the name of the file that was
    being written.

    Otherwise return an empty string.
    """
    if match := _UNFINISHED.fullmatch(name):
        return match["final"]
    snapshot = name.removesuffix(SIDECAR_SUFFIX)
    return snapshot if name.endswith(_SIDECAR_ENDING) and snapshot not in names else ""


def _remove_idle(directory: str, name: str, final: str) -> bool:
    """Delete a file left over from an interrupted write, and return whether it was deleted.

    It is kept if its writer is still running, or has finished since the directory was listed.
    """
    final_path = os.path.join(directory, final)
    with suppress(_BeingWritten), _locked(final_path):
        if name.endswith(SIDECAR_SUFFIX) and os.path.exists(final_path):
            return False
        if not name.endswith(_LOCK_SUFFIX):  # releasing the lock removes that file
            unlink(os.path.join(directory, name))
        return True
    return False


def probe_destination(location: str, timeout_s: float = PROBE_TIMEOUT_S) -> list[str]:
    """Write, read and list a probe file, and refuse a destination where that fails.

    Returns the reasons why the destination refuses to clean up, as a write-once bucket does. Backups work regardless.
    A missing directory is refused, not created. Each step may take ``timeout_s``, even if a mount
    hangs: the probe runs in a daemon thread, which then finishes on its own.
    """
    require_usable_location(location)
    step_began_s = time.monotonic()

    def tick() -> None:
        nonlocal step_began_s
        step_began_s = time.monotonic()

    outcome = start_daemon_thread(lambda: _probe(location, tick), "backup-probe")
    while not wait([outcome], step_began_s + timeout_s - time.monotonic()).done:
        if time.monotonic() >= step_began_s + timeout_s:
            raise SnapshotRefused(
                reason=f"{location} did not respond within {timeout_s:g} s: check the network and the endpoint or mount"
            )
    return outcome.result()


def is_probe_file(name: str) -> bool:
    """Return whether a file in a destination was left by an interrupted ``probe_destination``."""
    return name.startswith(_PROBE_PREFIX)


def _probe(location: str, tick: Callable[[], None]) -> list[str]:
    name, notes = _PROBE_PREFIX + os.urandom(8).hex(), []
    path, content = os.path.join(location, name), name.encode()
    if not s3.is_s3_url(location) and not os.path.lexists(location):
        raise FileMissing(reason=f"{location} does not exist")
    try:
        store_bytes(path, [content])
        try:
            tick()
            stored = read_bytes(path)
            tick()
            is_intact = stored == content and (name, len(content)) in list_files(location, name)
        finally:
            tick()
            try:
                unlink(path)
            except SnapshotRefused as error:
                notes.append(error.reason.replace(name, _PROBE_PREFIX + "*"))
        if s3.is_s3_url(location):
            with _using_directory(location, "make multipart uploads to"):
                tick()
                upload_id = s3.start_upload(f"{path}-parts")
                try:
                    tick()
                    s3.abort_upload(f"{path}-parts", upload_id)
                    tick()
                    s3.unfinished_uploads(location)
                except PermissionError as error:
                    notes.append(f"cannot abort interrupted uploads in {location}: {error.strerror}")
    except SnapshotRefused as error:
        # Mask the random name, so that the same fault always gives the same text.
        raise SnapshotRefused(reason=error.reason.replace(name, _PROBE_PREFIX + "*")) from error
    if not is_intact:
        raise SnapshotRefused(reason=f"{location} did not return a file that was just written to it")
    return notes


@contextmanager
def _using_directory(location: str, action: str) -> Iterator[None]:
    try:
        yield
    except (FileExistsError, NotADirectoryError) as error:
        raise SnapshotRefused(reason=f"{location} is a file, or has a file as its parent: use a directory") from error
    except OSError as error:
        raise SnapshotRefused(reason=f"cannot {action} {location}: {error.strerror}") from error


# --- reading and deleting -------------------------------------------------------------------------
def open_file(path: str) -> IO[bytes]:
    """Open a local file or an S3 object for reading, as a seekable file.

    Its methods raise OSError, which ``translate_read_errors`` converts.
    """
    require_supported_location(path)
    with translate_read_errors(path):
        return s3.open_object(path) if s3.is_s3_url(path) else open(path, "rb")


def file_size(path: str) -> int:
    """Return the size of a file in bytes. Raises FileMissing if it does not exist."""
    with open_file(path) as file:
        return file.seek(0, os.SEEK_END)


def exists(path: str) -> bool:
    """Return whether a file exists. An unreachable destination raises SnapshotRefused."""
    try:
        file_size(path)
    except FileMissing:
        return False
    return True


def read_bytes(path: str) -> bytes:
    """Return the content of a file; from a bucket, with one request."""
    require_supported_location(path)
    with translate_read_errors(path):
        if s3.is_s3_url(path):
            return s3.get_object(path)
        with open(path, "rb") as file:
            return file.read()


@contextmanager
def translate_read_errors(path: str) -> Iterator[None]:
    """Convert an OSError from reading ``path`` to SnapshotRefused, FileMissing or ObjectArchived."""
    try:
        yield
    except OSError as error:
        kind = {FileNotFoundError: FileMissing, ArchivedError: ObjectArchived}.get(type(error), SnapshotRefused)
        raise kind(reason=f"cannot read {path}: {error.strerror}") from error


def unlink(path: str) -> None:
    """Delete a file. A missing file is not an error."""
    require_supported_location(path)
    with translate_os_errors(f"cannot delete {path}"), suppress(FileNotFoundError):
        (s3.delete if s3.is_s3_url(path) else os.unlink)(path)


# --- writing --------------------------------------------------------------------------------------
def store_bytes(path: str, chunks: Iterable[bytes], verify: Callable[[str], None] = lambda _: None) -> None:
    """Write ``chunks`` to a local file or an S3 object, atomically and durably."""
    with open_atomic_writer(path, verify) as write:
        for chunk in chunks:
            write(chunk)


@contextmanager
def open_atomic_writer(
    path: str,
    verify: Callable[[str], None] = lambda _: None,
    tick: Callable[[], None] = lambda: None,
    expected_bytes: int = 0,
    *,
    is_revocable: bool = False,
) -> Iterator[WriteFunction]:
    """Yield a function that appends to a new file, which replaces ``path`` when the block ends.

    The file is then complete and durable. If the block raises, ``path`` is left as it was.
    ``verify`` receives the path of the temporary file before the rename. It is not called for a
    bucket, where the service verifies a checksum of each request. For the other parameters,
    see ``s3.open_upload``.
    """
    require_supported_location(path)
    written_bytes = 0

    def record_progress() -> None:
        if written_bytes > _MARKER_BYTES_MAX:
            WRITE_PROGRESS.set()
        tick()

    def write(data: bytes) -> None:
        nonlocal written_bytes
        append(data)
        written_bytes += len(data)
        record_progress()

    upload: AbstractContextManager[WriteFunction]
    if s3.is_s3_url(path):
        upload = s3.open_upload(path, record_progress, expected_bytes, is_revocable=is_revocable)
    else:
        upload = _replacing(path, verify)
    with translate_os_errors(f"cannot write {path}"), upload as append:
        yield write


@contextmanager
def _replacing(path: str, verify: Callable[[str], None]) -> Iterator[WriteFunction]:
    with _locked(path) as is_exclusive:
        # The lock holder reuses one name, so that files of killed processes do not pile up.
        unique = "" if is_exclusive else f".tmp-{os.urandom(8).hex()}"
        unfinished = path + unique + UNFINISHED_SUFFIX
        with atomic_write(path, unfinished, FILE_MODE, verify) as file:
            yield _paced(file)


def create_private_file(path: str) -> IO[bytes]:
    """Create a local file that only its owner can read. Raises OSError, also if it exists."""
    return open(os.open(path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, FILE_MODE), "wb")


@contextmanager
def _locked(path: str) -> Iterator[bool]:
    """Hold a file lock that excludes other writers of ``path``.

    Yields True, or False if the file system does not support locks.
    """
    lock_path = path + _LOCK_SUFFIX
    with ExitStack() as stack:
        descriptor = os.open(lock_path, os.O_CREAT | os.O_WRONLY | os.O_NOFOLLOW, FILE_MODE)
        stack.callback(os.close, descriptor)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
            # The previous holder may have removed the file after this process opened it.
            is_held = is_exclusive = os.path.samestat(os.stat(lock_path), os.fstat(descriptor))
        except (BlockingIOError, FileNotFoundError, PermissionError):  # SMB reports EACCES
            is_held = is_exclusive = False
        except OSError as error:
            if error.errno not in (errno.ENOLCK, *UNSUPPORTED_ERRNOS):
                raise
            is_held, is_exclusive = True, False
        if not is_held:
            raise _BeingWritten(reason=f"{path} is being written by another process: retry when it has finished")
        try:
            yield is_exclusive
        finally:
            try:
                os.unlink(lock_path)
            except OSError:  # some SMB servers do not delete an open file
                stack.close()
                with suppress(OSError):
                    os.unlink(lock_path)


def write_with_periodic_sync(file: IO[bytes], chunks: Iterable[bytes]) -> None:
    """Write ``chunks`` durably, syncing often so as not to stall other writers. Raises OSError."""
    write = _paced(file)
    for chunk in chunks:
        write(chunk)
    file.flush()
    os.fsync(file.fileno())


def _paced(file: IO[bytes]) -> WriteFunction:
    unsynced_bytes = 0

    def write(data: bytes) -> None:
        nonlocal unsynced_bytes
        file.write(data)
        unsynced_bytes += len(data)
        if unsynced_bytes >= _PACE_BYTES:
            unsynced_bytes = 0
            file.flush()
            os.fdatasync(file.fileno())

    return write
