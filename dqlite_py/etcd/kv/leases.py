"""The lease tables: the existing leases, their TTLs, and the keys attached to them.

Deadlines are not stored, because a deadline is meaningful only on one leader's clock.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from dqlite_py.replica.contract import SqlConnection

_NEXT_KEYS_SQL = """SELECT lease, key FROM lease_keys WHERE (lease, key) > (?, ?)
    ORDER BY lease, key LIMIT 1000"""
_BATCH_SQL = "SELECT key FROM lease_keys WHERE lease=? AND key>? ORDER BY key LIMIT ?"
_DETACH_SQL = "DELETE FROM lease_keys WHERE lease=? AND key=?"
_MAX_BATCH_KEYS = 1000
_MAX_BATCH_BYTES = 1 << 20


def lease_exists(session: SqlConnection, lease: int) -> bool:
    """Return whether a lease has been granted and not revoked."""
    return bool(list(session.execute("SELECT 1 FROM leases WHERE id=?", (lease,))))


def can_attach_keys(session: SqlConnection, lease: int) -> bool:
    """Return whether keys can be attached to a lease: it exists and is not marked as expired."""
    return bool(list(session.execute("SELECT 1 FROM leases WHERE id=? AND ttl_s>0", (lease,))))


def mark_expired(session: SqlConnection, lease: int) -> None:
    """Mark a lease as expired by setting its stored TTL to 0.

    This is needed when a lease has so many keys that deleting them takes several revisions. If
    the leader changes in between, the new leader also treats the lease as expired.
    """
    session.execute("UPDATE leases SET ttl_s=0 WHERE id=?", (lease,))


def load_leases(session: SqlConnection) -> list[tuple[int, int]]:
    """Return all leases as (id, ttl_s), ordered by id."""
    return [(row[0], row[1]) for row in session.execute("SELECT id, ttl_s FROM leases ORDER BY id")]


def keys_of_lease(session: SqlConnection, lease: int) -> list[bytes]:
    """Return the keys attached to a lease, in key order."""
    return list(iterate_keys_of_lease(session, lease))


def iterate_keys_of_lease(session: SqlConnection, lease: int) -> Iterator[bytes]:
    """Yield the keys attached to a lease in key order, reading them in batches."""
    for batch in batches_of_lease_keys(session, lease):
        yield from batch


def lease_has_keys(session: SqlConnection, lease: int, at_least: int = 1) -> bool:
    """Return whether ``at_least`` keys are attached to a lease."""
    return bool(list(session.execute("SELECT 1 FROM lease_keys WHERE lease=? LIMIT 1 OFFSET ?", (lease, at_least - 1))))


def batches_of_lease_keys(session: SqlConnection, lease: int) -> Iterator[list[bytes]]:
    """Yield a lease's keys in key order, in batches of at most 1,000 keys and about 1 MiB.

    No SQL statement is left open at a yield, so the caller may write or stop iterating at any time.
    """
    after, has_more = b"", True
    while has_more:
        batch: list[bytes] = []
        size_bytes = 0
        for (key,) in session.execute(_BATCH_SQL, (lease, after, _MAX_BATCH_KEYS)):
            batch.append(key)
            size_bytes += len(key)
            if size_bytes > _MAX_BATCH_BYTES:
                break
        has_more = len(batch) == _MAX_BATCH_KEYS or size_bytes > _MAX_BATCH_BYTES
        if batch:
            yield batch
            after = batch[-1]


def all_attached_keys(session: SqlConnection) -> Iterator[bytes]:
    """Yield every key that is attached to any lease, reading them in batches.

    No SQL statement is left open at a yield, so the caller may stop iterating at any time.
    """
    lease, key = -1 << 63, b""
    while True:
        rows = list(session.execute(_NEXT_KEYS_SQL, (lease, key)))
        for row in rows:
            yield row[1]
        if not rows:
            return
        lease, key = rows[-1]


def insert_lease(session: SqlConnection, lease: int, ttl_s: int) -> None:
    """Insert a lease. The caller has checked that its id is unused."""
    list(session.execute("INSERT INTO leases(id, ttl_s) VALUES(?, ?)", (lease, ttl_s)))


def delete_lease(session: SqlConnection, lease: int) -> None:
    """Delete a lease and its key attachments, but not the keys themselves."""
    list(session.execute("DELETE FROM lease_keys WHERE lease=?", (lease,)))
    list(session.execute("DELETE FROM leases WHERE id=?", (lease,)))


def detach_keys(session: SqlConnection, attachments: Iterable[tuple[int, bytes]]) -> None:
    """Detach keys from their leases. Each attachment is a pair of a lease id and a key."""
    session.executemany(_DETACH_SQL, attachments)


def move_key_between_leases(session: SqlConnection, key: bytes, old: int, new: int) -> None:
    """Move a key from the lease ``old`` to the existing lease ``new``. An id of 0 means no lease."""
    if old:
        list(session.execute(_DETACH_SQL, (old, key)))
    if new:
        list(session.execute("INSERT INTO lease_keys(lease, key) VALUES(?, ?)", (new, key)))
