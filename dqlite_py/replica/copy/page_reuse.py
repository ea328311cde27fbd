"""Page reuse during a snapshot transfer: pages that the receiver already has are not sent.

The sender sends the digests of a range of pages. The receiver reports which of them match its own
file, and copies those pages locally. Concurrent writes to that file are harmless, because each page
is compared by its content and the finished file is verified by its SHA-256. A receiver that lacks
the database is sent every page.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from hashlib import blake2b
from typing import Final

from dqlite_py.errors import CorruptFile
from dqlite_py.replica.sqlite.frozen_file import MAX_FILE_READ_BYTES

PAGE_DIGESTS_CALL: Final = "snapshot.own"
DIGEST_WINDOW_BYTES: Final = 4 << 20  # of the file per call; the receiver holds as much in memory
DIGEST_BYTES: Final = 16


def page_digests(image: bytes, page_size: int) -> bytes:
    """Return the concatenated digests of the pages in ``image``."""
    view = memoryview(image)
    return b"".join(
        blake2b(view[at : at + page_size], digest_size=DIGEST_BYTES).digest() for at in range(0, len(image), page_size)
    )


def find_matching_pages(
    read: Callable[[int, int], bytes], page_size: int, offset: int, wanted_digests: bytes
) -> dict[int, bytes]:
    """Return the pages of a local database file that match the snapshot sender's digests. Blocks.

    ``read`` takes an offset and a length. ``wanted_digests`` has one digest per page, starting at
    byte ``offset``. The result maps file offsets to pages.
    """
    pages = {}
    step = max(1, MAX_FILE_READ_BYTES // page_size)
    count = len(wanted_digests) // DIGEST_BYTES
    for first in range(0, count, step):
        at = offset + first * page_size
        try:
            data = read(at, min(step, count - first) * page_size)
        except CorruptFile:  # pragma: no cover - concurrent snapshot
            continue  # a checkpoint is writing these pages, or the scrubber will find the damage
        for start in range(0, len(data), page_size):
            page = data[start : start + page_size]
            digest_offset = (first + start // page_size) * DIGEST_BYTES
            if page_digests(page, page_size) == wanted_digests[digest_offset : digest_offset + DIGEST_BYTES]:
                pages[at + start] = page
    return pages


def missing_ranges(reusable: bytes, offset: int, page_size: int, end: int) -> Iterator[tuple[int, int]]:
    """Yield the start and end offsets of the byte ranges that must be sent.

    ``reusable`` has one byte for each page from ``offset`` on, which is 1 if the receiver has the
    page.
    """
    start = 0
    while (start := reusable.find(0, start)) >= 0:
        stop = reusable.find(1, start)
        stop = len(reusable) if stop < 0 else stop
        yield offset + start * page_size, min(end, offset + stop * page_size)
        start = stop
