"""The table operations of compaction, which removes old history in two phases.

First a compact revision is committed, after which reads below it are refused. Only later does the
leader delete the rows below it, in small steps, so that rows never vanish under a read that was
allowed to see them. ``compactor`` has the tasks that drive both phases.
"""

from __future__ import annotations

from collections.abc import Sequence

from dqlite_py import errors
from dqlite_py.etcd.kv import store
from dqlite_py.etcd.kv.commands import CompactRowsRequest
from dqlite_py.etcd.kv.store import MAIN_REVISION_SHIFT, TOMBSTONE_BIT, get_meta, set_meta
from dqlite_py.replica.contract import SqlConnection

MAX_REVISION = store.UNBOUNDED_ID >> MAIN_REVISION_SHIFT
RECOVERY_REVISION_STEP = 10**9  # more revisions than a cluster writes between two backups, or while a member lags
_RECOVERY_REVISIONS_PER_S = 1000
# A step examines at least this many rows. Each deleted row dirties an index page, which it may
# share with other rows of the step, so large steps are cheaper per row. But a client's write waits
# for a whole step, which takes about 5 ms at this size.
MIN_STEP_ROWS = 125
MAX_STEP_GROWTH = 8  # a step examines up to this many times more rows if few are deleted
# Limit on the values examined: SQLite reads every page of a large value to free it.
MAX_STEP_BYTES = 2 << 20
MAX_LOAD_FACTOR = 4  # a step is up to this many times larger under a heavy write load
_REVISIONS_PER_LOAD_FACTOR = 64  # about half of the rows of a step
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
    """Store ``wanted`` as the compact revision, without deleting any rows yet.

    ``revision`` is the store's current revision. Raises FutureRevision if ``wanted`` is above it,
    and Compacted if ``wanted`` is not above the last compact revision.

    The current revision is stored too, so that it can never decrease. Normally it is derived from
    the newest history row, but compaction may delete that row if it is a tombstone.
    """
    if wanted <= compact_revision:
        raise errors.Compacted
    if wanted > revision:
        raise errors.FutureRevision
    set_meta(session, store.META_COMPACT_REVISION, wanted)
    store.set_compaction_meta(session, store.PREVIOUS_COMPACTION_PREFIX, wanted, compact_revision)
    set_meta(session, store.META_REVISION_FLOOR, revision)


def revision_after_recovery(known: int, age_s: float = 0.0) -> int:
    """Return a revision that no client can have seen, if the data that had the revision ``known`` is ``age_s`` old.

    The age separates two clusters that are restored from the same backup. The step shrinks with the remaining
    revisions, so that a container in a crash loop cannot use them up.
    """
    step = min(RECOVERY_REVISION_STEP, (MAX_REVISION - known) >> 10)
    return known + step + min(int(max(0.0, age_s) * _RECOVERY_REVISIONS_PER_S), 32 * step)


class WriteLoadMeter:
    """Enlarges the steps of a compaction while clients write faster than small steps can delete.

    Steps alternate with batches of client writes, and a full batch adds more rows than a small step
    deletes.
    """

    def __init__(self) -> None:
        self._revision: int | None = None

    def next_factor(self, revision: int) -> int:
        """Return the factor by which to enlarge the next step, given the store's current revision."""
        added = 0 if self._revision is None else revision - self._revision
        self._revision = revision
        return min(MAX_LOAD_FACTOR, 1 + max(0, added) // _REVISIONS_PER_LOAD_FACTOR)

    def reset(self) -> None:
        """Ignore the writes from now until the next step, because a compaction has ended."""
        self._revision = None


class CompactionStepSizer:
    """Chooses how many history rows each step of a compaction examines.

    The number shrinks if the previous step modified many database pages, and grows if it modified
    few. Only the writer thread may use this object.
    """

    def __init__(self) -> None:
        self._growth = 1
        self.load = WriteLoadMeter()

    @property
    def max_rows(self) -> int:
        """The maximum number of history rows that the next step examines, before the load factor."""
        return MIN_STEP_ROWS * self._growth

    def adjust(self, scattered: int, adjacent: int) -> None:
        """Choose how many rows the next compaction step examines, based on the previous step.

        The number is halved if the previous step modified many database pages, and doubled if it
        modified few. The page count is estimated from two counts of deleted rows:

        - ``scattered`` counts rows that lie far apart. Each modifies one table page and one index
          page.
        - ``adjacent`` counts rows that share table pages. Each is counted as one index page.
        """
        pages = 2 * scattered + adjacent
        if pages > 2 * MIN_STEP_ROWS:
            self._growth = max(1, self._growth // 2)
        elif pages <= MIN_STEP_ROWS:
            self._growth = min(self._growth * 2, MAX_STEP_GROWTH)


def is_index_scan_cheaper(session: SqlConnection) -> bool:
    """Return whether compaction should find obsolete rows by scanning the whole SQL index on keys.

    The alternative is one index lookup for each change since the last compaction. The scan is
    cheaper if those changes make up a large part of the table. Their number is estimated from
    samples.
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
    """Record that compaction has begun to delete rows below the revision ``target``.

    Returns the id of the first history row that compaction still has to examine.
    """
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
    """Delete the obsolete history rows that a compaction request lists.

    Some of the rows may already be gone. One compaction can consist of many such requests, and only
    the final request records its progress in the database. If the leader changes before then, the
    new leader examines all rows of this compaction again, because it does not know which ones were
    already listed.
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


def run_compaction_step(session: SqlConnection, target: int, step_size: CompactionStepSizer) -> bool:
    """Run one step of a compaction: delete some history rows that are obsolete at ``target``.

    Returns True when no obsolete rows are left. The caller guarantees that a compact revision of at
    least ``target`` is committed.

    For each key, the newest row at or below the revision ``target`` is kept unless it is a
    tombstone. A tombstone exactly at ``target`` is kept for watchers that start there (etcd
    behaviour).

    Rows are examined in id order, starting at a cursor that is stored in the database. This is
    SQLite's storage order, so deleted rows are adjacent and each page is modified once. Below the
    cursor each key has at most one row left, so the time for a step does not depend on the length
    of the history. That leftover row is deleted when the cursor reaches a later row of the same
    key. Leftover rows lie on different pages, so deleting many of them is slow. The module
    ``superseded`` has a faster method for that case.
    """
    if get_meta(session, store.META_COMPACT_FINISHED, store.NEVER_COMPACTED) >= target:
        return True
    cursor = _mark_started(session, target)
    end, last = store.first_row_id_after_revision(target), target << MAIN_REVISION_SHIFT
    factor = step_size.load.next_factor(store.current_revision(session))
    next_start = _next_step_start(session, cursor, end, factor * step_size.max_rows, factor * MAX_STEP_BYTES)
    stop = end if next_start is None else next_start
    # If revision ``target`` deleted a key and put it again, both rows are kept for watchers.
    scattered = _delete_matching(session, _OLDER_ROWS_SQL, (cursor, stop, min(cursor, last)))
    adjacent = _delete_matching(session, _SUPERSEDED_ROWS_SQL, (cursor, min(stop, last), end))
    step_size.adjust(scattered // factor, adjacent // factor)
    if next_start is not None:
        set_meta(session, store.META_COMPACT_CURSOR, stop)
        return False
    step_size.load.reset()
    _mark_finished(session, target)
    return True


def _delete_matching(session: SqlConnection, query: str, bindings: tuple[int, ...]) -> int:
    """Delete the rows whose ids ``query`` returns, and return their number."""
    ids = sorted({row_id for (row_id,) in session.execute(query, bindings)})
    _delete_rows(session, ids)
    return len(ids)


def _delete_rows(session: SqlConnection, ids: Sequence[int]) -> None:
    session.executemany(_DELETE_ROW_SQL, [(row_id,) for row_id in ids])


def _next_step_start(session: SqlConnection, cursor: int, end: int, max_rows: int, max_bytes: int) -> int | None:
    """Return the id of the history row at which the next compaction step starts.

    The current step starts at ``cursor``, and examines at most ``max_rows`` rows and about
    ``max_bytes`` of values. Returns None if the current step reaches ``end``.
    """
    size_bytes = 0
    for count, (row_id, value_bytes) in enumerate(list(session.execute(_NEXT_ROWS_SQL, (cursor, end, max_rows + 1)))):
        if count == max_rows or size_bytes >= max_bytes:
            return int(row_id)
        size_bytes += value_bytes
    return None
