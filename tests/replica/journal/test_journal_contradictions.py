"""Files with valid checksums but inconsistent content are refused; no crash can produce them."""

from __future__ import annotations

import struct
from collections.abc import Callable
from random import Random
from zlib import crc32

import msgpack
import pytest

from dqlite_py.errors import CorruptFile, DiskFailed
from dqlite_py.raft import ConfState, Entry, EntryKind, HardState
from dqlite_py.replica.journal import AppendBatch, DataDir, LogManifest, LogStorageLimits, MemberIdentity, RaftStorage
from dqlite_py.replica.journal import base_index as base
from dqlite_py.replica.journal import manifest as manifests
from dqlite_py.replica.journal.datadir import MANIFEST_FILE, store_checksummed
from dqlite_py.replica.journal.reserve import DiskReserve
from dqlite_py.replica.journal.segment import (
    FIRST_BATCH_OFFSET,
    EntryLocation,
    SegmentHeader,
    checksum_seed,
    decode_batch,
    decode_entry,
    decode_header,
    encode_batch,
)
from dqlite_py.replica.journal.spare_segments import SpareSegmentPool
from tests.kit.simulation.disk import SimulatedDisk

LOG = "/log"
START = LogManifest(1, 0, 0, ConfState((1,)))
LIMITS = LogStorageLimits(segment_bytes=2048, first_segment_bytes=2048, zeroing_step_bytes=2048)
FIRST = f"{LOG}/{1:016x}.seg"
SEED = checksum_seed(1)
ENTRY = Entry(1, 1, EntryKind.NORMAL, b"data")


def write(disk: SimulatedDisk, path: str, data: bytes) -> None:
    file = disk.open(path, create=not disk.exists(path))
    file.pwrite(data, 0)
    file.fdatasync()
    file.close()


def segment(sequence: int, hard_state: HardState | None, *entries: Entry) -> bytes:
    header = SegmentHeader(sequence, 1, 0, 0, 2048)
    batch, _ = encode_batch(checksum_seed(sequence), FIRST_BATCH_OFFSET, hard_state, entries)
    return (header.encode() + batch).ljust(2048, b"\0")


@pytest.mark.parametrize(
    ("data", "detail"),
    [
        (segment(2, HardState(1, 0, 0), ENTRY), "file name"),
        (segment(1, None, ENTRY), "hard state"),
        (segment(1, HardState(1, 0, 0), Entry(1, 3)), "entries before 3 are missing"),
    ],
)
def test_segment_that_no_writer_produces_is_refused_and_unchanged(data: bytes, detail: str) -> None:
    disk = SimulatedDisk(Random(1))
    disk.mkdir(LOG)
    write(disk, FIRST, data)
    with pytest.raises(CorruptFile, match=detail):
        RaftStorage.open(disk, LOG, START, LIMITS)
    assert disk.files()[FIRST] == data


def test_header_with_a_wrong_magic_and_a_valid_checksum_is_refused() -> None:
    body = b"SOMETHIN" + SegmentHeader(1, 1, 0, 0, 2048).encode()[8:56]
    data = (body + struct.pack("<I", crc32(body))).ljust(FIRST_BATCH_OFFSET, b"\0")
    with pytest.raises(CorruptFile, match="log segment"):
        decode_header(FIRST, data)


def recounted(count: int) -> bytes:
    """Return a one-entry batch whose header has a valid checksum but claims ``count`` records."""
    batch, _ = encode_batch(SEED, 0, None, [ENTRY])
    magic, _, body_bytes, _, durable = struct.unpack_from("<IIIIQ", batch)
    checksum = crc32(struct.pack("<IIQ", body_bytes, count, durable), SEED)
    head = struct.pack("<IIIIQ", magic, checksum, body_bytes, count, durable)
    (end_magic,) = struct.unpack_from("<I", batch, len(batch) - 8)
    return head + batch[24:-8] + struct.pack("<II", end_magic, checksum)


@pytest.mark.parametrize("count", [0, 2])
def test_batch_with_a_wrong_record_count_is_invalid(count: int) -> None:
    assert decode_batch(recounted(1), SEED, 0) is not None
    assert decode_batch(recounted(count), SEED, 0) is None


@pytest.mark.parametrize("other", [{"index": 2}, {"term": 2}])
def test_record_with_another_index_or_term_is_not_decoded(other: dict[str, int]) -> None:
    batch, (placement,) = encode_batch(SEED, 0, None, [ENTRY])
    assert decode_entry(batch, 0, SEED, placement) == ENTRY
    wanted = {"index": 1, "term": 1} | other
    elsewhere = EntryLocation(offset=placement.offset, stored_bytes=placement.stored_bytes, **wanted)
    assert decode_entry(batch, 0, SEED, elsewhere) is None


def test_segment_truncated_while_open_is_reported_as_damaged() -> None:
    disk = SimulatedDisk(Random(1))
    limits = LogStorageLimits(segment_bytes=2048, first_segment_bytes=2048, zeroing_step_bytes=2048, cache_bytes=1)
    storage = RaftStorage.open(disk, LOG, START, limits)
    for index in (1, 2):
        entry = Entry(1, index, EntryKind.NORMAL, b"x" * 300)
        storage.publish(storage.write([AppendBatch((entry,), HardState(1, 0, index - 1))]))
    disk.open(FIRST).truncate(FIRST_BATCH_OFFSET + 300)
    with pytest.raises(CorruptFile, match="entry 1 is damaged"):
        storage.entries(1, 2, 1 << 20)


def test_base_index_with_a_wrong_length_is_refused() -> None:
    disk = SimulatedDisk(Random(1))
    store_checksummed(disk, "/a.base", b"DQPB", base.VERSION, bytes(15))
    with pytest.raises(CorruptFile, match="base index"):
        base.load(disk, "/a.base")


@pytest.mark.parametrize("content", [[1, 2], [1, 2, 3, [1], b""], 7])
def test_manifest_with_a_wrong_structure_is_refused(content: object) -> None:
    disk = SimulatedDisk(Random(1))
    body = msgpack.packb(content)
    store_checksummed(disk, f"/{MANIFEST_FILE}", b"DQPM", manifests.VERSION, body)
    with pytest.raises(CorruptFile, match="manifest"):
        manifests.load(disk, "")


def failing(disk: SimulatedDisk, part: str) -> None:
    disk.fault = lambda operation, path: OSError(5, "I/O") if part in path else None


@pytest.mark.parametrize(
    ("part", "act"),
    [
        ("/db", lambda disk, opened: DataDir.open(disk, "/e")),
        ("token", lambda disk, opened: opened.load_token()),
        ("token", lambda disk, opened: opened.store_token("secret")),
        ("identity", lambda disk, opened: opened.store_identity(MemberIdentity(1, 2, "n"))),
    ],
)
def test_disk_error_in_the_data_directory_names_the_path(
    part: str, act: Callable[[SimulatedDisk, DataDir], object]
) -> None:
    disk = SimulatedDisk(Random(1))
    opened = DataDir.open(disk, "/d")
    disk.mkdir("/e")
    failing(disk, part)
    with pytest.raises(DiskFailed) as caught:
        act(disk, opened)
    assert part in caught.value.path


def test_full_disk_while_creating_a_segment_raises_disk_failed() -> None:
    disk = SimulatedDisk(Random(1))
    disk.mkdir(LOG)
    pool = SpareSegmentPool(disk, DiskReserve(disk, LOG, 0), LOG, 4096, 1024)
    disk.fault = lambda operation, path: OSError(28, "full") if operation == "pwrite" else None
    with pytest.raises(DiskFailed, match="full"):
        pool.take(100, 2048)
