"""The byte format of a log segment, and the in-memory index of entry locations. No I/O.

``replica/journal/DESIGN.md`` has the layout tables and the reasons for the format.
"""

from __future__ import annotations

import struct
from array import array
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

from dqlite_py.errors import CorruptFile, NewerFormat
from dqlite_py.lib.crc32 import crc32
from dqlite_py.raft import Entry, EntryKind, EntryUnavailable, HardState, LogCompacted

VERSION: Final = 1
SECTOR_BYTES: Final = 512  # the unit that a disk writes atomically
FIRST_BATCH_OFFSET: Final = SECTOR_BYTES  # the header has the first sector to itself

_MAGIC: Final = b"DQPYLOG\n"
_HEADER: Final = struct.Struct("<8sIIQQQQQ")
_CRC: Final = struct.Struct("<I")
_RESTARTS: Final = 1  # header flag

BATCH_MAGIC: Final = 0xB47C4EAD
_END_MAGIC: Final = 0xE9D0FB47
_BATCH: Final = struct.Struct("<IIIIQ")
_BATCH_CHECKED: Final = struct.Struct("<IIQ")
_END: Final = struct.Struct("<II")
BATCH_OVERHEAD_BYTES: Final = _BATCH.size + _END.size

_RECORD: Final = struct.Struct("<BBBxIQQI")
_RECORD_CHECKED: Final = struct.Struct("<BBBxIQQ")
RECORD_HEADER_BYTES: Final = _RECORD.size
_VOTE: Final = struct.Struct("<Q")
_ENTRY: Final = 1
_HARD_STATE: Final = 2
_STUFFED: Final = 1  # record flag

# A sector of zeros means "never written", so no written sector may be all zeros. Data with a run of
# this many zeros is byte-stuffed: a 1 is inserted after every _RUN_BYTES bytes. Every sector then
# has at least two nonzero bytes, so one damaged byte cannot make it look unwritten.
_RUN_BYTES: Final = 255
_ZERO_RUN: Final = bytes(_RUN_BYTES)
_PADDING: Final = (b"", bytes(7), bytes(6), bytes(5), bytes(4), bytes(3), bytes(2), bytes(1))


@dataclass(frozen=True, slots=True)
class SegmentHeader:
    """The header of a log segment, which also links it to the previous segment.

    ``first_index`` is the next log index at the time the segment was started, and ``previous_term``
    is the term of the entry before it. ``previous_segment_end`` is the durable length of the
    previous segment. ``restarts_log`` marks all earlier segments as obsolete, after a snapshot was
    installed.
    """

    sequence: int
    first_index: int
    previous_term: int
    previous_segment_end: int
    length: int
    restarts_log: bool = False

    def encode(self) -> bytes:
        """Return the encoded header, padded to one sector."""
        flags = _RESTARTS if self.restarts_log else 0
        body = _HEADER.pack(
            _MAGIC,
            VERSION,
            flags,
            self.sequence,
            self.first_index,
            self.previous_term,
            self.previous_segment_end,
            self.length,
        )
        return (body + _CRC.pack(crc32(body))).ljust(FIRST_BATCH_OFFSET, b"\0")


def decode_header(path: str, data: bytes) -> SegmentHeader:
    """Decode a segment header from a file's first sector. Raises CorruptFile, NewerFormat."""
    if len(data) < FIRST_BATCH_OFFSET:
        raise CorruptFile(path=path, detail="the file is too short for its header")
    body = data[: _HEADER.size]
    (checksum,) = _CRC.unpack_from(data, _HEADER.size)
    if checksum != crc32(body) or any(data[_HEADER.size + _CRC.size : FIRST_BATCH_OFFSET]):
        raise CorruptFile(path=path, detail="the header does not match its checksum")
    magic, version, flags, sequence, first, term, previous_end, length = _HEADER.unpack(body)
    if magic != _MAGIC:
        raise CorruptFile(path=path, detail="the file is not a log segment")
    if version != VERSION:
        raise NewerFormat(path=path, found=version, supported=VERSION)
    return SegmentHeader(sequence, first, term, previous_end, length, restarts_log=bool(flags & _RESTARTS))


def checksum_seed(sequence: int) -> int:
    """Return the seed for the CRCs in the log segment numbered ``sequence``.

    The CRC-32 of each record is seeded with this value XOR the record's offset. The same bytes give
    different CRCs with different seeds. A record that was copied from another offset or segment
    therefore fails its check.
    """
    return crc32(sequence.to_bytes(8, "little"))


@dataclass(slots=True)
class EntryLocation:
    """The location of an entry in a segment: its record's offset and the length of its data."""

    index: int
    term: int
    offset: int
    stored_bytes: int


def encode_batch(
    seed: int, offset: int, hard_state: HardState | None, entries: Sequence[Entry]
) -> tuple[bytes, list[EntryLocation]]:
    """Encode ``entries`` and ``hard_state`` as one batch, the unit of a write to the Raft log.

    The batch will be written at ``offset`` in the segment whose CRC seed is ``seed``. Returns the
    bytes and the location of each entry. Both ``offset`` and the length of the bytes are multiples
    of eight.
    """
    parts = [b""]
    at = offset + _BATCH.size
    if hard_state is not None:
        vote = _VOTE.pack(hard_state.vote)
        at += _add_record(parts, seed ^ at, _HARD_STATE, 0, hard_state.term, hard_state.commit, vote)
    locations = []
    for entry in entries:
        size = _add_record(parts, seed ^ at, _ENTRY, entry.kind, entry.term, entry.index, entry.data)
        locations.append(EntryLocation(entry.index, entry.term, at, len(parts[-2])))
        at += size
    count = len(entries) + (hard_state is not None)
    body_bytes = at - offset - _BATCH.size
    checksum = crc32(_BATCH_CHECKED.pack(body_bytes, count, offset), seed ^ offset)
    parts[0] = _BATCH.pack(BATCH_MAGIC, checksum, body_bytes, count, offset)
    parts.append(_END.pack(_END_MAGIC, checksum))
    return b"".join(parts), locations


def _add_record(parts: list[bytes], seed: int, tag: int, kind: int, term: int, index: int, data: bytes) -> int:
    """Encode one log entry or hard state into ``parts``, and return its padded length in bytes."""
    flags = 0
    if _ZERO_RUN in data:
        data = _stuff(data)
        flags = _STUFFED
    length = len(data)
    checked = _RECORD_CHECKED.pack(tag, kind, flags, length, term, index)
    parts.append(checked + _CRC.pack(crc32(data, crc32(checked, seed))))
    parts.append(data)
    size = _RECORD.size + length
    parts.append(_PADDING[size & 7])
    return (size + 7) & ~7


def _stuff(data: bytes) -> bytes:
    return b"\1".join(data[i : i + _RUN_BYTES] for i in range(0, len(data), _RUN_BYTES))


def _unstuff(data: bytes) -> bytes:
    step = _RUN_BYTES + 1
    return b"".join(data[i : i + _RUN_BYTES] for i in range(0, len(data), step))


def max_batch_bytes(entries: Sequence[Entry]) -> int:
    """Return an upper bound for the encoded size of a batch with a hard state and ``entries``."""
    stored = sum(len(entry.data) + len(entry.data) // _RUN_BYTES for entry in entries)
    records = (len(entries) + 1) * (RECORD_HEADER_BYTES + 8)
    return stored + records + BATCH_OVERHEAD_BYTES + _VOTE.size


def batch_length_at(data: bytes, seed: int, offset: int) -> int:
    """Return the length in bytes of the batch (one log write) at ``offset`` in a segment.

    Returns 0 if there is no valid batch header at that offset.
    """
    if offset + BATCH_OVERHEAD_BYTES > len(data):
        return 0
    magic, checksum, body_bytes, count, durable = _BATCH.unpack_from(data, offset)
    if magic != BATCH_MAGIC or durable != offset:
        return 0
    if checksum != crc32(_BATCH_CHECKED.pack(body_bytes, count, durable), seed ^ offset):
        return 0
    total: int = body_bytes + BATCH_OVERHEAD_BYTES
    return total if offset + total <= len(data) else 0


@dataclass(frozen=True, slots=True)
class DecodedBatch:
    """The decoded content of one write to the Raft log: its hard state and entry locations.

    ``end_offset`` is the offset in the segment file at which the batch ends.
    """

    hard_state: HardState | None
    locations: list[EntryLocation]
    end_offset: int


def decode_batch(data: bytes, seed: int, offset: int) -> DecodedBatch | None:
    """Verify and decode the batch at ``offset``. Return ``None`` if any byte is wrong."""
    total = batch_length_at(data, seed, offset)
    if total == 0:
        return None
    _, checksum, _, count, _ = _BATCH.unpack_from(data, offset)
    end = offset + total
    if _END.unpack_from(data, end - _END.size) != (_END_MAGIC, checksum):
        return None
    at = offset + _BATCH.size
    hard_state = None
    locations = []
    for _ in range(count):
        stored = _checked_record(data, seed, at, end - _END.size)
        if stored is None:
            return None
        tag, _, _, length, term, index, _ = _RECORD.unpack_from(data, at)
        if tag == _ENTRY:
            locations.append(EntryLocation(index, term, at, length))
        else:
            hard_state = HardState(term, _VOTE.unpack(stored)[0], index)
        at += (_RECORD.size + length + 7) & ~7
    if at != end - _END.size:
        return None
    return DecodedBatch(hard_state, locations, end)


def _checked_record(data: bytes, seed: int, at: int, limit: int) -> bytes | None:
    """Return the payload of the log record at offset ``at``, or None if the record is damaged."""
    if at + _RECORD.size > limit:
        return None
    tag, kind, flags, length, term, index, checksum = _RECORD.unpack_from(data, at)
    start = at + _RECORD.size
    end = start + length
    padded = (end + 7) & ~7
    if tag not in (_ENTRY, _HARD_STATE) or padded > limit:
        return None
    stored = data[start:end]
    checked = _RECORD_CHECKED.pack(tag, kind, flags, length, term, index)
    if checksum != crc32(stored, crc32(checked, seed ^ at)) or any(data[end:padded]):
        return None
    if data[at + 3] or (tag == _HARD_STATE and length != _VOTE.size):
        return None
    return stored


def decode_entry(data: bytes, start: int, seed: int, location: EntryLocation) -> Entry | None:
    """Decode the entry at ``location`` from ``data``, which was read from file offset ``start``.

    Returns ``None`` if the record is damaged or is not the expected entry.
    """
    at = location.offset - start
    stored = _checked_record_at(data, at, seed ^ location.offset)
    if stored is None:
        return None
    tag, kind, flags, _, term, index, _ = _RECORD.unpack_from(data, at)
    if (tag, term, index) != (_ENTRY, location.term, location.index):
        return None
    return Entry(term, index, EntryKind(kind), _unstuff(stored) if flags & _STUFFED else stored)


def _checked_record_at(data: bytes, at: int, seed: int) -> bytes | None:
    tag, kind, flags, length, term, index, checksum = _RECORD.unpack_from(data, at)
    stored = data[at + _RECORD.size : at + _RECORD.size + length]
    checked = _RECORD_CHECKED.pack(tag, kind, flags, length, term, index)
    if len(stored) != length or checksum != crc32(stored, crc32(checked, seed)):
        return None
    return stored


class EntryLocationTable:
    """An in-memory table of the term and file location of each entry in the Raft log.

    ``start`` is the index of the last compacted entry, and the table begins with the entry after
    it. The table uses 24 bytes per entry, and lookups take constant time.
    """

    def __init__(self, start: int, start_term: int) -> None:
        self.start = start
        self.start_term = start_term
        self._terms = array("Q")
        self._segments = array("Q")
        self._offsets = array("I")
        self._lengths = array("I")

    @property
    def last(self) -> int:
        """The index of the last entry, or ``start`` if the log is empty."""
        return self.start + len(self._terms)

    @property
    def last_term(self) -> int:
        """The term of the entry at ``last``."""
        return self._terms[-1] if self._terms else self.start_term

    def term(self, index: int) -> int:
        """Return the term of the entry at ``index``. Raises LogCompacted or EntryUnavailable."""
        slot = index - self.start - 1
        if slot >= len(self._terms):
            raise EntryUnavailable(f"index {index}")
        if slot >= 0:
            return self._terms[slot]
        if slot == -1:
            return self.start_term
        raise LogCompacted(f"index {index}")

    def add_entry(self, sequence: int, location: EntryLocation) -> None:
        """Record the location of a log entry, which is stored in the segment numbered ``sequence``.

        The entry replaces all entries from its index on, and must not leave a gap.

        An entry that is already compacted is not added, but it still removes all later entries. If
        it is the last compacted entry, its term is saved as ``start_term``.
        """
        slot = location.index - self.start - 1
        if slot < 0:
            self._truncate(0)
            if slot == -1:
                self.start_term = location.term
            return
        assert slot <= len(self._terms), (location.index, self.last)
        if slot < len(self._terms):
            self._truncate(slot)
        self._terms.append(location.term)
        self._segments.append(sequence)
        self._offsets.append(location.offset)
        self._lengths.append(location.stored_bytes)

    def _truncate(self, slot: int) -> None:
        for column in (self._terms, self._segments, self._offsets, self._lengths):
            del column[slot:]

    def locate(self, index: int) -> tuple[int, EntryLocation]:
        """Return the segment sequence number and the location of the entry at ``index``."""
        slot = index - self.start - 1
        location = EntryLocation(index, self._terms[slot], self._offsets[slot], self._lengths[slot])
        return self._segments[slot], location

    def stored_bytes(self, index: int) -> int:
        """Return the length on disk of the data of the entry at ``index``."""
        return self._lengths[index - self.start - 1]

    def drop_prefix(self, index: int, term: int) -> None:
        """Remove the entries up to and including ``index``, whose term is ``term``."""
        count = index - self.start
        for column in (self._terms, self._segments, self._offsets, self._lengths):
            del column[:count]
        self.start, self.start_term = index, term
