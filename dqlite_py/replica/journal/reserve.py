"""Disk space that a member sets aside, so that it keeps working when the file system is full.

The ballast is one preallocated file. When a write fails for lack of space, the ballast is shortened
by a small step and the write is retried immediately, so another program that takes all free space
gets little of it. Slots are small preallocated files. When the ballast is used up, a slot is
renamed and overwritten in place to become a state file, which needs no free space at all.

All of these files are in the log directory and end in ``.tmp``. They contain no data.
"""

from __future__ import annotations

import errno
from collections.abc import Callable
from contextlib import closing
from functools import partial
from typing import Final, TypeVar

from dqlite_py.errors import classify_disk_error
from dqlite_py.lib.seams import Disk, DiskFile

T = TypeVar("T")

RESERVE_PREFIX: Final = "reserve"  # of all file names of the reserve
_NO_SPACE: Final = (errno.ENOSPC, errno.EDQUOT)
_RELEASE_STEPS: Final = 128  # the ballast is released in this many steps
_CAPACITY_DIVISOR: Final = 8  # the ballast takes no more than one eighth of a small disk
_SLOTS: Final = 32
_MAX_SLOT_BYTES: Final = 32 << 10  # enough for the manifest of 500 databases


class DiskReserve:
    """Disk space that is set aside in preallocated files, for use when the disk is full.

    One large file, the ballast, is shrunk to free space. Small files, the slots, are renamed and
    overwritten to store state files without any free space. All methods block. Any thread may use
    the reserve, but only one at a time may call ``refill``.
    """

    def __init__(self, disk: Disk, directory: str, ballast_bytes: int) -> None:
        """Set up the reserve of disk space; its files are created only by ``refill``.

        ``ballast_bytes`` is the amount of space to set aside. If it is 0, nothing is reserved.
        """
        self._disk = disk
        self._directory = directory
        self._ballast_path = f"{directory}/{RESERVE_PREFIX}.tmp"
        self._ballast_bytes = ballast_bytes
        numbers = range(_SLOTS if ballast_bytes else 0)
        self._slots = [f"{directory}/{RESERVE_PREFIX}-{number}.tmp" for number in numbers]
        self.slot_bytes = min(ballast_bytes // _SLOTS, _MAX_SLOT_BYTES)
        self.is_fully_allocated = not ballast_bytes
        # For the log, checkpoints and state files. Temporary files must not use it.
        self.disk: Disk = _ReservingDisk(disk, self) if ballast_bytes else disk

    def refill(self) -> None:
        """Preallocate the reserved disk space that is missing, as far as free space permits.

        Raises DiskFull or DiskFailed.
        """
        if self.is_fully_allocated:
            return
        self.is_fully_allocated = True  # set first, so that a concurrent release is not lost
        try:
            self._refill_slots()
            self._refill_ballast()
        except OSError as error:
            self.is_fully_allocated = False
            raise classify_disk_error(self._ballast_path, error) from error

    def _refill_slots(self) -> None:
        # A slot is renamed into place last, because another thread may take it at any time.
        new = f"{self._directory}/{RESERVE_PREFIX}-new.tmp"
        for slot in self._slots:
            if self._size_bytes(slot) < self.slot_bytes:  # a power failure may have emptied it
                self.disk.allocate(new, self.slot_bytes)
                self._disk.rename(new, slot)

    def _refill_ballast(self) -> None:
        capacity_bytes = self._disk.capacity_bytes(self._directory)  # 0 if it is unknown
        wanted_bytes = min(self._ballast_bytes, capacity_bytes // _CAPACITY_DIVISOR or self._ballast_bytes)
        try:
            self._disk.allocate(self._ballast_path, wanted_bytes)
        except OSError as error:
            if error.errno in _NO_SPACE and (free_bytes := self._disk.free_bytes(self._directory)):
                length = min(wanted_bytes, self.ballast_size_bytes() + free_bytes)
                self._disk.allocate(self._ballast_path, length)
            raise

    def ballast_size_bytes(self) -> int:
        """Return the size of the ballast, the file that reserves disk space. Raises OSError."""
        return self._size_bytes(self._ballast_path) if self._ballast_bytes else 0

    def _size_bytes(self, path: str) -> int:
        try:
            with closing(self._disk.open(path)) as file:
                return file.size()
        except FileNotFoundError:
            return 0

    def release_ballast(self) -> bool:
        """Free some disk space by shrinking the ballast, a preallocated file without data.

        Returns False if no space could be freed.
        """
        try:
            held_bytes = self.ballast_size_bytes()
            if held_bytes:
                self.is_fully_allocated = False
                with closing(self._disk.open(self._ballast_path)) as file:
                    file.truncate(max(0, held_bytes - max(1, self._ballast_bytes // _RELEASE_STEPS)))
        except OSError:
            return False  # the caller reports its original error
        return held_bytes > 0

    def retry_on_disk_full(self, operation: Callable[[], T]) -> T:
        """Run an idempotent ``operation``; while the disk is full, free reserved space and retry."""
        while True:
            try:
                return operation()
            except OSError as error:
                if error.errno not in _NO_SPACE or not self.release_ballast():
                    raise

    def create_from_reserved_file(self, path: str) -> bool:
        """Create ``path`` on a full disk by renaming a slot, a small preallocated file, to it.

        Returns False if no slot is left. Both directories are synced, so that a crash cannot leave
        the file under both names. Raises OSError.
        """
        for slot in self._slots:
            if self._size_bytes(slot) < self.slot_bytes:
                continue
            self._disk.sync_dir(self._directory)
            try:
                self._disk.rename(slot, path)
            except FileNotFoundError:
                continue  # another thread has taken it
            self.is_fully_allocated = False
            self._disk.sync_dir(path.rpartition("/")[0])
            self._disk.sync_dir(self._directory)
            return True
        return False


class _ReservingDisk:
    """A ``Disk`` that frees reserved space and retries when a write fails on a full disk.

    A failed sync is never retried here, because only the caller can write the data again.
    """

    def __init__(self, disk: Disk, reserve: DiskReserve) -> None:
        self.activity = disk.activity
        self._disk = disk
        self._reserve = reserve

    def open(self, path: str, *, create: bool = False) -> DiskFile:
        try:
            file = self._reserve.retry_on_disk_full(partial(self._disk.open, path, create=create))
        except OSError as error:  # a slot also helps when the file system has no inode left
            if error.errno not in _NO_SPACE or not (create and self._reserve.create_from_reserved_file(path)):
                raise
            file = self._disk.open(path)
            file.truncate(0)
        return _ReservingFile(self._disk, self._reserve, file, path if create else "")

    def rename(self, source: str, target: str) -> None:
        self._reserve.retry_on_disk_full(partial(self._disk.rename, source, target))

    def mkdir(self, path: str) -> None:
        self._reserve.retry_on_disk_full(partial(self._disk.mkdir, path))

    def allocate(self, path: str, length: int) -> None:
        self._reserve.retry_on_disk_full(partial(self._disk.allocate, path, length))

    def read(self, path: str) -> bytes:
        return self._disk.read(path)

    def unlink(self, path: str) -> None:
        self._disk.unlink(path)

    def rmtree(self, path: str) -> None:
        self._disk.rmtree(path)

    def listdir(self, path: str) -> list[str]:
        return self._disk.listdir(path)

    def exists(self, path: str) -> bool:
        return self._disk.exists(path)

    def sync_dir(self, path: str) -> None:
        self._disk.sync_dir(path)

    def free_bytes(self, path: str) -> int:
        return self._disk.free_bytes(path)

    def has_free_inodes(self, path: str) -> bool:
        return self._disk.has_free_inodes(path)

    def capacity_bytes(self, path: str) -> int:
        return self._disk.capacity_bytes(path)

    def lock(self, path: str) -> Callable[[], None]:
        return self._disk.lock(path)


class _ReservingFile:
    """A ``DiskFile`` whose writes fall back on preallocated reserve space if the disk is full."""

    def __init__(self, disk: Disk, reserve: DiskReserve, file: DiskFile, new_path: str) -> None:
        """Wrap ``file`` so that its writes can use reserved space when the disk is full.

        ``new_path`` is the file's path if it was just created, and otherwise empty. If the first
        write to a new file finds no space, a small preallocated file is renamed to take its place.
        """
        self._disk = disk
        self._reserve = reserve
        self._file = file
        self._new_path = new_path

    def pwrite(self, data: bytes, offset: int) -> None:
        new_path, self._new_path = self._new_path, ""
        try:
            self._reserve.retry_on_disk_full(lambda: self._file.pwrite(data, offset))
        except OSError as error:
            fits = new_path and not offset and len(data) <= self._reserve.slot_bytes
            if error.errno not in _NO_SPACE or not (fits and self._reserve.create_from_reserved_file(new_path)):
                raise
            self._file.close()
            self._file = self._disk.open(new_path)
            self._file.pwrite(data, 0)
            self._file.truncate(len(data))

    def pread(self, length: int, offset: int) -> bytes:
        return self._file.pread(length, offset)

    def fdatasync(self) -> None:
        self._file.fdatasync()

    def truncate(self, length: int) -> None:
        self._file.truncate(length)

    def size(self) -> int:
        return self._file.size()

    def close(self) -> None:
        self._file.close()
