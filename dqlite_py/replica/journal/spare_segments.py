"""Spare segments: files that are zeroed and synced before the log needs them.

Appending to a spare needs no free space. On a full disk the log therefore continues in the existing
spare, and then in segments that compaction has dropped, which are zeroed in place.
"""

from __future__ import annotations

from collections import deque
from contextlib import closing, suppress
from dataclasses import dataclass

from dqlite_py.errors import DiskFull, classify_disk_error
from dqlite_py.lib.seams import Disk, DiskFile
from dqlite_py.replica.journal.erasure import write_zeros
from dqlite_py.replica.journal.recovery import SPARE_PREFIX, SPARE_SUFFIX
from dqlite_py.replica.journal.reserve import DiskReserve
from dqlite_py.replica.journal.segment import SECTOR_BYTES


@dataclass(frozen=True, slots=True)
class SpareSegment:
    """A preallocated file that will become a log segment. Its first ``length`` bytes are zeroed."""

    path: str
    file: DiskFile
    length: int


class SpareSegmentPool:
    """Keeps a preallocated, zeroed segment file (the spare) ready for the Raft log's writer.

    One thread at a time may run ``prepare`` while another calls ``take``. No lock is needed:
    ``prepare`` sets the ready spare only when there is none, and ``take`` clears it only when there
    is one. Only ``take`` may use the disk space that is reserved for a full disk.
    """

    def __init__(self, disk: Disk, reserve: DiskReserve, directory: str, segment_bytes: int, step_bytes: int) -> None:
        self._disk = disk
        self._reserve = reserve
        self._directory = directory
        self._segment_bytes = segment_bytes
        self._step_bytes = step_bytes
        self._ready: SpareSegment | None = None
        self._in_progress: SpareSegment | None = None
        # Dropped segments that will become spares; at most two.
        self._reusable: deque[str] = deque()
        self._counts = {"now": 0, "ahead": 0, "used": 0}  # each counter is used by one thread only
        self._closed = False
        self._lacks_space = False  # the disk was full since the last full-length spare was created
        self._is_paused = False
        self._recovered_bytes = 0  # of the previous process's spare, from a pause until it is zeroed

    def pause(self) -> None:
        """Zero nothing until ``resume`` is called or the log needs a new segment. Raises DiskFailed.

        Call this before any other thread uses the pool.
        """
        self._is_paused = True
        for path in self._reusable:
            try:
                with closing(self._disk.open(path)) as file:
                    self._recovered_bytes = file.size()
            except OSError as error:
                raise classify_disk_error(path, error) from error

    def resume(self) -> None:
        """End a pause. Thread-safe."""
        self._is_paused = False

    def has_spare(self) -> bool:
        """Return whether a spare segment is ready. Thread-safe."""
        return self._ready is not None

    @property
    def allocated_bytes(self) -> int:
        """The current length of the spare segment, even if it is not ready yet. Thread-safe."""
        spare = self._ready or self._in_progress
        return self._recovered_bytes if spare is None else spare.length

    def path_to_recycle_into(self) -> str | None:
        """Return the path to which a compacted segment file should be renamed for reuse, or None.

        None means that the file should be deleted. A file is reused as a future segment only if the
        disk is full and no other file is queued for reuse.
        """
        return self._new_path("used") if self._lacks_space and not self._reusable else None

    def add_for_recycling(self, path: str) -> None:
        """Queue an existing file to be zeroed and recycled as a future log segment.

        The file must have no readers, and its name must be durable.
        """
        self._reusable.append(path)

    def zero_next_chunk(self) -> bool:
        """Zero the next part of the spare segment, and return whether another call is needed.

        Each call writes and syncs ``step_bytes``. Raises DiskFailed. After DiskFull, the part that
        was already zeroed becomes a shorter spare, and the call may be retried.
        """
        try:
            return self._zero_chunk()
        finally:
            if self._closed:  # ``close`` ran meanwhile; dropping the last reference closes the file
                self._ready = self._in_progress = None

    def _zero_chunk(self) -> bool:
        if self._ready is not None or self._closed or self._is_paused:
            return False
        self._recovered_bytes = 0
        path = self._directory
        try:
            grown = self._in_progress = self._in_progress or self._begin()
            path = grown.path
            # Blocks that the file already has need no space, so zero them first.
            allocated_bytes = grown.file.size() - grown.length
            step_bytes = min(self._step_bytes, allocated_bytes or self._step_bytes)
            grown = _extend(grown, min(step_bytes, self._segment_bytes - grown.length))
        except OSError as error:
            failure = classify_disk_error(path, error)
            if isinstance(failure, DiskFull):
                self._lacks_space = True
                self._finish_early()
            raise failure from error
        if grown.length < self._segment_bytes:
            self._in_progress = grown
            return True
        self._in_progress = None
        # Reusing a file does not show that there is free space.
        self._lacks_space = self._lacks_space and allocated_bytes > 0
        self._ready = grown
        return False

    def _begin(self) -> SpareSegment:
        if not self._reusable:
            path = self._new_path("ahead")
            return SpareSegment(path, self._disk.open(path, create=True), 0)
        path = self._reusable[0]
        file = self._disk.open(path)
        if file.size() > self._segment_bytes:
            file.truncate(self._segment_bytes)
        self._reusable.popleft()
        return SpareSegment(path, file, 0)

    def _finish_early(self) -> None:
        """Handle a full disk by shortening the segment being preallocated to its zeroed part.

        If that part is too short to be useful, the file is deleted.
        """
        grown, self._in_progress = self._in_progress, None
        if grown is None:
            return
        length = grown.length - grown.length % SECTOR_BYTES
        if length >= self._step_bytes:
            with suppress(OSError):  # on failure it is discarded, like one that is too short
                grown.file.truncate(length)
                grown.file.fdatasync()
                self._ready = SpareSegment(grown.path, grown.file, length)
                return
        self._discard(grown)

    def take(self, needed_bytes: int, fallback_bytes: int) -> SpareSegment:
        """Return a preallocated, zeroed segment file of at least ``needed_bytes``.

        If none is ready, a file is created now, with at least ``fallback_bytes`` as well. Raises
        DiskFailed. After DiskFull the call may be retried.
        """
        self.resume()
        spare = self._ready
        if spare is not None and spare.length >= needed_bytes:
            self._ready = None
            return spare
        path, spare = self._directory, None
        length = max(needed_bytes, fallback_bytes)
        try:
            # Do not use up the ballast in vain.
            if self._lacks_space and self._available_bytes() < length:
                raise DiskFull(path=path, detail=f"no space for a log segment of {length} bytes")
            path = self._new_path("now")
            spare = SpareSegment(path, self._reserve.disk.open(path, create=True), 0)
            return _extend(spare, length)
        except OSError as error:
            failure = classify_disk_error(path, error)
            if isinstance(failure, DiskFull):
                self._lacks_space = True
                if spare is not None:
                    self._discard(spare)
            raise failure from error

    def _available_bytes(self) -> int:
        return self._disk.free_bytes(self._directory) + self._reserve.ballast_size_bytes()

    def _discard(self, spare: SpareSegment) -> None:
        """Delete a preallocated segment file that cannot be used, to free its space."""
        spare.file.close()
        with suppress(OSError):  # it holds no data, and the next start removes it
            self._disk.unlink(spare.path)

    def close(self) -> None:
        """Close the preallocated segment that is ready for use.

        The next start reuses or removes it.

        A segment that is still being zeroed is not closed here: another thread is writing to it,
        and its descriptor could be reused for another file. It is closed when its last reference is
        dropped.
        """
        self._closed = True
        if self._ready is not None:
            self._ready.file.close()
        self._ready = self._in_progress = None

    def _new_path(self, kind: str) -> str:
        """Return an unused path for a preallocated segment, avoiding files of an earlier process."""
        while True:
            self._counts[kind] += 1
            path = f"{self._directory}/{SPARE_PREFIX}{kind}-{self._counts[kind]}{SPARE_SUFFIX}"
            if not self._disk.exists(path):
                return path


def _extend(spare: SpareSegment, more_bytes: int) -> SpareSegment:
    write_zeros(spare.file, spare.length, spare.length + more_bytes)
    return SpareSegment(spare.path, spare.file, spare.length + more_bytes)
