"""A fixed sequence of log operations, for tests that interrupt each of its disk operations."""

from __future__ import annotations

from random import Random

from tests.kit.models.log_model import ModeledLog
from tests.kit.simulation.disk import SimulatedDisk


def script(log: ModeledLog) -> None:
    """Exercise appends, new segments, oversized entries, conflicts, votes, compaction, installs."""
    log.append(1, 1, [b"first"])
    log.append(2, 1, [b"x" * 700, bytes(600)])
    log.commit(2)
    log.prepare()
    log.append(4, 1, [b"y" * 900])  # starts a new segment
    log.append(3, 2, [b"conflict"])
    for _ in range(4):
        log.prepare()
    log.append(4, 2, [b"z" * 6000])  # a segment of its own
    log.commit(4)
    log.vote(3, 2)
    log.append(5, 3, [b"a" * 1000, b"b" * 1000])
    log.compact(4)
    log.append(7, 3, [b"c" * 1800])
    log.append(6, 4, [b"d"])
    log.install(20, 4)
    log.append(21, 4, [b"e" * 300])
    log.commit(21)
    log.close_and_reopen()
    log.append(22, 4, [b"f" * 1500])
    log.compact(21)
    log.append(23, 4, [b"g"])


def changes_of_script() -> int:
    disk = SimulatedDisk(Random(0))
    log = ModeledLog(disk)
    start = disk.changes
    script(log)
    return disk.changes - start


CHANGES = changes_of_script()
