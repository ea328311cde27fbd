"""The two database operations behind a restore of keys: reading the history, and writing keys back."""

from __future__ import annotations

from typing import Final

from dqlite_py import errors
from dqlite_py.etcd.kv import store
from dqlite_py.etcd.kv.store import MAIN_REVISION_SHIFT, UNBOUNDED_ID, KeyWriter, RevisionView
from dqlite_py.pb import restore_pb2 as pb
from dqlite_py.replica.contract import SqlConnection

MAX_RESTORED_KEYS: Final = 4000  # per request, which occupies the writer
MAX_SUBSTRING_BYTES: Final = 1024  # SQLite's search is quadratic, and cannot be interrupted within one key
_PAGE_SCANNED_ROWS: Final = 20_000
_PAGE_BYTES: Final = 1 << 20
_ROW_OVERHEAD_BYTES: Final = 200  # limits the number of small rows in a page

# The inner queries read only the index, so the table is read only for the rows that are returned.
_ROWS = """SELECT row.key, row.id, row.create_revision, row.version, row.lease, row.value
    FROM (SELECT {id} AS found FROM revisions INDEXED BY revisions_key
        WHERE {{interval}} AND id<? AND (key>?1 OR id>=?) AND instr(key, ?) {rest})
    CROSS JOIN revisions AS row ON row.id=found"""
_ALL_VERSIONS = _ROWS.format(id="id", rest="ORDER BY key, id LIMIT -1")
_LIVE_VERSIONS = _ROWS.format(id="MAX(id)", rest="GROUP BY key HAVING found&1=0 ORDER BY key LIMIT -1")
_NEWEST_VERSION = _ROWS.format(id="MAX(id)", rest="GROUP BY key HAVING found&1=0 ORDER BY found DESC LIMIT 1")


def read_history(request: pb.ReadHistoryRequest, view: RevisionView) -> pb.ReadHistoryResponse:
    """Return one page of versions. Its work is bounded, so a page before the last one may be empty.

    Raises RequestTooLarge if the substring is too long.
    """
    if len(request.substring) > MAX_SUBSTRING_BYTES:
        raise errors.RequestTooLarge
    page = pb.ReadHistoryResponse(current_revision=view.revision, compact_revision=view.compact_revision)
    revision = request.revision or view.revision
    if not view.compact_revision <= revision <= view.revision:
        return page
    start = request.key or b"\0"  # the lowest key
    range_end = request.range_end or start + b"\0"
    page.next_key = store.key_after_skipping_rows(view.session, start, range_end, _PAGE_SCANNED_ROWS) or b""
    interval, bounds = store.range_condition(start, page.next_key or range_end)
    query = _NEWEST_VERSION if request.newest_only else _ALL_VERSIONS if request.all_versions else _LIVE_VERSIONS
    rows = view.session.execute(
        query.format(interval=interval),
        (*bounds, store.first_row_id_after_revision(revision), request.position, request.substring),
    )
    size_bytes = 0
    for key, row_id, created, version, lease, value in rows:
        if size_bytes >= _PAGE_BYTES:
            page.next_key, page.next_position = key, row_id
            break
        modified = row_id >> MAIN_REVISION_SHIFT
        page.versions.add(
            key=key, create_revision=created, mod_revision=modified, version=version, lease=lease, value=value
        )
        size_bytes += _ROW_OVERHEAD_BYTES + len(key) + len(value or b"")
    return page


def validate_restore(request: pb.RestoreKeysRequest, max_key_bytes: int) -> None:
    """Raise TooManyOps, EmptyKey, or RequestTooLarge if one key with its value exceeds ``max_key_bytes``."""
    if max(len(request.keys), len(request.conditions)) > MAX_RESTORED_KEYS:
        raise errors.TooManyOps
    for one in (*request.keys, *request.conditions):
        if not one.key:
            raise errors.EmptyKey
        if len(one.key) + len(one.value) > max_key_bytes:
            raise errors.RequestTooLarge


def write_keys(writer: KeyWriter, session: SqlConnection, request: pb.RestoreKeysRequest) -> pb.RestoreKeysResponse:
    """Execute a validated request on the leader's writer thread."""
    response = pb.RestoreKeysResponse()
    for condition in request.conditions:
        row = store.find_latest_key_row(session, condition.key, UNBOUNDED_ID, with_value=False)
        if condition.mod_revision != (row.mod_revision if row else 0):
            response.conflict = condition.key
            break
    for wanted in request.keys:
        row = store.find_latest_key_row(session, wanted.key, UNBOUNDED_ID, with_value=True)
        if not response.conflict and wanted.mod_revision == (row.mod_revision if row else 0):
            writer.begin_request()
            previous = writer.latest_row(session, wanted.key)
            response.revisions.append(writer.write_key(session, wanted.key, wanted.value, 0, previous))
        else:
            response.revisions.append(row.mod_revision if row and row.value == wanted.value else 0)
    return response
