"""The manifest file, which records where the Raft log starts and the state at that point."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Final

import msgpack

from dqlite_py.errors import CorruptFile
from dqlite_py.lib.seams import Disk
from dqlite_py.raft import ConfState
from dqlite_py.replica.journal.datadir import MANIFEST_FILE, load_checksummed, store_checksummed

VERSION: Final = 1
_MAGIC: Final = b"DQPM"


@dataclass(frozen=True, slots=True)
class LogManifest:
    """The member's state at ``index``, the last entry that was compacted out of the log.

    ``generation`` numbers the directory of the current database files. ``payload`` holds the lists
    of members and databases, and is opaque to this package. All fields change in one atomic file
    replacement, so the databases, the log start and the Raft configuration cannot disagree after a
    crash.
    """

    generation: int
    index: int
    term: int
    conf_state: ConfState
    payload: bytes = b""


def load(disk: Disk, directory: str) -> LogManifest | None:
    """Return the manifest in ``directory``, or ``None`` if none was ever stored.

    Raises CorruptFile, NewerFormat or DiskFailed.
    """
    path = f"{directory}/{MANIFEST_FILE}"
    body = load_checksummed(disk, path, _MAGIC, VERSION)
    if body is None:
        return None
    try:
        generation, index, term, conf, payload = msgpack.unpackb(body, use_list=False)
        voters, outgoing, learners, learners_next, auto_leave = conf
    except (ValueError, TypeError) as error:
        raise CorruptFile(path=path, detail="the file does not contain a valid manifest") from error
    conf_state = ConfState(voters, outgoing, learners, learners_next, auto_leave)
    return LogManifest(generation, index, term, conf_state, payload)


def store(disk: Disk, directory: str, manifest: LogManifest) -> None:
    """Atomically and durably replace the manifest, the file that records where the log starts.

    The database files that the manifest refers to, and their base index files, must already be
    durable. Compact the log only afterwards. Raises DiskFailed.
    """
    start = manifest.index, manifest.term, manifest.conf_state
    body = msgpack.packb((manifest.generation, *start, manifest.payload))
    store_checksummed(disk, f"{directory}/{MANIFEST_FILE}", _MAGIC, VERSION, body)
