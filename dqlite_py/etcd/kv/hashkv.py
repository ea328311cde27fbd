"""HashKV, etcd's checksum of the key history, and the corruption check that is built on it.

For the same history the checksum equals etcd's. It must be equal on all members, so a difference
reveals corruption on a disk (etcd 3.6). The leader compares the members periodically and raises the
CORRUPT alarm, which stops all writes. A read replica that differs is repaired or stopped instead. A
member can also compare itself with its peers before it starts serving.

SQLite encodes most rows (``bulk_encoding``) without holding the GIL, so two threads hash
consecutive chunks concurrently and their checksums are combined. Every row is read every time,
because a cached checksum would hide later corruption.
"""

from __future__ import annotations

import asyncio
import logging
import struct
from bisect import bisect_left
from collections.abc import Awaitable, Callable, Iterable, Sequence
from functools import cache, partial
from typing import Any, NamedTuple, Protocol, TypeVar

import google_crc32c

from dqlite_py import errors
from dqlite_py.etcd.kv import bulk_encoding, store
from dqlite_py.etcd.kv.bulk_encoding import EncodedHistoryRows
from dqlite_py.etcd.kv.commands import KvCommand, KvCommandKind
from dqlite_py.etcd.kv.committed_reader import CommittedReader, gather_pair
from dqlite_py.etcd.kv.machine import EtcdStateMachine
from dqlite_py.etcd.kv.range_encoding import encode_key_value
from dqlite_py.etcd.kv.ranges import require_readable_revision
from dqlite_py.etcd.kv.store import MAIN_REVISION_SHIFT, TOMBSTONE_BIT, RevisionView
from dqlite_py.lib.loop.client_context import CURRENT_CLIENT
from dqlite_py.pb import kv_pb2, rpc_pb2
from dqlite_py.replica.contract import ReplicaPort

T = TypeVar("T")

HASH_PEER_CALL = "kv.hash"
REPAIR_PEER_CALL = "kv.hash-differs.repair"
STOP_PEER_CALL = "kv.hash-differs.stop"
RECHECK_DELAYS_S = (2.0, 10.0, 60.0)  # extra comparisons, so that a repaired replica is not reported for long
CALL_TIMEOUT_S = 120.0  # long, because a hash reads the whole history
STARTUP_ATTEMPTS = 20  # a server that has just started is not connected to its peers yet
STARTUP_RETRY_DELAY_S = 0.1

_CHUNK_ROWS = 8000  # per read: about 10 ms, so that the read scheduler treats it as a short read
_CHUNK_BYTES = 8 * 1024 * 1024
_BATCH_ROWS = 1024  # rows that SQLite encodes in one query
_BATCH_BYTES = 512 * 1024  # target size of a batch, estimated from the previous rows
_MAX_ROW_SIZE_RATIO = 4  # a row in a batch may be this many times the usual size
_UNKNOWN = -2
_DAMAGED_REPLICAS_PAGE = "docs/read-replicas.md#damaged-replicas"
_SEED = b"key"  # etcd behaviour: the checksum starts with the name of etcd's bucket

# etcd behaviour: a row at or below the compact revision is hashed only if a compaction at the
# requested revision would keep it, that is, if it is the key's newest row there and not a
# tombstone. If no key at all is live at that revision, the rows kept at the compact revision are
# hashed.
_COMPACTED_SQL = """SELECT id, key, create_revision, version, lease, value FROM revisions AS row
    WHERE id>=? AND id<? AND id&1=0 AND NOT EXISTS(
        SELECT 1 FROM revisions AS newer WHERE newer.key=row.key AND newer.id>row.id AND newer.id<?)
    ORDER BY id LIMIT ?"""
_ALL_ROWS_SQL = """SELECT id, key, create_revision, version, lease, value FROM revisions
    WHERE id>=? AND id<? ORDER BY id LIMIT ?"""
_COUNT_CHANGES_SQL = "SELECT COUNT(*) FROM (SELECT 1 FROM revisions WHERE id>=? AND id<? LIMIT ?)"
_SUPERSEDED_IDS_SQL = """SELECT older.id FROM revisions AS newer CROSS JOIN revisions AS older
    ON older.key=newer.key AND older.id<newer.id
    WHERE newer.id>=? AND newer.id<? AND older.id<?"""
_MAX_SUPERSEDED_IDS = 50_000  # a few MB of memory

_REVISION = struct.Struct(">QcQ")

logger = logging.getLogger(__name__)


class _HashProgress(NamedTuple):
    """The state of a HashKV computation, which reads the key history in several transactions.

    ``checksum`` covers all history rows with ids below ``next_id``.

    Rows that compaction will delete are left out, so that the checksum is the same before and after
    their deletion. These are the rows at or below the compact revision whose key has a newer row
    with an id below ``keep_bound``.
    """

    revision: int
    compact_revision: int
    keep_bound: int
    next_id: int
    checksum: int
    current_revision: int
    compacted_checksum: int  # covers the rows up to the compact revision, once they are read
    # Rows up to the compact revision that are skipped; None if unknown.
    superseded_ids: Sequence[int] | None = None
    ids_per_chunk: int = 0  # width of the id range of the next read; 0 until it is estimated

    @property
    def is_finished(self) -> bool:
        """Whether every row up to the requested revision has been hashed."""
        return self.next_id >= store.first_row_id_after_revision(self.revision)

    @property
    def section_end(self) -> int:
        """The row id at which the current section of the HashKV computation ends (exclusive).

        The key history is hashed in two sections: first the rows up to the compact revision, and
        then the later rows.
        """
        end, compacted = store.first_row_id_after_revision(self.revision), self.compacted_end
        return compacted if self.next_id < compacted else end

    @property
    def second_chunk_start(self) -> int:
        """The id of the history row at which a second thread can start to hash in parallel.

        The first thread hashes the rows before that id. The value is 0 if the work cannot be split
        at this point.
        """
        middle = self.next_id + self.ids_per_chunk
        knows_rows = self.next_id >= self.compacted_end or self.superseded_ids is not None
        return middle if self.ids_per_chunk and knows_rows and middle < self.section_end else 0

    def response(self, requested_revision: int) -> rpc_pb2.HashKVResponse:
        """Build a HashKVResponse that contains the computed checksum.

        ``requested_revision`` is the revision that the response reports as hashed. If it is 0, the
        revision that the computation chose is reported.
        """
        revision = requested_revision or self.revision
        return _hash_response(self.checksum, self.compact_revision, revision, self.current_revision)

    @property
    def compacted_end(self) -> int:
        """The id of the first history row after the compact revision.

        If the revision being hashed is lower than the compact revision, this is the first id after
        that lower revision.
        """
        return min(
            store.first_row_id_after_revision(self.compact_revision), store.first_row_id_after_revision(self.revision)
        )


async def hash_kv(reader: CommittedReader, revision: int) -> rpc_pb2.HashKVResponse:
    """Compute the checksum of this member's key history up to ``revision`` (0 for the current one).

    A negative revision gives the checksum of an empty history (etcd behaviour). Raises
    FutureRevision or Compacted. The history is read in chunks to keep read transactions short. If a
    compaction affects rows that were already hashed, they are hashed again.
    """

    def chunk(current: _HashProgress | None, view: RevisionView) -> _HashProgress:
        if current is None:
            current = _start_hash(view, revision)
        elif store.first_row_id_after_revision(view.compact_revision) > current.next_id:
            current = _resume_after_compaction(view, revision, current)
        return _advance(view, current)

    progress: _HashProgress | None = None
    while progress is None or not progress.is_finished:
        progress = await _hash_next_chunks(reader, progress, chunk)
    return progress.response(revision)


async def hash_at_compaction(reader: CommittedReader, revision: int) -> rpc_pb2.HashKVResponse | None:
    """Return the HashKV checksum that the key history had just before it was compacted.

    ``revision`` is both the compact revision and the revision up to which the history is hashed.
    The leader stores this checksum before it deletes the first row, so all members agree on it.

    Returns None if no recent compaction was at ``revision``. Also returns None if the checksum was
    not stored and can no longer be computed.
    """

    def chunk(current: _HashProgress | None, view: RevisionView) -> rpc_pb2.HashKVResponse | _HashProgress | None:
        since = _previous_compact_revision(view, revision)
        if since is None:
            return None
        stored = store.get_meta(view.session, store.compaction_meta_name(store.COMPACTION_HASH_PREFIX, revision), -1)
        if stored >= 0:
            return _hash_response(stored, since, revision, view.revision)
        if store.get_meta(view.session, store.META_COMPACT_STARTED, store.NEVER_COMPACTED) > since:
            return None  # compaction has already deleted some of the rows
        return _advance(view, current or _initial_progress(view, revision, since))

    progress: _HashProgress | None = None
    while progress is None or not progress.is_finished:
        result = await _hash_next_chunks(reader, progress, chunk)
        if not isinstance(result, _HashProgress):
            return result
        progress = result
    return progress.response(revision)


async def _hash_next_chunks(
    reader: CommittedReader, current: _HashProgress | None, chunk: Callable[[_HashProgress | None, RevisionView], T]
) -> T | _HashProgress:
    """Add one or two chunks of history rows to a HashKV computation, and return its new state.

    The callback ``chunk`` hashes the first chunk. If possible, a second thread hashes the following
    chunk at the same time. The callback may end the computation by returning something other than a
    _HashProgress, such as a stored checksum. That value is then returned unchanged.
    """
    if current is None or not current.second_chunk_start:
        return await reader.read(partial(chunk, current), inline=False)
    result, part = await gather_pair(
        reader.read(partial(chunk, current), inline=False),
        reader.read(partial(_hash_second_chunk, current), inline=False),
    )
    if part is None or not isinstance(result, _HashProgress) or result.next_id != current.second_chunk_start:
        return result
    if (result.revision, result.compact_revision) != (current.revision, current.compact_revision):
        return result  # the hash was restarted
    checksum = combine_crc32c(result.checksum, part.checksum, part.size_bytes)
    return _append_rows(result, part._replace(checksum=checksum))


def _previous_compact_revision(view: RevisionView, revision: int) -> int | None:
    """Return the revision of the compaction that preceded the compaction at ``revision``.

    Returns None if there is no record of a compaction at ``revision``.
    """
    if not 0 < revision <= view.compact_revision:
        return None
    name = store.compaction_meta_name(store.PREVIOUS_COMPACTION_PREFIX, revision)
    since = store.get_meta(view.session, name, _UNKNOWN)
    return None if since == _UNKNOWN else since


def _hash_response(
    checksum: int, compact_revision: int, revision: int, current_revision: int
) -> rpc_pb2.HashKVResponse:
    response = rpc_pb2.HashKVResponse(hash=checksum, compact_revision=compact_revision, hash_revision=revision)
    response.header.revision = current_revision
    return response


def _start_hash(view: RevisionView, revision: int) -> _HashProgress:
    if revision > 0:
        require_readable_revision(view, revision)
    return _initial_progress(view, max(revision, -1) or view.revision, view.compact_revision)


def _initial_progress(view: RevisionView, revision: int, compact_revision: int) -> _HashProgress:
    keep_bound = store.first_row_id_after_revision(revision)
    if not list(
        store.select_range(
            view.session, store.OPEN_RANGE_END, store.OPEN_RANGE_END, keep_bound, limit=1, with_value=False
        )
    ):
        keep_bound = store.first_row_id_after_revision(compact_revision)
    checksum = google_crc32c.value(_SEED)
    return _HashProgress(revision, compact_revision, keep_bound, 0, checksum, view.revision, checksum)


def _resume_after_compaction(view: RevisionView, revision: int, current: _HashProgress) -> _HashProgress:
    """Return the point from which a HashKV computation continues after a concurrent compaction.

    Rows that the compaction affects are hashed again. If necessary, the computation restarts from
    the beginning.
    """
    if view.compact_revision == current.compact_revision:
        return current
    if view.compact_revision > current.revision or current.keep_bound != store.first_row_id_after_revision(
        current.revision
    ):
        return _start_hash(view, revision)
    if current.next_id > current.compacted_end:
        current = current._replace(next_id=current.compacted_end, checksum=current.compacted_checksum)
    return current._replace(compact_revision=view.compact_revision, superseded_ids=None)


class _HashedRows(NamedTuple):
    """The result of hashing consecutive history rows: their checksum, size and range of ids."""

    rows: int
    size_bytes: int
    checksum: int
    first_id: int
    next_id: int


def _advance(view: RevisionView, progress: _HashProgress) -> _HashProgress:
    """Add the next chunk of history rows to a HashKV computation, and return its new state.

    If a second thread is hashing later rows in parallel, the chunk ends before those rows.
    """
    if progress.next_id < progress.compacted_end and progress.superseded_ids is None:
        progress = progress._replace(superseded_ids=_find_superseded(view, progress))
    end = progress.second_chunk_start or progress.section_end
    return _append_rows(progress, _hash_rows(view, progress, progress.next_id, end, progress.checksum))


def _hash_second_chunk(progress: _HashProgress, view: RevisionView) -> _HashedRows | None:
    """Hash a chunk of history rows on the second thread of a parallel HashKV computation.

    The chunk starts where the first thread's chunk ends. Returns None if a newer compaction has
    started to delete rows.
    """
    started = store.get_meta(view.session, store.META_COMPACT_STARTED, store.NEVER_COMPACTED)
    if started > progress.compact_revision:
        return None
    end = min(progress.second_chunk_start + progress.ids_per_chunk, progress.section_end)
    return _hash_rows(view, progress, progress.second_chunk_start, end, 0)


def _append_rows(progress: _HashProgress, part: _HashedRows) -> _HashProgress:
    """Return the state of a HashKV computation, updated with the newly hashed rows in ``part``.

    The new state includes an estimate of how many row ids the next chunk should span.
    """
    if part.first_id < progress.compacted_end:
        progress = progress._replace(compacted_checksum=part.checksum)
    ids = (part.next_id - part.first_id) * _CHUNK_ROWS // max(part.rows, _CHUNK_ROWS // 4, 1)
    return progress._replace(
        next_id=part.next_id,
        checksum=part.checksum,
        ids_per_chunk=ids * 3 // 4,  # a margin, so that most reads reach the end of their id range
    )


def _hash_rows(view: RevisionView, progress: _HashProgress, first_id: int, end: int, checksum: int) -> _HashedRows:
    """Extend ``checksum`` with the history rows from the id ``first_id`` up to the id ``end``.

    It stops early after ``_CHUNK_ROWS`` rows or ``_CHUNK_BYTES`` bytes. The result says where it
    stopped.
    """
    rows = size_bytes = 0
    next_id, limit = first_id, _BATCH_ROWS
    while next_id < end and rows < _CHUNK_ROWS and size_bytes < _CHUNK_BYTES:
        before = rows, size_bytes
        limit = min(limit, _CHUNK_ROWS - rows)
        for encoded in _encode_rows(view, progress, next_id, end, limit):
            checksum = google_crc32c.extend(checksum, encoded.data)
            rows += encoded.row_count
            size_bytes += len(encoded.data)
            next_id = encoded.next_id
            if size_bytes >= _CHUNK_BYTES:  # can happen with large rows, which arrive one at a time
                break
        usual_bytes = (size_bytes - before[1]) // max(1, rows - before[0])
        limit = min(_BATCH_ROWS, _BATCH_BYTES // max(1, usual_bytes) + 1)
    return _HashedRows(rows, size_bytes, checksum, first_id, next_id)


def _encode_rows(
    view: RevisionView, progress: _HashProgress, first_id: int, end: int, limit: int
) -> Iterable[EncodedHistoryRows]:
    """Encode up to ``limit`` history rows from ``first_id`` on as etcd stores them, for hashing.

    Rows that compaction has made obsolete add no bytes.
    """
    is_old, superseded = first_id < progress.compacted_end, progress.superseded_ids
    if is_old and superseded is None:
        rows = view.session.execute(_COMPACTED_SQL, (first_id, end, progress.keep_bound, limit))
        return _encode_rows_in_python(rows, end, limit, frozenset())
    max_bytes, skipped = (_MAX_ROW_SIZE_RATIO * _BATCH_BYTES // limit, superseded if is_old else None)
    encoded = bulk_encoding.encode_rows_for_hash(
        view.session, first_id, end, limit=limit, max_bytes=max_bytes, superseded=skipped
    )
    if encoded is not None:
        return (encoded,)
    rows = view.session.execute(_ALL_ROWS_SQL, (first_id, end, limit))
    if not is_old or superseded is None:
        return _encode_rows_in_python(rows, end, limit, None)
    at = bisect_left(superseded, first_id)
    return _encode_rows_in_python(rows, end, limit, frozenset(superseded[at : at + limit]))


def _encode_rows_in_python(
    rows: Iterable[tuple[Any, ...]], end: int, limit: int, superseded: frozenset[int] | None
) -> Iterable[EncodedHistoryRows]:
    """Encode history rows for hashing one at a time, when SQLite cannot encode them in bulk.

    ``superseded`` is None, or a set of the ids of rows to skip. If it is a set, tombstones are
    skipped too.
    """
    count = 0
    for row_id, key, create_revision, version, lease, value in rows:
        count += 1
        if superseded is not None and (row_id & TOMBSTONE_BIT or row_id in superseded):
            yield EncodedHistoryRows(1, b"", row_id + 1)
            continue
        main, sub = (row_id >> MAIN_REVISION_SHIFT, row_id >> store.SUB_REVISION_SHIFT & (store.SUB_REVISION_LIMIT - 1))
        if row_id & TOMBSTONE_BIT:
            change = b"t" + kv_pb2.KeyValue(key=key).SerializeToString()
        else:
            change = encode_key_value(key, create_revision, main, version, lease, value or b"")
        yield EncodedHistoryRows(1, _REVISION.pack(main, b"_", sub) + change, row_id + 1)
    if count < limit:
        yield EncodedHistoryRows(0, b"", end)


# --- combining the checksums of chunks ------------------------------------------------------------
_POLYNOMIAL = 0x82F63B78  # CRC-32C, bit-reversed: the highest bit is the coefficient of 1
_ONE = 1 << 31


def _multiply(left: int, right: int) -> int:
    """Multiply two polynomials modulo the CRC-32C polynomial."""
    product = 0
    while left:
        if left & _ONE:
            product ^= right
        left = left << 1 & 0xFFFFFFFF
        right = right >> 1 ^ (_POLYNOMIAL if right & 1 else 0)
    return product


@cache
def _power(exponent: int) -> int:
    """Return the polynomial ``x ** (2 ** exponent)`` modulo the CRC-32C polynomial."""
    return _multiply(_power(exponent - 1), _power(exponent - 1)) if exponent else _ONE >> 1


def combine_crc32c(checksum: int, second_checksum: int, size_bytes: int) -> int:
    """Return the CRC-32C of two concatenated byte strings.

    The arguments are the checksum of each string and the length of the second.
    """
    for exponent in range(size_bytes.bit_length()):
        if size_bytes >> exponent & 1:
            checksum = _multiply(checksum, _power(exponent + 3))  # one byte shifts by x**8
    return checksum ^ second_checksum


def _find_superseded(view: RevisionView, progress: _HashProgress) -> Sequence[int] | None:
    """Return the ids of the history rows that HashKV skips because they are obsolete.

    A row is obsolete if it is at or below the compact revision and its key has a newer row. After a
    finished compaction, only keys that changed at or after the compact revision can have such rows,
    so only those keys are checked.

    Returns None if the compaction is unfinished, or if there are too many changes to check.
    """
    session, compacted = view.session, progress.compact_revision
    if store.get_meta(session, store.META_COMPACT_FINISHED, store.NEVER_COMPACTED) < compacted:
        return None
    changed = compacted << MAIN_REVISION_SHIFT, progress.keep_bound
    ((changes,),) = session.execute(_COUNT_CHANGES_SQL, (*changed, _MAX_SUPERSEDED_IDS + 1))
    if changes > _MAX_SUPERSEDED_IDS:
        return None
    rows = session.execute(_SUPERSEDED_IDS_SQL, (*changed, progress.compacted_end))
    return sorted({row[0] for row in rows})


class CheckedReplica(ReplicaPort, Protocol):
    """A replica that can act on the result of a corruption check."""

    differing_replicas: set[int]  # the read replicas that differed when this member last compared them

    def abort(self, error: BaseException) -> None:
        """Stop the replica with ``error``."""

    async def repair_primary_database(self, detail: str) -> None:
        """Start replacing the primary (etcd) database by another member's copy, because of ``detail``."""


class CorruptionChecker:
    """Compares HashKV between members to detect corruption, and serves peers' hash requests.

    Use it only on the event loop.
    """

    def __init__(self, replica: CheckedReplica, machine: EtcdStateMachine, *, interval_s: float) -> None:
        """Set up the checker.

        The leader compares the members every ``interval_s`` seconds; 0 means never.
        """
        self._replica = replica
        self._machine = machine
        self._reader = CommittedReader(replica, machine)
        self._interval_s = interval_s
        replica.register_call(HASH_PEER_CALL, self._serve)
        replica.register_call(REPAIR_PEER_CALL, self._serve_repair)
        replica.register_call(STOP_PEER_CALL, self._serve_stop)

    async def run(self) -> None:
        """Compare the members periodically while this member is the leader, until cancelled."""
        async with asyncio.TaskGroup() as tasks:  # a slow read replica must not delay the check of the voters
            tasks.create_task(self._repeat(self.compare_members))
            tasks.create_task(self._repeat(self.compare_read_replicas))

    async def _repeat(self, compare: Callable[[], Awaitable[object]]) -> None:
        while self._interval_s > 0:
            await asyncio.sleep(self._interval_s)
            if not self._replica.is_leader:
                self._replica.differing_replicas.clear()
                continue
            try:
                await compare()
            except errors.DqliteError as failure:
                logger.warning("corruption check failed to run", extra={"reason": str(failure)})

    async def compare_members(self) -> int:
        """Compare the HashKV checksums of all servers except read replicas, and raise a CORRUPT alarm on a mismatch.

        Returns the id of the member that the alarm names, or 0 if there is no mismatch.

        The leader hashes its own data twice. If the two results differ, the alarm names the leader.
        If another member's checksum differs from the leader's, the alarm names that member (etcd
        behaviour), although either of the two could be the corrupt one.
        """
        before = await self._hash(0)
        others = await self._fetch_peer_hashes(before.hash_revision, attempts=1)
        await self._replica.read_barrier()
        after = await self._hash(0)
        if _hashes_conflict(before, after):
            return await self._raise_alarm(self._replica.member_id)
        for member_id, peer_hash in others.items():
            ahead = peer_hash.header.revision > after.header.revision
            if ahead or peer_hash.compact_revision > after.compact_revision or _hashes_conflict(before, peer_hash):
                return await self._raise_alarm(member_id)
        logger.info("corruption check finished without finding a difference", extra={"members": len(others) + 1})
        return 0

    async def compare_read_replicas(self) -> None:
        """Compare the read replicas with this leader, and make each one that differs repair itself or stop.

        A replica is repaired only if a second server confirms the leader's checksum, because it may
        otherwise have the only intact copy. It stays in ``differing_replicas`` until it matches.
        """
        replica_ids = [member.id for member in self._replica.members() if member.stays_learner]
        self._replica.differing_replicas.intersection_update(replica_ids)
        if not replica_ids:
            return
        own, differing = await self._find_differing(replica_ids)
        if not differing:
            return
        others = (await self._fetch_peer_hashes(own.hash_revision, attempts=1)).values()
        confirmations = [found.hash == own.hash for found in others if _are_comparable(own, found)]
        if not all(confirmations) or (others and not confirmations):
            return  # the voters disagree, which raises the alarm, or a compaction has intervened
        method = REPAIR_PEER_CALL if confirmations else STOP_PEER_CALL
        await asyncio.gather(*(self._notify_read_replica(member_id, method) for member_id in differing))
        for delay_s in RECHECK_DELAYS_S if confirmations else ():
            if delay_s >= self._interval_s or self._replica.differing_replicas.isdisjoint(differing):
                break
            await asyncio.sleep(delay_s)
            await self._find_differing(differing)

    async def _find_differing(self, replica_ids: Sequence[int]) -> tuple[rpc_pb2.HashKVResponse, list[int]]:
        """Return this member's hash and the read replicas that have another one. Updates ``differing_replicas``."""
        own, differing = await self._hash(0), []
        hashes = await asyncio.gather(*(self._fetch_peer_hash(one, own.hash_revision, 1) for one in replica_ids))
        for member_id, found in zip(replica_ids, hashes, strict=True):
            if found is None or not _are_comparable(own, found):
                continue
            if found.hash == own.hash:
                self._replica.differing_replicas.discard(member_id)
            else:
                differing.append(member_id)
        self._replica.differing_replicas.update(differing)
        return own, differing

    async def _notify_read_replica(self, member_id: int, method: str) -> None:
        fields = {"member": f"{member_id:x}", "remedy": f"see {_DAMAGED_REPLICAS_PAGE}"}
        logger.error("corruption check found a read replica with different data", extra=fields)
        try:
            await self._replica.call_member(member_id, method, b"", CALL_TIMEOUT_S)
        except errors.DqliteError as failure:
            logger.warning("the read replica did not acknowledge the result", extra=fields | {"reason": str(failure)})

    async def _serve_repair(self, _payload: bytes) -> bytes:
        await self._replica.repair_primary_database("its keys differ from those of the voters")
        return b""

    async def _serve_stop(self, _payload: bytes) -> bytes:
        if self._replica.is_learner:  # it may have been promoted during the check
            reason = (
                "this read replica's keys differ from the leader's, and no other server can tell which copy is "
                f"damaged. Keep this data directory, and see {_DAMAGED_REPLICAS_PAGE}"
            )
            self._replica.abort(errors.DataDiverged(reason=reason))
        return b""

    async def differs_from_peers(self) -> bool:
        """Return whether any reachable peer has a different hash at this member's current revision.

        Read replicas are ignored, as are peers that lag, have a different compact revision, or are unreachable.
        """
        if not self._machine.has_schema:
            return False
        try:
            own = await self._hash(0)
        except errors.NoLeader:  # this member has discarded its data for a snapshot
            return False
        others = await self._fetch_peer_hashes(own.hash_revision, attempts=STARTUP_ATTEMPTS)
        return any(_hashes_conflict(own, found) for found in others.values())

    async def _fetch_peer_hashes(self, revision: int, *, attempts: int) -> dict[int, rpc_pb2.HashKVResponse]:
        replica = self._replica
        servers = [m.id for m in replica.members() if not (m.is_witness or m.stays_learner)]
        peers = [one for one in servers if one != replica.member_id]
        hashes = await asyncio.gather(*(self._fetch_peer_hash(one, revision, attempts) for one in peers))
        return {one: found for one, found in zip(peers, hashes, strict=True) if found is not None}

    async def _fetch_peer_hash(self, member_id: int, revision: int, attempts: int) -> rpc_pb2.HashKVResponse | None:
        """Request a peer's hash at ``revision``. Returns None if the peer cannot provide it."""
        payload = rpc_pb2.HashKVRequest(revision=revision).SerializeToString()
        reason = ""
        for number in range(attempts):
            if number:
                await asyncio.sleep(STARTUP_RETRY_DELAY_S)
            try:
                response = await self._replica.call_member(member_id, HASH_PEER_CALL, payload, CALL_TIMEOUT_S)
            except (errors.PeerUnreachable, errors.ReadInterrupted) as failure:
                reason = str(failure)
            except errors.DqliteError as failure:
                reason = str(failure)
                break
            else:
                return rpc_pb2.HashKVResponse.FromString(response)
        logger.info(
            "corruption check skipped a member that returned no hash",
            extra={"member": f"{member_id:x}", "reason": reason},
        )
        return None

    async def _hash(self, revision: int) -> rpc_pb2.HashKVResponse:
        """Compute this member's HashKV checksum at ``revision``.

        The reader threads are shared fairly among clients. This long computation counts as a
        separate client, so it does not delay the short reads of real clients.
        """
        before = CURRENT_CLIENT.set(self)
        try:
            return await hash_kv(self._reader, revision)
        finally:
            CURRENT_CLIENT.reset(before)

    async def _serve(self, payload: bytes) -> bytes:
        request = rpc_pb2.HashKVRequest.FromString(payload)
        response = await self._hash(request.revision)
        return response.SerializeToString()

    async def _raise_alarm(self, member_id: int) -> int:
        logger.error(
            "corruption check found a member with different data; raising the CORRUPT alarm",
            extra={"member": f"{member_id:x}"},
        )
        alarm = rpc_pb2.AlarmRequest(action=rpc_pb2.AlarmRequest.ACTIVATE, memberID=member_id, alarm=rpc_pb2.CORRUPT)
        if (member_id, int(rpc_pb2.CORRUPT)) not in self._machine.alarms:
            await self._replica.write(KvCommand(KvCommandKind.ALARM, alarm))
        return member_id


def _hashes_conflict(first: rpc_pb2.HashKVResponse, second: rpc_pb2.HashKVResponse) -> bool:
    """Return whether two HashKV responses show corruption.

    They do if their checksums differ although they have the same revision and the same compact
    revision.
    """
    return _are_comparable(first, second) and first.hash != second.hash


def _are_comparable(first: rpc_pb2.HashKVResponse, second: rpc_pb2.HashKVResponse) -> bool:
    return first.hash_revision == second.hash_revision and first.compact_revision == second.compact_revision
