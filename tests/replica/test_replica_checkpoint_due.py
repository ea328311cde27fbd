"""A checkpoint is due when the WALs hold enough pages that the files lack."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any, cast

from dqlite_py.replica.apply.checkpoints import Checkpointer
from dqlite_py.replica.core.limits import ReplicaLimits
from tests.replica.replica_env import partial_env

LIMITS = ReplicaLimits()
MIB = 1 << 20


def test_pages_written_during_a_checkpoint_count_once_the_saved_pages_are_freed() -> None:
    """Otherwise a compaction and a checkpoint would wait for each other."""
    database = SimpleNamespace(checkpointed_wal_bytes=18 * MIB)
    databases = SimpleNamespace(wal_bytes=37 * MIB, hosted=[SimpleNamespace(db=database)])
    others: Any = SimpleNamespace(index=0)
    checkpointer = Checkpointer(partial_env(), cast(Any, databases), others, others, others)
    checkpointer._held_bytes = database.checkpointed_wal_bytes  # as a complete checkpoint leaves it
    database.checkpointed_wal_bytes, databases.wal_bytes = 0, LIMITS.max_maintenance_wal_bytes
    checkpointer.request_if_due()
    assert checkpointer._requested.is_set()
