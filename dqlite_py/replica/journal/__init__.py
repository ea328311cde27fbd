"""The data directory and the Raft log: all persistent state of a member except the databases.

DESIGN.md describes the file formats and the crash recovery.
"""

from __future__ import annotations

from dqlite_py.replica.journal.datadir import DataDir, MemberIdentity
from dqlite_py.replica.journal.log_writer import AppendBatch, LogStorageLimits, LogWriteResult
from dqlite_py.replica.journal.manifest import LogManifest
from dqlite_py.replica.journal.raft_storage import LogCompactionResult, LogResetResult, RaftStorage

__all__ = [
    "AppendBatch",
    "DataDir",
    "LogCompactionResult",
    "LogManifest",
    "LogResetResult",
    "LogStorageLimits",
    "LogWriteResult",
    "MemberIdentity",
    "RaftStorage",
]
