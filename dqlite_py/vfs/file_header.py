"""The header of a SQLite database file, and the empty database that every replica starts from."""

from __future__ import annotations

import struct

from dqlite_py.errors import StartRefused

DATABASE_HEADER_BYTES = 100
PAGE_SIZES = tuple(512 << shift for shift in range(8))
SQLITE_MAGIC = b"SQLite format 3\0"
_WAL_FORMAT = 2
_LEAF_TABLE = 0x0D
# Values of the header's incremental vacuum field, which also stores the foreign key default. SQLite
# treats any nonzero value as "on". Databases created before clients could choose have the first.
_FOREIGN_KEYS_ON, _FOREIGN_KEYS_OFF = 1, 2
# A constant instead of the running library's version, so that all members build the same bytes.
_WRITER_VERSION = 3_050_000


def empty_database_image(page_size: int, *, foreign_keys: bool = False) -> bytes:
    """Return an empty one-page database in WAL format, with the same bytes on every machine.

    ``page_size`` is in bytes and must be a power of two from 512 to 65536; otherwise StartRefused
    is raised. With ``foreign_keys``, foreign keys are enforced unless a connection disables them.

    Source: SQLite database file format, sections 1.3 (header) and 1.6 (b-tree pages).
    """
    if page_size not in PAGE_SIZES:
        raise StartRefused(reason=f"page size {page_size} is not a power of two in 512..65536")
    page = bytearray(page_size)
    page[:16] = SQLITE_MAGIC
    stored_size = 1 if page_size == 65536 else page_size
    struct.pack_into(">HBBBBBB", page, 16, stored_size, _WAL_FORMAT, _WAL_FORMAT, 0, 64, 32, 32)
    change_counter, page_count = 1, 1
    struct.pack_into(">II", page, 24, change_counter, page_count)
    schema_format, utf8 = 4, 1
    struct.pack_into(">I", page, 44, schema_format)
    struct.pack_into(">I", page, 56, utf8)
    # Incremental vacuum: a nonzero largest root page enables the pointer map, which lets a database
    # shrink in small steps.
    largest_root_page = 1
    struct.pack_into(">I", page, 52, largest_root_page)
    struct.pack_into(">I", page, 64, _FOREIGN_KEYS_ON if foreign_keys else _FOREIGN_KEYS_OFF)
    struct.pack_into(">II", page, 92, change_counter, _WRITER_VERSION)
    cell_area_start = page_size & 0xFFFF  # 65536 is stored as 0
    struct.pack_into(">BHHHB", page, DATABASE_HEADER_BYTES, _LEAF_TABLE, 0, 0, cell_area_start, 0)
    return bytes(page)


def page_size_from_header(first_bytes: bytes) -> int | None:
    """Return the page size in a database header, or None if it is not a WAL-format database.

    ``first_bytes`` are the first 100 bytes of the file.
    """
    if len(first_bytes) < DATABASE_HEADER_BYTES or not first_bytes.startswith(SQLITE_MAGIC):
        return None
    if first_bytes[18] != _WAL_FORMAT or first_bytes[19] != _WAL_FORMAT:
        return None
    stored = int.from_bytes(first_bytes[16:18], "big")
    return 65536 if stored == 1 else stored


def page_count_from_header(first_bytes: bytes) -> int:
    """Return the database size in pages that the header records (offset 28)."""
    return int.from_bytes(first_bytes[28:32], "big")


def as_rollback_journal_header(first_page: bytes, *, change_counter: int) -> bytes:
    """Return the first page as it would be in a database without a WAL, with this change counter."""
    page = bytearray(first_page)
    page[18:20] = b"\1\1"  # the file format versions for writing and reading
    page[24:28] = page[92:96] = (change_counter & 0xFFFFFFFF).to_bytes(4, "big")
    return bytes(page)


def enforces_foreign_keys(first_bytes: bytes) -> bool:
    """Return whether a database header says that foreign keys are enforced by default."""
    return int.from_bytes(first_bytes[64:68], "big") == _FOREIGN_KEYS_ON
