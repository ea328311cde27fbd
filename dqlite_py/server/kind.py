"""The check that servers and witnesses never open each other's data directories."""

from __future__ import annotations

from dqlite_py.errors import StartRefused
from dqlite_py.journal.datadir import WITNESS_FILE, DataDir

"""In the data directory of a witness, and of no server."""


def require_kind(datadir: DataDir, *, witness: bool) -> None:
    """Raise StartRefused if a witness opens a server's data directory, or the reverse."""
    if datadir.identity is None or datadir.has_document(WITNESS_FILE) is witness:
        return
    member, folder = f"{datadir.identity.member_id:x}", datadir.path
    way = (
        f"`dqlite-py member remove {member}` on another member, empty the directory, and start "
        "again with --server URL --token TOKEN"
    )
    if witness:
        reason = f"{folder} is a server's: leave out --witness; to make a witness of it, {way}"
    else:
        reason = f"{folder} is a witness's: start it with --witness; to make a server of it, {way}"
    raise StartRefused(reason=reason)


def mark_kind(datadir: DataDir, *, witness: bool) -> None:
    """Durably record whether the data directory is a witness's.

    Call this before storing the identity.
    """
    if witness:
        datadir.store_document(WITNESS_FILE, {})
    else:
        datadir.remove_document(WITNESS_FILE)
