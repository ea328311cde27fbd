"""Replacement of a database's content with the pages of another file, in one WAL commit."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Final, TypeAlias

from dqlite_py.errors import DiskFull, RequestTooLarge
from dqlite_py.vfs.file_header import empty_database_image, page_count_from_header
from dqlite_py.vfs.frames import FrameBatch, inject_frames
from dqlite_py.vfs.wal import VirtualWal
from dqlite_py.vfs.wal_index import WalIndex

ReplacementSource: TypeAlias = Callable[[int], Iterable[bytes]]
"""A function that yields a database file in chunks of the given size.

The file must use UTF-8, incremental vacuum and the page size of the database that it replaces.
"""

# SQLite never writes the page at this offset (file format, section 1.4).
LOCK_BYTE_OFFSET: Final = 1 << 30
_CHUNK_BYTES: Final = 256 << 10
# Fields of the database header. Source: SQLite database file format, section 1.3.
_JOURNAL_FORMAT, _SCHEMA_COOKIE, _VACUUM_MODE = slice(18, 20), slice(40, 44), slice(64, 68)


def write_replacement_pages(
    wal: VirtualWal,
    index: WalIndex,
    replacement: ReplacementSource,
    *,
    schema_version: int,
    foreign_keys: bool,
    max_memory_frames: int,
) -> None:
    """Append all pages of ``replacement`` to the WAL, and publish them as one commit.

    The first ``max_memory_frames`` frames stay in memory. The new header has the given schema
    cookie and foreign key default (see ``vfs/file_header``). Raises RequestTooLarge if the disk is
    full, or any error of ``replacement``; nothing is published then.
    """
    page_size = wal.page_size
    lock_page = LOCK_BYTE_OFFSET // page_size + 1
    next_page, page_count, staged_frames = 1, 0, 0
    for chunk in replacement(_CHUNK_BYTES):
        images = [chunk[at : at + page_size] for at in range(0, len(chunk), page_size)]
        if next_page == 1:
            images[0] = _first_page(images[0], schema_version, foreign_keys=foreign_keys)
            page_count = page_count_from_header(images[0])
        pages = tuple(page for page in enumerate(images, next_page) if page[0] != lock_page)
        next_page += len(images)
        batch = FrameBatch(page_size, page_count, pages)
        is_last = next_page > page_count
        try:
            staged_frames = inject_frames(
                wal, index, batch, staged_frames, max_memory_frames, is_last=is_last, is_committed=False
            )
        except DiskFull as error:
            raise RequestTooLarge from error


def _first_page(image: bytes, schema_version: int, *, foreign_keys: bool) -> bytes:
    page, empty = bytearray(image), empty_database_image(len(image), foreign_keys=foreign_keys)
    for where in (_JOURNAL_FORMAT, _VACUUM_MODE):
        page[where] = empty[where]
    page[_SCHEMA_COOKIE] = (schema_version & 0xFFFFFFFF).to_bytes(4, "big")
    return bytes(page)
