"""Segments: the files that hold archived log entries.

A segment holds consecutive entries of one timeline. It also *covers* a period: for every time in
that period, the commit times in the segment determine which entries had been committed. A segment
without entries only extends the covered period of an idle cluster.

The name carries everything that listing, retention and planning need, so none of them reads or
decrypts a file::

    format 3: as in format 2, but with the ending .changes.z[.age]
    format 2: NODE[,MARKS]-TERM+CRC+FROM_MS+SPAN_MS-CLUSTER-FIRST-LAST-UNIXTIME.changes[.age]
    format 1: NODE-CLUSTER-FIRST-LAST-UNIXTIME.changes

``TERM`` and ``CRC`` are the term of entry ``LAST`` and the CRC-32 of its data, by which a server
recognizes its own history; both are 0 if unknown. ``FROM_MS`` is 0 if no period is covered.
``MARKS`` are the history marks (see ``history``) at entries ``FIRST - 1`` and ``LAST``. Older names lack them.

The content is the MessagePack list ``[format, header, entries]``, followed by its SHA-256. Each
entry is ``[index, term, time, data]``. The header is the cluster id in format 1, and
``[cluster id, first, last, from_ms, until_ms]`` in format 2. In format 1, the time of an entry is
when that server archived it, which is only an upper bound of its commit time.

Format 3 is format 2 with the list compressed by zlib; the SHA-256 is that of the compressed bytes. Only
``--snapshot-history`` writes it.
"""

from __future__ import annotations

import os
import re
import zlib
from collections.abc import Sequence
from hashlib import sha256
from typing import Any, Final, NamedTuple
from urllib.parse import quote, unquote

import msgpack

from dqlite_py.backup.formats.history import UNKNOWN_MARK
from dqlite_py.backup.formats.snapshot_file import SnapshotRefused
from dqlite_py.backup.storage import encryption
from dqlite_py.backup.storage import files as storage
from dqlite_py.backup.storage.encryption import AgeIdentities, AgeRecipients

SEGMENT_FORMAT: Final = 3
_UNCOMPRESSED_FORMAT: Final = 2
_COMPRESSED_SUFFIX: Final = ".z"
_COMPRESSION_LEVEL: Final = 1
_DIGEST_BYTES: Final = 32
_NAME: Final = re.compile(
    r"(?P<node>[^+]+?)(?:,(?P<previous_mark>[0-9a-f]{8})(?P<last_mark>[0-9a-f]{8}))?"
    r"(?:-(?P<term>\d+)\+(?P<crc>[0-9a-f]{8})\+(?P<from>\d{1,14})\+(?P<span>\d{1,14}))?"
    r"-(?P<cluster>[0-9a-f]+)-(?P<first>\d+)-(?P<last>\d+)-(?P<time>\d{1,11})\.changes(?:\.z)?(?:\.age)?",
    re.ASCII,
)


class ArchivedEntry(NamedTuple):
    """One archived log entry."""

    log_index: int
    term: int
    unix_s: float | None  # None: it was committed at some time before the covered period
    data: bytes | None  # None: a membership change, which affects no database


class TimePeriod(NamedTuple):
    """A closed interval of Unix time in milliseconds."""

    from_ms: int
    until_ms: int

    def contains(self, unix_s: float) -> bool:
        """Return whether the time lies in the period, at a precision of one millisecond."""
        return self.from_ms <= to_ms(unix_s) <= self.until_ms


class ArchiveSegment(NamedTuple):
    """A file of archived log entries, as its file name describes it.

    If it has no entries, ``first_index == last_index + 1``.
    """

    first_index: int
    last_index: int
    name: str
    member_name: str
    cluster_id: int
    last_term: int
    period: TimePeriod | None
    written_unix_s: int
    size_bytes: int
    has_commit_times: bool  # false in format 1
    last_crc: int = 0
    previous_mark: int = UNKNOWN_MARK  # at ``first_index - 1``
    last_mark: int = UNKNOWN_MARK

    @property
    def is_compressed(self) -> bool:
        """Whether the file has format 3."""
        return self.name.removesuffix(encryption.ENCRYPTED_SUFFIX).endswith(_COMPRESSED_SUFFIX)


class SegmentBatch(NamedTuple):
    """The log entries and metadata for one archive file (a segment) that has not been written yet."""

    first_index: int
    last_index: int
    last_term: int
    period: TimePeriod | None
    changes: Sequence[ArchivedEntry]
    last_crc: int = 0
    previous_mark: int = UNKNOWN_MARK  # at ``first_index - 1``
    last_mark: int = UNKNOWN_MARK


def to_ms(unix_s: float) -> int:
    """Return a time in whole milliseconds, the precision of commit times."""
    return round(unix_s * 1000)


def parse_name(name: str, size_bytes: int = 0) -> ArchiveSegment | None:
    """Return the segment that has this file name, or None for any other file."""
    match = _NAME.fullmatch(name)
    if match is None:
        return None
    first, last, from_ms = int(match["first"]), int(match["last"]), int(match["from"] or 0)
    if first > last + 1:
        return None
    period = TimePeriod(from_ms, from_ms + int(match["span"])) if from_ms else None
    source = unquote(match["node"]), int(match["cluster"], 16), int(match["term"] or 0)
    file = int(match["time"]), size_bytes, match["term"] is not None
    crc, previous_mark, last_mark = (int(match[field] or "0", 16) for field in ("crc", "previous_mark", "last_mark"))
    return ArchiveSegment(first, last, name, *source, period, *file, crc, previous_mark, last_mark)


def encode_segment(
    node: str, cluster_id: int, batch: SegmentBatch, now_s: float, recipients: AgeRecipients, *, compress: bool = False
) -> tuple[ArchiveSegment, list[bytes]]:
    """Return the segment for a batch of log entries, and the chunks of its file. Blocks; raises SnapshotRefused."""
    from_ms, until_ms = batch.period or (0, 0)
    marks = f",{batch.previous_mark:08x}{batch.last_mark:08x}" if batch.previous_mark or batch.last_mark else ""
    name = (
        f"{quote(node, safe='')}{marks}-{batch.last_term}+{batch.last_crc:08x}"
        f"+{from_ms}+{until_ms - from_ms}"
        f"-{cluster_id:x}-{batch.first_index}-{batch.last_index}-{int(now_s) + 1}.changes"
    )
    header = [cluster_id, batch.first_index, batch.last_index, from_ms, until_ms]
    body = msgpack.packb([SEGMENT_FORMAT if compress else _UNCOMPRESSED_FORMAT, header, batch.changes])
    if compress:
        name, body = name + _COMPRESSED_SUFFIX, zlib.compress(body, _COMPRESSION_LEVEL)
    chunks = [body, sha256(body).digest()]
    if recipients:
        name += encryption.ENCRYPTED_SUFFIX
        chunks = [encryption.encrypt_bytes(b"".join(chunks), recipients)]
    segment = parse_name(name, sum(map(len, chunks)))
    assert segment is not None, name
    return segment, chunks


def write_segment(location: str, segment: ArchiveSegment, chunks: Sequence[bytes]) -> ArchiveSegment:
    """Store an encoded segment atomically and durably, and return it. Blocks; raises SnapshotRefused."""
    storage.create_destination(location)
    storage.store_bytes(os.path.join(location, segment.name), chunks)
    return segment


def read_segment(location: str, segment: ArchiveSegment, identities: AgeIdentities) -> list[ArchivedEntry]:
    """Return the entries of a segment, after checking them against its digest and its name.

    Blocks. Raises SnapshotRefused, or its subclass KeyRequired if no identity decrypts the file.
    """
    path = os.path.join(location, segment.name)
    data = storage.read_bytes(path)
    if segment.name.endswith(encryption.ENCRYPTED_SUFFIX):
        data = encryption.decrypt_bytes(data, identities, path)
    body = memoryview(data)[:-_DIGEST_BYTES]
    if sha256(body).digest() != data[-_DIGEST_BYTES:]:
        raise SnapshotRefused(reason=f"{path} is damaged: its SHA-256 does not match")
    try:
        version, header, rows = msgpack.unpackb(zlib.decompress(body) if segment.is_compressed else body)
        if version > SEGMENT_FORMAT:
            raise SnapshotRefused(reason=f"{path} has format {version}, but this version reads up to {SEGMENT_FORMAT}")
        changes = [ArchivedEntry(*row) for row in rows]
    except (ValueError, TypeError, zlib.error) as error:
        raise SnapshotRefused(reason=f"{path} is not a valid file of archived changes") from error
    indexes = [change.log_index for change in changes]
    is_complete = len(indexes) == segment.last_index + 1 - segment.first_index and all(
        index == expected for expected, index in enumerate(indexes, segment.first_index)
    )
    if header != _header_of(segment) or not is_complete:
        raise SnapshotRefused(reason=f"{path} was renamed: its content does not match its name")
    return changes


def _header_of(segment: ArchiveSegment) -> Any:
    if not segment.has_commit_times:
        return segment.cluster_id
    return [segment.cluster_id, segment.first_index, segment.last_index, *(segment.period or (0, 0))]
