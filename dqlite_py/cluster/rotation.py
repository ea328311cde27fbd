"""Another secret for a running cluster, member by member.

A member that has the new secret still takes the former one, and says in each handshake which it
knows. So members with and without the new one stay connected, whatever the order of their restarts.
The files are changed beside a running server, which reads them when it starts.
"""

from __future__ import annotations

import os

from dqlite_py.cluster.tokens import Token
from dqlite_py.errors import StartRefused
from dqlite_py.journal import token_file
from dqlite_py.journal.datadir import FORMER_TOKEN_FILE, TOKEN_FILE
from dqlite_py.seams import replace_file
from dqlite_py.system.disk import OsDisk


def load_own(folder: str) -> Token | None:
    """Return the newest secret of a data directory, if it has one. Raises as `load_former`."""
    return _load(f"{folder}/{TOKEN_FILE}")


def load_former(folder: str) -> Token | None:
    """Return the secret that a data directory's member takes besides its own, if there is one.

    Raises CorruptFile and its kin, and OSError.
    """
    return _load(f"{folder}/{FORMER_TOKEN_FILE}")


def rotate(folder: str, new: Token) -> None:
    """Let the member of a data directory have a new secret from its next start on; durable.

    Giving the same again changes nothing. Raises StartRefused while another change is under way,
    CorruptFile and its kin, and OSError.
    """
    own, former = load_own(folder), load_former(folder)
    if own is None:
        raise FileNotFoundError(f"{folder}/{TOKEN_FILE}")
    if own.matches(new):
        return
    if former is not None and not former.matches(own):
        raise StartRefused(
            reason="the secret is being changed already: give all servers the same new one and run "
            "`dqlite-py token forget` on each before the next change"
        )
    disk = OsDisk()
    # The former one first: whoever starts in between has the same secret twice.
    replace_file(disk, f"{folder}/{FORMER_TOKEN_FILE}", token_file.encode(own.text))
    replace_file(disk, f"{folder}/{TOKEN_FILE}", token_file.encode(new.text))


def forget(folder: str) -> bool:
    """Let the member take its own secret alone from its next start on; tell if it took two."""
    path = f"{folder}/{FORMER_TOKEN_FILE}"
    if not os.path.exists(path):
        return False
    disk = OsDisk()
    disk.unlink(path)
    disk.sync_dir(folder)
    return True


def _load(path: str) -> Token | None:
    try:
        data = OsDisk().read(path)
    except FileNotFoundError:
        return None
    return Token.parse(token_file.decode(path, data))
