"""Starting and stopping the write pipelines as this member gains and loses leadership.

A leader starts to execute writes when the no-op of its own term is committed and applied, because
only then is everything from earlier terms in place (invariant "exact prefix"). It stops as soon as
the role or the term changes. Writes that were executed but not committed (the speculation) are
rolled back before any other entry is applied. Each database has its own pipeline, so a rollback
affects only that database.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from typing import Any, TypeVar

from dqlite_py.errors import NotLeader
from dqlite_py.raft import Role
from dqlite_py.replica.consensus.driver import RaftDriver
from dqlite_py.replica.contract import LeadershipListener
from dqlite_py.replica.core import entries
from dqlite_py.replica.core.catalog import PRIMARY_DATABASE
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.core.read_index import ReadBarrier
from dqlite_py.replica.sqlite.database import Database
from dqlite_py.replica.storage.database_set import DatabaseSet
from dqlite_py.replica.storage.hosted_database import HostedDatabase
from dqlite_py.replica.write.pipeline import WritePipeline
from dqlite_py.replica.write.space_ledger import SpaceLedger

T = TypeVar("T")


@dataclass(slots=True, eq=False)
class _PipelineSlot:
    """A database and its write pipeline."""

    hosted: HostedDatabase
    pipeline: WritePipeline
    start_index: int  # the pipeline may start once this index is applied


class Leadership:
    """Tracks this member's Raft role, and runs each database's write pipeline while it leads.

    Event loop only.
    """

    def __init__(
        self,
        env: ReplicaEnv,
        driver: RaftDriver,
        databases: DatabaseSet,
        barrier: ReadBarrier,
        ledger: SpaceLedger,
    ) -> None:
        self._env = env
        self._raft = driver.raft
        self._driver = driver
        self._databases = databases
        self._barrier = barrier
        self._ledger = ledger
        self.stamper = driver.stamper
        self.primary_pipeline: WritePipeline | None = None
        self._slots: dict[int, _PipelineSlot] = {}  # by creation index
        # The slots whose pipeline is not running.
        self.stopped_pipelines: dict[int, _PipelineSlot] = {}
        self._listeners: list[LeadershipListener] = []
        self._gates: ExitStack | None = None  # see ``pause_writes_in_new_databases``
        self.term = 0  # the term in which this member leads and has applied its no-op; else 0
        self.is_serving = False  # whether the primary database accepts writes here
        self._creation_term = 0  # the term in which this member proposed the primary database
        self._seen = (0, 0)
        self._next_change: asyncio.Future[None] | None = None
        self.leader_changes_seen = 0
        self.waiting_upload_count = 0  # see ``wait_for_upload_job``

    def on_tick(self) -> None:
        """Fail queued commands whose deadline has passed."""
        for slot in list(self._slots.values()):
            slot.pipeline.expire_requests()

    def unfinished_work(self) -> list[tuple[int, int]]:
        """Return a position for the log and for each database with unfinished writes. It changes as they advance."""
        found = ((key, slot.pipeline.unfinished_position) for key, slot in self._slots.items())
        positions, applied = [(key, at) for key, at in found if at is not None], self._env.applied.index
        return [*positions, (0, applied)] if applied < self._raft.last_index else positions

    async def wait_for_upload_job(self, job: asyncio.Future[T]) -> T:
        """Return the result of a disk job that prepares a restore. Raises NotLeader if leadership ends first."""
        term = self.term
        self.waiting_upload_count += 1
        try:
            while not job.done():
                if term and self.term != term:
                    raise NotLeader
                events: list[asyncio.Future[Any]] = [job, self.next_leadership_change()]
                await asyncio.wait(events, return_when=asyncio.FIRST_COMPLETED)
            return job.result()
        finally:
            self.waiting_upload_count -= 1
            job.cancel()

    def run_held_batches(self) -> None:
        """Let every pipeline run the write batches that it has held back, for example because the WALs were full."""
        for slot in list(self._slots.values()):
            slot.pipeline.run_next_batch()

    def pipeline_of(self, hosted: HostedDatabase) -> WritePipeline | None:
        """Return the write pipeline of ``hosted``, or None if the database is not open."""
        slot = self._slots.get(hosted.record.creation_index)
        return None if slot is None or slot.hosted is not hosted else slot.pipeline

    def pause_batches(self, hosted: HostedDatabase) -> Callable[[], None]:
        """Pause writes to the database ``hosted``, and return a function that resumes them."""
        pipeline = self.pipeline_of(hosted)
        if pipeline is None:  # pragma: no cover - concurrent drop
            return _no_op
        pipeline.pause_batches()
        return pipeline.resume_batches

    @contextmanager
    def pause_writes_in_new_databases(self) -> Iterator[ExitStack]:
        """Pause writes in every database that is opened during the ``with`` block, until the block ends.

        Yields an ExitStack, to which the caller may add callbacks that resume other databases.
        Blocks must not be nested.
        """
        assert self._gates is None
        with ExitStack() as self._gates:
            try:
                yield self._gates
            finally:
                self._gates = None

    def attach_database(self, hosted: HostedDatabase, start_index: int = 0) -> None:
        """Create the write pipeline of a database that has just been opened for SQL.

        The pipeline executes no writes until the log entry at ``start_index`` is applied.
        """
        databases, is_primary = self._databases, hosted.machine.has_derived_state
        capacity = databases.primary_wal_capacity if is_primary else databases.wal_capacity
        pipeline = WritePipeline(self._env, hosted, self._driver, self._barrier, capacity, self, self._ledger)
        number = hosted.record.creation_index
        self._slots[number] = self.stopped_pipelines[number] = _PipelineSlot(hosted, pipeline, start_index)
        if self._gates is not None:
            self._gates.callback(self.pause_batches(hosted))
        if hosted.record.name == PRIMARY_DATABASE:
            self.primary_pipeline = pipeline
            self._databases.primary = hosted
            self._databases.primary_open.set()
        self.react_to_role_change()

    def detach_all_databases(self) -> None:
        """Stop and discard all write pipelines, before a snapshot replaces the databases."""
        self.stop()
        self._slots.clear()
        self.stopped_pipelines.clear()
        self.primary_pipeline = None
        self._databases.primary = None
        self._databases.primary_open.clear()

    def detach_for_repair(self, hosted: HostedDatabase) -> None:
        """Stop and discard the pipeline of a database whose file is about to be replaced."""
        self.detach_database(hosted)
        if hosted is self._databases.primary:
            self.primary_pipeline = None
            self._databases.primary = None
            self._databases.primary_open.clear()

    def detach_database(self, hosted: HostedDatabase) -> None:
        """Stop and discard the pipeline of a dropped database."""
        slot = self._slots.pop(hosted.record.creation_index, None)
        self.stopped_pipelines.pop(hosted.record.creation_index, None)
        if slot is not None:  # a database that is dropped during replay has no pipeline
            self._stop_pipeline(slot)

    def add_listener(self, listener: LeadershipListener) -> None:
        """Add a leadership listener.

        It is notified immediately if this member already serves writes as leader.
        """
        self._listeners.append(listener)
        if self.is_serving:
            listener.leadership_started(self.term)

    def next_leadership_change(self) -> asyncio.Future[None]:
        """Return a shared future that completes at the next change of leadership.

        That is a new leader or term, or this leader starting or ceasing to serve writes.
        """
        if self._next_change is None:
            self._next_change = asyncio.get_running_loop().create_future()
        return self._next_change

    def _notify_leadership_change(self) -> None:
        self._barrier.restart_round()
        moved, self._next_change = self._next_change, None
        if moved is not None and not moved.done():
            moved.set_result(None)

    # --- following the Raft role ------------------------------------------------------------------
    def react_to_role_change(self) -> None:
        """Start or stop the pipelines to match the current role, term and applied index."""
        raft = self._raft
        seen = (raft.term, raft.leader_id)
        if seen != self._seen:
            if seen[1] and seen[1] != self._seen[1]:
                self.leader_changes_seen += 1
            self._seen = seen
            self._notify_leadership_change()
            leader = f"{raft.leader_id:x}" if raft.leader_id else "none"
            self._env.log_info("raft", {"term": raft.term, "leader": leader})
        leads = raft.role is Role.LEADER
        if self.term and (not leads or raft.term != self.term):
            self.stop()
        if leads and not self.term and self._env.applied.index >= raft.term_start_index:
            self._start_term()
            for slot in self._slots.values():
                slot.start_index = raft.term_start_index
        if self.term:
            if self.stopped_pipelines:
                self._start()
            # The primary database exists even while it awaits repair.
            exists = self._databases.find_by_name(PRIMARY_DATABASE) is not None
            if self.primary_pipeline is None and not exists and self._creation_term != self.term:
                # Set first, because proposing may re-enter this method.
                self._creation_term = self.term
                if not self._create_primary():  # pragma: no cover - leadership change race
                    self._creation_term = 0

    def _start_term(self) -> None:
        self.term = self._raft.term
        self.stamper.term_started()

    def _create_primary(self) -> bool:
        """Propose creating the primary (etcd) database; return whether Raft accepted the entry."""
        page_size = self._env.limits.page_size
        data = entries.encode_create_database(PRIMARY_DATABASE, page_size, Database.create_empty_image(page_size))
        index = self._driver.propose(self.term, data)
        self._driver.schedule_outputs()
        return index is not None

    def _start(self) -> None:
        if self._raft.lead_transferee or not self._driver.accepts_writes:  # every proposal would be refused
            return
        for number, slot in list(self.stopped_pipelines.items()):
            hosted = slot.hosted
            if hosted.is_rolling_back or not hosted.is_open or hosted.damage.page_numbers:
                continue
            if self._env.applied.index < slot.start_index:
                continue
            del self.stopped_pipelines[number]
            primary = slot.pipeline is self.primary_pipeline
            slot.pipeline.start(self.term, self._on_primary_opened if primary else _no_op)

    def _on_primary_opened(self) -> None:
        self.is_serving = True
        self._notify_leadership_change()
        for listener in self._listeners:
            listener.leadership_started(self.term)

    def stop(self) -> None:
        """Stop all pipelines. A later ``react_to_role_change`` restarts them if this member still leads."""
        self.term = 0
        for slot in self._slots.values():
            self._stop_pipeline(slot)

    def roll_back_before_foreign_entries(self, hosted: HostedDatabase) -> None:
        """Roll back this member's uncommitted writes to a database, before another leader's are applied."""
        pipeline = self.pipeline_of(hosted)
        if pipeline is not None and (pipeline.term or hosted.speculation):
            self.roll_back_speculation(hosted)

    def roll_back_speculation(self, hosted: HostedDatabase) -> None:
        """Stop a database's pipeline, and roll back the writes that this member has executed but not yet committed.

        This is needed when Raft refuses a proposal, and before another leader's pages are applied.
        If this member still leads, the pipeline restarts once all entries that it proposed are
        applied.
        """
        slot = self._slots[hosted.record.creation_index]
        slot.start_index = self._raft.last_index
        self._stop_pipeline(slot, discard=True)

    def _stop_pipeline(self, slot: _PipelineSlot, *, discard: bool = False) -> None:
        hosted, pipeline = slot.hosted, slot.pipeline
        number = hosted.record.creation_index
        if number in self._slots:
            self.stopped_pipelines[number] = slot
        primary = pipeline is self.primary_pipeline
        was_serving = primary and self.is_serving
        if primary:
            self.is_serving = False
        speculative = pipeline.stop() or discard or bool(hosted.speculation)
        if speculative and not hosted.is_rolling_back:
            hosted.begin_rollback()
            self._env.tasks.spawn(self._roll_back(hosted))
        if was_serving:
            for listener in self._listeners:
                listener.leadership_stopped()
            self._notify_leadership_change()

    async def _roll_back(self, hosted: HostedDatabase) -> None:
        await hosted.finish_rollback()
        self.react_to_role_change()


def _no_op() -> None:
    """Do nothing: the callback where there is no pipeline to resume or listener to notify."""
