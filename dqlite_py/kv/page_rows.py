"""Decodes the history rows that a log entry has added from the entry's page images, without SQLite.

Reference: "Database File Format" in SQLite's documentation, sections 1.6, 1.7 and 2.1. The pages of
this server have no reserved bytes.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping
from typing import Any, Final, NamedTuple

from dqlite_py.kv.store import MAIN_REVISION_SHIFT
from dqlite_py.replica.contract import PageImages

_TABLE_LEAF: Final = 0x0D  # the first byte of such a page
_CELL_COUNT_AT: Final = 3
_CELL_POINTERS_AT: Final = 8
_PAGE_NUMBER_BYTES: Final = 4
_COLUMNS: Final = 6  # of the table ``revisions``
# Serial types of a record's columns.
_INTEGER_BYTES: Final = (0, 1, 2, 3, 4, 6, 8)
_ZERO_TYPE: Final = 8  # the next one stands for 1
_EMPTY_BLOB_TYPE: Final = 12
_read_uint16: Final = struct.Struct(">H").unpack_from

_Cell = tuple[int, bytes, int, int]  # the row id, the page, and the offset and size of the record


class AppliedPuts(NamedTuple):
    """An applied log entry whose revisions consist of ``put_count`` puts and no deletion."""

    first_revision: int
    last_revision: int
    put_count: int
    pages: PageImages


def decode_new_rows(entry: AppliedPuts, is_wanted: Callable[[bytes], object]) -> list[tuple[Any, ...]] | None:
    """Return the entry's rows of ``revisions`` whose keys pass ``is_wanted``, in order and with all columns.

    A page does not name its table, so a row of another table or of a freed page can have an id of these
    revisions. All new rows are on the entry's pages, so their number reveals that. The result is then None.
    """
    first_id, end_id = entry.first_revision << MAIN_REVISION_SHIFT, entry.last_revision + 1 << MAIN_REVISION_SHIFT
    try:
        cells = _find_cells(entry.pages, first_id, end_id)
    except (IndexError, struct.error):  # a freed page can have any content
        return None
    cells.sort()
    if len(cells) != entry.put_count or cells[0][0] != first_id:
        return None
    pages, rows = dict(entry.pages), []
    for row_id, page, at, size_bytes in cells:
        record = _read_record(page, at, size_bytes, pages)
        if record is None:
            return None
        if (row := _decode_row(row_id, record, is_wanted)) is not None:
            rows.append(row)
    return rows


def _read_varints(data: bytes, at: int, count: int) -> list[int]:
    """Return ``count`` consecutive varints of SQLite, followed by the offset after them."""
    numbers = []
    for _ in range(count):
        number, ninth = 0, at + 8
        while (byte := data[at]) > 0x7F and at < ninth:
            number = number << 7 | byte & 0x7F
            at += 1
        numbers.append(number << (8 if at == ninth else 7) | byte)
        at += 1
    numbers.append(at)
    return numbers


def _find_cells(pages: PageImages, first_id: int, end_id: int) -> list[_Cell]:
    """Return the last cells of each table leaf, as long as their row ids are in the given range."""
    cells = []
    for _, page in pages:
        if page[0] == _TABLE_LEAF:
            for number in reversed(range(_read_uint16(page, _CELL_COUNT_AT)[0])):
                size_bytes, row_id, at = _read_varints(page, _read_uint16(page, _CELL_POINTERS_AT + 2 * number)[0], 2)
                if not first_id <= row_id < end_id:
                    break
                cells.append((row_id, page, at, size_bytes))
    return cells


def _read_record(page: bytes, at: int, size_bytes: int, pages: Mapping[int, bytes]) -> bytes | None:
    """Return a cell's record with the parts on its overflow pages, or None if ``pages`` lacks one."""
    max_local_bytes = len(page) - 35
    if size_bytes <= max_local_bytes:
        return page[at : at + size_bytes]
    min_local_bytes, overflow_bytes = (len(page) - 12) * 32 // 255 - 23, len(page) - _PAGE_NUMBER_BYTES
    local_bytes = min_local_bytes + (size_bytes - min_local_bytes) % overflow_bytes
    if local_bytes > max_local_bytes:
        local_bytes = min_local_bytes
    end = at + local_bytes
    parts, link = [page[at:end]], page[end : end + _PAGE_NUMBER_BYTES]
    for left_bytes in range(size_bytes - local_bytes, 0, -overflow_bytes):
        overflow = pages.get(int.from_bytes(link))
        if overflow is None:
            return None
        link = overflow[:_PAGE_NUMBER_BYTES]
        parts.append(overflow[_PAGE_NUMBER_BYTES : _PAGE_NUMBER_BYTES + left_bytes])
    return b"".join(parts)


def _decode_row(row_id: int, record: bytes, is_wanted: Callable[[bytes], object]) -> tuple[Any, ...] | None:
    _header_bytes, _id_type, key_type, *integer_types, _value_type, key_at = _read_varints(record, 0, 1 + _COLUMNS)
    at = key_at + (key_type - _EMPTY_BLOB_TYPE) // 2
    key = record[key_at:at]
    if not is_wanted(key):
        return None
    integers = []
    for serial_type in integer_types:
        if serial_type >= _ZERO_TYPE:
            integers.append(serial_type - _ZERO_TYPE)
        else:
            start, at = at, at + _INTEGER_BYTES[serial_type]
            integers.append(int.from_bytes(record[start:at], signed=True))
    return (row_id, key, *integers, record[at:])
