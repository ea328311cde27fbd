"""The databases beside the primary, by name: made, dropped, written and read.

Making, limiting and dropping are entries of the log. The leader proposes one at a time, and only
when all that came before is applied, so that no name is given twice.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, TypeVar

import msgpack

from dqlite_py.errors import (
    DatabaseExists,
    DatabaseNotFound,
    Fatal,
    InvalidDatabaseName,
    LeaderChanged,
    NotLeader,
    PeerFailed,
    ReadInterrupted,
    ReadOvertaken,
    RequestTimeout,
    TooManyDatabases,
)
from dqlite_py.journal.datadir import EXPORT_DIRECTORY
from dqlite_py.journal.raft_storage import RaftStorage
from dqlite_py.raft import RawNode
from dqlite_py.replica import entries
from dqlite_py.replica.catalog import PRIMARY
from dqlite_py.replica.contract import DatabaseCopy, DatabaseStatus, Machine, Session
from dqlite_py.replica.databases import DatabaseSet
from dqlite_py.replica.driver import Driver
from dqlite_py.replica.env import ReplicaEnv
from dqlite_py.replica.export import Exporter
from dqlite_py.replica.hosted import HostedDatabase
from dqlite_py.replica.leadership import Leadership
from dqlite_py.replica.owned_tasks import FileWorker
from dqlite_py.replica.pipeline import Pipeline
from dqlite_py.replica.routing import Router
from dqlite_py.replica.scratch import Scratch
from dqlite_py.replica.spool import Spool
from dqlite_py.replica.write_turns import Transaction
from dqlite_py.sqlite.readers import Stop, Streamed
from dqlite_py.vfs.genesis import genesis_image

T = TypeVar("T")
NAME: Final = re.compile(r"[A-Za-z0-9_][A-Za-z0-9_.-]{0,63}")
_RETRY_S = 0.002
_DROP_GRACE_S = 0.5
# Separate calls, because a leader of an older version would fail on an additional field.
_CREATE_ENFORCING: Final = "database.create.foreign_keys"
_DROP_UNWRITTEN: Final = "database.drop.unwritten"


class Flow(Streamed):
    """A query whose rows may leave before it has ended.

    They may once everything that its snapshot can contain is committed (rule 4). From then on it
    can not begin anew, so it is interrupted only if writes have no room otherwise, and nothing
    leaves while they have none.
    """

    def __init__(
        self,
        hosted: HostedDatabase,
        query: Callable[[Session, Flow], None],
        notify: Callable[[Callable[[], None]], None],
        has_room: Callable[[], bool],
    ) -> None:
        """``notify`` calls something on the event loop; writes ask ``has_room``."""
        self.notify = notify
        self._has_room = has_room
        self.left = self.ended = False
        self.newest = 0  # the index of the newest entry that it saw for certain
        self._hosted = hosted
        self._query = query
        self._stop: Stop | None = None
        self._batch_number = self._rollbacks = 0

    def begins(self, stop: Stop | None) -> None:
        """(reader) See ``Streamed``."""
        if not self.left:
            self._stop, self._rollbacks = stop, self._hosted.rollback_count
            self.newest = self._hosted.newest_frames  # before the snapshot: it has this, or more

    def __call__(self, session: Session) -> None:
        """(reader) Run it; raise ReadOvertaken if it can not begin anew."""
        if self.left:
            if not self.ended:
                raise ReadOvertaken
            return  # what came after the snapshot was rolled back, which is nothing to its rows
        self._batch_number = self._hosted.batch_number  # after the snapshot: it has no later one
        self.ended = False  # an attempt before may have, and was rolled back
        self._query(session, self)
        self.ended = True

    @property
    def is_in_the_way(self) -> bool:
        """(reader) Whether others wait for its thread, or it is to end."""
        stop = self._stop
        ends = stop is not None and (stop.others_wait or stop.wanted or stop.interrupted)
        return ends or not self._has_room()

    def may_leave(self) -> bool:
        """(reader) Tell whether rows may leave; if so, they have."""
        if not self.left:
            # In this order: a rollback is announced before what it takes back counts as finished,
            # and can not end before this query has.
            hosted = self._hosted
            finished = self._batch_number <= hosted.finished_number
            rolled_back = hosted.rolling_back or hosted.rollback_count != self._rollbacks
            self.left = finished and not rolled_back and self._has_room()
            if self.left and self._stop is not None:
                self._stop.spared = True
        return self.left


class Directory:
    """The databases beside the primary, by name. Event loop only."""

    def __init__(
        self,
        env: ReplicaEnv,
        raw: RawNode,
        databases: DatabaseSet,
        leadership: Leadership,
        driver: Driver,
        router: Router,
        storage: RaftStorage,
        exporter: Exporter,
    ) -> None:
        self._env = env
        self._raw = raw
        self._databases = databases
        self._leadership = leadership
        self._driver = driver
        self._router = router
        self._storage = storage
        self._exporter = exporter
        # Not the replica's own file thread, on which checkpoints and snapshots depend.
        self._spool_files = FileWorker(env.workers.serial("sql-files"), EXPORT_DIRECTORY)
        self._one_at_a_time = asyncio.Lock()
        # Called with the name of a database that is about to be dropped, to end its statements.
        self.interrupt_writes: Callable[[str], None] | None = None
        self._proposed = (0, 0)  # term and index of the last one
        router.register("database.create", self._serve_create)
        router.register("database.drop", self._serve_drop)
        router.register(_CREATE_ENFORCING, partial(self._serve_create, foreign_keys=True))
        router.register(_DROP_UNWRITTEN, partial(self._serve_drop, if_unwritten=True))
        router.register("database.quota", self._serve_quota)

    def listed(self) -> list[DatabaseStatus]:
        """Return those that exist here, ordered by name."""
        hosted = self._databases.hosted
        found = [one.status() for one in hosted if one.record.name != PRIMARY]
        return sorted(found, key=lambda status: status.name)

    def _find(self, name: str) -> HostedDatabase:
        hosted = self._databases.named(name)
        if hosted is None or name == PRIMARY:
            raise DatabaseNotFound
        return hosted

    # --- making and dropping ----------------------------------------------------------------
    async def create(self, name: str, quota_bytes: int = 0, *, foreign_keys: bool = False) -> None:
        """Create a database through the leader; return when it exists here too.

        With ``foreign_keys`` it enforces them by default, unless the leader is too old for that.
        Raises InvalidDatabaseName, DatabaseExists, TooManyDatabases or OutcomeUnknown.
        """
        if name == PRIMARY or not NAME.fullmatch(name):
            raise InvalidDatabaseName
        request = [name, quota_bytes]
        if not (foreign_keys and await self._ask_if_known(_CREATE_ENFORCING, request)):
            await self._ask("database.create", request)

    async def drop(self, name: str) -> None:
        """Drop a database and all that is in it; return when it is gone here too.

        Raises DatabaseNotFound or OutcomeUnknown.
        """
        await self._ask("database.drop", name)

    async def drop_if_unwritten(self, name: str) -> None:
        """Drop a database unless it was ever written to, or the leader is too old to check that.

        Raises as ``drop`` does.
        """
        await self._ask_if_known(_DROP_UNWRITTEN, name)

    async def set_quota(self, name: str, quota_bytes: int) -> None:
        """Let a database have another size; 0 for no limit. In force when this returns.

        One that is larger already stays so, and can not grow. Raises DatabaseNotFound or
        OutcomeUnknown; to set it again is harmless.
        """
        await self._ask("database.quota", [name, quota_bytes])

    async def _ask(self, method: str, request: Any) -> None:
        timeout_s = self._env.limits.request_timeout_s
        answer = await self._router.call_leader(method, msgpack.packb(request), timeout_s)
        await self._wait_applied(msgpack.unpackb(answer))

    async def _ask_if_known(self, method: str, request: Any) -> bool:
        """Send a request as ``_ask`` does; return False if the leader's version lacks it."""
        try:
            await self._ask(method, request)
        except PeerFailed as error:
            if not error.detail.startswith("unknown call "):
                raise
            return False
        return True

    async def _wait_applied(self, index: int) -> None:
        try:
            async with asyncio.timeout(self._env.limits.request_timeout_s):
                await self._env.applied.wait(index)
        except TimeoutError:
            raise RequestTimeout from None

    async def _serve_create(self, payload: bytes, *, foreign_keys: bool = False) -> bytes:
        name, quota_bytes = msgpack.unpackb(payload)
        databases, page_size = self._databases, self._env.limits.page_size
        async with self._one_at_a_time:
            await self._all_applied()
            if databases.named(name) is not None:
                raise DatabaseExists
            if len(databases.hosted) > self._env.limits.databases_max:
                raise TooManyDatabases
            genesis = genesis_image(page_size, keys_hold=foreign_keys)
            return await self._commit(entries.encode_create(name, page_size, genesis, quota_bytes))

    async def _serve_drop(self, payload: bytes, *, if_unwritten: bool = False) -> bytes:
        async with self._one_at_a_time:
            await self._all_applied()
            hosted = self._find(msgpack.unpackb(payload))
            # Behind its end there must be no entry of it in the log.
            open_gate = self._leadership.close_gate(hosted)
            before = self._proposed
            try:
                pipeline = self._leadership.pipeline_of(hosted)
                if pipeline is not None:
                    await self._drain(pipeline, hosted.record.name, interrupts=not if_unwritten)
                if self._leadership.pipeline_of(hosted) is not pipeline:
                    raise NotLeader  # its file is being replaced, and the gate with it
                if if_unwritten and hosted.newest_frames > hosted.record.creation_index:
                    unchanged: bytes = msgpack.packb(self._env.applied.index)
                    return unchanged
                return await self._commit(entries.encode_drop(hosted.record.creation_index))
            finally:
                if self._proposed == before:
                    open_gate()
                else:  # whoever asked may have given up waiting
                    self._env.tasks.spawn(self._open_behind(*self._proposed, open_gate))

    async def _drain(self, pipeline: Pipeline, name: str, *, interrupts: bool) -> None:
        """Wait for the batches under way; interrupt them if they take more than a moment."""
        drained = pipeline.drained()
        if interrupts and self.interrupt_writes is not None and not drained.done():
            await asyncio.wait([drained], timeout=_DROP_GRACE_S)
            if not drained.done():
                self.interrupt_writes(name)
        await drained

    async def _open_behind(self, term: int, index: int, open_gate: Callable[[], None]) -> None:
        """Open the gate once the entry at ``index`` is applied, or ``term`` is over.

        In a later term nothing is executed before what the log held at its beginning is applied.
        """
        while True:
            if self._env.applied.index >= index or self._raw.term != term:
                return open_gate()
            await asyncio.sleep(self._env.limits.tick_interval_s)

    async def _serve_quota(self, payload: bytes) -> bytes:
        name, quota_bytes = msgpack.unpackb(payload)
        async with self._one_at_a_time:
            await self._all_applied()
            index = self._find(name).record.creation_index
            return await self._commit(entries.encode_quota(index, quota_bytes))

    async def _all_applied(self) -> None:
        """Return when the names known here are all that have been given. Raises NotLeader."""
        term, index = self._proposed
        if term and term == self._leadership.term:
            await self._wait_applied(index)  # the one before may have given up waiting
        if not self._leadership.term:
            raise NotLeader

    async def _commit(self, data: bytes) -> bytes:
        """Propose an entry; return its index, packed, once it is applied here."""
        term, storage = self._leadership.term, self._storage
        index = self._driver.propose(term, data) if term else None
        self._driver.kick()
        if index is None:
            raise NotLeader
        self._proposed = term, index
        found: asyncio.Future[int] = asyncio.get_running_loop().create_future()

        def applied() -> None:
            if not found.done():
                # A snapshot may have taken the entry's place: nobody knows whose that was.
                is_known = index >= storage.first_index() - 1
                found.set_result(storage.term(index) if is_known else 0)

        self._env.applied.when(index, applied)
        try:
            async with asyncio.timeout(self._env.limits.request_timeout_s):
                if await found != term:
                    raise LeaderChanged
        except TimeoutError:
            raise RequestTimeout from None
        packed: bytes = msgpack.packb(index)
        return packed

    # --- writing and reading ----------------------------------------------------------------
    def submit(self, name: str, command: Any, size_bytes: int) -> Awaitable[Any]:
        """On the leader: execute ``command``; the answer comes once what it rests on is committed.

        Raises NotLeader, DatabaseNotFound or TooManyRequests; the answer OutcomeUnknown as well.
        """
        return self._pipeline(name).submit(command, size_bytes)

    async def hold(self, name: str, limit_s: float) -> Transaction:
        """On the leader: begin a transaction on which others wait for ``limit_s`` at most.

        Raises NotLeader, LeaderChanged, DatabaseNotFound or RequestTimeout.
        """
        return await self._pipeline(name).turns.hold(limit_s)

    def _pipeline(self, name: str) -> Pipeline:
        leadership = self._leadership
        pipeline = leadership.pipeline_of(self._find(name)) if leadership.term else None
        if pipeline is None or not pipeline.term:
            raise NotLeader
        return pipeline

    async def read(self, name: str, query: Callable[[Session], T]) -> tuple[T, int]:
        """Run ``query`` in a read transaction here; return once everything it saw is committed.

        The number is that of the newest entry that it saw for certain; it may have seen more.
        ``query`` may run more than once. Raises DatabaseNotFound.
        """
        await self._databases.primary_open.wait()  # before it is, nothing has been replayed
        while True:
            hosted = self._find(name)
            try:
                with self._env.tasks.stopping():
                    return await hosted.read_versioned(query)
            except ReadInterrupted:  # a snapshot is replacing the databases, or it was dropped
                await asyncio.sleep(_RETRY_S)

    async def stream(self, name: str, query: Callable[[Session, Flow], None]) -> int:
        """Like ``read``, for a query whose rows leave as soon as its ``Flow`` lets them.

        Returns the number alone. Raises ReadOvertaken as well if it was interrupted after that.
        """
        await self._databases.primary_open.wait()
        while True:
            hosted = self._find(name)
            flow = Flow(hosted, query, self._env.workers.notify, partial(self._has_room, hosted))
            try:
                with self._env.tasks.stopping():
                    return (await hosted.read_versioned(flow))[1]
            except ReadInterrupted:
                if flow.left:
                    raise ReadOvertaken from None
                await asyncio.sleep(_RETRY_S)

    def _has_room(self, hosted: HostedDatabase) -> bool:
        """(any thread) Tell whether no checkpoint interrupts readers for the room of writes."""
        held_bytes = hosted.db.wal_bytes
        return self._databases.room.is_set() and held_bytes < self._env.limits.checkpoint_hard_bytes

    def read_now(self, name: str, query: Callable[[Session], T]) -> tuple[T, int] | None:
        """See ``HostedDatabase.read_now``; None also if there is no such database."""
        hosted = None if name == PRIMARY else self._databases.named(name)
        if hosted is None:
            return None
        try:
            return hosted.read_now(query)
        except Fatal as error:  # see ``OwnedTasks.stopping``, which costs as much as a short read
            self._env.tasks.fail(error)
            raise

    def newest(self, name: str) -> int:
        """Return the number that ``read`` would tell now; -1 if there is no such database."""
        hosted = self._databases.named(name)
        return -1 if hosted is None else hosted.newest_frames

    def machine(self, name: str) -> Machine:
        """Return what is told of a database's entries here. Raises DatabaseNotFound."""
        return self._find(name).machine

    def size_bytes(self, name: str) -> int:
        """Return the size of a database; 0 if there is no such one."""
        hosted = self._databases.named(name)
        return 0 if hosted is None else hosted.db.size_bytes

    def read_directly(self, name: str, query: Callable[[Session], T | None]) -> T | None:
        """(any thread) See ``HostedDatabase.read_directly``; None also if there is no such one."""
        hosted = None if name == PRIMARY else self._databases.named(name)
        if hosted is None:
            return None
        try:
            return hosted.read_directly(query)
        except Fatal as error:
            self._env.workers.notify(partial(self._env.tasks.fail, error))
            return None

    def spool(self) -> Spool:
        """Return a place for an answer that may become long."""
        return self._exporter.spool(self._spool_files)

    def scratch(self) -> Scratch:
        """Return temporary files and a worker thread for one long job; the caller closes them."""
        disk, path = self._exporter.temporary_directory()
        return Scratch(disk, path, self._env.workers.serial("scratch"), self._env.tasks.spawn)

    async def copy(self, name: str) -> DatabaseCopy:
        """Copy a database as it is at one applied index. See ``export.Exporter.copy``."""
        with self._env.tasks.stopping():
            return await self._exporter.whole(lambda: self._exporter.copy(lambda: self._find(name)))
