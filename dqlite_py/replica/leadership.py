"""Starting and stopping the write pipelines as this member gains and loses leadership.

Execution starts when the no-op of the member's own term is committed and applied, because only then
is everything from earlier terms in place (invariant "exact prefix"). It stops as soon as the role
or the term changes, and speculation is rolled back before any other entry is injected. Each
database has its own pipeline, so a failed speculation affects only that database.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager

from dqlite_py.peers.contract import FeatureVersion
from dqlite_py.raft import RawNode, Role
from dqlite_py.replica import entries
from dqlite_py.replica.catalog import PRIMARY
from dqlite_py.replica.contract import LeadershipListener
from dqlite_py.replica.databases import DatabaseSet
from dqlite_py.replica.driver import Driver
from dqlite_py.replica.env import ReplicaEnv
from dqlite_py.replica.format_gate import FormatGate
from dqlite_py.replica.hosted import HostedDatabase
from dqlite_py.replica.pipeline import Pipeline
from dqlite_py.replica.reachability import Neighbours
from dqlite_py.replica.read_index import ReadBarrier
from dqlite_py.replica.space_ledger import SpaceLedger
from dqlite_py.sqlite.database import Database


class _Seat:
    """A database and its write pipeline."""

    __slots__ = ("hosted", "pipeline", "start_index")

    def __init__(self, hosted: HostedDatabase, pipeline: Pipeline) -> None:
        self.hosted = hosted
        self.pipeline = pipeline
        self.start_index = 0  # the pipeline may start once this index is applied


class Leadership:
    """Follows the Raft role, and runs each database's pipeline while leading. Event loop only."""

    def __init__(
        self,
        env: ReplicaEnv,
        raw: RawNode,
        driver: Driver,
        databases: DatabaseSet,
        barrier: ReadBarrier,
        neighbours: Neighbours,
        ledger: SpaceLedger,
    ) -> None:
        self._env = env
        self._raw = raw
        self._driver = driver
        self._databases = databases
        self._barrier = barrier
        self._neighbours = neighbours
        self._ledger = ledger
        self._transaction_bytes = env.limits.entry_frames_bytes_max
        self.deltas_gate = FormatGate(env.limits.deltas_after_s)
        self.stamper = driver.stamper
        self._joining_index = 0  # the last addition of a member proposed in this term
        self.pipeline: Pipeline | None = None
        self._seats: dict[int, _Seat] = {}  # by creation index
        self.resting: dict[int, _Seat] = {}  # the slots whose pipeline is not running
        self._listeners: list[LeadershipListener] = []
        self._gates: ExitStack | None = None  # see ``pause_new_databases``
        self.term = 0  # the term in which this member leads and has applied its no-op; else 0
        self.serving = False  # whether the primary database accepts writes here
        self._creating = 0  # the term in which this member proposed the primary database
        self._seen = (0, 0)
        self._next_move: asyncio.Future[None] | None = None
        self.changes_seen = 0

    def transaction_bytes(self) -> int:
        """Return how many bytes of pages a transaction in a user database may change."""
        return self._transaction_bytes

    def deltas(self) -> bool:
        """Return whether all members accept pages that are logged as deltas."""
        return self.deltas_gate.is_open

    def versions_changed(self) -> None:
        """Recompute which log formats all members support. Call it each tick and on member changes.

        No leader logs deltas or stamps during the downgrade window that follows an upgrade.
        """
        limits, neighbours = self._env.limits, self._neighbours
        version = neighbours.spoken_by_all()
        most = (
            limits.transaction_frames_bytes_max
            if version >= FeatureVersion.TRANSACTION_PARTS
            else 0
        )
        self._transaction_bytes = max(limits.entry_frames_bytes_max, most)
        now_s = self._env.clock.now_s()
        self.deltas_gate.update(
            now_s,
            all_read=limits.deltas and version >= FeatureVersion.PAGE_DELTAS,
            has_older=neighbours.has_older_than(FeatureVersion.PAGE_DELTAS),
        )
        # Stamps matter most while a member is down, so earlier stamps count as proof of support.
        all_read = version >= FeatureVersion.WALL_CLOCKS or self.stamper.covers_members
        self.stamper.gate.update(
            now_s,
            all_read=all_read and self._env.applied.index >= self._joining_index,
            has_older=neighbours.has_older_than(FeatureVersion.WALL_CLOCKS),
        )

    def member_proposed(self, index: int) -> None:
        """Stop stamping: the entry at ``index`` adds a member whose version is unknown."""
        self._joining_index = index
        self.versions_changed()

    def expire(self) -> None:
        """Update the format gates, and fail queued commands whose deadline has passed."""
        self.versions_changed()
        for seat in list(self._seats.values()):
            seat.pipeline.expire()

    def pump(self) -> None:
        """Let every pipeline run the batches that it held back, for example for WAL capacity."""
        for seat in list(self._seats.values()):
            seat.pipeline.pump()

    def pipeline_of(self, hosted: HostedDatabase) -> Pipeline | None:
        """Return the write pipeline of ``hosted``, or None if the database is not open."""
        seat = self._seats.get(hosted.record.creation_index)
        return None if seat is None or seat.hosted is not hosted else seat.pipeline

    def close_gate(self, hosted: HostedDatabase) -> Callable[[], None]:
        """Stop admitting batches for ``hosted``, and return the function that admits them again."""
        pipeline = self.pipeline_of(hosted)
        if pipeline is None:  # pragma: no cover - concurrent drop
            return _nothing
        pipeline.close_gate()
        return pipeline.open_gate

    @contextmanager
    def gating_new_databases(self) -> Iterator[ExitStack]:
        """Pause batches in each database that is attached within the block, until the block ends.

        The caller may add other resume callbacks to the yielded stack. Blocks must not be nested.
        """
        assert self._gates is None
        with ExitStack() as self._gates:
            try:
                yield self._gates
            finally:
                self._gates = None

    def host(self, hosted: HostedDatabase, start_index: int = 0) -> None:
        """Create the pipeline of a database that has just been opened for SQL.

        The pipeline executes nothing until ``start_index`` is applied.
        """
        pipeline = Pipeline(
            self._env,
            hosted,
            self._driver,
            self._barrier,
            self._databases.primary_room if hosted.machine.remembers else self._databases.room,
            self.speculation_failed,
            self.transaction_bytes,
            self.deltas,
            self._ledger,
        )
        number = hosted.record.creation_index
        self._seats[number] = self.resting[number] = seat = _Seat(hosted, pipeline)
        seat.start_index = start_index
        if self._gates is not None:
            self._gates.callback(self.close_gate(hosted))
        if hosted.record.name == PRIMARY:
            self.pipeline = pipeline
            self._databases.primary = hosted
            self._databases.primary_open.set()
        self.check()

    def unhost(self) -> None:
        """Stop and discard all pipelines, because a snapshot is about to replace the databases."""
        self.stop()
        self._seats.clear()
        self.resting.clear()
        self.pipeline = None
        self._databases.primary = None
        self._databases.primary_open.clear()

    def replacing(self, hosted: HostedDatabase) -> None:
        """Stop and discard the pipeline of a database whose file is about to be replaced."""
        self.dropped(hosted)
        if hosted is self._databases.primary:
            self.pipeline = None
            self._databases.primary = None
            self._databases.primary_open.clear()

    def dropped(self, hosted: HostedDatabase) -> None:
        """Stop and discard the pipeline of a dropped database."""
        seat = self._seats.pop(hosted.record.creation_index, None)
        self.resting.pop(hosted.record.creation_index, None)
        if seat is not None:  # a database that is dropped during replay has no pipeline
            self._halt(seat)

    def add_listener(self, listener: LeadershipListener) -> None:
        """Add a leadership listener. It is notified immediately if this member already serves."""
        self._listeners.append(listener)
        if self.serving:
            listener.leadership_started(self.term)

    def next_move(self) -> asyncio.Future[None]:
        """Return a shared future that completes at the next change of leader, term or serving
        state.
        """
        if self._next_move is None:
            self._next_move = asyncio.get_running_loop().create_future()
        return self._next_move

    def _moved(self) -> None:
        self._barrier.restart()
        moved, self._next_move = self._next_move, None
        if moved is not None and not moved.done():
            moved.set_result(None)

    # --- following the Raft role ------------------------------------------------------------------
    def check(self) -> None:
        """Start or stop the pipelines to match the current role, term and applied index."""
        raw = self._raw
        seen = (raw.term, raw.leader_id)
        if seen != self._seen:
            if seen[1] and seen[1] != self._seen[1]:
                self.changes_seen += 1
            self._seen = seen
            self._moved()
            leader = f"{raw.leader_id:x}" if raw.leader_id else "none"
            self._env.report("raft", {"term": raw.term, "leader": leader})
        leads = raw.role is Role.LEADER
        if self.term and (not leads or raw.term != self.term):
            self.stop()
        if leads and not self.term and self._env.applied.index >= raw.term_start_index:
            self._start_term()
            for seat in self._seats.values():
                seat.start_index = raw.term_start_index
        if self.term:
            if self.resting:
                self._start()
            is_there = self._databases.named(PRIMARY) is not None  # even if it awaits repair
            if self.pipeline is None and not is_there and self._creating != self.term:
                self._creating = self.term  # set first, because proposing may re-enter this method
                if not self._create_primary():  # pragma: no cover - leadership change race
                    self._creating = 0

    def _start_term(self) -> None:
        self.term, self._joining_index = self._raw.term, 0
        self.stamper.term_started()
        self.versions_changed()

    def _create_primary(self) -> bool:
        """Propose the creation of the primary database; return whether Raft accepted the entry."""
        page_size = self._env.limits.page_size
        data = entries.encode_create(PRIMARY, page_size, Database.create_genesis(page_size))
        self.deltas_gate.has_begun = self.stamper.gate.has_begun = True
        self.versions_changed()
        index = self._driver.propose(self.term, data)
        self._driver.kick()
        return index is not None

    def _start(self) -> None:
        if self._raw.lead_transferee:
            return
        for number, seat in list(self.resting.items()):
            hosted = seat.hosted
            if hosted.rolling_back or not hosted.sql_open or hosted.damage.pages:
                continue
            if self._env.applied.index < seat.start_index:
                continue
            del self.resting[number]
            primary = seat.pipeline is self.pipeline
            seat.pipeline.start(self.term, self._opened if primary else _nothing)

    def _opened(self) -> None:
        self.serving = True
        self._moved()
        for listener in self._listeners:
            listener.leadership_started(self.term)

    def stop(self) -> None:
        """Stop all pipelines. A later ``check_role`` restarts them if this member still leads."""
        self.term = 0
        for seat in self._seats.values():
            self._halt(seat)

    def stop_speculation(self, hosted: HostedDatabase) -> None:
        """Roll back any speculation, because another leader's pages are about to be injected."""
        pipeline = self.pipeline_of(hosted)
        if pipeline is not None and (pipeline.term or hosted.speculation):
            self.speculation_failed(hosted)

    def speculation_failed(self, hosted: HostedDatabase) -> None:
        """Roll back a database's speculation, after a refused proposal or before an injection.

        If this member still leads, the pipeline restarts once all of its proposals are applied.
        """
        seat = self._seats[hosted.record.creation_index]
        seat.start_index = self._raw.last_index
        self._halt(seat, discard=True)

    def _halt(self, seat: _Seat, *, discard: bool = False) -> None:
        hosted, pipeline = seat.hosted, seat.pipeline
        number = hosted.record.creation_index
        if number in self._seats:
            self.resting[number] = seat
        primary = pipeline is self.pipeline
        was_serving = primary and self.serving
        if primary:
            self.serving = False
        speculative = pipeline.stop() or discard or bool(hosted.speculation)
        if speculative and not hosted.rolling_back:
            hosted.begin_rollback()
            self._env.tasks.spawn(self._roll_back(hosted))
        if was_serving:
            for listener in self._listeners:
                listener.leadership_stopped()
            self._moved()

    async def _roll_back(self, hosted: HostedDatabase) -> None:
        await hosted.finish_rollback()
        self.check()


def _nothing() -> None:
    """Do nothing: the callback where there is no pipeline to resume or listener to notify."""
