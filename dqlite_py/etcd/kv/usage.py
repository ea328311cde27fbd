"""Counting the space that keys take, in chunks of bounded size.

The member keeps no state between chunks. Each chunk sees the revision that is committed when it is
read, so a scan neither delays a compaction nor fails because of one.
"""

from __future__ import annotations

from collections.abc import Generator, Iterable, Iterator, Sequence
from contextlib import closing
from functools import partial
from itertools import chain, pairwise
from typing import Any, Final

from dqlite_py.etcd.auth.refusals import AuthOldRevision
from dqlite_py.etcd.auth.state import ALL_KEYS, Caller, KeyRangeSet
from dqlite_py.etcd.kv import store
from dqlite_py.etcd.kv.committed_reader import CommittedReader
from dqlite_py.etcd.kv.machine import EtcdStateMachine
from dqlite_py.etcd.kv.store import TOMBSTONE_BIT, RevisionView
from dqlite_py.lib.key_range import prefix_end
from dqlite_py.pb.usage_pb2 import ScanUsageRequest, ScanUsageResponse
from dqlite_py.replica.contract import ReplicaPort

RECENT_REVISIONS: Final = 10_000
MAX_PATH_BYTES: Final = 1024  # more than the longest key of Kubernetes
CHUNK_ROWS: Final = 1000
CHUNK_KEY_BYTES: Final = 256 << 10

# SQLite finds a value's length in the record header, without reading its overflow pages.
_ROWS: Final = "SELECT key, id, ifnull(length(value), 0) FROM revisions WHERE {} AND id<? ORDER BY key, id"
_Row = tuple[Any, ...]
_END: Final = (None, 0, 0)
_KEYS, _LIVE_BYTES, _VERSIONS, _HISTORY_BYTES, _WRITES = range(5)


class UsageScanner:
    """Serves the ScanUsage call from this member's data. It needs neither a quorum nor free space."""

    def __init__(self, replica: ReplicaPort, machine: EtcdStateMachine) -> None:
        self._machine = machine
        self._reader = CommittedReader(replica, machine)

    async def scan(self, request: ScanUsageRequest, caller: Caller | None) -> ScanUsageResponse:
        """Count the next chunk of the keys that ``caller`` may read. Raises an AuthRefusal or RequestTimeout."""
        machine = self._machine
        before = await machine.auth.committed_state()
        query = partial(scan_chunk, request=request, readable=before.readable_keys(caller))
        response = await self._reader.read(query, inline=False)
        after = await machine.auth.committed_state()
        after.require_user(caller)
        if after.enabled and not (before.enabled and after.revision == before.revision):
            raise AuthOldRevision
        response.is_compacting = machine.finished_compact_revision < machine.compact_revision
        return response


def scan_chunk(view: RevisionView, request: ScanUsageRequest, readable: KeyRangeSet = ALL_KEYS) -> ScanUsageResponse:
    """Count the rows that follow the request's cursor, until the chunk is full."""
    prefix, end = request.prefix, prefix_end(request.prefix)
    recent_after = request.cursor.recent_after_revision or max(
        view.revision - RECENT_REVISIONS, view.compact_revision, store.FIRST_REVISION
    )
    response = ScanUsageResponse(
        revision=view.revision,
        recent_after_revision=recent_after,
        is_restricted=not readable.covers(prefix or b"\0", end),
    )
    ranges = readable.intersect(max(prefix, request.cursor.key), end)
    with closing(_readable_rows(view, request, ranges)) as remaining:  # also closes SQLite's cursor
        rows = _take_chunk(remaining)
    _add_paths(response, rows, len(prefix))
    if rows[-1] is not _END:
        response.cursor.key, response.cursor.row_id, _ = rows[-1]
        response.cursor.recent_after_revision = recent_after
    return response


def _readable_rows(
    view: RevisionView, request: ScanUsageRequest, ranges: Iterable[tuple[bytes, bytes | None]]
) -> Generator[_Row, None, None]:
    """Yield the key, id and value length of the rows in ``ranges``, from the request's cursor on."""
    for start, end in ranges:
        # The first key has its own query, so that SQLite seeks to the cursor in a long history.
        first_id = request.cursor.row_id if start == request.cursor.key else 0
        yield from view.session.execute(_ROWS.format("key=? AND id>=?"), (start, first_id, view.id_bound))
        condition, bounds = ("key>?", [start]) if end is None else ("key>? AND key<?", [start, end])
        yield from view.session.execute(_ROWS.format(condition), (*bounds, view.id_bound))


def _take_chunk(rows: Iterator[_Row]) -> list[_Row]:
    """Return the rows of one chunk, followed by the first row of the next chunk or by ``_END``."""
    chunk: list[_Row] = []
    key_bytes = 0
    for row in chain(rows, [_END]):
        chunk.append(row)
        if row is _END or len(chunk) > CHUNK_ROWS or key_bytes > CHUNK_KEY_BYTES:
            break
        key_bytes += len(row[0])
    return chunk


def _add_paths(response: ScanUsageResponse, rows: Sequence[_Row], prefix_bytes: int) -> None:
    """Count all ``rows`` but the last, which only shows whether its predecessor has been overwritten."""
    first_recent_id = store.first_row_id_after_revision(response.recent_after_revision)
    # Updating a list is several times faster than updating a message.
    counts_by_path: dict[bytes, list[int]] = {}
    for (key, row_id, value_bytes), (next_key, _, _) in pairwise(rows):
        path = key[: key.rfind(b"/", prefix_bytes + 1, MAX_PATH_BYTES) + 1 or MAX_PATH_BYTES]
        counts = counts_by_path.get(path) or counts_by_path.setdefault(path, [0] * 5)
        if key == next_key or row_id & TOMBSTONE_BIT:
            counts[_VERSIONS] += 1
            counts[_HISTORY_BYTES] += len(key) + value_bytes
        else:
            counts[_KEYS] += 1
            counts[_LIVE_BYTES] += len(key) + value_bytes
        counts[_WRITES] += row_id >= first_recent_id
    add = response.paths.add
    for path, (keys, live, versions, history, writes) in counts_by_path.items():
        add(
            path=path,
            keys=keys,
            live_bytes=live,
            history_versions=versions,
            history_bytes=history,
            recent_writes=writes,
        )
