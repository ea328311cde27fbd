"""Rotation of a running cluster's token, one member at a time.

A member with the new token still accepts the former one, and lists the tokens it knows in each
handshake. Members with and without the new token therefore stay connected, whatever the order of
their restarts. The files can be changed while the server runs; it reads them at its next start.
"""

from __future__ import annotations

import os
from dataclasses import replace

from dqlite_py.cluster.tokens import ClusterToken
from dqlite_py.errors import CorruptFile, StartRefused
from dqlite_py.lib.seams import replace_file
from dqlite_py.lib.system.disk import OsDisk
from dqlite_py.replica.journal import token_file
from dqlite_py.replica.journal.datadir import FORMER_TOKEN_FILE, TOKEN_FILE, DataDir


def load_current_token(directory: str) -> ClusterToken | None:
    """Return the newest cluster token in a data directory, or None.

    Raises CorruptFile if the file is damaged, and OSError.
    """
    return _load(f"{directory}/{TOKEN_FILE}")


def load_former_token(directory: str) -> ClusterToken | None:
    """Return the former token that the member still accepts during a rotation, or None.

    Raises CorruptFile if the file is damaged, and OSError.
    """
    return _load(f"{directory}/{FORMER_TOKEN_FILE}")


def load_member_token(datadir: DataDir) -> ClusterToken:
    """Load the cluster token from a member's data directory. Raises CorruptFile.

    During a token rotation, the result's ``former`` is the previous token.
    """
    text = datadir.load_token()
    if text is None:
        raise CorruptFile(path=datadir.token_path, detail="the cluster's token is missing")
    return replace(ClusterToken.parse(text), former=load_former_token(datadir.path))


def rotate_token(directory: str, new: ClusterToken) -> None:
    """Durably store a new token for the member's next start; the old one becomes the former.

    Repeating the call with the same token changes nothing. Raises StartRefused while another
    rotation is in progress, CorruptFile and OSError.
    """
    own, former = load_current_token(directory), load_former_token(directory)
    if own is None:
        raise FileNotFoundError(f"{directory}/{TOKEN_FILE}")
    if own.matches(new):
        return
    if former is not None and not former.matches(own):
        raise StartRefused(
            reason="a token rotation is already in progress; give every member the same new token and run `dqlite-py "
            "token forget` on each before you start another rotation"
        )
    disk = OsDisk()
    # Write the former token first, so that a start between the writes just sees the old token
    # twice.
    replace_file(disk, f"{directory}/{FORMER_TOKEN_FILE}", token_file.encode(own.text))
    replace_file(disk, f"{directory}/{TOKEN_FILE}", token_file.encode(new.text))


def forget_former_token(directory: str) -> bool:
    """Delete the former token, with effect from the member's next start.

    Return whether there was one.
    """
    path = f"{directory}/{FORMER_TOKEN_FILE}"
    if not os.path.exists(path):
        return False
    disk = OsDisk()
    disk.unlink(path)
    disk.sync_dir(directory)
    return True


def _load(path: str) -> ClusterToken | None:
    try:
        data = OsDisk().read(path)
    except FileNotFoundError:
        return None
    return ClusterToken.parse(token_file.decode(path, data))
