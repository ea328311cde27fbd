"""Idempotency keys: a request that is retried under the same key takes effect only once.

The record of a request is written in the same savepoint as its effect (invariant "atomic
idempotency keys"). A key begins with a version of the database that the client knew before it first
sent the request. A key whose record may have been deleted is therefore recognized by its age, and
refused.

A sequenced key, ``VERSION:seq:CLIENT:NUMBER``, replaces the previous record of its client. Any
other key has a record of its own. ``idempotency_table`` bounds the total size of the records.
"""

from __future__ import annotations

import re
from hashlib import sha256
from typing import Any, Final

from dqlite_py.auth.state import AuthState, Caller
from dqlite_py.errors import OutcomeUnknown, RequestRefused
from dqlite_py.sql import key_table
from dqlite_py.sql.key_table import Connection, KeyTable
from dqlite_py.sqlite.missing import MissingFromSchema

KEPT_ENTRIES: Final = 100_000  # the same in all releases: each relies on the others' expiry
RESPONSE_BYTES_MAX: Final = 1 << 20
VERSION_DIGITS_MAX: Final = 20  # int() refuses strings with thousands of digits

_SEQUENCED: Final = re.compile(r"[0-9]{1,20}:seq:[0-9a-f]{32}:[0-9a-f]{16}")
_RECORD: Final = "SELECT key, entry, sha256, response, owner FROM _dqlite_requests WHERE key = ?"
_NEWEST_OF_CLIENT: Final = """SELECT key, entry, sha256, response, owner FROM _dqlite_requests
    WHERE key > ? AND key < ? ORDER BY key DESC LIMIT 1"""
_REPLACE_IN_PLACE: Final = """UPDATE _dqlite_requests
    SET key = ?, entry = ?, sha256 = ?, response = ? WHERE owner = ? AND key = ?
    AND length(sha256) = length(?3) AND length(response) BETWEEN ? AND ?"""


class InvalidKey(RequestRefused):
    """The idempotency key is malformed, or belongs to another request or another user."""


class KeyForgotten(OutcomeUnknown):
    """The idempotency key's record may have been deleted, so its request may have run already."""


class ResponseEvicted(KeyForgotten):
    """A request has run under the idempotency key, but its response is no longer stored."""


def owner(state: AuthState, caller: Caller | None) -> str:
    """Return the user name that owns a caller's idempotency records; empty if auth is off."""
    return caller.name if state.enabled and caller is not None else ""


def fingerprint(request: bytes) -> bytes:
    """Return a digest of a request, to detect a different request that reuses the same key."""
    return sha256(request).digest()


def find(session: Connection, key: str, wanted: bytes, user: str = "") -> tuple[int, bytes] | None:
    """Look up an idempotency key. Return None if its request has not run yet.

    Otherwise return the index of the last entry before the request ran, and the stored response.
    ``user`` is empty if authentication is off. Raises InvalidKey or KeyForgotten.
    """
    version, colon, _ = key.partition(":")
    if not colon or not version.isdecimal() or len(version) > VERSION_DIGITS_MAX:
        raise InvalidKey
    sequenced = _SEQUENCED.fullmatch(key) is not None
    if not sequenced and key_table.is_sequenced(key):
        raise InvalidKey
    rows = _lookup(session, key, sequenced=sequenced)
    if rows is None:
        return None
    for stored_key, entry, stored, response, name in rows:
        if user and name and user != name:
            raise InvalidKey
        if stored_key < key:
            # An earlier release may have added this row after a higher one, which has expired.
            if name is None and int(version) // 2 < KeyTable.load(session, KEPT_ENTRIES).floor:
                raise KeyForgotten
            return None
        if stored_key > key:  # the client has gone on to a later request
            raise KeyForgotten
        if stored == key_table.EVICTED:
            raise ResponseEvicted
        if stored != wanted:
            raise InvalidKey
        return entry, response
    if int(version) // 2 < KeyTable.load(session, KEPT_ENTRIES).floor_for(sequenced, user):
        raise KeyForgotten
    return None


def _lookup(session: Connection, key: str, *, sequenced: bool) -> list[Any] | None:
    """Return the record of a key, or the newest record of its client; None if there is no table.

    ``store_record`` creates the table, after the quota has been checked.
    """
    query = (_NEWEST_OF_CLIENT, key_table.client_range(key)) if sequenced else (_RECORD, (key,))
    try:
        return list(session.execute(*query))
    except MissingFromSchema:  # the table is missing or has an earlier release's schema
        return list(session.execute(*query)) if adopt(session) else None


def store(
    session: Connection,
    key: str,
    newest: int,
    wanted: bytes,
    response: bytes,
    user: str = "",
    *,
    tidies: bool = True,
) -> None:
    """Record a request that ``find_record`` has reported as new, in the same transaction.

    ``last_index`` is the index of the last entry that changed the database. ``run_cleanup`` adds
    one cleanup step, which should happen once per log entry.
    """
    record = key, newest, wanted, response, user
    table = None
    if not _replace_in_place(session, record):
        table = KeyTable.load(session, KEPT_ENTRIES)
        table.put(*record)
    if tidies:
        (table or KeyTable.load(session, KEPT_ENTRIES)).tidy(newest, KEPT_ENTRIES)


def _replace_in_place(session: Connection, record: tuple[str, int, bytes, bytes, str]) -> bool:
    """Overwrite the client's previous record if both have the same accounted size.

    Return whether the record was replaced. This fast path leaves the table's accounting unchanged.
    """
    key, size_bytes, step_bytes = record[0], len(record[3]), key_table.SIZE_STEP_BYTES
    if size_bytes > key_table.SMALL_RESPONSE_BYTES or not key_table.is_sequenced(key):
        return False
    digits = key_table.SEQUENCE_DIGITS
    previous = f"{key[:-digits]}{int(key[-digits:], 16) - 1:016x}"
    counted_bytes = -(-size_bytes // step_bytes) * step_bytes
    values = *record, previous, counted_bytes - step_bytes + 1, counted_bytes
    try:
        session.execute(_REPLACE_IN_PLACE, values)
    except MissingFromSchema:  # there is no table yet
        return False
    return bool(session.changes())


def adopt(session: Connection) -> bool:
    """Migrate the records that an earlier release has written; return whether the table exists."""
    if not session.execute(
        "SELECT 1 FROM sqlite_schema WHERE name = '_dqlite_requests'"
    ).fetchall():
        return False
    KeyTable.load(session, KEPT_ENTRIES)
    return True


def before_copy(session: Connection) -> None:
    """Make the next write measure the table again, because a copy of its rows needs fewer pages."""
    if adopt(session):
        KeyTable.load(session, KEPT_ENTRIES).tidy_soon()


def stored_bytes(session: Connection) -> int:
    """Return the size of the pages that hold idempotency records, which the quota excludes."""
    return KeyTable.peek(session)[0].file_bytes
