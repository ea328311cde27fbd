"""Execution of Range requests: a key range at one revision, with etcd's filters, order and limit.

A large response is read in chunks, so the server never holds all of it. All chunks are at the same
revision, which the first one fixes. Each chunk is a separate read transaction, so a slow client
does not block checkpoints, and delays compaction only briefly. If compaction deletes rows of that
revision, the response ends with Compacted.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from functools import partial
from typing import Any, NamedTuple

from dqlite_py import errors
from dqlite_py.etcd.kv import store, validation
from dqlite_py.etcd.kv.count_cache import KeyCountCache, ResponseSizeCache
from dqlite_py.etcd.kv.range_encoding import EncodedRangeResponse, EncodedRows, encode_rows, join_rows
from dqlite_py.etcd.kv.row_cache import EncodedRowCache
from dqlite_py.etcd.kv.store import KeyRow, RevisionView, to_key_value
from dqlite_py.lib.http.grpc.messages import ChunkedMessage
from dqlite_py.pb import rpc_pb2
from dqlite_py.replica.contract import SqlConnection

RANGE_CHUNK_BYTES = 1024 * 1024  # a chunk ends with the row that exceeds this size
RANGE_CHUNK_ROWS = 5000
CACHED_PAGE_ROWS = range(16, RANGE_CHUNK_ROWS + 1)  # limits of the requests that may use the row cache
MAX_BUFFERED_RESPONSE_BYTES = 4 * 1024 * 1024  # a larger response is read as the client consumes it
SIZE_SAMPLE_ROWS = 64  # rows read first, to estimate the size of the response
ROWS_PER_MEASUREMENT = 12_000  # more rows per read means that more of them share a page

_Request = rpc_pb2.RangeRequest
_MAX_LIMIT = (1 << 63) - 2  # the limit plus one must fit in an SQLite integer

_SORT_KEYS: dict[int, Callable[[KeyRow], Any]] = {
    _Request.KEY: lambda row: row.key,
    _Request.VERSION: lambda row: row.version,
    _Request.CREATE: lambda row: row.create_revision,
    _Request.MOD: lambda row: row.id,
    _Request.VALUE: lambda row: row.value,
}


def execute_range(request: rpc_pb2.RangeRequest, view: RevisionView) -> rpc_pb2.RangeResponse:
    """Execute a valid range request on ``view``. In the header only the revision is set.

    Raises FutureRevision or Compacted if the requested revision cannot be read. The response's
    ``count`` is the number of keys in the range before filters and the limit apply (etcd
    behaviour).
    """
    response, rows = _select_rows(request, view)
    response.kvs.extend(map(to_key_value, rows))
    return response


def _select_rows(request: rpc_pb2.RangeRequest, view: RevisionView) -> tuple[rpc_pb2.RangeResponse, list[KeyRow]]:
    """Run a range request and return a pair: a RangeResponse and a list of rows.

    The response's ``kvs`` field is empty, and the caller fills it from the rows.
    """
    session, bound = view.session, _id_bound(request, view)
    response = rpc_pb2.RangeResponse()
    response.header.revision = view.revision
    if request.count_only:
        response.count = store.count_keys(session, request.key, request.range_end, bound)
        return response, []
    rows, size = _fetch(request, session, bound)
    if len(rows) > 1:
        rows = _sorted(request, rows)
        if 0 < request.limit < len(rows):
            response.more = True
            del rows[request.limit :]
    if size is None:
        size = store.count_keys(session, request.key, request.range_end, bound)
    response.count = size
    if request.keys_only and request.sort_target == _Request.VALUE:
        rows = [row._replace(value=None) for row in rows]
    return response, rows


def execute_encoded_range(
    request: rpc_pb2.RangeRequest,
    view: RevisionView,
    counts: KeyCountCache,
    row_cache: EncodedRowCache,
    max_bytes: int = sys.maxsize,
) -> rpc_pb2.RangeResponse | EncodedRangeResponse | RangeCursor:
    """Execute a range request, and return either its response or a cursor for streaming it.

    The keys of the response are serialized in advance. If the response would exceed
    ``max_bytes``, the result is a cursor at the start of the range, and the caller streams the
    response from there. Requests with sorting or filters always get a response, because they need
    all rows in memory anyway. ``counts`` caches the key counts of paginated requests, and
    ``row_cache`` their rows, so ``view`` must contain only committed rows.
    """
    if not _is_key_order_scan(request):
        return _execute_sorted_range(request, view)
    bound = _id_bound(request, view)
    response = rpc_pb2.RangeResponse()
    response.header.revision = view.revision
    if request.count_only:
        response.count = counts.count_keys(view, request.key, request.range_end, bound)
        return response
    cursor = RangeCursor(request.key, 0, max(request.revision, 0) or view.revision, view.revision)
    samples_first = request.limit <= 0 and max_bytes < sys.maxsize
    if request.limit in CACHED_PAGE_ROWS and request.range_end and not request.keys_only:
        is_repeated = row_cache.begin_page(request.key, request.range_end)
        if is_repeated:
            scan = _scan_through_cache(request, cursor, view, max_bytes, row_cache)
        else:
            scan = _scan(request, cursor, view, sys.maxsize, max_bytes)
        row_cache.end_page(scan.keys_sent, scan.rows.size_bytes)
    else:
        scan = _scan(request, cursor, view, SIZE_SAMPLE_ROWS if samples_first else sys.maxsize, max_bytes)
    if samples_first and scan.next_cursor is not None:
        if _likely_exceeds(request, scan, view, bound, max_bytes):
            return cursor
        scan = _scan(request, cursor, view, sys.maxsize, max_bytes)
    if scan.next_cursor is not None:
        return cursor
    response.more, response.count = scan.more, scan.keys_sent
    if scan.more:
        response.count = counts.count_keys(view, request.key, request.range_end, bound)
        left = response.count - scan.keys_sent
        counts.put(scan.rows.last_key + b"\0", request.range_end, bound, left)
    return EncodedRangeResponse(response, scan.rows.chunks) if scan.keys_sent else response


def _likely_exceeds(
    request: rpc_pb2.RangeRequest, first: _ScanResult, view: RevisionView, bound: int, max_bytes: int
) -> bool:
    """Estimate from the first rows whether the response would exceed ``max_bytes``."""
    fitting = max_bytes * first.keys_sent // first.rows.size_bytes
    keys = fitting + fitting // 4 + 1
    return store.has_min_keys(view.session, request.key, request.range_end, bound, keys)


def _execute_sorted_range(request: rpc_pb2.RangeRequest, view: RevisionView) -> EncodedRangeResponse:
    """Execute a request with sorting or filters, which needs all rows at once."""
    response, rows = _select_rows(request, view)
    rows.reverse()  # pop from the end, so that each row is freed once it is encoded
    fields = encode_rows(rows.pop() for _ in range(len(rows)))
    return EncodedRangeResponse(response, join_rows(fields, sys.maxsize, sys.maxsize).chunks)


def _id_bound(request: rpc_pb2.RangeRequest, view: RevisionView) -> int:
    if request.revision <= 0:
        return view.id_bound
    require_readable_revision(view, request.revision)
    return store.first_row_id_after_revision(request.revision)


def require_readable_revision(view: RevisionView, revision: int) -> None:
    """Raise FutureRevision or Compacted unless ``revision`` can be read in ``view``."""
    if revision > view.revision:
        raise errors.FutureRevision
    if revision < view.compact_revision:
        raise errors.Compacted


def _check_rows_exist(view: RevisionView, revision: int) -> None:
    """Raise Compacted if compaction has started to delete rows that ``revision`` needs.

    This check is for a range response that is already being sent, which may continue as long as its
    rows exist. New requests get a stricter check: they are refused as soon as their revision is
    below the compact revision.
    """
    if store.get_meta(view.session, store.META_COMPACT_STARTED, store.NEVER_COMPACTED) > revision:
        raise errors.Compacted


def _fetch(request: rpc_pb2.RangeRequest, session: SqlConnection, bound: int) -> tuple[list[KeyRow], int | None]:
    """Read a range request's rows, and return a pair: the rows that pass its filters, and a count.

    The count is the number of keys in the range before filtering. It is None if the request's limit
    stopped the read early.
    """
    filtered = _is_filtered(request)
    # etcd behaviour: without a sort order or a filter, the limit is applied in key order, even if a
    # sort target then reorders the result. One extra row shows whether there are more.
    everything = request.limit <= 0 or filtered or request.sort_order != _Request.NONE
    limit = -1 if everything else min(request.limit, _MAX_LIMIT) + 1
    with_value = not request.keys_only or request.sort_target == _Request.VALUE
    rows = list(store.select_range(session, request.key, request.range_end, bound, limit=limit, with_value=with_value))
    size = len(rows) if everything or len(rows) < limit else None
    if filtered:
        rows = [row for row in rows if _matches_filters(request, row)]
    return rows, size


def _is_filtered(request: rpc_pb2.RangeRequest) -> bool:
    return bool(
        request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    )


def _is_key_order_scan(request: rpc_pb2.RangeRequest) -> bool:
    """Return whether the response lists rows in ascending key order without any filter."""
    in_order = request.sort_target == _Request.KEY and request.sort_order != _Request.DESCEND
    return in_order and not _is_filtered(request)


def _matches_filters(request: rpc_pb2.RangeRequest, row: KeyRow) -> bool:
    mod, create = row.mod_revision, row.create_revision
    if request.max_mod_revision and mod > request.max_mod_revision:
        return False
    if request.max_create_revision and create > request.max_create_revision:
        return False
    return mod >= request.min_mod_revision and create >= request.min_create_revision


def _sorted(request: rpc_pb2.RangeRequest, rows: list[KeyRow]) -> list[KeyRow]:
    if request.sort_target == _Request.KEY and request.sort_order != _Request.DESCEND:
        return rows
    descending = request.sort_order == _Request.DESCEND
    return sorted(rows, key=_SORT_KEYS[request.sort_target], reverse=descending)


# --- reading in chunks ----------------------------------------------------------------------------
class RangeCursor(NamedTuple):
    """The position of a range response that is read in several transactions."""

    start_key: bytes  # the first key that has not been read yet
    keys_sent: int = 0
    revision: int = 0  # the revision being read; 0 until the first read fixes it
    header_revision: int = 0  # the store's revision when the response started


class RangeStreamChunk(NamedTuple):
    """One message of a RangeStream, and the cursor for the next (None after the last message)."""

    response: EncodedRangeResponse
    next_cursor: RangeCursor | None


class _ScanResult(NamedTuple):
    """The outcome of reading one part of a key range: the encoded rows, and where the read stopped.

    ``keys_sent`` counts the keys of the whole response so far, including these rows.
    """

    rows: EncodedRows
    keys_sent: int
    more: bool  # the range has keys beyond the request's limit
    next_cursor: RangeCursor | None  # set if the scan stopped at a size limit before the end


def validate_range_stream(request: rpc_pb2.RangeRequest) -> None:
    """Raise an error if a RangeStream request is malformed or cannot be streamed.

    The checks of a Range request apply. As in etcd 3.7, an explicit sort order other than ascending
    by key raises StreamedOrder, and a revision filter raises StreamedFilter.
    """
    validation.validate_range(request)
    if request.sort_order == _Request.DESCEND or (
        request.sort_order != _Request.NONE and request.sort_target != _Request.KEY
    ):
        raise errors.StreamedOrder
    if _is_filtered(request):
        raise errors.StreamedFilter


def read_stream_chunk(
    request: rpc_pb2.RangeRequest, cursor: RangeCursor, view: RevisionView, counts: KeyCountCache
) -> RangeStreamChunk:
    """Read the next message of a RangeStream. Only the last has the header, ``count`` and ``more``.

    Merged together, the messages equal the response to the same Range (etcd behaviour). Raises
    FutureRevision or Compacted.
    """
    if not _is_key_order_scan(request):
        return RangeStreamChunk(_execute_sorted_range(request, view), None)
    revision = cursor.revision or max(request.revision, 0) or view.revision
    if cursor.revision:
        _check_rows_exist(view, revision)
    else:
        require_readable_revision(view, revision)
    cursor = cursor._replace(revision=revision, header_revision=cursor.header_revision or view.revision)
    scan, response, chunks = None, rpc_pb2.RangeResponse(), ChunkedMessage()
    if not request.count_only:
        scan = _scan(request, cursor, view, RANGE_CHUNK_ROWS, RANGE_CHUNK_BYTES)
        chunks = scan.rows.chunks
        if scan.next_cursor is not None:
            return RangeStreamChunk(EncodedRangeResponse(response, chunks), scan.next_cursor)
    response.header.revision = cursor.header_revision
    if scan is None or scan.more:
        key, range_end = request.key, request.range_end
        response.count = counts.count_keys(view, key, range_end, store.first_row_id_after_revision(revision))
        response.more = scan is not None
    else:  # every key of the range was sent
        response.count = scan.keys_sent
    return RangeStreamChunk(EncodedRangeResponse(response, chunks), None)


def read_next_rows(
    request: rpc_pb2.RangeRequest, cursor: RangeCursor, view: RevisionView
) -> tuple[ChunkedMessage, RangeCursor | None]:
    """Read the next rows of a range response that has already started. Return them, and the next cursor."""
    _check_rows_exist(view, cursor.revision)
    scan = _scan(request, cursor, view, RANGE_CHUNK_ROWS, RANGE_CHUNK_BYTES)
    return scan.rows.chunks, scan.next_cursor


def count_keys_ignoring_limit(
    request: rpc_pb2.RangeRequest, revision: int, end: RangeBatchSize, view: RevisionView, counts: KeyCountCache
) -> int:
    """Count all keys in the range of a paginated request, at ``revision``, ignoring its limit.

    ``end`` describes the page that is being returned: its last key and its number of keys. From
    this the function also computes how many keys follow the page. It caches that number for the
    client's request for the next page. Raises Compacted.
    """
    _check_rows_exist(view, revision)
    bound = store.first_row_id_after_revision(revision)
    size = counts.count_keys(view, request.key, request.range_end, bound)
    counts.put(end.last_key + b"\0", request.range_end, bound, size - end.keys_sent)
    return size


def _scan(
    request: rpc_pb2.RangeRequest, cursor: RangeCursor, view: RevisionView, max_rows: int, max_bytes: int
) -> _ScanResult:
    """Read and encode rows from ``cursor`` until the range ends or a limit is reached."""
    limit = min(request.limit, _MAX_LIMIT) if request.limit > 0 else _MAX_LIMIT
    max_rows, bound = min(limit - cursor.keys_sent, max_rows), store.first_row_id_after_revision(cursor.revision)
    # The extra row shows whether more follow.
    select = partial(store.select_range_columns, limit=max_rows + 1, with_value=not request.keys_only)
    # No variable may refer to the rows: a traceback would keep their read transaction open.
    rows = join_rows(encode_rows(select(view.session, cursor.start_key, request.range_end, bound)), max_rows, max_bytes)
    sent = cursor.keys_sent + rows.key_count
    if rows.has_more and sent < limit:
        return _ScanResult(rows, sent, False, cursor._replace(start_key=rows.last_key + b"\0", keys_sent=sent))
    return _ScanResult(rows, sent, rows.has_more, None)


def _scan_through_cache(
    request: rpc_pb2.RangeRequest, start: RangeCursor, view: RevisionView, max_bytes: int, row_cache: EncodedRowCache
) -> _ScanResult:
    """Return a whole page, reading only the rows that are not cached, and cache them.

    If the page exceeds ``max_bytes``, the result has the cursor ``start``.
    """
    bound = store.first_row_id_after_revision(start.revision)
    row_ids = store.live_row_ids(view.session, request.key, request.range_end, bound, request.limit + 1)
    more = len(row_ids) > request.limit
    del row_ids[request.limit :]
    fields = row_cache.find(row_ids)
    size_bytes = sum(map(len, fields.values()))
    if missing := sorted(set(row_ids).difference(fields)):
        added = {}
        for row_id, field in zip(missing, encode_rows(store.select_rows_by_id(view.session, missing)), strict=True):
            added[row_id] = field
            size_bytes += len(field)
            if size_bytes > max_bytes:
                break
        else:
            row_cache.add(added)
            fields |= added
    if size_bytes > max_bytes:
        return _ScanResult(EncodedRows(ChunkedMessage(), 0, size_bytes, b"", has_more=True), 0, False, start)
    # The empty field stands for the rows beyond the limit.
    rows = join_rows([*map(fields.__getitem__, row_ids), *[b""] * more], request.limit, sys.maxsize)
    return _ScanResult(rows, rows.key_count, more, None)


class RangeBatchSize(NamedTuple):
    """The serialized size of one batch of a range response's rows, and the next batch's cursor."""

    size_bytes: int
    keys_sent: int  # total for the response, including these rows
    last_key: bytes
    next_cursor: RangeCursor | None


def response_size_from_cache(
    request: rpc_pb2.RangeRequest, cursor: RangeCursor, view: RevisionView, sizes: ResponseSizeCache
) -> RangeBatchSize | None:
    """Compute a range response's size from the cached size of an earlier one for that range.

    Returns None on a cache miss. Raises Compacted.
    """
    _check_rows_exist(view, cursor.revision)
    cached = sizes.get(view, request, cursor.revision) if request.limit <= 0 else None
    return None if cached is None else RangeBatchSize(cached[1], cached[0], b"", None)


def measure_next_rows(request: rpc_pb2.RangeRequest, cursor: RangeCursor, view: RevisionView) -> RangeBatchSize:
    """Measure the encoded size of the next rows of a range response. Raises Compacted."""
    _check_rows_exist(view, cursor.revision)
    left = request.limit - cursor.keys_sent if request.limit > 0 else ROWS_PER_MEASUREMENT
    limit = min(left, ROWS_PER_MEASUREMENT)
    bound, with_value = store.first_row_id_after_revision(cursor.revision), not request.keys_only
    size = store.encoded_range_size(
        view.session, cursor.start_key, request.range_end, bound, limit=limit, with_value=with_value
    )
    sent = cursor.keys_sent + size.key_count
    done = size.key_count < limit or sent == request.limit
    next_cursor = None if done else cursor._replace(start_key=size.last_key + b"\0", keys_sent=sent)
    return RangeBatchSize(size.size_bytes, sent, size.last_key, next_cursor)
