"""Finds the rows that a compaction deletes with one scan of the key index, and batches them.

This is for compactions in which many keys have changed. Looking for a newer version of each row
costs one random index lookup per row, whereas a scan sees all rows of a key together.

Rows that are deleted in one step should share pages, because every dirty page is replicated and
written on every member. The table is ordered by row id and the index by key, and keys can change in
any order. So the rows are first divided into bands of adjacent keys, and each step takes rows with
adjacent ids from one band. Unless the database is very large, this deletes more rows per dirty page
than either order alone.
"""

from __future__ import annotations

from array import array
from bisect import bisect
from collections.abc import AsyncGenerator, Iterator, Sequence
from functools import partial
from math import ceil, exp
from typing import Final, NamedTuple

from dqlite_py.kv import store
from dqlite_py.kv.committed import CommittedReader
from dqlite_py.kv.store import MAIN_SHIFT, TOMBSTONE, View
from dqlite_py.replica.contract import Session

FOUND_MAX: Final = 1 << 19  # ids held in memory, 8 bytes each; another pass finds the rest
_LOOKED_AT_ONCE: Final = 20_000  # rounded up to the end of a key; about 15 ms on a reader thread
_SORTED_AT_ONCE: Final = 10_000  # each id takes 40 bytes while it is being sorted
_SAMPLED: Final = 100  # every 100th id is used to estimate the distribution
_NEIGHBOURS: Final = 256  # obsolete rows in one sample of the density
_AMONG: Final = 10 * _NEIGHBOURS  # limit on the rows scanned for one sample
_PLACES: Final = 8  # number of intervals between samples
_WORTH_IT: Final = 1.05  # smaller bands must gain this factor, because they read more table pages
_ROWS_MAX: Final = 3000  # about 20 ms on the writer thread
_PAGE_BYTES: Final = 4096
_ROW_BYTES: Final = 25  # size of a table row without its key and value
_ENTRY_BYTES: Final = 12  # size of an index entry without its key
_INDEX_FULL: Final = 0.9  # how full index pages are if keys are inserted in random order
_LAST_KEY = "SELECT key FROM revisions WHERE key>? ORDER BY key LIMIT 1 OFFSET ?"
_KEYS = """SELECT key, MIN(id), MAX(id), COUNT(*) FROM revisions WHERE key>? AND {end} id<?
    GROUP BY key HAVING COUNT(*)>1 OR MAX(id)&1"""
_UP_TO_KEY, _UP_TO_END = _KEYS.format(end="key<=? AND"), _KEYS.format(end="")
_OF_KEY = "SELECT id FROM revisions WHERE key=? AND id<? ORDER BY id"
_VALUE_BYTES = """SELECT TOTAL(length(value)) FROM revisions
    WHERE id IN (SELECT value FROM json_each(?))"""
_OF_TABLE = """SELECT COUNT(*), TOTAL(size), MAX(id) FROM (
    SELECT id, length(key) + ifnull(length(value), 0) AS size FROM revisions
    WHERE id>=? AND id<? ORDER BY id LIMIT ?)"""
_OF_INDEX = """SELECT COUNT(*), TOTAL(length(key)) FROM (SELECT key FROM revisions
    WHERE key>=(SELECT key FROM revisions WHERE id=?)
    AND key<=(SELECT key FROM revisions WHERE id=?) ORDER BY key LIMIT ?)"""


async def superseded(
    reader: CommittedReader, target: int, pages_max: int, bytes_max: int
) -> AsyncGenerator[Sequence[int], None]:
    """Yield batches of the ids of rows that no read at ``target`` or later needs.

    A batch touches about ``max_pages`` pages and has at most ``max_bytes`` of values. An id may be
    yielded twice. ``compaction.run_compaction_step`` describes which rows are kept. Errors of
    ``reader`` propagate.
    """
    is_whole = False
    while not is_whole:
        found, is_whole = await _found(reader, target)
        lying = await reader.read(partial(_lying, found), inline=False)
        keys = lying.neighbours(pages_max)
        for at in range(0, len(found), keys):
            band = _Band(lying, at, keys, pages_max)
            parts = await reader.read(partial(_parts, found[at : at + keys]), inline=False)
            while parts:
                divide = partial(_divided, parts.pop(0), band, bytes_max)
                for ids in await reader.read(divide, inline=False):
                    yield ids


async def _found(reader: CommittedReader, target: int) -> tuple[array[int], bool]:
    """Return the ids of obsolete rows in key order, and whether the list is complete.

    If there are too many to hold, only the lowest ids are returned.
    """
    found, limit = array("q"), target << MAIN_SHIFT
    is_whole, key = True, b""  # no row has the empty key
    while True:
        ids, last = await reader.read(partial(_look, target, key, limit), inline=False)
        found += ids
        if last is None:
            return found, is_whole
        key = last
        if len(found) > FOUND_MAX:
            is_whole, limit = False, _median(found)
            found = await reader.read(partial(_below, found, limit), inline=False)


def _look(target: int, key: bytes, limit: int, view: View) -> tuple[array[int], bytes | None]:
    """Scan the index after ``key``; return the obsolete ids below ``limit`` and the last key
    scanned.

    The last key is None if the scan reached the end of the index.
    """
    found, end, session = array("q"), store.bound(target), view.session
    last = store.first(session, _LAST_KEY, (key, _LOOKED_AT_ONCE))
    query = _UP_TO_END if last is None else _UP_TO_KEY
    for one, oldest, newest, count in list(session.execute(query, (key, *(last or ()), end))):
        if count > 2:
            found.extend(row_id for (row_id,) in session.execute(_OF_KEY, (one, end)))
            found.pop()  # keep the newest row
        elif count == 2:
            found.append(oldest)
        if newest & TOMBSTONE:
            found.append(newest)
    return _below(found, limit, view), None if last is None else last[0]


def _median(found: array[int]) -> int:
    """Estimate the median of the row ids from a sample."""
    some = sorted(found[::_SAMPLED])
    return some[len(some) // 2]


def _below(found: array[int], limit: int, _view: View) -> array[int]:
    return array("q", (one for one in found if one < limit))


def _parts(found: array[int], _view: View) -> list[array[int]]:
    """Partition the ids into consecutive id ranges, so that sorting them takes less memory."""
    apart = _SORTED_AT_ONCE // _SAMPLED
    bounds = sorted(found[::_SAMPLED])[apart::apart]
    parts = [array("q") for _ in range(len(bounds) + 1)]
    for one in found:
        parts[bisect(bounds, one)].append(one)
    return parts


def _divided(part: array[int], band: _Band, bytes_max: int, view: View) -> list[Sequence[int]]:
    """Sort one partition of row ids and split it into batches, one per compaction step."""
    ids, steps, at = sorted(part), list[Sequence[int]](), 0
    while at < len(ids):
        left = len(ids) - at
        # Equal sizes, so that the last step is not tiny.
        rows = ceil(left / ceil(left / band.rows_at(ids[at])))
        steps += _light(view.session, ids[at : at + rows], bytes_max)
        at += rows
    return steps


def _light(session: Session, ids: Sequence[int], bytes_max: int) -> Iterator[Sequence[int]]:
    """Yield the ids in batches, halving each until its values total at most ``max_bytes``."""
    ((value_bytes,),) = session.execute(_VALUE_BYTES, (f"[{','.join(map(str, ids))}]",))
    if value_bytes <= bytes_max or len(ids) == 1:
        yield ids
    else:
        half = len(ids) // 2
        yield from _light(session, ids[:half], bytes_max)
        yield from _light(session, ids[half:], bytes_max)


# --- choosing the size and the rows of a step -----------------------------------------------------
class _Lying(NamedTuple):
    """Samples of how many obsolete rows share one page, in the table and in the key index."""

    rows: int  # total number of obsolete rows
    ids: Sequence[int]  # the row ids at which the table was sampled, in order
    on_table_page: Sequence[float]
    on_index_page: Sequence[float]  # sampled at evenly spaced positions in key order

    def neighbours(self, pages_max: int) -> int:
        """Return the band size, in rows, that lets a step delete the most rows within
        ``max_pages``.
        """
        of_table, of_index = _usual(self.on_table_page), _usual(self.on_index_page)
        best, most, keys = self.rows, 0, self.rows
        while keys:
            rows = _rows(pages_max, keys, self.rows, of_table, of_index)
            if rows > _WORTH_IT * most:
                best, most = keys, rows
            keys //= 2
        return max(1, best)


class _Band(NamedTuple):
    """A run of obsolete rows that are adjacent in key order, starting at position ``first``."""

    lying: _Lying
    first: int
    keys: int
    pages_max: int

    def rows_at(self, one: int) -> int:
        """Estimate how many of the band's rows from ``row_id`` on fit within the page limit."""
        lying, all_index = self.lying, self.lying.on_index_page
        at = max(0, bisect(lying.ids, one) - 1)
        first = self.first * (len(all_index) - 1) // lying.rows
        behind = (self.first + self.keys) * (len(all_index) - 1) // lying.rows + 2
        of_table, of_index = min(lying.on_table_page[at : at + 2]), min(all_index[first:behind])
        return _rows(self.pages_max, min(self.keys, lying.rows), lying.rows, of_table, of_index)


def _rows(pages_max: int, keys: int, count: int, of_table: float, of_index: float) -> int:
    """Estimate how many id-adjacent rows from a band of ``keys`` rows dirty ``max_pages``."""
    rows = min(_ROWS_MAX, keys)
    while rows > 1:
        on_table = _hit(rows, count * rows / keys / of_table)
        on_table += on_table / of_table  # SQLite rebalances a nearly empty page with its sibling
        if on_table + _hit(rows, keys / of_index) <= pages_max:
            break
        rows -= max(1, rows // 16)
    return rows


def _usual(on_page: Sequence[float]) -> float:
    return sorted(on_page)[len(on_page) // 2]


def _hit(rows: int, pages: float) -> float:
    """Return the expected number of distinct pages hit by ``rows`` rows placed at random."""
    return pages * (1 - exp(-rows / pages))


def _lying(found: array[int], view: View) -> _Lying:
    """Sample how densely the obsolete rows are packed in the table and in the key index."""
    if len(found) <= _NEIGHBOURS:  # too few rows to be worth sampling
        return _Lying(len(found), (0,), (1.0,), (1.0,))
    some = sorted(found[:: max(1, len(found) // _SORTED_AT_ONCE)])
    wide = ceil(min(4 * _NEIGHBOURS / len(found), 0.5) * len(some))
    starts = [at * (len(some) - 1 - wide) // _PLACES for at in range(_PLACES + 1)]
    each, last = len(found) / len(some), len(found) - _NEIGHBOURS
    return _Lying(
        len(found),
        [some[at] for at in starts],
        [_on_page(some[at : at + wide + 1], each, view.session) for at in starts],
        [_on_index_page(found, at * last // _PLACES, view.session) for at in range(_PLACES + 1)],
    )


def _on_page(some: Sequence[int], each: float, session: Session) -> float:
    """Estimate the obsolete rows per table page. Each id of the sample represents ``each`` rows."""
    ((rows, row_bytes, last),) = session.execute(_OF_TABLE, (some[0], some[-1], _AMONG))
    pages = (row_bytes + _ROW_BYTES * rows) / _PAGE_BYTES
    # Pages without an obsolete row do not count.
    return max(1, bisect(some, last or 0) * each / max(1, pages))


def _on_index_page(found: array[int], at: int, session: Session) -> float:
    neighbours = found[at], found[at + _NEIGHBOURS - 1], _AMONG
    ((entries, key_bytes),) = session.execute(_OF_INDEX, neighbours)
    pages = (key_bytes + _ENTRY_BYTES * entries) / (_PAGE_BYTES * _INDEX_FULL)
    return _NEIGHBOURS / max(1, pages)
