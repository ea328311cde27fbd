"""Spare segments: files that are zeroed and durable before the log needs them.

An append to a spare needs no free space. On a full disk the log therefore continues in the spare
that it has, and after that in segments that compaction has dropped, which are zeroed in place.
"""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from typing import Final

from dqlite_py.errors import DiskFull, disk_failure
from dqlite_py.journal.recovery import SPARE_PREFIX, SPARE_SUFFIX
from dqlite_py.journal.reserve import Reserve
from dqlite_py.journal.segment import SECTOR_BYTES
from dqlite_py.records import dataclass
from dqlite_py.seams import Disk, DiskFile

ZEROS_BYTES: Final = 64 << 10  # written at once: the thread's heap keeps them


@dataclass(frozen=True, slots=True)
class Spare:
    """A file that becomes a segment by being written and renamed; ``length`` bytes are zeroed."""

    path: str
    file: DiskFile
    length: int


class SparePool:
    """Keeps one spare segment ready.

    ``prepare`` may run on a thread of its own, at most one at a time, while another calls
    ``take``. The ready spare is one reference, set by one side when it is empty and emptied by the
    other when it is set. Only ``take`` uses the reserve.
    """

    def __init__(
        self, disk: Disk, reserve: Reserve, directory: str, segment_bytes: int, step_bytes: int
    ) -> None:
        self._disk = disk
        self._reserve = reserve
        self._directory = directory
        self._segment_bytes = segment_bytes
        self._step_bytes = step_bytes
        self._ready: Spare | None = None
        self._growing: Spare | None = None
        self._reusable: deque[str] = deque()  # files that are to become spares; two at most
        self._counts = {"now": 0, "ahead": 0, "used": 0}  # each belongs to one thread
        self._closed = False
        self._lacks_space = False  # since the last spare of full length was made

    def has_spare(self) -> bool:
        """Tell, on any thread, whether there is nothing to prepare."""
        return self._ready is not None

    @property
    def allocated_bytes(self) -> int:
        """The length of the spare, ready or not; callable from any thread."""
        spare = self._ready or self._growing
        return 0 if spare is None else spare.length

    def path_for_reuse(self) -> str | None:
        """Return a new name for a dropped segment if its blocks are needed, else None."""
        return self._new_path("used") if self._lacks_space and not self._reusable else None

    def reuse(self, path: str) -> None:
        """Make a later spare from a file that no one reads, and whose name is durable."""
        self._reusable.append(path)

    def prepare(self) -> bool:
        """Do one step of zeroing; return whether another is needed.

        A step writes and syncs ``step_bytes``. Raises DiskFailed. After DiskFull, the part that was
        zeroed is a ready spare, and the call may be repeated.
        """
        if self._ready is not None or self._closed:
            return False
        path = self._directory
        try:
            grown = self._growing = self._growing or self._begin()
            path = grown.path
            held_bytes = grown.file.size() - grown.length  # these need no space, so they come first
            step_bytes = min(self._step_bytes, held_bytes or self._step_bytes)
            grown = _extended(grown, min(step_bytes, self._segment_bytes - grown.length))
        except OSError as error:
            failure = disk_failure(path, error)
            if isinstance(failure, DiskFull):
                self._lacks_space = True
                self._finish_early()
            raise failure from error
        if grown.length < self._segment_bytes:
            self._growing = grown
            return True
        self._growing = None
        self._lacks_space = self._lacks_space and held_bytes > 0  # a reused file proves nothing
        self._ready = grown
        return False

    def _begin(self) -> Spare:
        if not self._reusable:
            path = self._new_path("ahead")
            return Spare(path, self._disk.open(path, create=True), 0)
        path = self._reusable[0]
        file = self._disk.open(path)
        if file.size() > self._segment_bytes:
            file.truncate(self._segment_bytes)
        self._reusable.popleft()
        return Spare(path, file, 0)

    def _finish_early(self) -> None:
        """Make a short spare from what was zeroed and synced before the disk became full."""
        grown, self._growing = self._growing, None
        if grown is None:
            return
        length = grown.length - grown.length % SECTOR_BYTES
        if length >= self._step_bytes:
            with suppress(OSError):  # then it is discarded like a shorter one
                grown.file.truncate(length)
                grown.file.fdatasync()
                self._ready = Spare(grown.path, grown.file, length)
                return
        self._discard(grown)

    def take(self, needed_bytes: int, otherwise_bytes: int) -> Spare:
        """Return a spare of at least ``needed_bytes``, making one of at least ``otherwise_bytes``
        on the spot if none is ready. Raises DiskFailed; after DiskFull the call may be repeated.
        """
        spare = self._ready
        if spare is not None and spare.length >= needed_bytes:
            self._ready = None
            return spare
        path, spare = self._directory, None
        length = max(needed_bytes, otherwise_bytes)
        try:
            if self._lacks_space and self._available_bytes() < length:  # spare the ballast
                raise DiskFull(path=path, detail=f"no space for a log segment of {length} bytes")
            path = self._new_path("now")
            spare = Spare(path, self._reserve.disk.open(path, create=True), 0)
            return _extended(spare, length)
        except OSError as error:
            failure = disk_failure(path, error)
            if isinstance(failure, DiskFull):
                self._lacks_space = True
                if spare is not None:
                    self._discard(spare)
            raise failure from error

    def _available_bytes(self) -> int:
        return self._disk.free_bytes(self._directory) + self._reserve.held_bytes()

    def _discard(self, spare: Spare) -> None:
        """Give back the space of a spare that cannot be used."""
        spare.file.close()
        with suppress(OSError):  # it holds no data, and the next start removes it
            self._disk.unlink(spare.path)

    def close(self) -> None:
        """Let go of the files held; the next start reuses or removes them.

        One that is just growing is not closed under the thread that writes to it: its descriptor
        might by then belong to another file. It closes when the last reference goes.
        """
        self._closed = True
        if self._ready is not None:
            self._ready.file.close()
        self._ready = self._growing = None

    def _new_path(self, kind: str) -> str:
        """Return a name that no file has, not even one that an earlier process left."""
        while True:
            self._counts[kind] += 1
            path = f"{self._directory}/{SPARE_PREFIX}{kind}-{self._counts[kind]}{SPARE_SUFFIX}"
            if not self._disk.exists(path):
                return path


def write_zeros(file: DiskFile, start: int, end: int) -> None:
    """Overwrite ``[start, end)`` with zeros; durable on return. Raises OSError."""
    zeros = bytes(min(end - start, ZEROS_BYTES))
    for at in range(start, end, len(zeros) or 1):
        file.pwrite(zeros[: end - at], at)
    file.fdatasync()


def _extended(spare: Spare, more_bytes: int) -> Spare:
    write_zeros(spare.file, spare.length, spare.length + more_bytes)
    return Spare(spare.path, spare.file, spare.length + more_bytes)
