"""HashKV: etcd's checksum over the history of keys, equal to etcd's for equal history.

It must be the same on all members, so that a disk that changed bits is noticed (etcd 3.6). The
leader compares now and then and raises the alarm CORRUPT, which stops all writes; a member may also
compare before it serves.

SQLite encodes most rows (``plain_rows``), so two threads read the history at once, one the part
behind the other's; a checksum of the whole follows from those of its parts. Every row is read each
time: a figure that was remembered would hide what a disk has changed since.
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
CALL_TIMEOUT_S = 120.0  # a hash reads the whole history
START_TRIES = 20  # a server that has just started is not connected yet
START_PAUSE_S = 0.1

_CHUNK_ROWS = 8000  # of one read: ten milliseconds, so that its asker's reads count as short ones
_CHUNK_BYTES = 8 * 1024 * 1024
_TOGETHER_ROWS = 1024  # that SQLite encodes as one value
_TOGETHER_BYTES = 512 * 1024  # of them, as large as those before
_TIMES_USUAL = 4  # as large as those before it a row may be among them
_UNKNOWN = -2
_SEED = b"key"  # etcd behaviour: the checksum starts with the name of etcd's own table

# etcd behaviour: at or below the compact revision a row counts only if compaction at the revision
# asked for would keep it, that is if it is the key's newest there and no tombstone. When no key at
# all is alive there, what compaction at the compact revision left counts.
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
_SUPERSEDED_MAX = 50_000  # held in memory: a few MB

_REVISION = struct.Struct(">QcQ")

logger = logging.getLogger(__name__)


class _Progress(NamedTuple):
    """A checksum under way: fixed revisions, the next row id, the checksum of all before it.

    Rows up to the compact revision must be their key's newest below ``keep_bound``; no compaction
    changes what their checksum is.
    """

    revision: int
    compact_revision: int
    keep_bound: int
    next_id: int
    checksum: int
    current_revision: int
    compacted_checksum: int  # of the rows up to the compact revision, once all are read
    superseded: Sequence[int] | None = None  # of these rows, if a finished compaction left them
    ids_each: int = 0  # how many the next read should span, once that is known

    @property
    def finished(self) -> bool:
        """Whether all rows are in the checksum."""
        return self.next_id >= store.bound(self.revision)

    @property
    def part_end(self) -> int:
        """The end of the rows that are read in the same way as the next one."""
        end, compacted = store.bound(self.revision), self.compacted_end
        return compacted if self.next_id < compacted else end

    @property
    def middle(self) -> int:
        """Where a second thread can begin meanwhile, 0 if nowhere."""
        middle = self.next_id + self.ids_each
        knows_rows = self.next_id >= self.compacted_end or self.superseded is not None
        return middle if self.ids_each and knows_rows and middle < self.part_end else 0

    def answer(self, asked: int) -> rpc_pb2.HashKVResponse:
        """Return the answer to whom asked for that revision, 0 meaning the current one."""
        revision = asked or self.revision
        return _answer(self.checksum, self.compact_revision, revision, self.current_revision)

    @property
    def compacted_end(self) -> int:
        """The first id behind the rows that a compaction has thinned out."""
        return min(store.bound(self.compact_revision), store.bound(self.revision))


async def hash_kv(reader: CommittedReader, revision: int) -> rpc_pb2.HashKVResponse:
    """Checksum this member's history up to ``revision`` (0: the current one).

    Up to a negative revision there is nothing, and its checksum is answered (etcd behaviour).
    Raises FutureRevision or Compacted. Runs in chunks, so that no read transaction lasts long; what
    a compaction takes meanwhile and was read already is read once more.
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
    """Return what ``hash_kv`` answered for a compact revision before it became one.

    None if ``revision`` is none, or nobody knows any more. The leader stores the answer before the
    first row goes, so all members give the same.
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
            return None  # some of its rows are gone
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
    """Read the next chunk, and on another thread the one behind it."""
    if now is None or not now.middle:
        return await reader.read(partial(chunk, now), inline=False)
    found, part = await both(
        reader.read(partial(chunk, now), inline=False),
        reader.read(partial(_part_behind, now), inline=False),
    )
    if part is None or not isinstance(found, _Progress) or found.next_id != now.middle:
        return found
    if (found.revision, found.compact_revision) != (now.revision, now.compact_revision):
        return found  # it was begun anew
    checksum = joined(found.checksum, part.checksum, part.size_bytes)
    return _behind(found, part._replace(checksum=checksum))


def _compacted_since(view: View, revision: int) -> int | None:
    """Return the compact revision before ``revision``, None if that is not compacted here."""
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
    """Go on after a compaction of rows that are still to be read, or were read as they had been."""
    if view.compact_revision == now.compact_revision:
        return now
    if view.compact_revision > now.revision or now.keep_bound != store.bound(now.revision):
        return _start(view, revision)
    if now.next_id > now.compacted_end:
        now = now._replace(next_id=now.compacted_end, checksum=now.compacted_checksum)
    return now._replace(compact_revision=view.compact_revision, superseded=None)


class _Part(NamedTuple):
    """Some rows, summed up."""

    rows: int
    size_bytes: int
    checksum: int
    first_id: int
    next_id: int


def _advance(view: View, progress: _Progress) -> _Progress:
    """Read from the next row on, up to the middle if a second thread begins there."""
    if progress.next_id < progress.compacted_end and progress.superseded is None:
        progress = progress._replace(superseded=_superseded(view, progress))
    end = progress.middle or progress.part_end
    return _behind(progress, _sum_up(view, progress, progress.next_id, end, progress.checksum))


def _part_behind(progress: _Progress, view: View) -> _Part | None:
    """Read from the middle on; None if a compaction has begun to take rows."""
    started = store.get_meta(view.session, store.COMPACT_STARTED, store.NEVER_COMPACTED)
    if started > progress.compact_revision:
        return None
    end = min(progress.middle + progress.ids_each, progress.part_end)
    return _sum_up(view, progress, progress.middle, end, 0)


def _behind(progress: _Progress, part: _Part) -> _Progress:
    """Return the progress with the rows that came next."""
    if part.first_id < progress.compacted_end:
        progress = progress._replace(compacted_checksum=part.checksum)
    ids = (part.next_id - part.first_id) * _CHUNK_ROWS // max(part.rows, _CHUNK_ROWS // 4, 1)
    return progress._replace(
        next_id=part.next_id,
        checksum=part.checksum,
        ids_each=ids * 3 // 4,  # so that few reads end before
    )


def _sum_up(view: View, progress: _Progress, first_id: int, end: int, checksum: int) -> _Part:
    """Extend a checksum by the next rows, up to an id or as many as one read takes."""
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
            if size_bytes >= _CHUNK_BYTES:  # of large rows, which come one by one
                break
        usual_bytes = (size_bytes - before[1]) // max(1, rows - before[0])
        limit = min(_TOGETHER_ROWS, _TOGETHER_BYTES // max(1, usual_bytes) + 1)
    return _Part(rows, size_bytes, checksum, first_id, next_id)


def _changes(
    view: View, progress: _Progress, first_id: int, end: int, limit: int
) -> Iterable[Changes]:
    """Return the next rows as etcd stores them, those that do not count as nothing."""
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
    """Return rows that are large or rare. With ``superseded`` tombstones do not count either."""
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


# --- checksums of parts that were read at once ----------------------------------------------------
_POLYNOMIAL = 0x82F63B78  # CRC-32C's; the highest bit stands for 1, the next for x
_ONE = 1 << 31


def _multiplied(one: int, other: int) -> int:
    """Return the product of two polynomials modulo CRC-32C's."""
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
    """Return the CRC-32C of two parts by theirs and the length of the second."""
    for exponent in range(size_bytes.bit_length()):
        if size_bytes >> exponent & 1:
            checksum = _multiplied(checksum, _power(exponent + 3))  # a byte is x**8
    return checksum ^ behind


def _superseded(view: View, progress: _Progress) -> Sequence[int] | None:
    """Return which rows up to the compact revision are not their key's newest at the one asked for.

    Once a compaction is finished these are the ones whose keys have changed at or behind it, which
    is sooner found out than by looking at every key. None if it is not, or if they are too many.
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
    """Hashes for others, and compares on its own account. Event loop only."""

    def __init__(self, replica: ReplicaPort, machine: EtcdMachine, *, interval_s: float) -> None:
        """``interval_s`` is the time between comparisons by a leader; 0: there are none."""
        self._replica = replica
        self._machine = machine
        self._reader = CommittedReader(replica, machine)
        self._interval_s = interval_s
        replica.register_call(METHOD, self._serve)

    async def run(self) -> None:
        """Compare while this member leads, until cancelled."""
        while self._interval_s > 0:
            await asyncio.sleep(self._interval_s)
            if not self._replica.is_leader:
                continue
            try:
                await self.compare()
            except errors.DqliteError as failure:
                logger.warning("members not compared", extra={"reason": str(failure)})

    async def compare(self) -> int:
        """Compare all members once; return the one that the alarm was raised for, 0 if none.

        The leader is judged by its own repeated hash, the others by the leader's: which of two
        members is right a hash can not tell (etcd behaviour).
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
        """Tell whether some other member that answers has other data than this one.

        Asks at the revision that is applied here. A member that lags, or has compacted more, or
        can not be reached, says nothing.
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
        """Return a member's hash, None if it has none to offer."""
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
        """Hash in turns of its own: it takes long, and the server's short reads must not pay."""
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
    """Tell whether two hashes of one revision and equal compaction are unequal."""
    comparable = (
        one.hash_revision == other.hash_revision and one.compact_revision == other.compact_revision
    )
    return comparable and one.hash != other.hash
