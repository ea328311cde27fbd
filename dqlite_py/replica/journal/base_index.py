"""The file that records a database's base index.

The main database file contains the effect of every log entry up to the base index.
"""

from __future__ import annotations

import struct
from dataclasses import dataclass
from typing import Final

from dqlite_py.errors import CorruptFile
from dqlite_py.lib.seams import Disk
from dqlite_py.replica.journal.datadir import load_checksummed, store_checksummed

VERSION: Final = 1
_MAGIC: Final = b"DQPB"
_BODY: Final = struct.Struct("<QQ")


@dataclass(frozen=True, slots=True)
class BaseIndex:
    """The Raft log index up to which a database's main file contains all changes.

    ``last_write_index`` is the last entry at or before ``index`` that changed this database.
    """

    index: int
    last_write_index: int
    # The metadata of entry ``last_write_index``, if known; persisted by ``ChecksumFile``.
    entry_metadata: bytes = b""


def load(disk: Disk, path: str) -> BaseIndex | None:
    """Return the base index stored in ``path``, or ``None`` if the file does not exist.

    The base index is the Raft log index up to which the database file contains all changes. It is a
    lower bound: the file may also contain newer pages. That is safe because replaying full page
    images is idempotent. Raises CorruptFile, NewerFormat or DiskFailed.
    """
    body = load_checksummed(disk, path, _MAGIC, VERSION)
    if body is None:
        return None
    if len(body) != _BODY.size:
        raise CorruptFile(path=path, detail="the file does not contain a valid base index")
    return BaseIndex(*_BODY.unpack(body))


def store(disk: Disk, path: str, base: BaseIndex) -> None:
    """Durably write ``base``, the Raft log index that a database file reflects, to ``path``.

    Call this after the database file is synced and before the log is compacted. Raises DiskFailed.
    """
    store_checksummed(disk, path, _MAGIC, VERSION, _BODY.pack(base.index, base.last_write_index))
