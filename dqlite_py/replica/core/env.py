"""The environment that all components of one replica or witness share."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

from dqlite_py.lib.seams import Clock, Disk, Random, Worker, WorkerFactory
from dqlite_py.replica.core.catalog import CatalogHistory
from dqlite_py.replica.core.catch_up import CatchUpDelays
from dqlite_py.replica.core.counters import ReplicaCounters
from dqlite_py.replica.core.limits import ReplicaLimits
from dqlite_py.replica.core.owned_tasks import OwnedTasks
from dqlite_py.replica.core.read_index import AppliedIndex

EventLogger = Callable[[str, dict[str, Any]], None]
"""A function that logs an event, given its message and its structured fields."""


@dataclass(frozen=True, slots=True)
class ReplicaEnv:
    """The resources that nearly every component of a replica needs.

    These are the clock, disk, threads, limits, loggers and applied state. The components themselves
    are not in this object. Each component receives the others that it calls as constructor
    arguments, so its signature shows its dependencies.
    """

    member_id: int
    directory: str  # the path of the data directory
    limits: ReplicaLimits
    clock: Clock
    random: Random
    disk: Disk
    file_disk: Disk  # holds SQLite's files; differs from ``disk`` only in simulations
    workers: WorkerFactory
    file_worker: Worker  # the thread for file operations other than log writes
    log_worker: Worker  # the thread that writes the Raft log
    log_info: EventLogger  # logs routine events
    log_warning: EventLogger  # logs events that need an operator's attention
    applied: AppliedIndex
    history: CatalogHistory
    tasks: OwnedTasks = field(default_factory=OwnedTasks)
    counters: ReplicaCounters = field(default_factory=ReplicaCounters)
    catch_up: CatchUpDelays = field(init=False)

    def __post_init__(self) -> None:
        delays = CatchUpDelays(self.member_id, self.clock, self.history, self.log_info, self.log_warning)
        object.__setattr__(self, "catch_up", delays)
