"""The user databases, addressed by name: creating, dropping, writing and reading them.

A creation, a drop and a quota change are each a log entry. The leader proposes one at a time, after
the previous one is applied, so that two databases never get the same name.
"""

from __future__ import annotations

import asyncio
import math
import re
from collections.abc import Callable, Hashable
from dataclasses import dataclass
from functools import partial
from typing import Any, Final, TypeVar

import msgpack

from dqlite_py.errors import (
    CorruptFile,
    DatabaseExists,
    DatabaseNotFound,
    DatabasesDiscarded,
    Fatal,
    InvalidDatabaseName,
    LeaderChanged,
    NotLeader,
    ReadInterrupted,
    ReadOvertaken,
    RequestTimeout,
    TooManyDatabases,
)
from dqlite_py.lib.loop.deadlines import require_time_left
from dqlite_py.lib.loop.promise import Promise
from dqlite_py.replica.consensus.driver import RaftDriver
from dqlite_py.replica.contract import DatabaseCopy, DatabaseStatus, SqlConnection, StateMachine
from dqlite_py.replica.copy.export import DatabaseExporter
from dqlite_py.replica.core import entries
from dqlite_py.replica.core.catalog import PRIMARY_DATABASE
from dqlite_py.replica.core.env import ReplicaEnv
from dqlite_py.replica.core.owned_tasks import FileWorker
from dqlite_py.replica.journal.datadir import EXPORT_DIRECTORY
from dqlite_py.replica.sqlite.read_snapshots import ReadSnapshot, SnapshotMemory
from dqlite_py.replica.sqlite.readers import ReadCancellation, current_cancellation
from dqlite_py.replica.storage.database_set import DatabaseSet
from dqlite_py.replica.storage.hosted_database import HostedDatabase
from dqlite_py.replica.storage.scratch import ScratchDirectory
from dqlite_py.replica.storage.spool import ResultSpool
from dqlite_py.replica.write.leadership import Leadership
from dqlite_py.replica.write.pipeline import WritePipeline
from dqlite_py.replica.write.routing import LeaderRouter
from dqlite_py.replica.write.write_lock import InteractiveTransaction
from dqlite_py.vfs.file_header import empty_database_image

T = TypeVar("T")
DATABASE_NAME_PATTERN: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,63}")
_RETRY_S = 0.002
_DROP_GRACE_S = 0.5
_CREATE_WITH_FOREIGN_KEYS_CALL: Final = "database.create.foreign_keys"
_DROP_UNWRITTEN_CALL: Final = "database.drop.unwritten"


class StreamingQuery:
    """A query that may send rows to its client before it has finished.

    Once it has sent rows, the query cannot be restarted, so it is interrupted only by a rollback, or
    when the in-memory WALs reach their size limit. It does not start sending in either situation.
    """

    def __init__(
        self,
        hosted: HostedDatabase,
        query: Callable[[SqlConnection, StreamingQuery], None],
        notify: Callable[[Callable[[], None]], None],
        has_wal_capacity: Callable[[], bool],
    ) -> None:
        """Wrap ``query`` for streaming.

        Reader threads use ``notify`` to schedule a callback on the event loop.
        """
        self.notify = notify
        self._has_wal_capacity = has_wal_capacity
        self.has_sent_rows = self.has_ended = False
        self.last_write_index = hosted.last_write_index  # the newest entry that the query certainly saw
        self._hosted = hosted
        self._query = query
        self._stop: ReadCancellation | None = None

    def __call__(self, session: SqlConnection) -> None:
        """(on a reader thread) Run the query.

        An interrupted query is normally retried. Raises ReadOvertaken instead if the interrupted
        attempt has already sent rows to the client.
        """
        if self.has_sent_rows:
            if not self.has_ended:  # pragma: no branch - rare race
                raise ReadOvertaken
            # Only later writes were rolled back, so the rows remain valid.
            return  # pragma: no cover
        self._stop = current_cancellation()
        self.has_ended = False  # an earlier attempt may have ended before a rollback
        self._query(session, self)
        self.has_ended = True

    @property
    def should_yield(self) -> bool:
        """(on a reader thread) Whether the query should release its thread and read transaction.

        It should if other reads wait for the thread, if the query is being stopped, or if the
        in-memory WALs are full.
        """
        stop = self._stop
        ends = stop is not None and (stop.has_waiters or stop.cancelled or stop.interrupted)
        return ends or not self._has_wal_capacity()

    def try_start_sending(self) -> bool:
        """(on a reader thread) Return whether the query may start sending rows to its client.

        Once this has returned True, the query is never restarted.
        """
        if not self.has_sent_rows:
            self.has_sent_rows = not self._hosted.is_rolling_back and self._has_wal_capacity()
            if self.has_sent_rows and self._stop is not None:
                self._stop.is_protected = True
        return self.has_sent_rows


@dataclass(eq=False, repr=False)
class UserDatabases:
    """Manages and accesses the SQL databases that users create, by name. Event loop only.

    The primary database, which holds etcd's data, is not among them.
    """

    _env: ReplicaEnv
    _databases: DatabaseSet
    _leadership: Leadership
    _driver: RaftDriver
    _router: LeaderRouter
    _exporter: DatabaseExporter

    def __post_init__(self) -> None:
        # Spools have their own thread, so that they cannot delay checkpoints and snapshots.
        self._spool_files = FileWorker(self._env.workers.create_worker("sql-files"), EXPORT_DIRECTORY)
        self._catalog_lock = asyncio.Lock()
        # Called with the name of a database that is about to be dropped, to end its statements.
        self.interrupt_writes: Callable[[str], None] | None = None
        self._proposed = (0, 0)  # the term and index of the last catalog change
        self._router.register("database.create", self._serve_create)
        self._router.register("database.drop", self._serve_drop)
        self._router.register(_CREATE_WITH_FOREIGN_KEYS_CALL, partial(self._serve_create, foreign_keys=True))
        self._router.register(_DROP_UNWRITTEN_CALL, partial(self._serve_drop, if_unwritten=True))
        self._router.register("database.quota", self._serve_quota)

    def list_databases(self) -> list[DatabaseStatus]:
        """Return the status of each user database on this member, ordered by name."""
        hosted = self._databases.hosted
        statuses = [one.status() for one in hosted if one.record.name != PRIMARY_DATABASE]
        return sorted(statuses, key=lambda status: status.name)

    async def wait_open(self) -> None:
        """Wait for the end of a replay or of a snapshot's installation, during which databases are missing.

        Raises DatabasesDiscarded while the databases are discarded for a snapshot, whose transfer may take hours.
        """
        if self._databases.discarded_for:
            raise DatabasesDiscarded
        await self._databases.primary_open.wait()

    def _find(self, name: str) -> HostedDatabase:
        hosted = self._databases.find_by_name(name)
        if hosted is None or name == PRIMARY_DATABASE:
            raise DatabaseNotFound
        return hosted

    # --- creating and dropping --------------------------------------------------------------------
    async def create(self, name: str, quota_bytes: int = 0, *, foreign_keys: bool = False) -> None:
        """Create a database through the leader, and wait until it exists locally.

        With ``foreign_keys`` the database enforces foreign keys by default. Raises
        InvalidDatabaseName, DatabaseExists, TooManyDatabases or OutcomeUnknown.
        """
        if name == PRIMARY_DATABASE or not DATABASE_NAME_PATTERN.fullmatch(name):
            raise InvalidDatabaseName
        method = _CREATE_WITH_FOREIGN_KEYS_CALL if foreign_keys else "database.create"
        await self._call_leader(method, [name, quota_bytes])

    async def drop(self, name: str) -> None:
        """Drop a database through the leader, and wait until the drop is applied locally.

        Raises DatabaseNotFound or OutcomeUnknown.
        """
        await self._call_leader("database.drop", name)

    async def drop_if_unwritten(self, name: str) -> None:
        """Drop a database only if it has never been written to.

        Raises DatabaseNotFound or OutcomeUnknown.
        """
        await self._call_leader(_DROP_UNWRITTEN_CALL, name)

    async def set_quota(self, name: str, quota_bytes: int) -> None:
        """Set a database's size quota, or remove it with 0. It is in effect on return.

        A database that already exceeds the quota keeps its data but cannot grow. Raises
        DatabaseNotFound or OutcomeUnknown; a retry is safe.
        """
        await self._call_leader("database.quota", [name, quota_bytes])

    async def _call_leader(self, method: str, request: Any) -> None:
        timeout_s = self._env.limits.request_timeout_s
        response = await self._router.call_leader(method, msgpack.packb(request), timeout_s)
        await self._env.applied.wait_within(msgpack.unpackb(response), timeout_s)

    async def _serve_create(self, payload: bytes, *, foreign_keys: bool = False) -> bytes:
        name, quota_bytes = msgpack.unpackb(payload)
        databases, page_size = self._databases, self._env.limits.page_size
        async with self._catalog_lock:
            await self._wait_for_last_change()
            if databases.find_by_name(name) is not None:
                raise DatabaseExists
            if len(databases.hosted) > self._env.limits.max_databases:
                raise TooManyDatabases
            genesis = empty_database_image(page_size, foreign_keys=foreign_keys)
            return await self._commit(entries.encode_create_database(name, page_size, genesis, quota_bytes))

    async def _serve_drop(self, payload: bytes, *, if_unwritten: bool = False) -> bytes:
        async with self._catalog_lock:
            await self._wait_for_last_change()
            hosted = self._find(msgpack.unpackb(payload))
            # No entry of this database may follow its drop in the log.
            open_gate = self._leadership.pause_batches(hosted)
            before = self._proposed
            try:
                pipeline = self._leadership.pipeline_of(hosted)
                if pipeline is not None:  # pragma: no branch - concurrent drop
                    await self._drain(pipeline, hosted.record.name, interrupts=not if_unwritten)
                # Not covered: concurrent drop.
                if self._leadership.pipeline_of(hosted) is not pipeline:  # pragma: no cover
                    raise NotLeader  # a repair is replacing the file, and with it the pipeline
                if if_unwritten and hosted.visible_write_index > hosted.record.creation_index:
                    return bytes(msgpack.packb(self._env.applied.index))
                return await self._commit(entries.encode_drop_database(hosted.record.creation_index))
            finally:
                if self._proposed == before:
                    open_gate()
                else:  # the entry was proposed, and may still be applied after a cancellation
                    self._env.tasks.spawn(self._open_gate_after(*self._proposed, open_gate))

    async def _drain(self, pipeline: WritePipeline, name: str, *, interrupts: bool) -> None:
        """Wait until the database has no write batch that is executing or uncommitted.

        With ``interrupts``, statements that are still running after a grace period are interrupted.
        """
        drained = pipeline.wait_drained()
        if interrupts and self.interrupt_writes is not None and not drained.done():
            await asyncio.wait([drained], timeout=_DROP_GRACE_S)
            if not drained.done():
                self.interrupt_writes(name)
        await drained

    async def _open_gate_after(self, term: int, index: int, open_gate: Callable[[], None]) -> None:
        """Resume a database's paused writes once the log entry at ``index`` is applied, or once ``term`` has ended.

        Writes are paused while the entry that drops the database is in flight. In a later term the
        pause is not needed, because a new leader executes nothing until all earlier entries are
        applied.
        """
        while True:
            if self._env.applied.index >= index or self._driver.raft.term != term:
                return open_gate()
            await asyncio.sleep(self._env.limits.tick_interval_s)

    async def _serve_quota(self, payload: bytes) -> bytes:
        name, quota_bytes = msgpack.unpackb(payload)
        async with self._catalog_lock:
            await self._wait_for_last_change()
            index = self._find(name).record.creation_index
            return await self._commit(entries.encode_quota(index, quota_bytes))

    async def _wait_for_last_change(self) -> None:
        """Wait until the last proposed creation, drop or quota change of a database is applied.

        Raises NotLeader.
        """
        term, index = self._proposed
        if term and term == self._leadership.term:
            # The caller of that change may have been cancelled.
            await self._env.applied.wait_within(index, self._env.limits.request_timeout_s)
        if not self._leadership.term:
            raise NotLeader

    async def _commit(self, data: bytes) -> bytes:
        """Propose a log entry, wait until it is applied locally, and return its log index, encoded with msgpack."""
        require_time_left()  # the request may have waited for earlier changes
        term = self._leadership.term
        index = self._driver.propose(term, data) if term else None
        self._driver.schedule_outputs()
        if index is None:  # pragma: no cover - leadership change race
            raise NotLeader
        self._proposed = term, index
        entry_term: asyncio.Future[int] = asyncio.get_running_loop().create_future()

        def applied() -> None:
            if not entry_term.done():
                # If a snapshot has replaced the entry, its term is unknown.
                entry_term.set_result(self._driver.raft.log.term_or_zero(index))

        self._env.applied.call_when_applied(index, applied)
        try:
            async with asyncio.timeout(self._env.limits.request_timeout_s):
                if await entry_term != term:
                    raise LeaderChanged
        except TimeoutError:
            raise RequestTimeout from None
        return bytes(msgpack.packb(index))

    # --- writing and reading ----------------------------------------------------------------
    def submit(self, name: str, command: Any, size_bytes: int, busy_timeout_s: float = math.inf) -> Promise[Any]:
        """On the leader, queue a write. The awaitable yields its result once that is committed.

        Raises NotLeader, DatabaseNotFound or TooManyRequests. The awaitable can also raise
        OutcomeUnknown, or StatementError if the database is still locked after ``busy_timeout_s``.
        """
        busy_deadline_s = self._env.clock.now_s() + busy_timeout_s
        return self._pipeline(name).submit(command, size_bytes, busy_deadline_s=busy_deadline_s)

    async def begin_transaction(
        self, name: str, limit_s: float, busy_timeout_s: float = math.inf, *, is_pipelined: bool = False
    ) -> InteractiveTransaction:
        """On the leader, begin a transaction that spans several requests and holds the database's write lock.

        Raises DatabaseNotFound. See ``WriteLockScheduler.begin_transaction`` for the limits and the
        other errors.
        """
        scheduler = self._pipeline(name).writer_scheduler
        return await scheduler.begin_transaction(limit_s, busy_timeout_s, is_pipelined=is_pipelined)

    def leading_state_machine(self, name: str, index: int) -> StateMachine:
        """Return a database's state machine, if it has executed all writes from its opening up to ``index``.

        Raises NotLeader otherwise, or DatabaseNotFound.
        """
        hosted = self._find(name)
        if not self._pipeline(name).has_opened or hosted.last_write_index < index:
            raise NotLeader
        return hosted.machine

    def _pipeline(self, name: str) -> WritePipeline:
        leadership = self._leadership
        pipeline = leadership.pipeline_of(self._find(name)) if leadership.term else None
        if pipeline is None or not pipeline.term:
            raise NotLeader
        return pipeline

    async def read(self, name: str, query: Callable[[SqlConnection], T]) -> tuple[T, int]:
        """Run ``query`` on this member's committed state of a database, without waiting for a writer.

        Returns a pair: the result, and the log index of the newest write that the query certainly
        saw. The query may have seen later writes too, and may run more than once. Raises
        DatabaseNotFound.
        """
        while True:
            await self.wait_open()
            hosted = self._find(name)
            try:
                with self._env.tasks.stop_on_fatal():
                    newest = hosted.last_write_index
                    return await hosted.read_committed(query), newest
            except ReadInterrupted:  # the database was dropped, or a snapshot is replacing it
                await asyncio.sleep(_RETRY_S)

    async def stream(
        self, name: str, query: Callable[[SqlConnection, StreamingQuery], None], *, has_own_snapshot: bool = False
    ) -> int:
        """Run a local read query that sends rows to its client while it is still running.

        The query sees the committed state, and its ``StreamingQuery`` reports when it may send rows. With
        ``has_own_snapshot``, it may use its connection only for ``ReadSnapshot.run``. Returns the log index
        of the newest write that the query certainly saw. Raises DatabaseNotFound, or ReadOvertaken if the
        query is interrupted after it has sent rows.
        """
        while True:
            await self.wait_open()
            hosted = self._find(name)
            streaming = StreamingQuery(
                hosted, query, self._env.workers.call_on_loop, partial(self._has_wal_capacity, hosted)
            )
            try:
                with self._env.tasks.stop_on_fatal():
                    await (hosted.read if has_own_snapshot else hosted.read_committed)(streaming)
                    return streaming.last_write_index
            except ReadInterrupted:
                if streaming.has_sent_rows:  # pragma: no cover - concurrent rollback
                    raise ReadOvertaken from None
                await asyncio.sleep(_RETRY_S)

    async def open_read_snapshot(self, name: str, owner: Hashable, memory: SnapshotMemory) -> tuple[ReadSnapshot, int]:
        """Return a snapshot of a database's committed state, and the log index of its newest write.

        The caller runs the snapshot's queries within ``stream``, and must close it. See
        ``Database.open_read_snapshot``. Raises DatabaseNotFound or RequestTimeout.
        """
        await self.wait_open()
        try:
            # The lock ensures that no entry is half applied, so the index matches the pages.
            async with asyncio.timeout(self._env.limits.request_timeout_s), self._env.applied.lock:
                hosted = self._find(name)
                return hosted.db.open_read_snapshot(owner, memory), hosted.last_write_index
        except TimeoutError:
            raise RequestTimeout from None

    def _has_wal_capacity(self, hosted: HostedDatabase) -> bool:
        """(on any thread) Return whether the in-memory WALs are below their hard size limit.

        At that limit all readers are interrupted.
        """
        held_bytes = hosted.db.wal_bytes
        return self._databases.wal_capacity.is_set() and held_bytes < self._env.limits.wal_hard_limit_bytes

    def read_inline(self, name: str, query: Callable[[SqlConnection], T]) -> tuple[T, int] | None:
        """Run a short query on the event loop; return its result and the log index of the newest write that it saw.

        Returns None if the caller must use ``read`` instead, for example because uncommitted data
        is visible or the database does not exist. See ``HostedDatabase.read_inline``.
        """
        hosted = None if name == PRIMARY_DATABASE else self._databases.find_by_name(name)
        if hosted is None:
            return None
        try:
            return hosted.read_inline(query)
        except Fatal as error:  # ``stop_on_fatal`` would cost as much as the read itself
            self._env.tasks.fail(error)
            raise

    def last_write_index(self, name: str) -> int:
        """Return the log index of a database's newest committed write; -1 if the database does not exist."""
        hosted = self._databases.find_by_name(name)
        return -1 if hosted is None else hosted.last_write_index

    def state_machine(self, name: str) -> StateMachine:
        """Return the state machine of a database. Raises DatabaseNotFound."""
        return self._find(name).machine

    def size_bytes(self, name: str) -> int:
        """Return the size of a database, or 0 if it does not exist."""
        hosted = self._databases.find_by_name(name)
        return 0 if hosted is None else hosted.db.size_bytes

    def read_on_caller_thread(self, name: str, query: Callable[[SqlConnection], T | None]) -> T | None:
        """(on any thread) Run a one-statement query on the calling thread, as a fast path, and return its result.

        Returns None if the caller must use ``read`` instead, for example because the query may have
        seen uncommitted data or the database does not exist. See
        ``HostedDatabase.read_on_caller_thread``.
        """
        hosted = None if name == PRIMARY_DATABASE else self._databases.find_by_name(name)
        if hosted is None:
            return None
        try:
            return hosted.read_on_caller_thread(query)
        except Fatal as error:
            self._env.workers.call_on_loop(partial(self._report, hosted, error))
            return None

    def _report(self, hosted: HostedDatabase, error: Fatal) -> None:
        if not (isinstance(error, CorruptFile) and hosted.try_repair(error)):
            self._env.tasks.abort(error)

    def new_result_spool(self) -> ResultSpool:
        """Return a temporary file for a query result that may be large. The caller closes it."""
        path = self._exporter.new_temporary_path()
        return ResultSpool(self._env.disk, path, self._spool_files, self._env.tasks.spawn)

    def new_scratch_directory(self) -> ScratchDirectory:
        """Return temporary files and a worker thread for one restore; the caller closes them.

        On the leader, the wait for a job raises NotLeader if leadership ends first.
        """
        disk, path = self._env.disk, self._exporter.new_temporary_path()
        worker = self._env.workers.create_worker("scratch")
        return ScratchDirectory(disk, path, worker, self._env.tasks.spawn, self._leadership.wait_for_upload_job)

    async def copy(self, name: str, *, sanitize: bool = False) -> DatabaseCopy:
        """Return a copy of a user database's file, as of one applied log index.

        See ``DatabaseExporter.copy`` for ``sanitize`` and the errors.
        """
        await self.wait_open()
        with self._env.tasks.stop_on_fatal():
            make = partial(self._exporter.copy, lambda: self._find(name), sanitize=sanitize)
            return await self._exporter.retry_after_repair(make)
