"""Copies of small temporary databases, which clients hold so that a new leader can restore them.

A copy consists of SQLite's pages, so a forged one could bypass the authorizer. The commit that
produces a copy therefore stores its digest as an idempotency record, and only a copy with such a
record is restored. Writer thread only.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.contract import SqlConnection
from dqlite_py.sql.service import idempotency

MAX_COPY_BYTES = 1 << 20  # a copy must fit into a request
# No request begins with these bytes, and no response equals them, so a client cannot make such a record.
_MARKER: Final = b"\0temporary database"


def _digest(image: bytes) -> bytes:
    return idempotency.fingerprint(_MARKER + image)


def choose_key(session: SqlConnection, previous_key: str, user: str, version: int, transaction_key: str) -> str:
    """Return an unused key for the record of a copy, or an empty string if there is none.

    If possible, the record will replace that of the connection's previous copy.
    """
    client = idempotency.fingerprint(f"{user}:{transaction_key}".encode()).hex()[:32]
    for prefix in filter(None, (previous_key.rpartition(":")[0], f"{version}:seq:{client}")):
        key = f"{prefix}:{version:016x}"
        with suppress(idempotency.InvalidKey, idempotency.KeyForgotten):
            if idempotency.find_record(session, key, b"", user) is None:
                return key
    return ""


def record(session: SqlConnection, copy: pb.TemporaryCopy, user: str, version: int) -> None:
    """Store the digest of a copy in the transaction that began at ``version``."""
    idempotency.store_record(session, copy.key, version // 2, _digest(copy.image), _MARKER, user, run_cleanup=False)


def revoke(session: SqlConnection, key: str, user: str, version: int) -> None:
    """Invalidate the copy with this key, in a transaction that changes the temporary database without a new copy."""
    if next_key := choose_key(session, key, user, version, key):
        record(session, pb.TemporaryCopy(key=next_key), user, version)


def is_genuine(session: SqlConnection, copy: pb.TemporaryCopy, user: str) -> bool:
    """Return whether a leader has given this copy to this user in a commit whose record still exists."""
    try:
        stored = idempotency.find_record(session, copy.key, _digest(copy.image), user)
    except (idempotency.InvalidKey, idempotency.KeyForgotten):
        return False
    return stored is not None and stored[1] == _MARKER
