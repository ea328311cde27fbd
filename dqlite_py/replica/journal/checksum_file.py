"""The persistent page checksums of one database, stored in two identical files next to it.

Each file records the database's base index, the Raft log index that the database file reflects. A
stale file left by another version of this program is therefore recognized. Missing or stale
checksums are recomputed from the database, which would accept an already damaged page as valid. The
second copy keeps damage to one checksum file from forcing that recomputation.

Format (little-endian): ``magic 4s, version u32``, followed by one batch for each checkpoint. A
batch is ``magic u32, body length u32, base index u64, last write index u64, pages in the file u32,
crc32 u32`` and a body. The last write index names the last log entry that changed the database. The
CRC covers the rest of the batch and is seeded with the batch's offset.

The body consists of runs: ``first page u32, count u32`` and ``count`` checksums of 4 bytes. A run
with first page 0 has ``count`` bytes instead. They are the metadata of the entry at the last write
index, which may have been compacted out of the log.
"""

from __future__ import annotations

import struct
from array import array
from collections.abc import Iterable, Iterator
from typing import Final, NamedTuple
from zlib import crc32

from dqlite_py.errors import classify_disk_error
from dqlite_py.lib.seams import Disk, replace_file
from dqlite_py.replica.journal.base_index import BaseIndex

# The format of a data directory with these files; otherwise the same as format 1.
FORMAT_VERSION: Final = 2
_FILE_HEADER: Final = struct.Struct("<4sI")
_MAGIC: Final = b"DQPS"
_BATCH: Final = struct.Struct("<IIQQI")
_BATCH_MAGIC: Final = 0x53425144
_CRC: Final = struct.Struct("<I")
_RUN: Final = struct.Struct("<II")
_SLACK_BYTES: Final = 64 << 10  # outdated checksums that are tolerated before the file is rewritten


class ChecksumFile:
    """Loads and stores the page checksums of one database. Used only by its checkpoint thread."""

    def __init__(self, disk: Disk, path: str) -> None:
        self._disk = disk
        self._paths = path, f"{path}-copy"
        self.entry_metadata = b""  # of the base's last entry, as read by ``load``
        # How ``load`` handled damage; empty if there was none, or only a crash.
        self.repair_action = ""
        self._end = 0  # offset of the next batch; 0 if the files must be rewritten

    def load(self, base: BaseIndex) -> array[int] | None:
        """Return the stored page checksums of the database file, or None if missing or stale.

        ``base`` is the Raft log index that the database file reflects. A checkpoint stores the
        checksums before it stores that index, so the checksums may be newer than ``base``. That is
        safe: pages changed after ``base`` are in the log, and are not read from the file until they
        have been written again. Raises DiskFailed.
        """
        files = [self._read(path) for path in self._paths]
        if files == [None, None]:
            return None
        primary, copy = (data or b"" for data in files)
        content = _parse(primary, base)
        valid = primary[: content.end]
        if content.checksums is None or content.end < len(primary):  # damaged, or torn by a crash
            other = _parse(copy, base)
            if other.checksums is not None and (content.checksums is None or other.end > content.end):
                content, valid = other, copy[: other.end]
                # After a crash the copy is older, never newer.
                self.repair_action = "restored from the second checksum file"
            # A crash can tear only one of the two files.
            elif content.checksums is None and other.end < len(copy):
                self.repair_action = "recomputed from the current pages"
        self.entry_metadata = content.entry_metadata
        if content.checksums is not None:
            self._repair(valid, content.synced_end, primary, copy)
        return content.checksums

    @property
    def is_durable(self) -> bool:
        """Whether both copies of the checksum file durably hold what was last loaded or stored."""
        return self._end > 0

    def _read(self, path: str) -> bytes | None:
        try:
            return self._disk.read(path)
        except FileNotFoundError:
            return None
        except OSError as error:  # pragma: no cover - disk error
            raise classify_disk_error(path, error) from error

    def _repair(self, valid: bytes, synced_end: int, *contents: bytes) -> None:
        """Durably write the bytes ``valid`` to both copies of the checksum file.

        A copy that already has these bytes is still rewritten from offset ``synced_end`` on. After
        a failed sync that part may exist only in the page cache, and losing it would also lose
        everything appended later.
        """
        try:
            for path, data in zip(self._paths, contents, strict=True):
                if data != valid:
                    replace_file(self._disk, path, valid)
                elif synced_end < len(valid):
                    self._append(path, valid[synced_end:], synced_end)
        except OSError:
            return  # a full disk must not prevent a start; the next checkpoint writes the files
        self._end = len(valid)

    def store(self, base: BaseIndex, checksums: array[int], changed: Iterable[int]) -> None:
        """Durably store the page checksums of the database file as of the log index ``base``.

        ``changed`` lists the pages that changed since the last call. Call this after the database
        file is synced and before ``base`` is written to the base index file. Raises DiskFailed.
        """
        total_bytes = len(checksums) * checksums.itemsize
        metadata = _RUN.pack(0, len(base.entry_metadata)) + base.entry_metadata if base.entry_metadata else b""
        end, self._end = self._end, 0  # after any failure the files must be rewritten
        if end and end <= 2 * total_bytes + _SLACK_BYTES:
            runs = b"".join(_encode_runs(checksums, sorted(changed)))
            batch = _encode_batch(end, base, len(checksums), metadata + runs)
        else:
            end = 0
            runs = _RUN.pack(1, len(checksums)) + checksums.tobytes()
            batch = _FILE_HEADER.pack(_MAGIC, FORMAT_VERSION) + _encode_batch(
                _FILE_HEADER.size, base, len(checksums), metadata + runs
            )
        for path in self._paths:
            try:
                if end:
                    self._append(path, batch, end)
                else:
                    replace_file(self._disk, path, batch)
            except OSError as error:
                raise classify_disk_error(path, error) from error
        self._end = end + len(batch)

    def _append(self, path: str, batch: bytes, end: int) -> None:
        file = self._disk.open(path)
        try:
            file.pwrite(batch, end)
            file.fdatasync()
        finally:
            file.close()

    def remove_copy(self) -> None:
        """Free the space of the second file until the next ``store`` or ``load``. Raises OSError."""
        self._end = 0
        if self._disk.exists(self._paths[1]):
            self._disk.unlink(self._paths[1])

    def remove(self) -> None:
        """Delete both copies of the checksum file. This is durable once the directory is synced."""
        for path in self._paths:
            if self._disk.exists(path):
                self._disk.unlink(path)


class _Content(NamedTuple):
    """The page checksums parsed from one checksum file, and how much of that file is valid.

    ``checksums`` is None if the file is invalid or stale. The file is valid up to offset ``end``,
    and known to be durable up to offset ``synced_end``.
    """

    checksums: array[int] | None  # None if they are older than the base
    entry_metadata: bytes  # of the base's last entry
    end: int  # offset after the last valid batch
    synced_end: int  # the file is known to be durable up to this offset


def _parse(data: bytes, base: BaseIndex) -> _Content:
    """Parse the bytes of a page checksum file, which has one batch of checksums per checkpoint.

    ``base`` is the Raft log index that the database file reflects. Checksums that are older than
    the database file are stale, and are returned as None.

    The result also says up to which offset the checksum file is known to be durable. The first
    batch is synced before the file is renamed into place, so it is always durable. The batch for
    ``base`` is synced before ``base`` itself is stored, so everything up to the first such batch is
    durable too.
    """
    if data[: _FILE_HEADER.size] != _FILE_HEADER.pack(_MAGIC, FORMAT_VERSION):
        return _Content(None, b"", 0, 0)
    checksums, last_frames, base_metadata, end = array("I"), -1, b"", _FILE_HEADER.size
    first_end = base_end = 0
    while batch := _decode_batch(data, end):
        index, batch_last_frames, page_count, body, end = batch
        # A batch that only adds missing checksums may name an older entry.
        last_frames = max(last_frames, batch_last_frames)
        metadata = _apply_batch(checksums, page_count, body)
        if batch_last_frames == base.last_write_index:
            base_metadata = metadata
        first_end = first_end or end
        if index == base.index:
            base_end = base_end or end
    is_current = last_frames >= base.last_write_index
    return _Content(checksums if is_current else None, base_metadata, end, base_end or first_end)


def _encode_batch(offset: int, base: BaseIndex, page_count: int, body: bytes) -> bytes:
    lead = _BATCH.pack(_BATCH_MAGIC, len(body), base.index, base.last_write_index, page_count)
    return lead + _CRC.pack(crc32(body, crc32(lead, offset))) + body


def _decode_batch(data: bytes, offset: int) -> tuple[int, int, int, memoryview, int] | None:
    """Decode the batch of page checksums at ``offset``, or return None if it is invalid.

    Returns the log index that the database file reflects, the index of the last entry that changed
    the database, the page count, the batch's body and its end offset.
    """
    start = offset + _BATCH.size + _CRC.size
    if len(data) < start:
        return None
    magic, length, index, last_frames, page_count = _BATCH.unpack_from(data, offset)
    view = memoryview(data)
    body = view[start : start + length]
    if magic != _BATCH_MAGIC or len(body) != length:
        return None
    (crc,) = _CRC.unpack_from(data, offset + _BATCH.size)
    if crc != crc32(body, crc32(view[offset : offset + _BATCH.size], offset)):
        return None
    return index, last_frames, page_count, body, start + length


def _encode_runs(checksums: array[int], numbers: list[int]) -> Iterator[bytes]:
    """Encode the checksums of the sorted page ``numbers`` as runs of consecutive pages.

    Pages beyond the end of ``checksums`` are skipped.
    """
    at, end = 0, len(numbers)
    while at < end and numbers[at] <= len(checksums):
        first = number = numbers[at]
        while at < end and numbers[at] == number <= len(checksums):
            at, number = at + 1, number + 1
        yield _RUN.pack(first, number - first)
        yield checksums[first - 1 : number - 1].tobytes()


def _apply_batch(checksums: array[int], page_count: int, body: memoryview) -> bytes:
    """Update ``checksums`` with the page checksums that one checkpoint stored in ``body``.

    Returns the metadata of the last Raft entry that changed the database, if ``body`` has it.
    """
    del checksums[page_count:]
    checksums.frombytes(bytes((page_count - len(checksums)) * checksums.itemsize))
    at, metadata = 0, b""
    while at < len(body):
        first, count = _RUN.unpack_from(body, at)
        at += _RUN.size
        if not first:
            metadata = body[at : at + count].tobytes()
            at += count
            continue
        checksums[first - 1 : first - 1 + count] = array("I", body[at : at + count * checksums.itemsize].tobytes())
        at += count * checksums.itemsize
    return metadata
