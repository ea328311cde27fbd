"""Recovery of the Raft log at startup. It repairs what a crash can leave and refuses other damage.

The log is written in batches, and every batch is synced before the next one is written. Only the
last batch of the newest segment can therefore be torn by a crash. A damaged batch that is followed
by another one was once durable, so it is corrupt.

For the same reason, only the last batch and the space after it can differ between the page cache
and the disk. That happens if the previous process was killed or its last sync failed. ``repair_tail``
rewrites that range, because Linux marks the pages clean after a failed sync.
"""

from __future__ import annotations

from contextlib import closing
from dataclasses import dataclass
from itertools import pairwise
from typing import Final

from dqlite_py.errors import CorruptFile, DamagedTail, classify_disk_error
from dqlite_py.lib.seams import Disk, DiskFile
from dqlite_py.raft import HardState
from dqlite_py.replica.journal.erasure import end_of_remains, erase_batch
from dqlite_py.replica.journal.reserve import RESERVE_PREFIX
from dqlite_py.replica.journal.segment import (
    BATCH_MAGIC,
    FIRST_BATCH_OFFSET,
    SECTOR_BYTES,
    EntryLocationTable,
    SegmentHeader,
    batch_length_at,
    checksum_seed,
    decode_batch,
    decode_header,
)

_SEGMENT_SUFFIX: Final = ".seg"
SPARE_PREFIX: Final = "spare-"
SPARE_SUFFIX: Final = ".tmp"  # of a preallocated segment that is not in use yet
_MAGIC_BYTES: Final = BATCH_MAGIC.to_bytes(4, "little")
_BATCH_HEADER_BYTES: Final = 24


@dataclass(slots=True)
class LogSegment:
    """An open log segment file. ``max_index`` is the highest entry index ever written to it."""

    header: SegmentHeader
    path: str
    file: DiskFile
    max_index: int = 0


@dataclass(slots=True)
class RecoveredLog:
    """The log as read at startup. The next batch goes to ``end_offset`` in the last segment."""

    segments: list[LogSegment]
    index: EntryLocationTable
    hard_state: HardState
    end_offset: int
    torn_tail_bytes: int
    # A spare segment left by the previous process; its content is arbitrary.
    spare_path: str | None = None
    last_batch: bytes = b""  # it ends at ``end_offset``, and may not be durable
    remains_end_offset: int = 0  # the disk may have parts of a torn write from ``end_offset`` up to here


def segment_path(directory: str, sequence: int) -> str:
    """Return the path of the segment numbered ``sequence``."""
    return f"{directory}/{sequence:016x}{_SEGMENT_SUFFIX}"


def recover(disk: Disk, directory: str) -> RecoveredLog | None:
    """Read the Raft log in ``directory`` at startup; return ``None`` if there is no segment.

    Unfinished files are removed. The files that reserve disk space and the largest preallocated
    segment are kept, because on a full disk their space might not be available again. Call
    ``repair_tail`` before the log is used.

    Raises CorruptFile, without changing any file, if durable data is damaged or missing. Also
    raises NewerFormat and OSError.
    """
    names = disk.listdir(directory)
    headers = [_read_header(disk, directory, name) for name in names if _is_segment(name)]
    start = max((i for i, header in enumerate(headers) if header.restarts_log), default=0)
    live = headers[start:]
    _require_contiguous(directory, live)
    recovered = _scan(disk, directory, live) if live else None
    if start:
        # The restarting segment must be durable before older ones are removed.
        disk.sync_dir(directory)
    unfinished = [
        f"{directory}/{name}" for name in names if name.endswith(SPARE_SUFFIX) and not name.startswith(RESERVE_PREFIX)
    ]
    if recovered is not None and unfinished:
        recovered.spare_path = max(unfinished, key=lambda path: _size_bytes(disk, path))
        unfinished.remove(recovered.spare_path)
    for path in unfinished:
        disk.unlink(path)
    for header in headers[:start]:
        disk.unlink(segment_path(directory, header.sequence))
    disk.sync_dir(directory)
    return recovered


def _size_bytes(disk: Disk, path: str) -> int:
    with closing(disk.open(path)) as file:
        return file.size()


def _is_segment(name: str) -> bool:
    return name.endswith(_SEGMENT_SUFFIX)


def _read_header(disk: Disk, directory: str, name: str) -> SegmentHeader:
    path = f"{directory}/{name}"
    file = disk.open(path)
    try:
        header = decode_header(path, file.pread(FIRST_BATCH_OFFSET, 0))
        if segment_path(directory, header.sequence) != path:
            raise CorruptFile(path=path, detail="the segment's file name does not match its header")
        if file.size() != header.length:
            raise CorruptFile(path=path, detail=f"the file has {file.size()} bytes instead of {header.length}")
    finally:
        file.close()
    return header


def _require_contiguous(directory: str, headers: list[SegmentHeader]) -> None:
    for before, after in pairwise(headers):
        if after.sequence != before.sequence + 1:
            path = segment_path(directory, before.sequence + 1)
            raise CorruptFile(path=path, detail="the segment is missing")


def _scan(disk: Disk, directory: str, headers: list[SegmentHeader]) -> RecoveredLog:
    index = EntryLocationTable(headers[0].first_index - 1, headers[0].previous_term)
    state = RecoveredLog([], index, HardState(), FIRST_BATCH_OFFSET, 0)
    try:
        for header, following in zip(headers, [*headers[1:], None], strict=True):
            path = segment_path(directory, header.sequence)
            segment = LogSegment(header, path, disk.open(path))
            state.segments.append(segment)
            _scan_segment(state, segment, following)
    except Exception:
        for segment in state.segments:
            segment.file.close()
        raise
    return state


def _scan_segment(state: RecoveredLog, segment: LogSegment, following: SegmentHeader | None) -> None:
    """Add all batches of ``segment`` to ``state``. Only the newest segment may have a torn tail."""
    path, header = segment.path, segment.header
    data = segment.file.pread(header.length, 0)
    last_batch, at, newest = _read_batches(state, segment, data)
    used = len(data.rstrip(b"\0"))
    if at == FIRST_BATCH_OFFSET:
        # The first batch is durable before the file gets its name.
        raise CorruptFile(path=path, detail="the first batch is damaged")
    if following is None:
        if newest < state.index.start:
            raise CorruptFile(path=path, detail="entries are missing before the log's start")
        state.end_offset = at
        if used > at:
            require_torn_tail(path, data, checksum_seed(header.sequence), at, used)
            state.torn_tail_bytes = used - at
        state.last_batch, state.remains_end_offset = data[last_batch:at], end_of_remains(data, at, used)
    elif at != following.previous_segment_end or used > at:
        raise CorruptFile(path=path, detail=f"synced data is damaged at byte {at}")


def repair_tail(log: RecoveredLog) -> None:
    """Make the last batch of a recovered log durable, and erase any torn write after it.

    The batch is overwritten with the same bytes, so a crash during this call cannot damage it, and
    the file does not grow. Raises DiskFailed.
    """
    if not log.segments:
        return
    segment = log.segments[-1]
    try:
        segment.file.pwrite(log.last_batch, log.end_offset - len(log.last_batch))
        erase_batch(segment.file, log.end_offset, log.remains_end_offset)  # its sync covers the batch
    except OSError as error:
        for opened in log.segments:
            opened.file.close()
        raise classify_disk_error(segment.path, error) from error


def _read_batches(state: RecoveredLog, segment: LogSegment, data: bytes) -> tuple[int, int, int]:
    """Add the entries and hard state of a segment's valid batches to the recovered log ``state``.

    Returns the start and end offsets of the last valid batch, and the index of the last entry.
    """
    seed = checksum_seed(segment.header.sequence)
    start = at = FIRST_BATCH_OFFSET
    newest = state.index.last
    while (batch := decode_batch(data, seed, at)) is not None:
        if batch.hard_state is not None:
            state.hard_state = batch.hard_state
        elif at == FIRST_BATCH_OFFSET:
            raise CorruptFile(path=segment.path, detail="the segment does not start with a Raft hard state")
        for placement in batch.locations:
            if placement.index > state.index.last + 1:
                raise CorruptFile(path=segment.path, detail=f"entries before {placement.index} are missing")
            state.index.add_entry(segment.header.sequence, placement)
            newest = placement.index
            segment.max_index = max(segment.max_index, newest)
        start, at = at, batch.end_offset
    return start, at, newest


def require_torn_tail(path: str, data: bytes, seed: int, at: int, used: int) -> None:
    """Raise an error unless the invalid bytes at the end of the log look like a torn write.

    The invalid bytes begin at offset ``at`` of ``data``, and end at offset ``used``. A crash leaves
    some disk sectors of the last write (a batch) unwritten, so they contain only zeros. A
    completely written batch never has such a sector.

    Raises CorruptFile if the damaged batch was completely written. Also raises CorruptFile if more
    data follows the batch, which proves that the batch had been synced. Raises DamagedTail if a
    crash cannot be distinguished from other damage.
    """
    later = _find_batch(data, seed, at + 8, used)
    if later:
        raise CorruptFile(
            path=path, detail=f"synced data is damaged at byte {at}; the batch at byte {later} records the sync"
        )
    length = batch_length_at(data, seed, at)
    if length:
        if used > at + length:
            raise CorruptFile(path=path, detail=f"unexpected data after the batch at byte {at}")
        if not _has_unwritten_sector(data, at, at + length):
            raise CorruptFile(path=path, detail=f"the batch at byte {at} was completely written but is damaged")
    elif not _has_unwritten_sector(data, at, _sector_end(at + _BATCH_HEADER_BYTES - 1)):
        raise DamagedTail(path=path, detail=f"the header of the last batch, at byte {at}, is damaged")


def _sector_end(offset: int) -> int:
    return offset - offset % SECTOR_BYTES + SECTOR_BYTES


def _has_unwritten_sector(data: bytes, start: int, end: int) -> bool:
    """Return whether ``data[start:end]`` has a disk sector of only zeros, a sign of a torn write.

    Of a sector that is partly outside the range, only the part inside is checked.
    """
    while start < end:
        stop = min(_sector_end(start), end)
        if not any(data[start:stop]):
            return True
        start = stop
    return False


def _find_batch(data: bytes, seed: int, start: int, end: int) -> int:
    """Search a log segment's bytes for a valid batch header, and return its offset, or 0 if none.

    A batch is the data of one write to the Raft log. The search covers ``data[start:end]``.
    """
    at = data.find(_MAGIC_BYTES, start, end)
    while at >= 0:
        # Not covered: one chance in 2^32.
        if at % 8 == 0 and batch_length_at(data, seed, at):  # pragma: no branch
            return at
        at = data.find(_MAGIC_BYTES, at + 1, end)  # pragma: no cover
    return 0
