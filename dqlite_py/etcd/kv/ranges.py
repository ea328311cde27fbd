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
from dqlite_py.etcd.kv import bulk_encoding, store, validation
from dqlite_py.etcd.kv.count_cache import KeyCountCache, ResponseSizeCache
from dqlite_py.etcd.kv.range_encoding import ROW_OVERHEAD_BYTES, EncodedRangeResponse, RangeEncoder
from dqlite_py.etcd.kv.row_cache import EncodedRowCache
from dqlite_py.etcd.kv.store import KeyRow, RevisionView, to_key_value
from dqlite_py.lib.http.grpc.messages import ChunkedMessage
from dqlite_py.pb import rpc_pb2
from dqlite_py.replica.contract import SqlConnection

RANGE_CHUNK_BYTES = 1024 * 1024  # a chunk ends with the row that exceeds this size
RANGE_CHUNK_ROWS = 5000
MIN_BULK_ROWS = 16  # rows per bulk query, which is wasted if any one row cannot be encoded
MAX_BULK_ROWS = 512
MAX_BUFFERED_RESPONSE_BYTES = 4 * 1024 * 1024  # a larger response is read as the client consumes it
BULK_SHRINK_FACTOR = 8  # divides the batch size after a bulk query has failed
MAX_ROW_SIZE_RATIO = 4  # a row in a batch may be this many times the usual size
SIZE_SAMPLE_ROWS = 64  # rows read first, to estimate the size of the response
SPLIT_KEYS_PER_READ = 16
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

    The keys of a large response are serialized in advance. If the response would exceed
    ``max_bytes``, the result is a cursor at the start of the range, and the caller streams the
    response from there. Requests with sorting or filters always get a response, because they need
    all rows in memory anyway. ``counts`` caches the key counts of paginated requests, and
    ``row_cache`` their rows, so ``view`` must contain only committed rows.
    """
    if not _is_key_order_scan(request):
        response, rows = _select_rows(request, view)
        return _encode_rows(rows).build_response(response)
    bound = _id_bound(request, view)
    response = rpc_pb2.RangeResponse()
    response.header.revision = view.revision
    if request.count_only:
        response.count = counts.count_keys(view, request.key, request.range_end, bound)
        return response
    cursor = RangeCursor(request.key, 0, max(request.revision, 0) or view.revision, view.revision)
    samples_first = request.limit <= 0 and max_bytes < sys.maxsize
    if request.limit >= MIN_BULK_ROWS and request.range_end and not request.keys_only:
        is_repeated = row_cache.begin_page(request.key, request.range_end)
        scan = _scan(request, cursor, view, sys.maxsize, max_bytes, row_cache if is_repeated else None)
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
        counts.put(scan.last_key + b"\0", request.range_end, bound, left)
    return scan.rows.build_response(response)


def _likely_exceeds(
    request: rpc_pb2.RangeRequest, first: _ScanResult, view: RevisionView, bound: int, max_bytes: int
) -> bool:
    """Estimate from the first rows whether the response would exceed ``max_bytes``."""
    fitting = max_bytes * first.keys_sent // first.rows.size_bytes
    keys = fitting + fitting // 4 + 1
    return store.has_min_keys(view.session, request.key, request.range_end, bound, keys)


def _encode_rows(rows: list[KeyRow]) -> RangeEncoder:
    encoder = RangeEncoder()
    rows.reverse()  # pop from the end, so that each row is freed once it is encoded
    while rows:
        encoder.add(rows.pop())
    encoder.finish()
    return encoder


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

    rows: RangeEncoder
    last_key: bytes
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
    if not _is_key_order_scan(request):  # sorting needs all rows at once
        summary, ordered = _select_rows(request, view)
        encoder = _encode_rows(ordered)
        encoder.response.MergeFrom(summary)
        return RangeStreamChunk(EncodedRangeResponse(encoder.response, encoder.chunks), None)
    revision = cursor.revision or max(request.revision, 0) or view.revision
    if cursor.revision:
        _check_rows_exist(view, revision)
    else:
        require_readable_revision(view, revision)
    cursor = cursor._replace(revision=revision, header_revision=cursor.header_revision or view.revision)
    scan, rows = None, RangeEncoder()
    if not request.count_only:
        scan = _scan(request, cursor, view, RANGE_CHUNK_ROWS, RANGE_CHUNK_BYTES)
        rows = scan.rows
        if scan.next_cursor is not None:
            return RangeStreamChunk(EncodedRangeResponse(rows.response, rows.chunks), scan.next_cursor)
    response = rows.response
    response.header.revision = cursor.header_revision
    if scan is None or scan.more:
        key, range_end = request.key, request.range_end
        response.count = counts.count_keys(view, key, range_end, store.first_row_id_after_revision(revision))
        response.more = scan is not None
    else:  # every key of the range was sent
        response.count = scan.keys_sent
    return RangeStreamChunk(EncodedRangeResponse(response, rows.chunks), None)


class EncodedRangeRows(NamedTuple):
    """A batch of serialized rows of a range response, and the cursor for the next batch."""

    chunks: ChunkedMessage
    keys_sent: int  # total for the response, including these rows
    next_cursor: RangeCursor | None


def read_next_rows(request: rpc_pb2.RangeRequest, cursor: RangeCursor, view: RevisionView) -> EncodedRangeRows:
    """Read and encode the next rows of a range response that has already started."""
    _check_rows_exist(view, cursor.revision)
    # The limits have headroom, so that a part that was sized for one chunk fits in one read.
    scan = _scan(request, cursor, view, 2 * RANGE_CHUNK_ROWS, RANGE_CHUNK_BYTES + RANGE_CHUNK_BYTES // 4)
    return EncodedRangeRows(scan.rows.encode_all(), scan.keys_sent, scan.next_cursor)


def find_split_keys(request: rpc_pb2.RangeRequest, cursor: RangeCursor, stride: int, view: RevisionView) -> list[bytes]:
    """Return boundary keys that split the unread rest of a key range into parts of similar size.

    Each part spans about ``stride`` rows of the key history. At most ``SPLIT_KEYS_PER_READ`` keys
    are returned.
    """
    split_keys, start = list[bytes](), cursor.start_key
    while len(split_keys) < SPLIT_KEYS_PER_READ:
        split_key = store.key_after_skipping_rows(view.session, start, request.range_end, stride)
        if split_key is None:
            break
        start = split_key
        split_keys.append(start)
    return split_keys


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
    request: rpc_pb2.RangeRequest,
    cursor: RangeCursor,
    view: RevisionView,
    max_rows: int,
    max_bytes: int,
    row_cache: EncodedRowCache | None = None,
) -> _ScanResult:
    """Read and encode rows from ``cursor`` until the range ends or a limit is reached."""
    limit = min(request.limit, _MAX_LIMIT) if request.limit > 0 else _MAX_LIMIT
    end = min(limit, cursor.keys_sent + max_rows)
    rows, last, sent, with_value = RangeEncoder(), b"", cursor.keys_sent, not request.keys_only
    if request.range_end and with_value:
        last, sent = _scan_in_bulk(request.range_end, cursor, view, end, max_bytes, rows, row_cache)
    start, bound = last + b"\0" if last else cursor.start_key, store.first_row_id_after_revision(cursor.revision)
    wanted = end - sent + 1  # the extra row shows whether more follow
    for row in store.select_range(view.session, start, request.range_end, bound, limit=wanted, with_value=with_value):
        if sent == limit:
            rows.finish()
            return _ScanResult(rows, last, sent, more=True, next_cursor=None)
        if sent == end or rows.size_bytes >= max_bytes:
            rows.finish()
            next_cursor = cursor._replace(start_key=last + b"\0", keys_sent=sent)
            return _ScanResult(rows, last, sent, more=False, next_cursor=next_cursor)
        rows.add(row)
        last = row.key
        sent += 1
    rows.finish()
    return _ScanResult(rows, last, sent, more=False, next_cursor=None)


def _scan_in_bulk(
    range_end: bytes,
    cursor: RangeCursor,
    view: RevisionView,
    end: int,
    max_bytes: int,
    rows: RangeEncoder,
    row_cache: EncodedRowCache | None,
) -> tuple[bytes, int]:
    """Have SQLite serialize the next rows of a key range, and add them to the encoder ``rows``.

    This is a fast path. It stops at a size or row limit, or near a row that SQLite cannot
    serialize, such as a very large one.

    Returns a pair: the last key added, and the number of keys in the whole response so far.
    """
    last, sent, batch, start = b"", cursor.keys_sent, MIN_BULK_ROWS, cursor.start_key
    max_batch, bound = MAX_BULK_ROWS, store.first_row_id_after_revision(cursor.revision)
    read = (
        partial(bulk_encoding.read_range_through_cache, row_cache)
        if row_cache
        else bulk_encoding.read_range_as_protobuf
    )
    while sent < end and batch >= min(MIN_BULK_ROWS, end - sent):
        batch = min(batch, end - sent)
        free_bytes = min(max_bytes - rows.size_bytes, RANGE_CHUNK_BYTES)
        row_bytes = free_bytes // batch - ROW_OVERHEAD_BYTES
        encoded = read(view.session, start, range_end, bound, limit=batch, max_bytes=row_bytes)
        # Some row is too large or unusual: retry with fewer.
        if encoded is None and batch > MIN_BULK_ROWS:
            max_batch = batch = max(MIN_BULK_ROWS, batch // BULK_SHRINK_FACTOR)
            continue
        if encoded is None or not encoded.key_count:
            break
        rows.add_encoded(encoded.data)
        last, start = encoded.last_key, encoded.last_key + b"\0"
        sent += encoded.key_count
        if encoded.key_count < batch:
            break
        free_bytes = min(max_bytes - rows.size_bytes, RANGE_CHUNK_BYTES)
        usual_bytes = len(encoded.data) // encoded.key_count + ROW_OVERHEAD_BYTES
        batch = min(max_batch, free_bytes // (usual_bytes * MAX_ROW_SIZE_RATIO))
    return last, sent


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
