"""HashKV, etcd's checksum of the key history, and the corruption check that is built on it.

For the same history the checksum equals etcd's. It must be equal on all members, so a difference
reveals corruption on a disk (etcd 3.6). The leader compares the members periodically and raises the
CORRUPT alarm, which stops all writes. A member can also compare itself with its peers before it
starts serving.

SQLite encodes most rows (``bulk_encoding``) without holding the GIL, so two threads hash
consecutive chunks concurrently and their checksums are combined. Every row is read every time,
because a cached checksum would hide later corruption.
"""

from __future__ import annotations

import asyncio
import logging
import struct
from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from functools import cache, partial
from typing import Any, NamedTuple, TypeVar

import google_crc32c

from dqlite_py import errors
from dqlite_py.kv import plain_rows, store
from dqlite_py.kv.commands import Command, Kind
from dqlite_py.kv.committed import CommittedReader, both
from dqlite_py.kv.encoded import pair
from dqlite_py.kv.machine import EtcdMachine
from dqlite_py.kv.plain_rows import Changes
from dqlite_py.kv.ranges import check_revision
from dqlite_py.kv.store import FROM_KEY, MAIN_SHIFT, SUB_LIMIT, SUB_SHIFT, TOMBSTONE, View
from dqlite_py.loop.askers import ASKER
from dqlite_py.pb import kv_pb2, rpc_pb2
from dqlite_py.replica.contract import ReplicaPort

T = TypeVar("T")

METHOD = "kv.hash"
CALL_TIMEOUT_S = 120.0  # long, because a hash reads the whole history
START_TRIES = 20  # a server that has just started is not connected to its peers yet
START_PAUSE_S = 0.1

_CHUNK_ROWS = 8000  # per read: about 10 ms, so that the read scheduler treats it as a short read
_CHUNK_BYTES = 8 * 1024 * 1024
_TOGETHER_ROWS = 1024  # rows that SQLite encodes in one query
_TOGETHER_BYTES = 512 * 1024  # target size of a batch, estimated from the previous rows
_TIMES_USUAL = 4  # a row in a batch may be this many times the usual size
_UNKNOWN = -2
_SEED = b"key"  # etcd behaviour: the checksum starts with the name of etcd's bucket

# etcd behaviour: a row at or below the compact revision is hashed only if a compaction at the
# requested revision would keep it, that is, if it is the key's newest row there and not a
# tombstone. If no key at all is live at that revision, the rows kept at the compact revision are
# hashed.
_OLD = """SELECT id, key, create_revision, version, lease, value FROM revisions AS row
    WHERE id>=? AND id<? AND id&1=0 AND NOT EXISTS(
        SELECT 1 FROM revisions AS newer WHERE newer.key=row.key AND newer.id>row.id AND newer.id<?)
    ORDER BY id LIMIT ?"""
_RECENT = """SELECT id, key, create_revision, version, lease, value FROM revisions
    WHERE id>=? AND id<? ORDER BY id LIMIT ?"""
_CHANGES = "SELECT COUNT(*) FROM (SELECT 1 FROM revisions WHERE id>=? AND id<? LIMIT ?)"
_SUPERSEDED = """SELECT older.id FROM revisions AS newer CROSS JOIN revisions AS older
    ON older.key=newer.key AND older.id<newer.id
    WHERE newer.id>=? AND newer.id<? AND older.id<?"""
_SUPERSEDED_MAX = 50_000  # a few MB of memory

_REVISION = struct.Struct(">QcQ")

logger = logging.getLogger(__name__)


class _Progress(NamedTuple):
    """The state of a HashKV computation between two reads.

    ``checksum`` covers all rows before ``next_id``. A row at or below the compact revision is
    hashed only if it is its key's newest row below ``keep_bound``, so compaction cannot change the
    checksum of those rows.
    """

    revision: int
    compact_revision: int
    keep_bound: int
    next_id: int
    checksum: int
    current_revision: int
    compacted_checksum: int  # covers the rows up to the compact revision, once they are read
    # Rows up to the compact revision that are skipped; None if unknown.
    superseded: Sequence[int] | None = None
    ids_each: int = 0  # width of the id range of the next read; 0 until it is estimated

    @property
    def finished(self) -> bool:
        """Whether every row up to the requested revision has been hashed."""
        return self.next_id >= store.bound(self.revision)

    @property
    def part_end(self) -> int:
        """The end id of the current section: the compacted rows, or the rows after them."""
        end, compacted = store.bound(self.revision), self.compacted_end
        return compacted if self.next_id < compacted else end

    @property
    def middle(self) -> int:
        """The row id at which a second thread can hash concurrently, or 0 if it cannot."""
        middle = self.next_id + self.ids_each
        knows_rows = self.next_id >= self.compacted_end or self.superseded is not None
        return middle if self.ids_each and knows_rows and middle < self.part_end else 0

    def answer(self, asked: int) -> rpc_pb2.HashKVResponse:
        """Build the response for the requested revision, where 0 means the current revision."""
        revision = asked or self.revision
        return _answer(self.checksum, self.compact_revision, revision, self.current_revision)

    @property
    def compacted_end(self) -> int:
        """The first row id after the compact revision, limited to the requested revision."""
        return min(store.bound(self.compact_revision), store.bound(self.revision))


async def hash_kv(reader: CommittedReader, revision: int) -> rpc_pb2.HashKVResponse:
    """Compute the checksum of this member's key history up to ``revision`` (0 for the current one).

    A negative revision gives the checksum of an empty history (etcd behaviour). Raises
    FutureRevision or Compacted. The history is read in chunks to keep read transactions short. If a
    compaction affects rows that were already hashed, they are hashed again.
    """

    def chunk(now: _Progress | None, view: View) -> _Progress:
        if now is None:
            now = _start(view, revision)
        elif store.bound(view.compact_revision) > now.next_id:
            now = _thinned_out(view, revision, now)
        return _advance(view, now)

    progress: _Progress | None = None
    while progress is None or not progress.finished:
        progress = await _read_on(reader, progress, chunk)
    return progress.answer(revision)


async def hash_before(reader: CommittedReader, revision: int) -> rpc_pb2.HashKVResponse | None:
    """Return the HashKV result that a compact revision had just before it was compacted.

    Returns None if ``revision`` is not a recent compact revision, or if the result can no longer be
    computed. The leader stores the result before it deletes the first row, so all members agree on
    it.
    """

    def chunk(now: _Progress | None, view: View) -> rpc_pb2.HashKVResponse | _Progress | None:
        since = _compacted_since(view, revision)
        if since is None:
            return None
        stored = store.get_meta(
            view.session, store.of_compaction(store.COMPACTED_HASH, revision), -1
        )
        if stored >= 0:
            return _answer(stored, since, revision, view.revision)
        if store.get_meta(view.session, store.COMPACT_STARTED, store.NEVER_COMPACTED) > since:
            return None  # compaction has already deleted some of the rows
        return _advance(view, now or _begin(view, revision, since))

    progress: _Progress | None = None
    while progress is None or not progress.finished:
        found = await _read_on(reader, progress, chunk)
        if not isinstance(found, _Progress):
            return found
        progress = found
    return progress.answer(revision)


async def _read_on(
    reader: CommittedReader, now: _Progress | None, chunk: Callable[[_Progress | None, View], T]
) -> T | _Progress:
    """Hash the next chunk and, if possible, the following chunk on a second thread."""
    if now is None or not now.middle:
        return await reader.read(partial(chunk, now), inline=False)
    found, part = await both(
        reader.read(partial(chunk, now), inline=False),
        reader.read(partial(_part_behind, now), inline=False),
    )
    if part is None or not isinstance(found, _Progress) or found.next_id != now.middle:
        return found
    if (found.revision, found.compact_revision) != (now.revision, now.compact_revision):
        return found  # the hash was restarted
    checksum = joined(found.checksum, part.checksum, part.size_bytes)
    return _behind(found, part._replace(checksum=checksum))


def _compacted_since(view: View, revision: int) -> int | None:
    """Return the compact revision that preceded ``revision``, or None if there is no record."""
    if not 0 < revision <= view.compact_revision:
        return None
    name = store.of_compaction(store.COMPACTED_SINCE, revision)
    since = store.get_meta(view.session, name, _UNKNOWN)
    return None if since == _UNKNOWN else since


def _answer(
    checksum: int, compact_revision: int, revision: int, current_revision: int
) -> rpc_pb2.HashKVResponse:
    response = rpc_pb2.HashKVResponse(
        hash=checksum, compact_revision=compact_revision, hash_revision=revision
    )
    response.header.revision = current_revision
    return response


def _start(view: View, revision: int) -> _Progress:
    if revision > 0:
        check_revision(view, revision)
    return _begin(view, max(revision, -1) or view.revision, view.compact_revision)


def _begin(view: View, revision: int, compact_revision: int) -> _Progress:
    keep_bound = store.bound(revision)
    if not list(
        store.select(view.session, FROM_KEY, FROM_KEY, keep_bound, limit=1, with_value=False)
    ):
        keep_bound = store.bound(compact_revision)
    checksum = google_crc32c.value(_SEED)
    return _Progress(revision, compact_revision, keep_bound, 0, checksum, view.revision, checksum)


def _thinned_out(view: View, revision: int, now: _Progress) -> _Progress:
    """Adjust the progress after a concurrent compaction, restarting the hash if necessary."""
    if view.compact_revision == now.compact_revision:
        return now
    if view.compact_revision > now.revision or now.keep_bound != store.bound(now.revision):
        return _start(view, revision)
    if now.next_id > now.compacted_end:
        now = now._replace(next_id=now.compacted_end, checksum=now.compacted_checksum)
    return now._replace(compact_revision=view.compact_revision, superseded=None)


class _Part(NamedTuple):
    """The checksum, size and id range of a run of consecutive rows."""

    rows: int
    size_bytes: int
    checksum: int
    first_id: int
    next_id: int


def _advance(view: View, progress: _Progress) -> _Progress:
    """Hash the next chunk, stopping at the row where the second thread starts, if there is one."""
    if progress.next_id < progress.compacted_end and progress.superseded is None:
        progress = progress._replace(superseded=_superseded(view, progress))
    end = progress.middle or progress.part_end
    return _behind(progress, _sum_up(view, progress, progress.next_id, end, progress.checksum))


def _part_behind(progress: _Progress, view: View) -> _Part | None:
    """Hash the second thread's chunk. Returns None if a compaction has started to delete rows."""
    started = store.get_meta(view.session, store.COMPACT_STARTED, store.NEVER_COMPACTED)
    if started > progress.compact_revision:
        return None
    end = min(progress.middle + progress.ids_each, progress.part_end)
    return _sum_up(view, progress, progress.middle, end, 0)


def _behind(progress: _Progress, part: _Part) -> _Progress:
    """Return the progress after the next run of hashed rows, with a new estimate of chunk width."""
    if part.first_id < progress.compacted_end:
        progress = progress._replace(compacted_checksum=part.checksum)
    ids = (part.next_id - part.first_id) * _CHUNK_ROWS // max(part.rows, _CHUNK_ROWS // 4, 1)
    return progress._replace(
        next_id=part.next_id,
        checksum=part.checksum,
        ids_each=ids * 3 // 4,  # a margin, so that most reads reach the end of their id range
    )


def _sum_up(view: View, progress: _Progress, first_id: int, end: int, checksum: int) -> _Part:
    """Extend ``checksum`` with at most one chunk of the rows from ``first_id`` to ``end``."""
    rows = size_bytes = 0
    next_id, limit = first_id, _TOGETHER_ROWS
    while next_id < end and rows < _CHUNK_ROWS and size_bytes < _CHUNK_BYTES:
        before = rows, size_bytes
        limit = min(limit, _CHUNK_ROWS - rows)
        for found in _changes(view, progress, next_id, end, limit):
            checksum = google_crc32c.extend(checksum, found.data)
            rows += found.rows
            size_bytes += len(found.data)
            next_id = found.next_id
            if size_bytes >= _CHUNK_BYTES:  # can happen with large rows, which arrive one at a time
                break
        usual_bytes = (size_bytes - before[1]) // max(1, rows - before[0])
        limit = min(_TOGETHER_ROWS, _TOGETHER_BYTES // max(1, usual_bytes) + 1)
    return _Part(rows, size_bytes, checksum, first_id, next_id)


def _changes(
    view: View, progress: _Progress, first_id: int, end: int, limit: int
) -> Iterable[Changes]:
    """Return the next rows in etcd's storage encoding. A skipped row contributes no bytes."""
    is_old, superseded = first_id < progress.compacted_end, progress.superseded
    if is_old and superseded is None:
        rows = view.session.execute(_OLD, (first_id, end, progress.keep_bound, limit))
        return _one_by_one(rows, end, limit, frozenset())
    most_bytes, skipped = _TIMES_USUAL * _TOGETHER_BYTES // limit, superseded if is_old else None
    found = plain_rows.changes(
        view.session, first_id, end, limit=limit, most_bytes=most_bytes, superseded=skipped
    )
    if found is not None:
        return (found,)
    rows = view.session.execute(_RECENT, (first_id, end, limit))
    if not is_old or superseded is None:
        return _one_by_one(rows, end, limit, None)
    at = bisect_left(superseded, first_id)
    return _one_by_one(rows, end, limit, frozenset(superseded[at : at + limit]))


def _one_by_one(
    rows: Iterable[tuple[Any, ...]], end: int, limit: int, superseded: frozenset[int] | None
) -> Iterable[Changes]:
    """Encode rows one at a time; the general path for rows that SQLite cannot encode in bulk.

    If ``superseded`` is not None, the rows in it and all tombstones are skipped.
    """
    count = 0
    for row_id, key, create_revision, version, lease, value in rows:
        count += 1
        if superseded is not None and (row_id & TOMBSTONE or row_id in superseded):
            yield Changes(1, b"", row_id + 1)
            continue
        main, sub = row_id >> MAIN_SHIFT, row_id >> SUB_SHIFT & (SUB_LIMIT - 1)
        if row_id & TOMBSTONE:
            change = b"t" + kv_pb2.KeyValue(key=key).SerializeToString()
        else:
            change = pair(key, create_revision, main, version, lease, value or b"")
        yield Changes(1, _REVISION.pack(main, b"_", sub) + change, row_id + 1)
    if count < limit:
        yield Changes(0, b"", end)


# --- combining the checksums of chunks ------------------------------------------------------------
_POLYNOMIAL = 0x82F63B78  # CRC-32C, bit-reversed: the highest bit is the coefficient of 1
_ONE = 1 << 31


def _multiplied(one: int, other: int) -> int:
    """Multiply two polynomials modulo the CRC-32C polynomial."""
    product = 0
    while one:
        if one & _ONE:
            product ^= other
        one = one << 1 & 0xFFFFFFFF
        other = other >> 1 ^ (_POLYNOMIAL if other & 1 else 0)
    return product


@cache
def _power(exponent: int) -> int:
    """Return x to the power of ``2**exponent``."""
    return _multiplied(_power(exponent - 1), _power(exponent - 1)) if exponent else _ONE >> 1


def joined(checksum: int, behind: int, size_bytes: int) -> int:
    """Return the CRC-32C of two concatenated byte strings.

    The arguments are the checksum of each string and the length of the second.
    """
    for exponent in range(size_bytes.bit_length()):
        if size_bytes >> exponent & 1:
            checksum = _multiplied(checksum, _power(exponent + 3))  # one byte shifts by x**8
    return checksum ^ behind


def _superseded(view: View, progress: _Progress) -> Sequence[int] | None:
    """Return the ids of rows up to the compact revision that a newer row has superseded.

    After a finished compaction, these can only belong to keys that changed at or after the compact
    revision, and finding those is faster than checking every key. Returns None if the compaction is
    unfinished or there are too many changes.
    """
    session, compacted = view.session, progress.compact_revision
    if store.get_meta(session, store.COMPACT_FINISHED, store.NEVER_COMPACTED) < compacted:
        return None
    changed = compacted << MAIN_SHIFT, progress.keep_bound
    ((changes,),) = session.execute(_CHANGES, (*changed, _SUPERSEDED_MAX + 1))
    if changes > _SUPERSEDED_MAX:
        return None
    rows = session.execute(_SUPERSEDED, (*changed, progress.compacted_end))
    return sorted({row[0] for row in rows})


class CorruptionCheck:
    """Compares HashKV between members to detect corruption, and serves peers' hash requests.

    Use it only on the event loop.
    """

    def __init__(self, replica: ReplicaPort, machine: EtcdMachine, *, interval_s: float) -> None:
        """``interval_s`` is the time between the leader's periodic checks; 0 disables them."""
        self._replica = replica
        self._machine = machine
        self._reader = CommittedReader(replica, machine)
        self._interval_s = interval_s
        replica.register_call(METHOD, self._serve)

    async def run(self) -> None:
        """Compare the members periodically while this member is the leader, until cancelled."""
        while self._interval_s > 0:
            await asyncio.sleep(self._interval_s)
            if not self._replica.is_leader:
                continue
            try:
                await self.compare()
            except errors.DqliteError as failure:
                logger.warning("members not compared", extra={"reason": str(failure)})

    async def compare(self) -> int:
        """Compare all members once. Return the id of the member that got a CORRUPT alarm, or 0.

        The leader is checked against a second hash of its own data, and the other members against
        the leader. A hash cannot show which of two members is right (etcd behaviour).
        """
        before = await self._hash(0)
        others = await self._others(before.hash_revision, tries=1)
        await self._replica.barrier()
        after = await self._hash(0)
        if _differ(before, after):
            return await self._raise_alarm(self._replica.member_id)
        for member_id, found in others.items():
            ahead = found.header.revision > after.header.revision
            if ahead or found.compact_revision > after.compact_revision or _differ(before, found):
                return await self._raise_alarm(member_id)
        logger.info("members compared", extra={"members": len(others) + 1})
        return 0

    async def differs_from_others(self) -> bool:
        """Return whether any reachable peer has a different hash at this member's current revision.

        Peers that lag behind, have a different compact revision, or are unreachable are ignored.
        """
        if not self._machine.has_schema:
            return False
        own = await self._hash(0)
        others = await self._others(own.hash_revision, tries=START_TRIES)
        return any(_differ(own, found) for found in others.values())

    async def _others(self, revision: int, *, tries: int) -> dict[int, rpc_pb2.HashKVResponse]:
        replica = self._replica
        servers = [m.id for m in replica.members() if not m.is_witness]
        asked = [one for one in servers if one != replica.member_id]
        answers = await asyncio.gather(*(self._ask(one, revision, tries) for one in asked))
        return {one: found for one, found in zip(asked, answers, strict=True) if found is not None}

    async def _ask(
        self, member_id: int, revision: int, tries: int
    ) -> rpc_pb2.HashKVResponse | None:
        """Request a peer's hash at ``revision``. Returns None if the peer cannot provide it."""
        payload = rpc_pb2.HashKVRequest(revision=revision).SerializeToString()
        reason = ""
        for number in range(tries):
            if number:
                await asyncio.sleep(START_PAUSE_S)
            try:
                answer = await self._replica.call_member(member_id, METHOD, payload, CALL_TIMEOUT_S)
            except (errors.PeerUnreachable, errors.ReadInterrupted) as failure:
                reason = str(failure)
            except errors.DqliteError as failure:
                reason = str(failure)
                break
            else:
                return rpc_pb2.HashKVResponse.FromString(answer)
        logger.info("no hash from a member", extra={"member": f"{member_id:x}", "reason": reason})
        return None

    async def _hash(self, revision: int) -> rpc_pb2.HashKVResponse:
        """Compute the local hash as a separate client of the read scheduler, to protect short
        reads.
        """
        before = ASKER.set(self)
        try:
            return await hash_kv(self._reader, revision)
        finally:
            ASKER.reset(before)

    async def _serve(self, payload: bytes) -> bytes:
        request = rpc_pb2.HashKVRequest.FromString(payload)
        response = await self._hash(request.revision)
        return response.SerializeToString()

    async def _raise_alarm(self, member_id: int) -> int:
        logger.error("data of a member differs", extra={"member": f"{member_id:x}"})
        alarm = rpc_pb2.AlarmRequest(
            action=rpc_pb2.AlarmRequest.ACTIVATE, memberID=member_id, alarm=rpc_pb2.CORRUPT
        )
        if (member_id, int(rpc_pb2.CORRUPT)) not in self._machine.alarms:
            await self._replica.write(Command(Kind.ALARM, alarm))
        return member_id


def _differ(one: rpc_pb2.HashKVResponse, other: rpc_pb2.HashKVResponse) -> bool:
    """Return whether two hashes differ although their revision and compact revision are equal."""
    comparable = (
        one.hash_revision == other.hash_revision and one.compact_revision == other.compact_revision
    )
    return comparable and one.hash != other.hash
