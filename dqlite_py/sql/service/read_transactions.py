"""Read transactions: several queries of one client on one committed state of a database.

Any member serves them from its own copy. They take no lock, and block neither writers nor
checkpoints (see ``sqlite/read_snapshots``). This module does not depend on the client's protocol.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from functools import partial
from typing import Final, NamedTuple

from dqlite_py.errors import NotCapable, OutcomeUnknown, RequestRefused, SnapshotLost
from dqlite_py.etcd.auth.cache import AuthCache
from dqlite_py.etcd.auth.state import Caller
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.contract import SqlConnection
from dqlite_py.replica.sqlite.read_snapshots import ReadSnapshot
from dqlite_py.replica.sqlite.readers import current_cancellation
from dqlite_py.replica.sqlite.statement_errors import StatementError
from dqlite_py.replica.user_databases import StreamingQuery, UserDatabases
from dqlite_py.sql.engine.table_access import SCHEMA_TABLE, TableSet
from dqlite_py.sql.service import values
from dqlite_py.sql.service.access import require_read_permission
from dqlite_py.sql.service.admission import SqlAdmission, tenant_of
from dqlite_py.sql.service.callbacks import CallingStatement
from dqlite_py.sql.service.keyspace import KEYSPACE_DATABASE
from dqlite_py.sql.service.later_writes import LEADER_TIMEOUT_S, LaterWrites
from dqlite_py.sql.service.limits import CpuDeadline, SqlTimeLimits
from dqlite_py.sql.service.result_stream import ResultStream
from dqlite_py.sql.service.versions import index_of, version_at

# These pragmas read fields of the first page that a resumed snapshot has only in their newest state.
_SIZE_PRAGMAS: Final = re.compile(r"pragma.{0,80}(?:page|freelist)_count", re.IGNORECASE | re.DOTALL)


class _State(NamedTuple):
    """A state of the database in which a transaction can run its queries."""

    snapshot: ReadSnapshot
    version: int
    is_resumed: bool


class ReadTransaction:
    """One client's read transaction. Its first query takes the snapshot. Event loop only.

    The caller runs one query at a time, calls ``end_query`` after each, and must close the transaction.
    """

    def __init__(
        self,
        databases: UserDatabases,
        auth_cache: AuthCache,
        admission: SqlAdmission,
        new_stream: Callable[[pb.QueryRequest, Caller | None], ResultStream],
        wait_for_consistency: Callable[[pb.QueryRequest], Awaitable[None]],
        limits: SqlTimeLimits,
        later_writes: LaterWrites,
    ) -> None:
        self._later_writes = later_writes
        self._is_resumed = False  # its snapshot is newer than its version, and excludes the pages that differ
        self._reaches_leader = True  # after one failure, no further query waits for the leader
        self._has_outdated_reads = False  # the leader has not confirmed them, so it no longer advances
        self._earlier: _State | None = None  # left for the latest query, and kept until that has succeeded
        self._latest_stream: ResultStream | None = None
        self.id = b""  # by which its client interrupts it
        self._latest_deadline: CpuDeadline | None = None
        self._limits = limits
        self._databases = databases
        self._auth_cache = auth_cache
        self._admission = admission
        self._new_stream = new_stream
        self._wait_for_consistency = wait_for_consistency
        self._snapshot: ReadSnapshot | None = None
        self._database, self._version = "", 0
        self._resources = ExitStack()
        self._calling: tuple[CallingStatement[None], ResultStream] | None = None  # waits for the client

    async def query(self, request: pb.QueryRequest, caller: Caller | None) -> ResultStream:
        """Run a query on the snapshot, and return a stream that the caller must close.

        The first query selects the database and the consistency level. Each query is authorized. A later
        query with ``reads`` first moves to the newest version, if those tables are unchanged there. If it
        then fails, the next request can return to the earlier state with ``resumed_version``. That is a move
        too, so the client can undo it if the query fails again.

        Raises NotCapable if only a transaction on the leader can run the query, TooManyRequests if
        the tenant has too many snapshots, SnapshotLost, or the errors of ``SqlService.query``. The
        stream can raise SnapshotLost too.

        If the query needs a function of the client, the stream has only those calls, and the next
        request continues the query.
        """
        if request.HasField("function_result"):
            require_read_permission(await self._auth_cache.committed_state(), caller, self._database)
            if self._calling is None or not self._calling[0].resume(request.function_result):
                raise SnapshotLost
            return await self._calls_or_rows(request, caller)
        self._stop_calling()
        if self._earlier is not None and self._earlier.version == request.resumed_version:
            self._move_to(self._earlier)
        else:
            self._release_earlier()
        stream = self._new_stream(request, caller)
        try:
            await self._start(request, caller, stream)
        except BaseException:
            stream.close()
            raise
        if not stream.needs_callbacks:
            return stream
        stream.close()
        has_newer_version = stream.has_newer_version
        plain = pb.QueryRequest()
        plain.CopyFrom(request)
        plain.ClearField("callbacks")  # they are installed now, so the stream must not refuse the query
        calling, stream = CallingStatement[None](request.callbacks, self._limits), self._new_stream(plain, caller)
        self._calling = calling, stream
        calling.start(self._start(request, caller, stream, calling))
        return await self._calls_or_rows(request, caller, has_newer_version=has_newer_version)

    def end_query(self) -> None:
        """Release the state before the latest query, whose responses have been sent, unless that query has failed."""
        if self._latest_stream is None or not self._latest_stream.has_failed:
            self._release_earlier()
        self._latest_stream = None

    def _move_to(self, state: _State) -> None:
        """Continue in ``state``, and keep the current one until the query has succeeded."""
        assert self._snapshot is not None
        if state is not self._earlier:
            self._release_earlier()
        self._earlier = _State(self._snapshot, self._version, self._is_resumed)
        self._snapshot, self._version, self._is_resumed = state

    def _release_earlier(self) -> None:
        earlier, self._earlier = self._earlier, None
        if earlier is not None and not earlier.snapshot.is_closed:
            earlier.snapshot.close()

    async def _calls_or_rows(
        self, request: pb.QueryRequest, caller: Caller | None, *, has_newer_version: bool = False
    ) -> ResultStream:
        """Wait until the query with callbacks needs its client or has ended, and return what to send."""
        assert self._calling is not None
        calling, rows = self._calling
        if (calls := await calling.next_calls()) is not None:
            stream = self._new_stream(request, caller)
            stream.set_leader_response(
                pb.QueryResponse(function_calls=calls, version=self._version, has_newer_version=has_newer_version)
            )
            return stream
        try:
            calling.outcome()
        except StatementError as error:
            rows.set_leader_response(pb.QueryResponse(error=values.encode_error(error), version=self._version))
        self._calling, rows.has_newer_version = None, has_newer_version
        return rows

    def _stop_calling(self) -> None:
        """Stop the query that is waiting for its client, if there is one."""
        if self._calling is not None:
            (calling, stream), self._calling = self._calling, None
            calling.cancel()
            stream.close()

    async def _start(
        self,
        request: pb.QueryRequest,
        caller: Caller | None,
        stream: ResultStream,
        calling: CallingStatement[None] | None = None,
    ) -> None:
        self._latest_deadline, self._latest_stream = stream.cpu_deadline, stream
        snapshot = self._snapshot or await self._take_snapshot(request, caller)
        if request.database != self._database or (self._is_resumed and _SIZE_PRAGMAS.search(request.statement.sql)):
            raise SnapshotLost
        may_advance = request.reads and calling is None and self._reaches_leader
        is_behind = False
        if (
            may_advance
            and self._later_writes.may_exist(self._database, index_of(self._version))
            and await self._has_newer_version(request)
        ):
            newer = None if self._has_outdated_reads else await self._advance(request, caller, snapshot)
            snapshot, is_behind = newer or snapshot, newer is None
        require_read_permission(await self._auth_cache.committed_state(), caller, self._database)

        def run(session: SqlConnection, flow: StreamingQuery) -> None:
            if calling is None:
                snapshot.run(session, partial(stream.run_query, flow=flow))
            else:
                snapshot.run(session, partial(_run_with_callbacks, calling, stream), is_single_use=True)

        stream.version = self._version
        await stream.start(self._databases.stream(self._database, run, has_own_snapshot=True))
        stream.version = self._version  # ``start`` has set the database's current version
        stream.schema_header = snapshot.schema_header
        stream.has_newer_version = is_behind and not await self._are_unchanged(stream.tables_read)

    async def _are_unchanged(self, tables: TableSet) -> bool:
        """Return whether the leader confirms that neither these tables nor the schema differ in the newest state."""
        if tables is None:
            return False
        reads = [pb.Read(version=self._version, tables=tables or (SCHEMA_TABLE,))]
        index = max(self._databases.last_write_index(self._database), 0)  # it may have been dropped
        return await self._later_writes.are_reads_current(self._database, reads, index)

    async def _has_newer_version(self, request: pb.QueryRequest) -> bool:
        """Return whether the database has changed. The snapshot stays valid, so False is always a safe result."""
        if self._later_writes.may_be_unapplied:
            try:
                async with asyncio.timeout(LEADER_TIMEOUT_S):
                    await self._wait_for_consistency(request)
            except (TimeoutError, OutcomeUnknown, RequestRefused):
                self._reaches_leader = False
        return self._reaches_leader and self._databases.last_write_index(self._database) > index_of(self._version)

    async def _advance(self, request: pb.QueryRequest, caller: Caller | None, old: ReadSnapshot) -> ReadSnapshot | None:
        """Replace the snapshot with the newest state and return that, if the request's ``reads`` are current there."""
        newer, index = await self._open_snapshot(self._database, caller)
        try:
            if not await self._later_writes.are_reads_current(self._database, request.reads, index):
                self._has_outdated_reads = True
                return None
            if old.is_closed:  # the transaction may have been closed, and would not close the new snapshot
                raise SnapshotLost
            self._move_to(_State(newer, version_at(index), is_resumed=False))
            return newer
        finally:
            if newer is not self._snapshot:
                newer.close()

    def _open_snapshot(self, name: str, caller: Caller | None) -> Awaitable[tuple[ReadSnapshot, int]]:
        tenant = tenant_of(caller, name)
        return self._databases.open_read_snapshot(name, tenant, self._admission.snapshot_memory_counter(tenant))

    async def _take_snapshot(self, request: pb.QueryRequest, caller: Caller | None) -> ReadSnapshot:
        if request.database == KEYSPACE_DATABASE:
            raise NotCapable
        await self._wait_for_consistency(request)
        require_read_permission(await self._auth_cache.committed_state(), caller, request.database)
        with ExitStack() as resources:
            resources.enter_context(self._admission.admit_snapshot(caller, request.database))
            snapshot, index = await self._open_snapshot(request.database, caller)
            resources.callback(snapshot.close)
            if request.resumed_version and (old_index := index_of(request.resumed_version)) != index:
                snapshot.exclude_pages(await self._later_writes.changed_pages(old_index, index))
                index, self._is_resumed = old_index, True
            self._resources = resources.pop_all()
        self._snapshot, self._database, self._version = snapshot, request.database, version_at(index)
        return snapshot

    def interrupt(self) -> None:
        """Make the running query fail with SQLITE_INTERRUPT, if there is one. The snapshot stays readable."""
        if self._latest_deadline is not None:
            self._latest_deadline.stopped = True

    def close(self) -> None:
        """Release the snapshot. Further calls do nothing."""
        self._stop_calling()
        self._resources.close()
        self._release_earlier()
        if self._snapshot is not None and not self._snapshot.is_closed:  # it has replaced the first one
            self._snapshot.close()


def _run_with_callbacks(calling: CallingStatement[None], stream: ResultStream, connection: object) -> None:
    """(on a reader thread) Run a query to its end before any row is sent, so that no call follows a row."""
    if calling.has_called:
        raise SnapshotLost  # the read was interrupted, and only the client can repeat it without repeating calls
    current_cancellation().is_protected = True
    with calling.installed_on(connection):
        stream.run_query(connection)
