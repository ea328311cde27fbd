"""Compaction: forgetting history in two phases, and doing so without being asked.

First a compact revision is committed: from then on nothing below it can be asked for. Only later,
in small steps, does the leader delete the rows below it, so that no reader that was allowed to
read them sees them vanish.
"""

from __future__ import annotations

from collections.abc import Sequence

from dqlite_py import errors
from dqlite_py.kv import store
from dqlite_py.kv.commands import CompactRows
from dqlite_py.kv.store import MAIN_SHIFT, TOMBSTONE, get_meta, set_meta
from dqlite_py.replica.contract import Session

# A step looks at so many at least. Each row that goes changes a page of the index, unless others of
# the step lie there too, which makes large steps cheap; the writer is busy for 10 to 30 ms.
STEP_ROWS = 500
STEP_GROWTH_MAX = 8  # so many times more are looked at where few go
STEP_BYTES = 8 << 20  # of values looked at: SQLite reads all pages of a long one to free them
_NEXT = """SELECT id, ifnull(length(value), 0) FROM revisions WHERE id>=? AND id<?
    ORDER BY id LIMIT ?"""
_OLDER = """SELECT older.id FROM revisions AS met CROSS JOIN revisions AS older
    ON older.key=met.key WHERE met.id>=? AND met.id<? AND older.id<?"""
_SUPERSEDED = """SELECT id FROM revisions AS row WHERE id>=? AND id<? AND (id&1 OR EXISTS(
    SELECT 1 FROM revisions AS newer
    WHERE newer.key=row.key AND newer.id>row.id AND newer.id<?))"""
# Row by row: of a statement that deletes several SQLite could undo a part, and keeps a copy of each
# page for that, which takes as long as all the rest.
_DELETE = "DELETE FROM revisions WHERE id=?"
_BEFORE = """SELECT id FROM revisions
    WHERE key=(SELECT key FROM revisions WHERE id=?1) AND id<?1 ORDER BY id"""
_AS_MANY_ROWS = "SELECT COUNT(*)=?1 FROM (SELECT key FROM revisions ORDER BY key LIMIT ?1)"
_SOME = """SELECT COUNT(*), MAX(id)
    FROM (SELECT id FROM revisions WHERE id>=? ORDER BY id LIMIT 256)"""
_PLACES = 16  # in which some are looked at
_DEARER = 10  # times as much it costs to look for other rows of a key as to pass one in the index


def schedule(session: Session, wanted: int, compact_revision: int, revision: int) -> None:
    """Record ``wanted`` as the compact revision.

    Raises Compacted if that is not above the last one, FutureRevision if above ``revision``, the
    current one. The current revision is recorded too, because deleting tombstones may take the
    newest row away and the revision must not go back.
    """
    if wanted <= compact_revision:
        raise errors.Compacted
    if wanted > revision:
        raise errors.FutureRevision
    set_meta(session, store.COMPACT_REVISION, wanted)
    store.remember_compaction(session, store.COMPACTED_SINCE, wanted, compact_revision)
    set_meta(session, store.REVISION_FLOOR, revision)


class Pace:
    """How many rows a step looks at, by how many pages the last one changed. Writer thread only."""

    def __init__(self) -> None:
        self._growth = 1

    @property
    def rows(self) -> int:
        """For the next step."""
        return STEP_ROWS * self._growth

    def took(self, scattered: int, together: int) -> None:
        """Learn how many rows the last step deleted, those that lay together apart.

        The others each had a page of the table for themselves, and one of the index.
        """
        pages = 2 * scattered + together
        if pages > 2 * STEP_ROWS:
            self._growth = max(1, self._growth // 2)
        elif pages <= STEP_ROWS:
            self._growth = min(self._growth * 2, STEP_GROWTH_MAX)


def has_scattered(session: Session) -> bool:
    """Whether to look for what is to go among all rows, and not only those changed since.

    So it is where there are few rows for each change. How many a revision has made is reckoned from
    some of them.
    """
    first = get_meta(session, store.COMPACT_CURSOR, 0) >> MAIN_SHIFT
    part = (store.current_revision(session) - first) / _PLACES
    if part <= 0:
        return False
    changes = 0.0
    for place in range(_PLACES):
        revision = first + int(place * part)
        ((count, last),) = session.execute(_SOME, (revision << MAIN_SHIFT,))
        if count:
            changes += part * count / ((last >> MAIN_SHIFT) - revision + 1)
    ((has_many_more,),) = session.execute(_AS_MANY_ROWS, (int(changes) * _DEARER,))
    return not has_many_more


def _begin(session: Session, target: int) -> int:
    """Note that rows below ``target`` may be missing; return from where on they are looked at."""
    started = get_meta(session, store.COMPACT_STARTED, store.NEVER_COMPACTED)
    cursor = get_meta(session, store.COMPACT_CURSOR, 0)
    if started < target:
        set_meta(session, store.COMPACT_STARTED, target)
        # The target before this one once more, finished or not, for the tombstones kept there.
        cursor = min(cursor, max(0, started) << MAIN_SHIFT)
        set_meta(session, store.COMPACT_CURSOR, cursor)
    return cursor


def _end(session: Session, target: int) -> None:
    """Note that nothing is left to be deleted below ``target``."""
    set_meta(session, store.COMPACT_CURSOR, target << MAIN_SHIFT)
    set_meta(session, store.COMPACT_FINISHED, target)


def delete(session: Session, request: CompactRows) -> None:
    """Delete rows that were looked for, of which some may be gone.

    The cursor stays where it is until all are: whoever does not know them looks at all from there.
    """
    if get_meta(session, store.COMPACT_FINISHED, store.NEVER_COMPACTED) < request.revision:
        _begin(session, request.revision)
        for row_id in request.ids:
            if row_id & TOMBSTONE:  # others may have failed: without it the key would live again
                _delete(session, [one for (one,) in session.execute(_BEFORE, (row_id,))])
        _delete(session, request.ids)
        if request.are_last:
            _end(session, request.revision)


def step(session: Session, target: int, pace: Pace) -> bool:
    """Delete some rows that are not needed to read at ``target`` or later; return True when done.

    Keeps of each key the newest change at or below ``target``, unless that is a tombstone; a
    tombstone exactly at ``target`` stays for watchers that start there (etcd behaviour). The caller
    guarantees that a compact revision >= ``target`` is committed.

    Works through the rows in the order of their ids, in which SQLite keeps them: what goes lies
    side by side, and its pages change once. Below the cursor each key has one row left, which goes
    when a later one is met; so a step costs the same however long the history is. Where many go
    so, each from a page of its own, it is cheaper to look for them all: see ``superseded``.
    """
    if get_meta(session, store.COMPACT_FINISHED, store.NEVER_COMPACTED) >= target:
        return True
    cursor = _begin(session, target)
    end, last = store.bound(target), target << MAIN_SHIFT
    behind = _behind(session, cursor, end, pace.rows)
    stop = end if behind is None else behind
    # What one revision deleted and put again stays for watchers too: both are of the last one.
    scattered = _delete_found(session, _OLDER, (cursor, stop, min(cursor, last)))
    together = _delete_found(session, _SUPERSEDED, (cursor, min(stop, last), end))
    pace.took(scattered, together)
    if behind is not None:
        set_meta(session, store.COMPACT_CURSOR, stop)
        return False
    _end(session, target)
    return True


def _delete_found(session: Session, query: str, bindings: tuple[int, ...]) -> int:
    """Delete what a query finds; return how many rows that are."""
    ids = sorted({row_id for (row_id,) in session.execute(query, bindings)})
    _delete(session, ids)
    return len(ids)


def _delete(session: Session, ids: Sequence[int]) -> None:
    session.executemany(_DELETE, [(row_id,) for row_id in ids])


def _behind(session: Session, cursor: int, end: int, most: int) -> int | None:
    """Return the id of the first row that a step leaves to the next one, None if there is none."""
    size_bytes = 0
    for count, (row_id, value_bytes) in enumerate(
        list(session.execute(_NEXT, (cursor, end, most + 1)))
    ):
        if count == most or size_bytes >= STEP_BYTES:
            return int(row_id)
        size_bytes += value_bytes
    return None
