"""Range: one interval of keys at one revision, with etcd's filters, order and limit.

A large answer leaves in pieces, so that this side never holds all of it. All are of one revision,
fixed with the first; each is a read of its own, so that a slow client does not hold up checkpoints,
nor compaction for long. Once that deletes rows of the revision the answer ends with Compacted.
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

CHUNK_BYTES = 1024 * 1024  # a piece ends with the row that passes this
CHUNK_ROWS = 5000
FEW_TOGETHER = 16  # rows that are read in one go, which is in vain unless all are plain
MANY_TOGETHER = 512
HELD_BYTES = 4 * 1024 * 1024  # of an answer; a longer one is read as the client takes it
FEWER = 8  # times, once that was in vain
TIMES_USUAL = 4  # as large as those before it a row may be among them
FIRST_ROWS = 64  # of a list, which tell how long it may be
KEYS_APART = 16  # looked for at once
MEASURED_ROWS = 12_000  # in one read; the more, the more of them share their pages

_Request = rpc_pb2.RangeRequest
_LIMIT_MAX = (1 << 63) - 2  # one more is the largest number that SQLite knows

_SORT_KEYS: dict[int, Callable[[Row], Any]] = {
    _Request.KEY: lambda row: row.key,
    _Request.VERSION: lambda row: row.version,
    _Request.CREATE: lambda row: row.create_revision,
    _Request.MOD: lambda row: row.id,
    _Request.VALUE: lambda row: row.value,
}


def execute(request: rpc_pb2.RangeRequest, view: View) -> rpc_pb2.RangeResponse:
    """Answer a valid ``request`` from ``view``; only the header's revision is set.

    Raises FutureRevision or Compacted for a revision that can not be read. ``count`` counts the
    interval before filters and limit (etcd behaviour).
    """
    if not (request.range_end or request.revision or request.count_only or request.keys_only) and (
        not _is_filtered(request)
    ):  # as nearly all that ask for one key; the way of the others takes twice as long
        response = rpc_pb2.RangeResponse()
        response.header.revision = view.revision
        row = store.find(view.session, request.key, view.bound, with_value=True)
        if row is not None:
            response.count = 1
            response.kvs.add(  # where it belongs, not copied there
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
    """Return the answer without its keys, and these."""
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
    """Answer as ``execute`` does, encoded if it is large.

    Of more than ``most_bytes`` only the place where it begins is returned, unless its order or a
    filter needs all rows. ``counts`` remembers how many keys a list holds for those who read it in
    pages.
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
    """Guess by the first rows whether all have more bytes: to read so many would be in vain."""
    fitting = most_bytes * first.sent // first.rows.size_bytes
    keys = fitting + fitting // 4 + 1
    return store.has_as_many(view.session, request.key, request.range_end, bound, keys)


def _encoder(rows: list[Row]) -> Encoder:
    encoder = Encoder()
    rows.reverse()  # what is encoded leaves the memory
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
    """Raise Compacted unless ``view`` has all rows of ``revision``, at which a list has begun.

    Whoever begins one is refused sooner, when a later revision has been compacted.
    """
    if store.get_meta(view.session, store.COMPACT_STARTED, store.NEVER_COMPACTED) > revision:
        raise errors.Compacted


def _fetch(
    request: rpc_pb2.RangeRequest, session: Session, bound: int
) -> tuple[list[Row], int | None]:
    """Return the filtered rows, and the interval's size if fetching has shown it."""
    filtered = _is_filtered(request)
    # etcd behaviour: the limit is applied in key order unless an order or a filter is given, even
    # when another sort target reorders what is left. One more row shows whether there is more.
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
    """Tell whether the answer has the rows as they are read, up to a limit."""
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


# --- in pieces ------------------------------------------------------------------------------------
class Place(NamedTuple):
    """How far a stream has come."""

    start: bytes  # the first key that is still to be sent
    sent: int = 0
    revision: int = 0  # of the rows, 0 until it is fixed
    header_revision: int = 0  # the store's when the stream began


class Piece(NamedTuple):
    """Part of an answer, and where to go on; None after the last."""

    response: EncodedRange
    then: Place | None


class _Read(NamedTuple):
    """What one read found: rows, the last key and how many were sent with it."""

    rows: Encoder
    last: bytes
    sent: int
    more: bool  # beyond the request's limit
    then: Place | None  # where to go on, if the read ended before the rows


def check_streamed(request: rpc_pb2.RangeRequest) -> None:
    """Raise what a range raises, and StreamedOrder or StreamedFilter as etcd 3.7 does."""
    validation.check_range(request)
    if request.sort_order == _Request.DESCEND or (
        request.sort_order != _Request.NONE and request.sort_target != _Request.KEY
    ):
        raise errors.StreamedOrder
    if _is_filtered(request):
        raise errors.StreamedFilter


def piece(request: rpc_pb2.RangeRequest, place: Place, view: View, counts: Counts) -> Piece:
    """Return the next piece; only the last has the header, ``count`` and ``more``.

    Put together they are the answer to the same Range (etcd behaviour). Raises FutureRevision or
    Compacted.
    """
    if not _is_plain(request):  # another order needs all rows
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
    else:  # all of it was sent
        response.count = found.sent
    return Piece(EncodedRange(response, rows.pieces), None)


class Rows(NamedTuple):
    """Some rows of an answer, all encoded, and where to go on."""

    pieces: InPieces
    sent: int  # keys of the whole answer, up to these
    then: Place | None


def next_rows(request: rpc_pb2.RangeRequest, place: Place, view: View) -> Rows:
    """Return the next rows of an answer that has begun."""
    _check_rows(view, place.revision)
    # An interval that was chosen for a piece's usual number of rows should not leave one or two.
    found = _read_on(request, place, view, 2 * CHUNK_ROWS, CHUNK_BYTES + CHUNK_BYTES // 4)
    return Rows(found.rows.all_pieces(), found.sent, found.then)


def keys_apart(request: rpc_pb2.RangeRequest, place: Place, apart: int, view: View) -> list[bytes]:
    """Return some keys behind a place, each so many changes behind the last."""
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
    """Return how many keys the interval of a page has at ``revision``; the page ends at ``end``.

    ``counts`` knows the next page's then. Raises Compacted.
    """
    _check_rows(view, revision)
    bound = store.bound(revision)
    size = counts.count(view, request.key, request.range_end, bound)
    counts.note(end.last + b"\0", request.range_end, bound, size - end.sent)
    return size


def _read_on(
    request: rpc_pb2.RangeRequest, place: Place, view: View, most_rows: int, most_bytes: int
) -> _Read:
    """Read from a place on, to the end or until a row passes one of the bounds."""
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
    """Add the next rows while they are plain; return the last key, and how many are sent then."""
    last, sent, wanted, start = b"", place.sent, FEW_TOGETHER, place.start
    together, bound = MANY_TOGETHER, store.bound(place.revision)
    while sent < end and wanted >= min(FEW_TOGETHER, end - sent):
        wanted = min(wanted, end - sent)
        room_bytes = min(most_bytes - rows.size_bytes, CHUNK_BYTES)
        row_bytes = room_bytes // wanted - ROW_BYTES
        found = plain_rows.encode(
            view.session, start, range_end, bound, limit=wanted, most_bytes=row_bytes
        )
        if found is None and wanted > FEW_TOGETHER:  # one among them is not, or too large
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
    """The encoded size of some rows that are still to be read, and where to go on measuring."""

    size_bytes: int
    sent: int  # keys of the whole answer, up to these
    last: bytes  # of these keys
    then: Place | None


def measure_again(
    request: rpc_pb2.RangeRequest, place: Place, view: View, sizes: Sizes
) -> Measured | None:
    """Measure the whole of an answer by an earlier one, if that tells. Raises Compacted."""
    _check_rows(view, place.revision)
    found = sizes.find(view, request, place.revision) if request.limit <= 0 else None
    return None if found is None else Measured(found[1], found[0], b"", None)


def measure(request: rpc_pb2.RangeRequest, place: Place, view: View) -> Measured:
    """Measure the next rows of an answer that has begun. Raises Compacted."""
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
