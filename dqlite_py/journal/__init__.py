"""The data directory and the Raft log: all persistent state of a member except the databases.

DESIGN.md describes the file formats and the crash recovery.
"""

from __future__ import annotations

from dqlite_py.journal.datadir import DataDir, Identity
from dqlite_py.journal.log_writer import AppendBatch, StorageLimits, WriteResult
from dqlite_py.journal.manifest import Manifest
from dqlite_py.journal.raft_storage import Compaction, Installation, RaftStorage

__all__ = [
    "AppendBatch",
    "Compaction",
    "DataDir",
    "Identity",
    "Installation",
    "Manifest",
    "RaftStorage",
    "StorageLimits",
    "WriteResult",
]
