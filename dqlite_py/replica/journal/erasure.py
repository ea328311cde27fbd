"""Durable zeroing of a part of a log segment.

Zeros that can be read may exist only in the page cache, because Linux marks the pages clean after a
failed sync. A marker shows that an erasure is unfinished, so a start need not rewrite all unused
space of the newest segment. DESIGN.md has the steps, under "Starting without a reboot".
"""

from __future__ import annotations

from typing import Final

from dqlite_py.lib.seams import DiskFile
from dqlite_py.replica.journal.segment import SECTOR_BYTES

ZEROING_CHUNK_BYTES: Final = 64 << 10  # per write; the thread's heap retains a buffer of this size
_MARKER: Final = b"ERASING\n"


def write_zeros(file: DiskFile, start: int, end: int) -> None:
    """Durably overwrite the bytes of ``file`` from ``start`` up to ``end`` with zeros.

    Raises OSError.
    """
    zeros = bytes(min(end - start, ZEROING_CHUNK_BYTES))
    for at in range(start, end, len(zeros) or 1):
        file.pwrite(zeros[: end - at], at)
    file.fdatasync()


def erase_batch(file: DiskFile, start: int, end: int) -> None:
    """Durably zero the remains of a batch, from the log's end at ``start`` up to ``end``. Raises OSError.

    After an interruption, the remains look like a torn write, and ``end_of_remains`` covers all of them.
    """
    marker_at = _marker_offset(start)
    rest_at = marker_at + SECTOR_BYTES
    if end <= rest_at:
        write_zeros(file, start, end)
        return
    write_zeros(file, start, marker_at)  # after a valid batch header, the marker could look like damage
    file.pwrite(_MARKER, marker_at)
    file.fdatasync()
    write_zeros(file, rest_at, end)
    write_zeros(file, marker_at, rest_at)


def end_of_remains(segment: bytes, start: int, used: int) -> int:
    """Return the offset from which a segment is known to have only zeros on the disk.

    The log ends at ``start``, and the bytes that do not read as zeros end at ``used``.
    """
    marker_at = _marker_offset(start)
    if segment.startswith(_MARKER, marker_at):
        return len(segment)
    return min(len(segment), max(used, marker_at + SECTOR_BYTES))


def _marker_offset(start: int) -> int:
    """Return the offset after the two sectors that the header of a batch at ``start`` may touch."""
    return start - start % SECTOR_BYTES + 2 * SECTOR_BYTES
