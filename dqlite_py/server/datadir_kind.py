"""The check that a full server never opens the data directory of a witness (a voter without
databases), or the reverse.
"""

from __future__ import annotations

from dqlite_py.errors import StartRefused
from dqlite_py.replica.journal.datadir import WITNESS_FILE, DataDir


def require_datadir_kind(datadir: DataDir, *, witness: bool) -> None:
    """Raise StartRefused if a witness opens a server's data directory, or the reverse."""
    if datadir.identity is None or datadir.has_state_file(WITNESS_FILE) is witness:
        return
    member, directory = f"{datadir.identity.member_id:x}", datadir.path
    steps = (
        f"run `dqlite-py member remove {member}` on another member, empty the directory, and start "
        "with --server URL --token TOKEN"
    )
    if witness:
        reason = (
            f"data directory {directory} belongs to a server; start it without --witness. To convert it "
            f"to a witness, {steps}"
        )
    else:
        reason = (
            f"data directory {directory} belongs to a witness; start it with --witness. To convert it to "
            f"a server, {steps}"
        )
    raise StartRefused(reason=reason)


def store_datadir_kind(datadir: DataDir, *, witness: bool) -> None:
    """Durably record whether the data directory belongs to a witness or to a full server.

    Call this before storing the member's identity file, which marks the directory as initialized.
    """
    if witness:
        datadir.store_state_file(WITNESS_FILE, {})
    else:
        datadir.remove_state_file(WITNESS_FILE)
