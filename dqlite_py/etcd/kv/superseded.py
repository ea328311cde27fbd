"""Finds the history rows that a compaction must delete, by one scan of the SQL index on keys.

This is for compactions in which many keys have changed. Looking for a newer version of each row
would take one random index lookup per row, whereas a scan sees all rows of a key together.

The rows are then grouped into batches, each of which is deleted in one transaction. A batch should
modify few pages, because every modified page is replicated and written on every member. But the
table is ordered by row id and the index by key, and the two orders are unrelated. So the rows are
first divided into *bands* of adjacent keys, and each batch takes rows with adjacent ids from one
band. Unless the database is very large, this deletes more rows per modified page than either order
alone.
"""

from __future__ import annotations

from array import array
from bisect import bisect
from collections.abc import AsyncGenerator, Iterator, Sequence
from functools import partial
from math import ceil, exp
from typing import Final, NamedTuple

from dqlite_py.etcd.kv import store
from dqlite_py.etcd.kv.committed_reader import CommittedReader
from dqlite_py.etcd.kv.store import MAIN_REVISION_SHIFT, TOMBSTONE_BIT, RevisionView
from dqlite_py.replica.contract import SqlConnection

MAX_IDS_PER_PASS: Final = 1 << 19  # ids held in memory, 8 bytes each; another pass finds the rest
# Rounded up to the end of a key; about 15 ms on a reader thread.
_INDEX_ENTRIES_PER_READ: Final = 20_000
_IDS_PER_SORT: Final = 10_000  # each id takes 40 bytes while it is being sorted
_SAMPLE_STRIDE: Final = 100  # every 100th id is used to estimate the distribution
_DENSITY_SAMPLE_ROWS: Final = 256  # obsolete rows in one sample of the density
_DENSITY_SCAN_ROWS: Final = 10 * _DENSITY_SAMPLE_ROWS  # limit on the rows scanned for one sample
_DENSITY_SAMPLES: Final = 8  # number of intervals between samples
# Smaller bands must gain this factor, because they read more table pages.
_MIN_BAND_GAIN: Final = 1.05
_MAX_STEP_ROWS: Final = 750  # about 5 ms on the writer thread
_PAGE_BYTES: Final = 4096
_ROW_OVERHEAD_BYTES: Final = 25  # size of a table row without its key and value
_INDEX_ENTRY_OVERHEAD_BYTES: Final = 12  # size of an index entry without its key
_INDEX_FILL_FACTOR: Final = 0.9  # how full index pages are if keys are inserted in random order
_LAST_KEY = "SELECT key FROM revisions WHERE key>? ORDER BY key LIMIT 1 OFFSET ?"
_KEYS = """SELECT key, MIN(id), MAX(id), COUNT(*) FROM revisions WHERE key>? AND {end} id<?
    GROUP BY key HAVING COUNT(*)>1 OR MAX(id)&1"""
_UP_TO_KEY, _UP_TO_END = _KEYS.format(end="key<=? AND"), _KEYS.format(end="")
_KEY_IDS_SQL = "SELECT id FROM revisions WHERE key=? AND id<? ORDER BY id"
_VALUE_BYTES = """SELECT TOTAL(length(value)) FROM revisions
    WHERE id IN (SELECT value FROM json_each(?))"""
_TABLE_SAMPLE_SQL = """SELECT COUNT(*), TOTAL(size), MAX(id) FROM (
    SELECT id, length(key) + ifnull(length(value), 0) AS size FROM revisions
    WHERE id>=? AND id<? ORDER BY id LIMIT ?)"""
_INDEX_SAMPLE_SQL = """SELECT COUNT(*), TOTAL(length(key)) FROM (SELECT key FROM revisions
    WHERE key>=(SELECT key FROM revisions WHERE id=?)
    AND key<=(SELECT key FROM revisions WHERE id=?) ORDER BY key LIMIT ?)"""


async def superseded_row_batches(
    reader: CommittedReader, target: int, max_pages: int, max_bytes: int
) -> AsyncGenerator[Sequence[int], None]:
    """Yield batches of the ids of the history rows that a compaction at ``target`` deletes.

    Deleting one batch modifies about ``max_pages`` pages and frees at most ``max_bytes`` of values.
    An id may be yielded twice. ``compaction.run_compaction_step`` describes which rows are kept.
    Errors of ``reader`` propagate.
    """
    is_complete = False
    while not is_complete:
        row_ids, is_complete = await _collect_ids(reader, target)
        density = await reader.read(partial(_sample_density, row_ids), inline=False)
        keys = density.best_band_size(max_pages)
        for at in range(0, len(row_ids), keys):
            band = _KeyBand(density, at, keys, max_pages)
            parts = await reader.read(partial(_partition_by_id, row_ids[at : at + keys]), inline=False)
            while parts:
                divide = partial(_split_into_steps, parts.pop(0), band, max_bytes)
                for ids in await reader.read(divide, inline=False):
                    yield ids


async def _collect_ids(reader: CommittedReader, target: int) -> tuple[array[int], bool]:
    """Return a pair: the ids of the history rows to compact, and whether that list is complete.

    ``target`` is the compact revision. The ids are ordered by the rows' keys. If there are too many
    to hold in memory, only the lowest ids are returned, and the list is incomplete.
    """
    row_ids, limit = array("q"), target << MAIN_REVISION_SHIFT
    is_complete, key = True, b""  # no row has the empty key
    while True:
        ids, last = await reader.read(partial(_scan_index, target, key, limit), inline=False)
        row_ids += ids
        if last is None:
            return row_ids, is_complete
        key = last
        if len(row_ids) > MAX_IDS_PER_PASS:
            is_complete, limit = False, _median(row_ids)
            row_ids = await reader.read(partial(_ids_below, row_ids, limit), inline=False)


def _scan_index(target: int, key: bytes, limit: int, view: RevisionView) -> tuple[array[int], bytes | None]:
    """Scan one part of the SQL index on keys for history rows that are obsolete at ``target``.

    ``target`` is the compact revision. The scan starts after ``key``, and ignores rows with an id
    of ``limit`` or more.

    Returns a pair: the ids of the obsolete rows, and the last key scanned. That key is None if the
    scan reached the end of the index.
    """
    row_ids, end, session = array("q"), store.first_row_id_after_revision(target), view.session
    last = store.fetch_first_row(session, _LAST_KEY, (key, _INDEX_ENTRIES_PER_READ))
    query = _UP_TO_END if last is None else _UP_TO_KEY
    for row_key, oldest, newest, count in list(session.execute(query, (key, *(last or ()), end))):
        if count > 2:
            row_ids.extend(row_id for (row_id,) in session.execute(_KEY_IDS_SQL, (row_key, end)))
            row_ids.pop()  # keep the newest row
        elif count == 2:
            row_ids.append(oldest)
        if newest & TOMBSTONE_BIT:
            row_ids.append(newest)
    return _ids_below(row_ids, limit, view), None if last is None else last[0]


def _median(row_ids: array[int]) -> int:
    """Estimate the median of the row ids from a sample."""
    sample = sorted(row_ids[::_SAMPLE_STRIDE])
    return sample[len(sample) // 2]


def _ids_below(row_ids: array[int], limit: int, _view: RevisionView) -> array[int]:
    return array("q", (one for one in row_ids if one < limit))


def _partition_by_id(row_ids: array[int], _view: RevisionView) -> list[array[int]]:
    """Split row ids into groups by id range, so that each group can be sorted with little memory."""
    apart = _IDS_PER_SORT // _SAMPLE_STRIDE
    bounds = sorted(row_ids[::_SAMPLE_STRIDE])[apart::apart]
    parts = [array("q") for _ in range(len(bounds) + 1)]
    for row_id in row_ids:
        parts[bisect(bounds, row_id)].append(row_id)
    return parts


def _split_into_steps(part: array[int], band: _KeyBand, max_bytes: int, view: RevisionView) -> list[Sequence[int]]:
    """Sort row ids and split them into batches for compaction.

    Each batch is small enough to be deleted in one transaction.
    """
    ids, steps, at = sorted(part), list[Sequence[int]](), 0
    while at < len(ids):
        left = len(ids) - at
        # Equal sizes, so that the last step is not tiny.
        rows = ceil(left / ceil(left / band.step_rows_at(ids[at])))
        steps += _split_by_value_bytes(view.session, ids[at : at + rows], max_bytes)
        at += rows
    return steps


def _split_by_value_bytes(session: SqlConnection, ids: Sequence[int], max_bytes: int) -> Iterator[Sequence[int]]:
    """Split row ids into batches whose rows hold at most ``max_bytes`` of values each.

    A single row that exceeds the limit forms its own batch.
    """
    ((value_bytes,),) = session.execute(_VALUE_BYTES, (f"[{','.join(map(str, ids))}]",))
    if value_bytes <= max_bytes or len(ids) == 1:
        yield ids
    else:
        half = len(ids) // 2
        yield from _split_by_value_bytes(session, ids[:half], max_bytes)
        yield from _split_by_value_bytes(session, ids[half:], max_bytes)


# --- choosing the size and the rows of a step -----------------------------------------------------
class _RowDensity(NamedTuple):
    """Estimates, from samples, of the number of obsolete history rows per database page.

    Compaction uses them to predict how many pages a deletion modifies. There are separate estimates
    for the table and for its SQL index on keys.
    """

    rows: int  # total number of obsolete rows
    ids: Sequence[int]  # the row ids at which the table was sampled, in order
    per_table_page: Sequence[float]
    per_index_page: Sequence[float]  # sampled at evenly spaced positions in key order

    def best_band_size(self, max_pages: int) -> int:
        """Return how many rows each band should have, for the most efficient compaction.

        Compaction sorts the obsolete rows by key and cuts the list into groups, called bands. Each
        transaction deletes rows from one band, and may modify at most ``max_pages`` database pages.
        The best band size is the one that lets a transaction delete the most rows.
        """
        table_density, index_density = (_median_density(self.per_table_page), _median_density(self.per_index_page))
        best, most, keys = self.rows, 0, self.rows
        while keys:
            rows = _rows_within_pages(max_pages, keys, self.rows, table_density, index_density)
            if rows > _MIN_BAND_GAIN * most:
                best, most = keys, rows
            keys //= 2
        return max(1, best)


class _KeyBand(NamedTuple):
    """A group of obsolete history rows with adjacent keys, which compaction will delete.

    The group is a slice of the list of all obsolete rows, sorted by key. ``first`` is the position
    at which the slice starts, and ``keys`` is its maximum length.
    """

    density: _RowDensity
    first: int
    keys: int
    max_pages: int

    def step_rows_at(self, row_id: int) -> int:
        """Estimate how many obsolete rows of this group can be deleted in one transaction.

        The rows are deleted in id order, starting at ``row_id``. The transaction may modify at most
        ``max_pages`` database pages.
        """
        density, all_index = self.density, self.density.per_index_page
        at = max(0, bisect(density.ids, row_id) - 1)
        first = self.first * (len(all_index) - 1) // density.rows
        behind = (self.first + self.keys) * (len(all_index) - 1) // density.rows + 2
        table_density, index_density = (min(density.per_table_page[at : at + 2]), min(all_index[first:behind]))
        return _rows_within_pages(
            self.max_pages, min(self.keys, density.rows), density.rows, table_density, index_density
        )


def _rows_within_pages(max_pages: int, keys: int, count: int, table_density: float, index_density: float) -> int:
    """Estimate how many rows compaction can delete without modifying more than ``max_pages`` pages.

    ``count`` is the total number of obsolete rows. The deleted rows are taken, in id order, from
    one group of obsolete rows with adjacent keys. ``keys`` is the number of rows in that group.
    ``table_density`` and ``index_density`` are the numbers of obsolete rows per page of the table
    and of its SQL index.
    """
    rows = min(_MAX_STEP_ROWS, keys)
    while rows > 1:
        on_table = _expected_pages(rows, count * rows / keys / table_density)
        # SQLite rebalances a nearly empty page with its sibling.
        on_table += on_table / table_density
        if on_table + _expected_pages(rows, keys / index_density) <= max_pages:
            break
        rows -= max(1, rows // 16)
    return rows


def _median_density(on_page: Sequence[float]) -> float:
    return sorted(on_page)[len(on_page) // 2]


def _expected_pages(rows: int, pages: float) -> float:
    """Return the expected number of distinct pages hit by ``rows`` rows placed at random."""
    return pages * (1 - exp(-rows / pages))


def _sample_density(row_ids: array[int], view: RevisionView) -> _RowDensity:
    """Estimate by sampling how many of a compaction's obsolete rows share one database page.

    The table and its SQL index on keys are sampled separately.
    """
    if len(row_ids) <= _DENSITY_SAMPLE_ROWS:  # too few rows to be worth sampling
        return _RowDensity(len(row_ids), (0,), (1.0,), (1.0,))
    sample = sorted(row_ids[:: max(1, len(row_ids) // _IDS_PER_SORT)])
    wide = ceil(min(4 * _DENSITY_SAMPLE_ROWS / len(row_ids), 0.5) * len(sample))
    starts = [at * (len(sample) - 1 - wide) // _DENSITY_SAMPLES for at in range(_DENSITY_SAMPLES + 1)]
    each, last = len(row_ids) / len(sample), len(row_ids) - _DENSITY_SAMPLE_ROWS
    return _RowDensity(
        len(row_ids),
        [sample[at] for at in starts],
        [_table_page_density(sample[at : at + wide + 1], each, view.session) for at in starts],
        [
            _index_page_density(row_ids, at * last // _DENSITY_SAMPLES, view.session)
            for at in range(_DENSITY_SAMPLES + 1)
        ],
    )


def _table_page_density(sample: Sequence[int], each: float, session: SqlConnection) -> float:
    """Estimate the number of obsolete rows per database page in one region of the history table.

    ``sample`` is a sorted sample of the ids of the obsolete rows in that region. ``each`` is the
    number of obsolete rows that one sampled id represents.
    """
    ((rows, row_bytes, last),) = session.execute(_TABLE_SAMPLE_SQL, (sample[0], sample[-1], _DENSITY_SCAN_ROWS))
    pages = (row_bytes + _ROW_OVERHEAD_BYTES * rows) / _PAGE_BYTES
    # Pages without an obsolete row do not count.
    return max(1, bisect(sample, last or 0) * each / max(1, pages))


def _index_page_density(row_ids: array[int], at: int, session: SqlConnection) -> float:
    neighbours = row_ids[at], row_ids[at + _DENSITY_SAMPLE_ROWS - 1], _DENSITY_SCAN_ROWS
    ((entries, key_bytes),) = session.execute(_INDEX_SAMPLE_SQL, neighbours)
    pages = (key_bytes + _INDEX_ENTRY_OVERHEAD_BYTES * entries) / (_PAGE_BYTES * _INDEX_FILL_FACTOR)
    return _DENSITY_SAMPLE_ROWS / max(1, pages)
