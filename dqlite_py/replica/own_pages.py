"""Page reuse during a snapshot transfer: pages that the receiver already has are not sent.

The sender sends the digests of a range of pages. The receiver reports which of them match its own
file, and copies those pages locally. Concurrent writes to that file are harmless, because each page
is compared by its content and the finished file is verified by its SHA-256. A receiver that does
not support the call, or lacks the database, is sent every page.
"""

from __future__ import annotations

from collections.abc import Iterator
from hashlib import blake2b
from typing import Final

from dqlite_py.errors import CorruptFile
from dqlite_py.sqlite.database import READ_BYTES_MAX, Database

CALL: Final = "snapshot.own"
ASKED_BYTES: Final = 4 << 20  # of the file per call; the receiver holds as much in memory
DIGEST_BYTES: Final = 16


def digests(image: bytes, page_size: int) -> bytes:
    """Return the concatenated digests of the pages in ``image``."""
    view = memoryview(image)
    return b"".join(
        blake2b(view[at : at + page_size], digest_size=DIGEST_BYTES).digest()
        for at in range(0, len(image), page_size)
    )


def found(database: Database, offset: int, named: bytes) -> dict[int, bytes]:
    """(writer) Return the local pages from ``offset`` on that match the digests, by offset."""
    page_size, pages = database.page_size, {}
    step = max(1, READ_BYTES_MAX // page_size)
    count = len(named) // DIGEST_BYTES
    for first in range(0, count, step):
        at = offset + first * page_size
        try:
            data = database.read_image(at, min(step, count - first) * page_size)
        except CorruptFile:  # pragma: no cover - concurrent snapshot
            continue  # a checkpoint is writing these pages, or the scrubber will find the damage
        for start in range(0, len(data), page_size):
            page = data[start : start + page_size]
            name = (first + start // page_size) * DIGEST_BYTES
            if digests(page, page_size) == named[name : name + DIGEST_BYTES]:
                pages[at + start] = page
    return pages


def lacking(own: bytes, offset: int, page_size: int, end: int) -> Iterator[tuple[int, int]]:
    """Yield the start and end offsets of the byte ranges that must be sent.

    ``reusable`` has one byte for each page from ``offset`` on, which is 1 if the receiver has the
    page.
    """
    start = 0
    while (start := own.find(0, start)) >= 0:
        stop = own.find(1, start)
        stop = len(own) if stop < 0 else stop
        yield offset + start * page_size, min(end, offset + stop * page_size)
        start = stop
