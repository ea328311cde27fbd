"""The operating system's file system, as an implementation of the ``seams.Disk`` interface."""

from __future__ import annotations

import ctypes
import errno
import fcntl
import logging
import os
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from functools import partial
from typing import BinaryIO

from dqlite_py.lib.disk_activity import FLUSH_STEP_BYTES, SEEK_BYTES, DiskActivity

log = logging.getLogger(__name__)

SLOW_SYNC_S = 1.0
"""A sync that takes this long is logged, as in etcd."""
_ZEROS_BYTES = 64 << 10  # per write, where the file system cannot preallocate
UNSUPPORTED_ERRNOS = (errno.EINVAL, errno.ENOSYS, errno.ENOTSUP)
_WRITE_AND_WAIT = 7  # SYNC_FILE_RANGE_WAIT_BEFORE, _WRITE and _WAIT_AFTER


def _timed_sync(activity: DiskActivity, sync: Callable[[int], None], descriptor: int, size_bytes: int) -> float:
    """Call ``sync``, log it if it is slow, and return its duration."""
    operation = activity.begin(size_bytes)
    try:
        sync(descriptor)
    finally:
        took_s = activity.end(operation)
    if took_s >= SLOW_SYNC_S:
        path = ""
        with suppress(OSError):  # without /proc, the warning just lacks the path
            path = os.readlink(f"/proc/self/fd/{descriptor}")
        log.warning("the disk is slow", extra={"path": path, "took_s": round(took_s, 1)})
    return took_s


def _write_back(offset: int, descriptor: int) -> None:
    """Write one step of a file from the page cache to the device, if the system can. That makes nothing durable."""
    call = getattr(ctypes.CDLL(None, use_errno=True), "sync_file_range", None)
    step = descriptor, ctypes.c_int64(offset), ctypes.c_int64(FLUSH_STEP_BYTES)
    if call and call(*step, _WRITE_AND_WAIT):
        number = ctypes.get_errno()
        # Linux reports a failed write only once, with any error number, so the following fdatasync would succeed.
        # A call without flags writes nothing. It fails only if the system refuses the call itself.
        if not call(*step, 0):
            raise OSError(number, os.strerror(number))


class OsFile:
    """An open file of the operating system, implementing the ``seams.DiskFile`` interface.

    Reads and writes take an explicit offset, so several threads may share one object. If
    ``on_sync_duration`` is set, it receives the duration in seconds of each successful
    ``fdatasync``. Large writes and syncs proceed in steps, so that ``activity`` sees their progress.
    """

    def __init__(self, descriptor: int, activity: DiskActivity) -> None:
        self._descriptor = descriptor
        self._activity = activity
        self._unsynced_bytes = self._unsynced_start = self._unsynced_seeks = self._next_offset = 0
        self.on_sync_duration: Callable[[float], None] | None = None

    def pread(self, length: int, offset: int) -> bytes:
        """Return up to ``length`` bytes from ``offset``; shorter only at end of file."""
        data = self._activity.run(os.pread, self._descriptor, length, offset)
        if len(data) == length or not data:
            return data
        chunks = [data]
        got = len(data)
        while got < length:
            data = self._activity.run(os.pread, self._descriptor, length - got, offset + got)
            if not data:
                break
            chunks.append(data)
            got += len(data)
        return b"".join(chunks)

    def pwrite(self, data: bytes, offset: int) -> None:
        """Write all of ``data`` at ``offset``; durable only after ``fdatasync``."""
        if not self._unsynced_bytes:
            self._unsynced_start = offset
        elif offset != self._next_offset:
            self._unsynced_start, self._unsynced_seeks = min(offset, self._unsynced_start), self._unsynced_seeks + 1
        size_bytes, written = len(data), 0
        self._unsynced_bytes += size_bytes
        self._next_offset = offset + size_bytes
        while written < size_bytes:
            step = memoryview(data)[written : written + FLUSH_STEP_BYTES]
            written += self._activity.run(os.pwrite, self._descriptor, step, offset + written)

    def fdatasync(self) -> None:
        """Make written data, and the length needed to read it, durable."""
        size_bytes, self._unsynced_bytes, took_s = self._unsynced_bytes, 0, 0.0
        offset, seek_bytes, self._unsynced_seeks = self._unsynced_start, self._unsynced_seeks * SEEK_BYTES, 0
        while size_bytes > 1.5 * FLUSH_STEP_BYTES:
            took_s += _timed_sync(self._activity, partial(_write_back, offset), self._descriptor, FLUSH_STEP_BYTES)
            offset, size_bytes = offset + FLUSH_STEP_BYTES, size_bytes - FLUSH_STEP_BYTES
        took_s += _timed_sync(self._activity, os.fdatasync, self._descriptor, size_bytes + seek_bytes)
        if self.on_sync_duration is not None:
            self.on_sync_duration(took_s)

    def truncate(self, length: int) -> None:
        """Set the file's length; durable only after ``fdatasync``."""
        self._activity.run(os.ftruncate, self._descriptor, length)

    def size(self) -> int:
        """Return the file's length in bytes."""
        return os.fstat(self._descriptor).st_size

    def close(self) -> None:
        """Close the descriptor; a second call does nothing."""
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            self._activity.run(os.close, descriptor)  # this frees the blocks of an unlinked file

    def __del__(self) -> None:
        self.close()


class OsDisk:
    """The machine's file system; new files are 0600 and new directories 0700.

    ``activity`` times the operations that can wait for the device. Queries of metadata, which the kernel
    serves from memory, are not timed.
    """

    def __init__(self) -> None:
        self.activity = DiskActivity(time.monotonic)

    def open(self, path: str, *, create: bool = False) -> OsFile:
        """Open for reading and writing; with ``create`` the file must not exist yet."""
        flags = os.O_RDWR | os.O_CLOEXEC
        if create:
            flags |= os.O_CREAT | os.O_EXCL
        return OsFile(self.activity.run(os.open, path, flags, 0o600), self.activity)

    def read(self, path: str) -> bytes:
        """Return the content of a file; raise ``FileNotFoundError`` if it does not exist."""
        with open(path, "rb") as file:
            return self.activity.run(file.read)

    def rename(self, source: str, target: str) -> None:
        """Atomically replace ``target``; durable only after ``sync_dir`` of its directory."""
        self.activity.run(os.rename, source, target)

    def unlink(self, path: str) -> None:
        """Remove a file; durable only after ``sync_dir``."""
        self.activity.run(os.unlink, path)

    def mkdir(self, path: str) -> None:
        """Create a directory and its parents with mode 0700, unless it exists.

        The parent of each new directory is synced, because a power failure that loses a directory
        also loses the synced files in it.
        """
        if os.path.isdir(path):
            return
        parent = os.path.dirname(os.path.abspath(path))
        self.mkdir(parent)
        try:
            self.activity.run(os.mkdir, path, 0o700)
        except FileExistsError:
            if not os.path.isdir(path):  # otherwise another thread or process has just created it
                raise
        self.sync_dir(parent)

    def rmtree(self, path: str) -> None:
        """Remove a directory tree. A missing directory is not an error."""
        if not os.path.lexists(path):
            return
        if os.path.islink(path):  # the target of a symlink is not ours to delete
            raise NotADirectoryError(errno.ENOTDIR, os.strerror(errno.ENOTDIR), path)
        # Importing shutil would add half a megabyte of compression modules to every server.
        with os.scandir(path) as listed:
            entries = list(listed)
        for entry in entries:
            if entry.is_dir(follow_symlinks=False):
                self.rmtree(entry.path)
            else:
                self.activity.run(os.unlink, entry.path)
        self.activity.run(os.rmdir, path)

    def listdir(self, path: str) -> list[str]:
        """Return the names in a directory, sorted."""
        return sorted(os.listdir(path))

    def exists(self, path: str) -> bool:
        """Return whether a file or directory exists."""
        return os.path.lexists(path)

    def sync_dir(self, path: str) -> None:
        """Make creations, renames and removals in a directory durable."""
        descriptor = os.open(path, os.O_RDONLY | os.O_DIRECTORY | os.O_CLOEXEC)
        try:
            _timed_sync(self.activity, os.fsync, descriptor, 0)
        finally:
            os.close(descriptor)

    def free_bytes(self, path: str) -> int:
        """Return the free space of the file system that holds ``path``, which must exist."""
        stats = os.statvfs(path)
        return stats.f_bavail * stats.f_frsize

    def has_free_inodes(self, path: str) -> bool:
        """Return whether the file system that holds ``path``, which must exist, can take more files."""
        stats = os.statvfs(path)
        return stats.f_favail > 0 or stats.f_files <= 0  # Btrfs, for example, has no limit and reports zeros

    def capacity_bytes(self, path: str) -> int:
        """Return the total size of the file system that holds ``path``, which must exist."""
        stats = os.statvfs(path)
        return stats.f_blocks * stats.f_frsize

    def allocate(self, path: str, length: int) -> None:
        """Create ``path`` unless it exists, and preallocate its first ``length`` bytes on disk."""
        descriptor = self.activity.run(os.open, path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        with closing(OsFile(descriptor, self.activity)) as file:
            try:
                self.activity.run(os.posix_fallocate, descriptor, 0, length)
            except OSError as error:
                if error.errno not in (errno.EOPNOTSUPP, errno.EINVAL):
                    raise
                for at in range(file.size(), length, _ZEROS_BYTES):
                    file.pwrite(bytes(min(_ZEROS_BYTES, length - at)), at)

    def lock(self, path: str) -> Callable[[], None]:
        """Take an exclusive lock on the file ``path``, and return a function that releases it.

        Raises ``BlockingIOError`` if another process holds the lock. The kernel releases the lock
        when the process exits for any reason; the file itself remains.
        """
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        try:
            fcntl.flock(descriptor, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except OSError:
            os.close(descriptor)
            raise
        return lambda: os.close(descriptor)


class SyncTimingDisk(OsDisk):
    """An ``OsDisk`` that reports the fdatasync latency of files under ``directory`` to ``observe``.

    ``observe`` may be called on any thread.
    """

    def __init__(self, directory: str, observe: Callable[[float], None]) -> None:
        super().__init__()
        self._prefix = directory.rstrip("/") + "/"
        self._observe = observe

    def open(self, path: str, *, create: bool = False) -> OsFile:
        """Open for reading and writing; with ``create`` the file must not exist yet."""
        file = super().open(path, create=create)
        if path.startswith(self._prefix):
            file.on_sync_duration = self._observe
        return file


@contextmanager
def atomic_write(
    path: str, temporary: str, mode: int = 0o600, verify: Callable[[str], None] | None = None
) -> Iterator[BinaryIO]:
    """Yield a new file at ``temporary``, which durably replaces ``path`` when the block ends.

    ``verify`` receives the temporary path after the file is synced and closed, before the rename.
    If the block or ``verify`` raises, the temporary file is removed and ``path`` is unchanged.
    """
    with suppress(FileNotFoundError):
        os.unlink(temporary)
    try:
        with open(os.open(temporary, os.O_CREAT | os.O_EXCL | os.O_WRONLY, mode), "wb") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        if verify is not None:
            verify(temporary)
        os.replace(temporary, path)
    except BaseException:
        with suppress(OSError):  # the first error is the one to report
            os.unlink(temporary)
        raise
    try:
        directory = os.open(os.path.dirname(path) or ".", os.O_RDONLY)
    except PermissionError:  # a directory without read permission cannot be synced by itself
        os.sync()
        return
    try:
        os.fsync(directory)  # not ``sync_dir``: a slow backup share is not a slow data disk
    except OSError as error:
        # Network file systems that cannot sync a directory commit a rename on their server.
        if error.errno not in UNSUPPORTED_ERRNOS:
            raise
    finally:
        os.close(directory)
