"""The encodings of a commit, and the empty database that all members start from."""

from __future__ import annotations

import hashlib
import sqlite3
from pathlib import Path
from random import Random

import pytest

from dqlite_py.errors import InvariantBroken, StartRefused
from dqlite_py.vfs.checksums import page_checksum
from dqlite_py.vfs.file_header import empty_database_image, page_count_from_header, page_size_from_header
from dqlite_py.vfs.frames import (
    FULL_IMAGES_LZ4,
    FrameBatch,
    decode,
    encode,
    encode_deltas,
    encoded_database_bytes,
    has_deltas,
    resulting_checksums,
)
from dqlite_py.vfs.wal import LOST_PAGE
from tests.kit.simulation.replicated import PAGE_SIZES


def some_batch(page_size: int, count: int) -> FrameBatch:
    random = Random(count)
    pages = [(number * 7 + 1, random.randbytes(page_size)) for number in range(count)]
    return FrameBatch(page_size, count * 7, tuple(pages))


@pytest.mark.parametrize("page_size", PAGE_SIZES)
@pytest.mark.parametrize("count", [1, 2, 50])
def test_a_batch_round_trips(page_size: int, count: int) -> None:
    batch = some_batch(page_size, count)
    data = encode(batch)
    assert data[0] == FULL_IMAGES_LZ4
    assert decode(data) == batch
    assert decode(memoryview(data).tobytes()) == batch


def test_repetitive_pages_are_compressed() -> None:
    batch = FrameBatch(4096, 9, tuple((number, b"abcdefgh" * 512) for number in range(1, 9)))
    assert len(encode(batch)) < 1000


@pytest.mark.parametrize("cut", [0, 1, 5, 15, 40, -1])
def test_a_truncated_batch_is_refused(cut: int) -> None:
    with pytest.raises(InvariantBroken):
        decode(encode(some_batch(512, 3))[:cut])


def test_an_unknown_encoding_is_refused() -> None:
    with pytest.raises(InvariantBroken):
        decode(b"\x63" + encode(some_batch(512, 3))[1:])


@pytest.mark.parametrize("at", range(1, 16))
def test_a_wrong_header_is_refused(at: int) -> None:
    data = bytearray(encode(some_batch(512, 3)))
    data[at] ^= 0x40
    try:
        batch = decode(bytes(data))
    except InvariantBroken:
        return
    assert at in {1, 4, 5, 6, 7}  # an unused byte, and the page count, are not redundant
    assert batch.pages == some_batch(512, 3).pages


@pytest.mark.parametrize("page_size", PAGE_SIZES)
def test_the_initial_image_is_an_empty_database_in_wal_mode(tmp_path: Path, page_size: int) -> None:
    image = empty_database_image(page_size)
    assert len(image) == page_size == page_size_from_header(image)
    assert page_count_from_header(image) == 1
    path = tmp_path / "genesis.sqlite"
    path.write_bytes(image)
    session = sqlite3.connect(path)
    for pragma, value in (
        ("journal_mode", "wal"), ("page_size", page_size), ("page_count", 1), ("auto_vacuum", 2),
        ("integrity_check", "ok"), ("encoding", "UTF-8"), ("freelist_count", 0),
    ):  # fmt: skip
        assert session.execute(f"PRAGMA {pragma}").fetchall() == [(value,)]
    session.close()


def test_the_initial_image_never_changes() -> None:
    """Members of different versions must start from the same bytes."""
    for keys_hold, digest in (
        (True, "33e25de54641a08e047cbee056003fec9389889430ca005cb95a99f4577221fb"),
        (False, "f4a1eb004884a7b0dcff75e51e5b1d28e235bee24d0112d250fe6bfb0599287f"),
    ):
        images = b"".join(empty_database_image(size, foreign_keys=keys_hold) for size in PAGE_SIZES)
        assert hashlib.sha256(images).hexdigest() == digest


@pytest.mark.parametrize("page_size", [0, 256, 1000, 131072])
def test_other_page_sizes_are_refused(page_size: int) -> None:
    with pytest.raises(StartRefused):
        empty_database_image(page_size)


def test_only_wal_databases_have_a_page_size() -> None:
    image = bytearray(empty_database_image(4096))
    assert page_size_from_header(bytes(image[:99])) is None
    image[18] = 1
    assert page_size_from_header(bytes(image)) is None
    assert page_size_from_header(bytes(4096)) is None


def changed(batch: FrameBatch) -> FrameBatch:
    """Return the batch with a few bytes changed in each page."""
    random = Random(9)
    pages = [(number, image[:100] + random.randbytes(30) + image[130:]) for number, image in batch.pages]
    return FrameBatch(batch.page_size, batch.page_count, tuple(pages))


@pytest.mark.parametrize("page_size", PAGE_SIZES)
def test_deltas_are_small_and_produce_the_same_pages(page_size: int) -> None:
    before = some_batch(page_size, 20)
    after, images = changed(before), dict(before.pages)
    images.pop(8)  # a page without a previous image
    data = encode_deltas(after, lambda number: images.get(number, b""))
    assert decode(data, images.__getitem__) == after
    if page_size < 65536:  # LZ4 does not look that far back
        assert len(data) < 20 * 120 + 2 * page_size
    assert has_deltas(data)
    assert not has_deltas(encode(after))


def test_a_delta_on_the_wrong_page_gives_a_lost_page() -> None:
    before = some_batch(4096, 4)
    after, images = changed(before), dict(before.pages)
    data = encode_deltas(after, images.__getitem__)
    images[1] = images[8]
    images[15] = images[15][:200] + b"?" + images[15][201:]
    images[22] = LOST_PAGE
    assert [image for _, image in decode(data, images.__getitem__).pages] == [
        LOST_PAGE, after.pages[1][1], LOST_PAGE, LOST_PAGE,
    ]  # fmt: skip
    assert {image for _, image in decode(data).pages} == {LOST_PAGE}


@pytest.mark.parametrize("cut", [1, 5, 11, 20, 40, -1])
def test_truncated_deltas_are_refused(cut: int) -> None:
    before = some_batch(512, 3)
    data = encode_deltas(changed(before), dict(before.pages).__getitem__)
    with pytest.raises(InvariantBroken):
        decode(data[:cut], dict(before.pages).__getitem__)


def test_both_encodings_reveal_the_checksums_of_their_pages() -> None:
    batch = some_batch(512, 4)
    expected = {number: page_checksum(number, image) for number, image in batch.pages}
    deltas = encode_deltas(batch, lambda number: bytes(512) if number % 2 else b"")
    assert resulting_checksums(deltas) == resulting_checksums(encode(batch)) == expected


@pytest.mark.parametrize("page_size", PAGE_SIZES)
def test_the_database_size_is_known_without_decoding_the_batch(page_size: int) -> None:
    batch = FrameBatch(page_size, 70_000, ((2, bytes(page_size)),))
    assert encoded_database_bytes(encode(batch)) == 70_000 * page_size
