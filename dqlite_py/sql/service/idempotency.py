"""Idempotency keys: a request that is retried under the same key takes effect only once.

For each key, a record with the response is written in the same transaction as the request's changes
(invariant "atomic idempotency keys"). Old records are deleted eventually. To keep that safe, each
key begins with a database version that the client knew before it first sent the request. If that
version is so old that the record may have been deleted, the key is refused.

A key of the form ``VERSION:seq:CLIENT:NUMBER`` is called sequenced; its record replaces the
previous record of the same client. Any other key has a record of its own. ``idempotency_table``
bounds the total size of the records.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from hashlib import sha256
from typing import Any, Final

from dqlite_py.errors import OutcomeUnknown, RequestRefused
from dqlite_py.etcd.auth.state import AuthState, Caller
from dqlite_py.etcd.kv.range_encoding import encode_varint
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.sqlite.schema_errors import MissingTableError
from dqlite_py.sql.engine.authorizer import writing_server_tables
from dqlite_py.sql.service import idempotency_table
from dqlite_py.sql.service.idempotency_table import IdempotencyTable, RecordRow, SqliteConnection
from dqlite_py.sql.service.versions import index_of

RETAINED_ENTRIES: Final = 100_000  # the same in all releases: each relies on the others' expiry
MAX_STORED_RESPONSE_BYTES: Final = 1 << 20
MAX_VERSION_DIGITS: Final = 20  # int() refuses strings with thousands of digits

_STATEMENTS_TAG: Final = pb.ExecuteRequest.STATEMENTS_FIELD_NUMBER << 3 | 2
_SEQUENCED: Final = re.compile(r"[0-9]{1,20}:seq:[0-9a-f]{32}:[0-9a-f]{16}")
_RECORD: Final = "SELECT key, entry, sha256, response, owner FROM _dqlite_requests WHERE key = ?"
_NEWEST_OF_CLIENT: Final = """SELECT key, entry, sha256, response, owner FROM _dqlite_requests
    WHERE key > ? AND key < ? ORDER BY key DESC LIMIT 1"""


class InvalidKey(RequestRefused):
    """The idempotency key is malformed, or belongs to another request or another user."""


class KeyForgotten(OutcomeUnknown):
    """The idempotency key's record may have been deleted, so its request may have run already."""


class ResponseEvicted(KeyForgotten):
    """A request has run under the idempotency key, but its response is no longer stored."""


def owner_name_for_records(state: AuthState, caller: Caller | None) -> str:
    """Return the user name that owns a caller's idempotency records; empty if auth is off."""
    return caller.name if state.enabled and caller is not None else ""


def fingerprint(request: bytes) -> bytes:
    """Return a digest of a request, to detect a different request that reuses the same idempotency
    key.
    """
    return sha256(request).digest()


def statements_fingerprint(statements: Iterable[pb.Statement]) -> bytes:
    """Return the fingerprint of an ExecuteRequest that has only these statements, without copying them into one."""
    digest = sha256()
    for statement in statements:
        encoded = statement.SerializeToString(deterministic=True)
        digest.update(b"%c%b%b" % (_STATEMENTS_TAG, encode_varint(len(encoded)), encoded))
    return digest.digest()


class RecordBatch:
    """The idempotency records of one batch of requests, which share one load and one save of the table's state.

    Pass it to ``find_record`` and ``store_record``. Call ``roll_back_to`` after every rollback, and
    ``write`` before the commit. Writer thread only.
    """

    def __init__(self) -> None:
        # The newest record of each client or plain key; None if that record is already in the table.
        self.unwritten: dict[str, RecordRow | None] = {}
        self.history: list[tuple[str, RecordRow | None]] = []  # all assignments to ``unwritten``, in order
        self._table: IdempotencyTable | None = None
        self._has_rolled_back = False  # perhaps a change of the schema, whose cached facts are then stale

    def table(self, session: SqliteConnection) -> IdempotencyTable:
        """Return the table's state, which does not count the unwritten records."""
        self._table = self._table or _load_table(session)
        return self._table

    def add(self, session: SqliteConnection, row: RecordRow) -> None:
        """Add a record. One with a large response is written at once, so that the batch holds little memory."""
        key, _, _, response, _ = row
        is_small = len(response) <= idempotency_table.SMALL_RESPONSE_BYTES
        if not is_small:
            with writing_server_tables(session):
                self.table(session).put([row])
        name = key[: -idempotency_table.SEQUENCE_DIGITS] if idempotency_table.key_has_sequence_number(key) else key
        self.unwritten[name] = kept = row if is_small else None
        self.history.append((name, kept))

    def roll_back_to(self, history_length: int) -> None:
        """Forget the records that were added since ``history`` had this length."""
        self._table, self._has_rolled_back = None, True
        if history_length < len(self.history):
            del self.history[history_length:]
            self.unwritten = dict(self.history)

    def write(self, session: SqliteConnection, last_index: int) -> None:
        """Write the records, run one step of cleanup, and begin an empty batch."""
        if self.history:
            with writing_server_tables(session, refresh=self._has_rolled_back):
                table = self.table(session)
                _write_records(table, filter(None, self.unwritten.values()))
                table.run_cleanup_step(last_index, RETAINED_ENTRIES)
        self.unwritten, self.history, self._table, self._has_rolled_back = {}, [], None, False


def find_record(
    session: SqliteConnection, key: str, expected_fingerprint: bytes, user: str = "", batch: RecordBatch | None = None
) -> tuple[int, bytes] | None:
    """Look up whether a request with this idempotency key has already run.

    If it has not, return None. If it has, return a pair: a log index and the stored response. The
    log index is that of the database's last change before the request ran. ``user`` is empty if
    authentication is off. Raises InvalidKey or KeyForgotten.
    """
    version, colon, _ = key.partition(":")
    if not colon or not version.isdecimal() or len(version) > MAX_VERSION_DIGITS:
        raise InvalidKey
    sequenced = _SEQUENCED.fullmatch(key) is not None
    if not sequenced and idempotency_table.key_has_sequence_number(key):
        raise InvalidKey
    unwritten = batch and batch.unwritten.get(key[: -idempotency_table.SEQUENCE_DIGITS] if sequenced else key)
    rows: list[Any] | None = [unwritten] if unwritten else _lookup(session, key, sequenced=sequenced)
    if rows is None:
        return None
    for stored_key, entry, stored, response, name in rows:
        if user and name and user != name:
            raise InvalidKey
        if stored_key < key:
            # This row may have been added without an owner, after a higher one, which has expired.
            if name is None and index_of(int(version)) < _load_table(session).min_valid_index:
                raise KeyForgotten
            return None
        if stored_key > key:  # the client has gone on to a later request
            raise KeyForgotten
        if stored == idempotency_table.EVICTED_FINGERPRINT:
            raise ResponseEvicted
        if stored != expected_fingerprint:
            raise InvalidKey
        return entry, response
    table = _load_table(session) if batch is None else batch.table(session)
    if index_of(int(version)) < table.eviction_horizon_index(sequenced, user):
        raise KeyForgotten
    return None


def _lookup(session: SqliteConnection, key: str, *, sequenced: bool) -> list[Any] | None:
    """Query the idempotency table for a key, and return a list of at most one record.

    If the key contains a client ID and a sequence number, the query finds that client's newest
    record. Return None if the table does not exist yet. ``store_record`` creates it later, after
    the database's size quota has been checked.
    """
    query = (_NEWEST_OF_CLIENT, idempotency_table.client_key_range(key)) if sequenced else (_RECORD, (key,))
    try:
        return list(session.execute(*query))
    except MissingTableError:  # the table is missing or lacks the column `owner`
        return list(session.execute(*query)) if migrate_table(session) else None


def store_record(
    session: SqliteConnection,
    key: str,
    last_index: int,
    request_fingerprint: bytes,
    response: bytes,
    user: str = "",
    *,
    run_cleanup: bool = True,
    batch: RecordBatch | None = None,
) -> None:
    """Store a request's response under its idempotency key, so that a retry can return it.

    The record is written in the same transaction as the request's changes. ``find_record`` must
    have reported the key as new. ``last_index`` is the index of the last log entry that changed the
    database.

    With ``run_cleanup``, a bounded number of old records is also deleted. The caller should request
    that once per log entry. With a ``batch``, both the write and the cleanup are left to it.
    """
    row = key, last_index, request_fingerprint, response, user
    if batch is not None:
        batch.add(session, row)
        return
    _write_records(table := _load_table(session), [row])
    if run_cleanup:
        table.run_cleanup_step(last_index, RETAINED_ENTRIES)


def _write_records(table: IdempotencyTable, rows: Iterable[RecordRow]) -> None:
    if added := [row for row in rows if not idempotency_table.replace_record(table.session, *row)]:
        table.put(added)


def migrate_table(session: SqliteConnection) -> bool:
    """Upgrade the idempotency table if it lacks the column ``owner``, or its counters are stale.

    Return whether the table exists.
    """
    if not session.execute("SELECT 1 FROM sqlite_schema WHERE name = '_dqlite_requests'").fetchall():
        return False
    _load_table(session)
    return True


def prepare_table_for_copy(session: SqliteConnection) -> None:
    """Prepare the idempotency table for being copied into a restored database.

    The copy may need fewer pages than the original, so the next write is told to measure the
    table's size again.
    """
    if migrate_table(session):
        _load_table(session).schedule_cleanup()


def idempotency_table_bytes(session: SqliteConnection) -> int:
    """Return the bytes that the idempotency table occupies in the database file.

    They do not count against the database's quota.
    """
    return IdempotencyTable.load_read_only(session)[0].file_bytes


def _load_table(session: SqliteConnection) -> IdempotencyTable:
    return IdempotencyTable.load(session, RETAINED_ENTRIES)
