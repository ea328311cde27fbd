"""The operating system's file system, as an implementation of the ``seams.Disk`` interface."""

from __future__ import annotations

import errno
import fcntl
import logging
import os
import time
from collections.abc import Callable, Iterator
from contextlib import closing, contextmanager, suppress
from typing import BinaryIO

log = logging.getLogger(__name__)

SLOW_SYNC_S = 1.0
"""A sync that takes this long is logged, as in etcd."""
_ZEROS_BYTES = 64 << 10  # per write, where the file system cannot preallocate
UNSUPPORTED_ERRNOS = (errno.EINVAL, errno.ENOSYS, errno.ENOTSUP)


def _log_slow_sync(descriptor: int, took_s: float) -> None:
    path = ""
    with suppress(OSError):  # without /proc, the warning just lacks the path
        path = os.readlink(f"/proc/self/fd/{descriptor}")
    log.warning("the disk is slow", extra={"path": path, "took_s": round(took_s, 1)})


class OsFile:
    """An open file of the operating system, implementing the ``seams.DiskFile`` interface.

    Reads and writes take an explicit offset, so several threads may share one object. If
    ``on_sync_duration`` is set, it receives the duration in seconds of each successful
    ``fdatasync``.
    """

    def __init__(self, descriptor: int) -> None:
        self._descriptor = descriptor
        self.on_sync_duration: Callable[[float], None] | None = None

    def pread(self, length: int, offset: int) -> bytes:
        """Return up to ``length`` bytes from ``offset``; shorter only at end of file."""
        data = os.pread(self._descriptor, length, offset)
        if len(data) == length or not data:
            return data
        chunks = [data]
        got = len(data)
        while got < length:
            data = os.pread(self._descriptor, length - got, offset + got)
            if not data:
                break
            chunks.append(data)
            got += len(data)
        return b"".join(chunks)

    def pwrite(self, data: bytes, offset: int) -> None:
        """Write all of ``data`` at ``offset``; durable only after ``fdatasync``."""
        written = os.pwrite(self._descriptor, data, offset)
        while written < len(data):
            written += os.pwrite(self._descriptor, memoryview(data)[written:], offset + written)

    def fdatasync(self) -> None:
        """Make written data, and the length needed to read it, durable."""
        began_s = time.monotonic()
        os.fdatasync(self._descriptor)
        took_s = time.monotonic() - began_s
        if took_s >= SLOW_SYNC_S:
            _log_slow_sync(self._descriptor, took_s)
        if self.on_sync_duration is not None:
            self.on_sync_duration(took_s)

    def truncate(self, length: int) -> None:
        """Set the file's length; durable only after ``fdatasync``."""
        os.ftruncate(self._descriptor, length)

    def size(self) -> int:
        """Return the file's length in bytes."""
        return os.fstat(self._descriptor).st_size

    def close(self) -> None:
        """Close the descriptor; a second call does nothing."""
        descriptor, self._descriptor = self._descriptor, -1
        if descriptor >= 0:
            os.close(descriptor)

    def __del__(self) -> None:
        self.close()


class OsDisk:
    """The machine's file system; new files are 0600 and new directories 0700."""

    def open(self, path: str, *, create: bool = False) -> OsFile:
        """Open for reading and writing; with ``create`` the file must not exist yet."""
        flags = os.O_RDWR | os.O_CLOEXEC
        if create:
            flags |= os.O_CREAT | os.O_EXCL
        return OsFile(os.open(path, flags, 0o600))

    def read(self, path: str) -> bytes:
        """Return the content of a file; raise ``FileNotFoundError`` if it does not exist."""
        with open(path, "rb") as file:
            return file.read()

    def rename(self, source: str, target: str) -> None:
        """Atomically replace ``target``; durable only after ``sync_dir`` of its directory."""
        os.rename(source, target)

    def unlink(self, path: str) -> None:
        """Remove a file; durable only after ``sync_dir``."""
        os.unlink(path)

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
            os.mkdir(path, 0o700)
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
                os.unlink(entry.path)
        os.rmdir(path)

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
            began_s = time.monotonic()
            os.fsync(descriptor)
            took_s = time.monotonic() - began_s
            if took_s >= SLOW_SYNC_S:
                _log_slow_sync(descriptor, took_s)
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
        descriptor = os.open(path, os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        with closing(OsFile(descriptor)) as file:
            try:
                os.posix_fallocate(descriptor, 0, length)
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
