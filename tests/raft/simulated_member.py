"""A simulated Raft member and its disk."""

from __future__ import annotations

from dataclasses import dataclass, field

from dqlite_py.raft import ConfState, Entry, LogWrite, RawNode, Snapshot, SnapshotTemporarilyUnavailable
from tests.raft.storage import MemoryStorage


class SimulatedStorage(MemoryStorage):
    """Storage that snapshots the current state, but restarts from the last compaction."""

    def __init__(self) -> None:
        super().__init__()
        self.fresh: Snapshot | None = None
        self.has_state = True  # False for a witness, which has none to send

    def snapshot(self, to: int = 0) -> Snapshot:
        if not self.has_state:
            raise SnapshotTemporarilyUnavailable
        return self.fresh or super().snapshot()

    def stored(self) -> Snapshot:
        return super().snapshot()


@dataclass
class SimulatedMember:
    """A Raft node with its storage and its unfinished writes and applies."""

    id: int
    node: RawNode
    storage: SimulatedStorage
    append_work: list[LogWrite] = field(default_factory=list)
    apply_work: list[tuple[Entry, ...]] = field(default_factory=list)
    digest: int = 0
    conf_state: ConfState = field(default_factory=ConfState)
    applied: int = 0
    reads: dict[bytes, int] = field(default_factory=dict)
