"""Execution of Range requests: a key range at one revision, with etcd's filters, order and limit.

A large response is read in chunks, so the server never holds all of it. All chunks are at the same
revision, which the first one fixes. Each chunk is a separate read transaction, so a slow client
does not block checkpoints, and delays compaction only briefly. If compaction deletes rows of that
revision, the response ends with Compacted.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from typing import Any, NamedTuple

from dqlite_py import errors
from dqlite_py.http.grpc.messages import InPieces
from dqlite_py.kv import plain_rows, store, validation
from dqlite_py.kv.counts import Counts, Sizes
from dqlite_py.kv.encoded import ROW_BYTES, EncodedRange, Encoder
from dqlite_py.kv.store import Row, View, key_value
from dqlite_py.pb import rpc_pb2
from dqlite_py.replica.contract import Session

CHUNK_BYTES = 1024 * 1024  # a chunk ends with the row that exceeds this size
CHUNK_ROWS = 5000
FEW_TOGETHER = 16  # rows per bulk query, which is wasted if any one row cannot be encoded
MANY_TOGETHER = 512
HELD_BYTES = 4 * 1024 * 1024  # a larger response is read as the client consumes it
FEWER = 8  # divides the batch size after a bulk query has failed
TIMES_USUAL = 4  # a row in a batch may be this many times the usual size
FIRST_ROWS = 64  # rows read first, to estimate the size of the response
KEYS_APART = 16
MEASURED_ROWS = 12_000  # more rows per read means that more of them share a page

_Request = rpc_pb2.RangeRequest
_LIMIT_MAX = (1 << 63) - 2  # the limit plus one must fit in an SQLite integer

_SORT_KEYS: dict[int, Callable[[Row], Any]] = {
    _Request.KEY: lambda row: row.key,
    _Request.VERSION: lambda row: row.version,
    _Request.CREATE: lambda row: row.create_revision,
    _Request.MOD: lambda row: row.id,
    _Request.VALUE: lambda row: row.value,
}


def execute(request: rpc_pb2.RangeRequest, view: View) -> rpc_pb2.RangeResponse:
    """Execute a valid range request on ``view``. In the header only the revision is set.

    Raises FutureRevision or Compacted if the requested revision cannot be read. The response's
    ``count`` is the number of keys in the range before filters and the limit apply (etcd
    behaviour).
    """
    if not (request.range_end or request.revision or request.count_only or request.keys_only) and (
        not _is_filtered(request)
    ):  # a plain read of one key, the common case; the general code takes twice as long
        response = rpc_pb2.RangeResponse()
        response.header.revision = view.revision
        row = store.find(view.session, request.key, view.bound, with_value=True)
        if row is not None:
            response.count = 1
            response.kvs.add(  # built in place, to avoid a copy
                key=row.key,
                create_revision=row.create_revision,
                mod_revision=row.id >> store.MAIN_SHIFT,
                version=row.version,
                lease=row.lease,
                value=row.value or b"",
            )
        return response
    response, rows = _answer(request, view)
    response.kvs.extend(map(key_value, rows))
    return response


def _answer(request: rpc_pb2.RangeRequest, view: View) -> tuple[rpc_pb2.RangeResponse, list[Row]]:
    """Return the response without its keys, and the rows that belong in it."""
    session, bound = view.session, _bound(request, view)
    response = rpc_pb2.RangeResponse()
    response.header.revision = view.revision
    if request.count_only:
        response.count = store.count(session, request.key, request.range_end, bound)
        return response, []
    rows, size = _fetch(request, session, bound)
    if len(rows) > 1:
        rows = _sorted(request, rows)
        if 0 < request.limit < len(rows):
            response.more = True
            del rows[request.limit :]
    if size is None:
        size = store.count(session, request.key, request.range_end, bound)
    response.count = size
    if request.keys_only and request.sort_target == _Request.VALUE:
        rows = [row._replace(value=None) for row in rows]
    return response, rows


def execute_large(
    request: rpc_pb2.RangeRequest, view: View, counts: Counts, most_bytes: int = sys.maxsize
) -> rpc_pb2.RangeResponse | EncodedRange | Place:
    """Execute a range request like ``execute_range``, but serialize a large response into chunks.

    If the response would exceed ``max_bytes``, only a cursor to its start is returned, unless
    sorting or filtering needs all rows in memory anyway. ``counts`` caches the key counts of
    paginated lists.
    """
    if not _is_plain(request):
        response, rows = _answer(request, view)
        return _encoder(rows).answer(response)
    bound = _bound(request, view)
    response = rpc_pb2.RangeResponse()
    response.header.revision = view.revision
    if request.count_only:
        response.count = counts.count(view, request.key, request.range_end, bound)
        return response
    place = Place(request.key, 0, max(request.revision, 0) or view.revision, view.revision)
    looks_first = request.limit <= 0 and most_bytes < sys.maxsize
    found = _read_on(request, place, view, FIRST_ROWS if looks_first else sys.maxsize, most_bytes)
    if looks_first and found.then is not None:
        if _seems_longer(request, found, view, bound, most_bytes):
            return place
        found = _read_on(request, place, view, sys.maxsize, most_bytes)
    if found.then is not None:
        return place
    response.more, response.count = found.more, found.sent
    if found.more:
        response.count = counts.count(view, request.key, request.range_end, bound)
        left = response.count - found.sent
        counts.note(found.last + b"\0", request.range_end, bound, left)
    return found.rows.answer(response)


def _seems_longer(
    request: rpc_pb2.RangeRequest, first: _Read, view: View, bound: int, most_bytes: int
) -> bool:
    """Estimate from the first rows whether the response would exceed ``max_bytes``."""
    fitting = most_bytes * first.sent // first.rows.size_bytes
    keys = fitting + fitting // 4 + 1
    return store.has_as_many(view.session, request.key, request.range_end, bound, keys)


def _encoder(rows: list[Row]) -> Encoder:
    encoder = Encoder()
    rows.reverse()  # pop from the end, so that each row is freed once it is encoded
    while rows:
        encoder.add(rows.pop())
    encoder.finish()
    return encoder


def _bound(request: rpc_pb2.RangeRequest, view: View) -> int:
    if request.revision <= 0:
        return view.bound
    check_revision(view, request.revision)
    return store.bound(request.revision)


def check_revision(view: View, revision: int) -> None:
    """Raise FutureRevision or Compacted unless ``revision`` can be read in ``view``."""
    if revision > view.revision:
        raise errors.FutureRevision
    if revision < view.compact_revision:
        raise errors.Compacted


def _check_rows(view: View, revision: int) -> None:
    """Raise Compacted if compaction has started to delete rows that ``revision`` needs.

    This check is for a response in progress. A new request is refused earlier, as soon as a later
    compact revision is committed.
    """
    if store.get_meta(view.session, store.COMPACT_STARTED, store.NEVER_COMPACTED) > revision:
        raise errors.Compacted


def _fetch(
    request: rpc_pb2.RangeRequest, session: Session, bound: int
) -> tuple[list[Row], int | None]:
    """Return the rows that pass the filters, and the range's key count if all rows were read."""
    filtered = _is_filtered(request)
    # etcd behaviour: without a sort order or a filter, the limit is applied in key order, even if a
    # sort target then reorders the result. One extra row shows whether there are more.
    everything = request.limit <= 0 or filtered or request.sort_order != _Request.NONE
    limit = -1 if everything else min(request.limit, _LIMIT_MAX) + 1
    with_value = not request.keys_only or request.sort_target == _Request.VALUE
    rows = list(
        store.select(
            session, request.key, request.range_end, bound, limit=limit, with_value=with_value
        )
    )
    size = len(rows) if everything or len(rows) < limit else None
    if filtered:
        rows = [row for row in rows if _passes(request, row)]
    return rows, size


def _is_filtered(request: rpc_pb2.RangeRequest) -> bool:
    return bool(
        request.min_mod_revision
        or request.max_mod_revision
        or request.min_create_revision
        or request.max_create_revision
    )


def _is_plain(request: rpc_pb2.RangeRequest) -> bool:
    """Return whether the response lists rows in ascending key order without any filter."""
    in_order = request.sort_target == _Request.KEY and request.sort_order != _Request.DESCEND
    return in_order and not _is_filtered(request)


def _passes(request: rpc_pb2.RangeRequest, row: Row) -> bool:
    mod, create = row.mod_revision, row.create_revision
    if request.max_mod_revision and mod > request.max_mod_revision:
        return False
    if request.max_create_revision and create > request.max_create_revision:
        return False
    return mod >= request.min_mod_revision and create >= request.min_create_revision


def _sorted(request: rpc_pb2.RangeRequest, rows: list[Row]) -> list[Row]:
    if request.sort_target == _Request.KEY and request.sort_order != _Request.DESCEND:
        return rows
    descending = request.sort_order == _Request.DESCEND
    return sorted(rows, key=_SORT_KEYS[request.sort_target], reverse=descending)


# --- reading in chunks ----------------------------------------------------------------------------
class Place(NamedTuple):
    """The position of a range response that is read in several transactions."""

    start: bytes  # the first key that has not been read yet
    sent: int = 0
    revision: int = 0  # the revision being read; 0 until the first read fixes it
    header_revision: int = 0  # the store's revision when the response started


class Piece(NamedTuple):
    """One message of a RangeStream, and the cursor for the next (None after the last message)."""

    response: EncodedRange
    then: Place | None


class _Read(NamedTuple):
    """The result of one scan: the encoded rows, the last key, and the total of keys sent so far."""

    rows: Encoder
    last: bytes
    sent: int
    more: bool  # the range has keys beyond the request's limit
    then: Place | None  # set if the scan stopped at a size limit before the end


def check_streamed(request: rpc_pb2.RangeRequest) -> None:
    """Validate a RangeStream request.

    Besides the errors of a Range, this raises StreamedOrder or StreamedFilter, as etcd 3.7 does.
    """
    validation.check_range(request)
    if request.sort_order == _Request.DESCEND or (
        request.sort_order != _Request.NONE and request.sort_target != _Request.KEY
    ):
        raise errors.StreamedOrder
    if _is_filtered(request):
        raise errors.StreamedFilter


def piece(request: rpc_pb2.RangeRequest, place: Place, view: View, counts: Counts) -> Piece:
    """Read the next message of a RangeStream. Only the last has the header, ``count`` and ``more``.

    Merged together, the messages equal the response to the same Range (etcd behaviour). Raises
    FutureRevision or Compacted.
    """
    if not _is_plain(request):  # sorting needs all rows at once
        whole, ordered = _answer(request, view)
        encoder = _encoder(ordered)
        encoder.response.MergeFrom(whole)
        return Piece(EncodedRange(encoder.response, encoder.pieces), None)
    revision = place.revision or max(request.revision, 0) or view.revision
    if place.revision:
        _check_rows(view, revision)
    else:
        check_revision(view, revision)
    place = place._replace(
        revision=revision, header_revision=place.header_revision or view.revision
    )
    found, rows = None, Encoder()
    if not request.count_only:
        found = _read_on(request, place, view, CHUNK_ROWS, CHUNK_BYTES)
        rows = found.rows
        if found.then is not None:
            return Piece(EncodedRange(rows.response, rows.pieces), found.then)
    response = rows.response
    response.header.revision = place.header_revision
    if found is None or found.more:
        key, range_end = request.key, request.range_end
        response.count = counts.count(view, key, range_end, store.bound(revision))
        response.more = found is not None
    else:  # every key of the range was sent
        response.count = found.sent
    return Piece(EncodedRange(response, rows.pieces), None)


class Rows(NamedTuple):
    """A run of fully encoded rows of a range response, and the cursor for the next run."""

    pieces: InPieces
    sent: int  # total for the response, including these rows
    then: Place | None


def next_rows(request: rpc_pb2.RangeRequest, place: Place, view: View) -> Rows:
    """Read and encode the next rows of a range response that has already started."""
    _check_rows(view, place.revision)
    # The limits have headroom, so that a part that was sized for one chunk fits in one read.
    found = _read_on(request, place, view, 2 * CHUNK_ROWS, CHUNK_BYTES + CHUNK_BYTES // 4)
    return Rows(found.rows.all_pieces(), found.sent, found.then)


def keys_apart(request: rpc_pb2.RangeRequest, place: Place, apart: int, view: View) -> list[bytes]:
    """Return keys that split the rest of a range into parts of ``stride`` history rows each."""
    found, start = list[bytes](), place.start
    while len(found) < KEYS_APART:
        behind = store.key_behind(view.session, start, request.range_end, apart)
        if behind is None:
            break
        start = behind
        found.append(start)
    return found


def count(
    request: rpc_pb2.RangeRequest, revision: int, end: Measured, view: View, counts: Counts
) -> int:
    """Return the key count of a paginated range at ``revision``, and cache it for the next page.

    ``end`` is the measurement of the current page. Raises Compacted.
    """
    _check_rows(view, revision)
    bound = store.bound(revision)
    size = counts.count(view, request.key, request.range_end, bound)
    counts.note(end.last + b"\0", request.range_end, bound, size - end.sent)
    return size


def _read_on(
    request: rpc_pb2.RangeRequest, place: Place, view: View, most_rows: int, most_bytes: int
) -> _Read:
    """Read and encode rows from ``cursor`` until the range ends or a limit is reached."""
    limit = min(request.limit, _LIMIT_MAX) if request.limit > 0 else _LIMIT_MAX
    end = min(limit, place.sent + most_rows)
    rows, last, sent, with_value = Encoder(), b"", place.sent, not request.keys_only
    if request.range_end and with_value:
        last, sent = _take_plain(request.range_end, place, view, end, most_bytes, rows)
    start, bound = last + b"\0" if last else place.start, store.bound(place.revision)
    wanted = end - sent + 1  # the extra row shows whether more follow
    for row in store.select(
        view.session, start, request.range_end, bound, limit=wanted, with_value=with_value
    ):
        if sent == limit:
            rows.finish()
            return _Read(rows, last, sent, more=True, then=None)
        if sent == end or rows.size_bytes >= most_bytes:
            rows.finish()
            then = place._replace(start=last + b"\0", sent=sent)
            return _Read(rows, last, sent, more=False, then=then)
        rows.add(row)
        last = row.key
        sent += 1
    rows.finish()
    return _Read(rows, last, sent, more=False, then=None)


def _take_plain(
    range_end: bytes, place: Place, view: View, end: int, most_bytes: int, rows: Encoder
) -> tuple[bytes, int]:
    """Add rows to the encoder through SQLite's bulk encoding, for as long as they qualify for it.

    Returns the last key added and the total of keys sent so far.
    """
    last, sent, wanted, start = b"", place.sent, FEW_TOGETHER, place.start
    together, bound = MANY_TOGETHER, store.bound(place.revision)
    while sent < end and wanted >= min(FEW_TOGETHER, end - sent):
        wanted = min(wanted, end - sent)
        room_bytes = min(most_bytes - rows.size_bytes, CHUNK_BYTES)
        row_bytes = room_bytes // wanted - ROW_BYTES
        found = plain_rows.encode(
            view.session, start, range_end, bound, limit=wanted, most_bytes=row_bytes
        )
        # Some row is too large or unusual: retry with fewer.
        if found is None and wanted > FEW_TOGETHER:
            together = wanted = max(FEW_TOGETHER, wanted // FEWER)
            continue
        if found is None or not found.keys:
            break
        rows.add_encoded(found.fields)
        last, start = found.last, found.last + b"\0"
        sent += found.keys
        if found.keys < wanted:
            break
        room_bytes = min(most_bytes - rows.size_bytes, CHUNK_BYTES)
        usual_bytes = len(found.fields) // found.keys + ROW_BYTES
        wanted = min(together, room_bytes // (usual_bytes * TIMES_USUAL))
    return last, sent


class Measured(NamedTuple):
    """The encoded size of a run of rows of a range response, and the cursor for the next run."""

    size_bytes: int
    sent: int  # total for the response, including these rows
    last: bytes
    then: Place | None


def measure_again(
    request: rpc_pb2.RangeRequest, place: Place, view: View, sizes: Sizes
) -> Measured | None:
    """Derive a response's size from a cached one; None on a cache miss. Raises Compacted."""
    _check_rows(view, place.revision)
    found = sizes.find(view, request, place.revision) if request.limit <= 0 else None
    return None if found is None else Measured(found[1], found[0], b"", None)


def measure(request: rpc_pb2.RangeRequest, place: Place, view: View) -> Measured:
    """Measure the encoded size of the next rows of a range response. Raises Compacted."""
    _check_rows(view, place.revision)
    left = request.limit - place.sent if request.limit > 0 else MEASURED_ROWS
    limit = min(left, MEASURED_ROWS)
    bound, with_value = store.bound(place.revision), not request.keys_only
    found = store.measure(
        view.session, place.start, request.range_end, bound, limit=limit, with_value=with_value
    )
    sent = place.sent + found.keys
    done = found.keys < limit or sent == request.limit
    then = None if done else place._replace(start=found.last + b"\0", sent=sent)
    return Measured(found.size_bytes, sent, found.last, then)
