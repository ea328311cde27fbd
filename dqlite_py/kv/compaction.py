"""The table operations of compaction, which removes old history in two phases.

First a compact revision is committed, after which reads below it are refused. Only later does the
leader delete the rows below it, in small steps, so that rows never vanish under a read that was
allowed to see them. ``compactor`` has the tasks that drive both phases.
"""

from __future__ import annotations

from collections.abc import Sequence

from dqlite_py import errors
from dqlite_py.kv import store
from dqlite_py.kv.commands import CompactRowsRequest
from dqlite_py.kv.store import MAIN_REVISION_SHIFT, TOMBSTONE_BIT, get_meta, set_meta
from dqlite_py.replica.contract import SqlConnection

# A step examines at least this many rows. Each deleted row dirties an index page, which it may
# share with other rows of the step, so large steps are cheaper per row. A step occupies the writer
# for 10 to 30 ms.
MIN_STEP_ROWS = 500
MAX_STEP_GROWTH = 8  # a step examines up to this many times more rows if few are deleted
# Limit on the values examined: SQLite reads every page of a large value to free it.
MAX_STEP_BYTES = 8 << 20
_NEXT_ROWS_SQL = """SELECT id, ifnull(length(value), 0) FROM revisions WHERE id>=? AND id<?
    ORDER BY id LIMIT ?"""
_OLDER_ROWS_SQL = """SELECT older.id FROM revisions AS met CROSS JOIN revisions AS older
    ON older.key=met.key WHERE met.id>=? AND met.id<? AND older.id<?"""
_SUPERSEDED_ROWS_SQL = """SELECT id FROM revisions AS row WHERE id>=? AND id<? AND (id&1 OR EXISTS(
    SELECT 1 FROM revisions AS newer
    WHERE newer.key=row.key AND newer.id>row.id AND newer.id<?))"""
# Delete one row per statement. For a statement that deletes several rows, SQLite copies each page
# to a statement journal so that it can undo a part, which doubles the time.
_DELETE_ROW_SQL = "DELETE FROM revisions WHERE id=?"
_EARLIER_VERSIONS_SQL = """SELECT id FROM revisions
    WHERE key=(SELECT key FROM revisions WHERE id=?1) AND id<?1 ORDER BY id"""
_HAS_MIN_ROWS_SQL = "SELECT COUNT(*)=?1 FROM (SELECT key FROM revisions ORDER BY key LIMIT ?1)"
_SAMPLE_SQL = """SELECT COUNT(*), MAX(id)
    FROM (SELECT id FROM revisions WHERE id>=? ORDER BY id LIMIT 256)"""
_SAMPLE_COUNT = 16  # number of positions in the history that are sampled
# Cost of looking up a key's other rows, relative to scanning one index entry.
_SEEK_TO_SCAN_COST_RATIO = 10


def set_compact_revision(session: SqlConnection, wanted: int, compact_revision: int, revision: int) -> None:
    """Record ``wanted`` as the compact revision; no rows are deleted yet.

    Raises Compacted if ``wanted`` is not above the last compact revision, and FutureRevision if it
    is above ``revision``, the current one. The current revision is recorded too: deleting
    tombstones may remove the newest row, and the revision must never decrease.
    """
    if wanted <= compact_revision:
        raise errors.Compacted
    if wanted > revision:
        raise errors.FutureRevision
    set_meta(session, store.META_COMPACT_REVISION, wanted)
    store.set_compaction_meta(session, store.PREVIOUS_COMPACTION_PREFIX, wanted, compact_revision)
    set_meta(session, store.META_REVISION_FLOOR, revision)


class CompactionStepSize:
    """Adapts the number of rows per compaction step to the pages that the last step dirtied.

    Only the writer thread may use it.
    """

    def __init__(self) -> None:
        self._growth = 1

    @property
    def max_rows(self) -> int:
        """The number of rows that the next step examines."""
        return MIN_STEP_ROWS * self._growth

    def adjust(self, scattered: int, adjacent: int) -> None:
        """Adjust the step size to the numbers of rows that the last step deleted.

        A ``scattered`` row dirties a table page and an index page of its own. ``adjacent`` rows
        share their table pages.
        """
        pages = 2 * scattered + adjacent
        if pages > 2 * MIN_STEP_ROWS:
            self._growth = max(1, self._growth // 2)
        elif pages <= MIN_STEP_ROWS:
            self._growth = min(self._growth * 2, MAX_STEP_GROWTH)


def is_index_scan_cheaper(session: SqlConnection) -> bool:
    """Return whether one scan of the whole key index is the cheaper way to find obsolete rows.

    The alternative is an index lookup for each change since the last compaction. The scan wins if
    the table has few rows per change. The number of changes is estimated from samples.
    """
    first = get_meta(session, store.META_COMPACT_CURSOR, 0) >> MAIN_REVISION_SHIFT
    part = (store.current_revision(session) - first) / _SAMPLE_COUNT
    if part <= 0:
        return False
    changes = 0.0
    for place in range(_SAMPLE_COUNT):
        revision = first + int(place * part)
        ((count, last),) = session.execute(_SAMPLE_SQL, (revision << MAIN_REVISION_SHIFT,))
        if count:
            changes += part * count / ((last >> MAIN_REVISION_SHIFT) - revision + 1)
    ((has_many_more,),) = session.execute(_HAS_MIN_ROWS_SQL, (int(changes) * _SEEK_TO_SCAN_COST_RATIO,))
    return not has_many_more


def _mark_started(session: SqlConnection, target: int) -> int:
    """Record that rows below ``target`` may be missing, and return the row id to resume from."""
    started = get_meta(session, store.META_COMPACT_STARTED, store.NEVER_COMPACTED)
    cursor = get_meta(session, store.META_COMPACT_CURSOR, 0)
    if started < target:
        set_meta(session, store.META_COMPACT_STARTED, target)
        # Go back to the previous target, finished or not, to delete the tombstones kept there.
        cursor = min(cursor, max(0, started) << MAIN_REVISION_SHIFT)
        set_meta(session, store.META_COMPACT_CURSOR, cursor)
    return cursor


def _mark_finished(session: SqlConnection, target: int) -> None:
    """Record that compaction up to ``target`` has deleted all its rows."""
    set_meta(session, store.META_COMPACT_CURSOR, target << MAIN_REVISION_SHIFT)
    set_meta(session, store.META_COMPACT_FINISHED, target)


def delete_listed_rows(session: SqlConnection, request: CompactRowsRequest) -> None:
    """Delete the rows that an index scan found to be obsolete; some may already be gone.

    The cursor advances only with the final batch. A new leader does not know the scan's result, so
    it must examine all rows from the cursor again.
    """
    if get_meta(session, store.META_COMPACT_FINISHED, store.NEVER_COMPACTED) < request.revision:
        _mark_started(session, request.revision)
        for row_id in request.row_ids:
            # Earlier batches may have failed. Without its tombstone, the key's older rows would
            # revive it.
            if row_id & TOMBSTONE_BIT:
                _delete_rows(session, [one for (one,) in session.execute(_EARLIER_VERSIONS_SQL, (row_id,))])
        _delete_rows(session, request.row_ids)
        if request.is_final:
            _mark_finished(session, request.revision)


def run_compaction_step(session: SqlConnection, target: int, step_size: CompactionStepSize) -> bool:
    """Delete some rows that no read at ``target`` or later needs. Return True when none are left.

    For each key, the newest row at or below ``target`` is kept unless it is a tombstone. A
    tombstone exactly at ``target`` is kept for watchers that start there (etcd behaviour). The
    caller guarantees that a compact revision >= ``target`` is committed.

    Rows are examined in id order, which is SQLite's storage order, so deleted rows are adjacent and
    each page is dirtied once. Below the cursor each key has one row left, which is deleted when a
    later row of that key is reached. The cost of a step therefore does not depend on the length of
    the history. If many rows are deleted in that way, each from a different page, the index scan in
    ``superseded`` is cheaper.
    """
    if get_meta(session, store.META_COMPACT_FINISHED, store.NEVER_COMPACTED) >= target:
        return True
    cursor = _mark_started(session, target)
    end, last = store.row_id_bound(target), target << MAIN_REVISION_SHIFT
    next_start = _next_step_start(session, cursor, end, step_size.max_rows)
    stop = end if next_start is None else next_start
    # If revision ``target`` deleted a key and put it again, both rows are kept for watchers.
    scattered = _delete_matching(session, _OLDER_ROWS_SQL, (cursor, stop, min(cursor, last)))
    adjacent = _delete_matching(session, _SUPERSEDED_ROWS_SQL, (cursor, min(stop, last), end))
    step_size.adjust(scattered, adjacent)
    if next_start is not None:
        set_meta(session, store.META_COMPACT_CURSOR, stop)
        return False
    _mark_finished(session, target)
    return True


def _delete_matching(session: SqlConnection, query: str, bindings: tuple[int, ...]) -> int:
    """Delete the rows whose ids ``query`` returns, and return their number."""
    ids = sorted({row_id for (row_id,) in session.execute(query, bindings)})
    _delete_rows(session, ids)
    return len(ids)


def _delete_rows(session: SqlConnection, ids: Sequence[int]) -> None:
    session.executemany(_DELETE_ROW_SQL, [(row_id,) for row_id in ids])


def _next_step_start(session: SqlConnection, cursor: int, end: int, max_rows: int) -> int | None:
    """Return the id of the row at which the next step starts, or None if there is no next."""
    size_bytes = 0
    for count, (row_id, value_bytes) in enumerate(list(session.execute(_NEXT_ROWS_SQL, (cursor, end, max_rows + 1)))):
        if count == max_rows or size_bytes >= MAX_STEP_BYTES:
            return int(row_id)
        size_bytes += value_bytes
    return None
