"""Read transactions: several queries of one client on one committed state of a database.

Any member serves them from its own copy. They take no lock, and block neither writers nor
checkpoints (see ``sqlite/read_snapshots``). This module does not depend on the client's protocol.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from contextlib import ExitStack
from functools import partial

from dqlite_py.auth.cache import AuthCache
from dqlite_py.auth.state import Caller
from dqlite_py.errors import NotCapable, SnapshotLost
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.contract import SqlConnection
from dqlite_py.replica.user_databases import StreamingQuery, UserDatabases
from dqlite_py.sql.access import require_read_permission
from dqlite_py.sql.admission import SqlAdmission
from dqlite_py.sql.keyspace import KEYSPACE_DATABASE
from dqlite_py.sql.result_stream import ResultStream
from dqlite_py.sqlite.read_snapshots import ReadSnapshot


class ReadTransaction:
    """One client's read transaction. Its first query takes the snapshot. Event loop only.

    The caller runs one query at a time, and must close the transaction.
    """

    def __init__(
        self,
        databases: UserDatabases,
        auth_cache: AuthCache,
        admission: SqlAdmission,
        new_stream: Callable[[pb.QueryRequest, Caller | None], ResultStream],
        wait_for_consistency: Callable[[pb.QueryRequest], Awaitable[None]],
    ) -> None:
        self._databases = databases
        self._auth_cache = auth_cache
        self._admission = admission
        self._new_stream = new_stream
        self._wait_for_consistency = wait_for_consistency
        self._snapshot: ReadSnapshot | None = None
        self._database, self._version = "", 0
        self._resources = ExitStack()

    async def query(self, request: pb.QueryRequest, caller: Caller | None) -> ResultStream:
        """Run a query on the snapshot, and return a stream that the caller must close.

        The first query selects the database and the consistency level. Each query is authorized.

        Raises NotCapable if only a transaction on the leader can run the query, TooManyRequests if
        the tenant has too many snapshots, SnapshotLost, or the errors of ``SqlService.query``. The
        stream can raise SnapshotLost too.
        """
        stream = self._new_stream(request, caller)
        try:
            await self._start(request, caller, stream)
        except BaseException:
            stream.close()
            raise
        return stream

    async def _start(self, request: pb.QueryRequest, caller: Caller | None, stream: ResultStream) -> None:
        snapshot = self._snapshot or await self._take_snapshot(request, caller)
        if request.database != self._database:
            raise SnapshotLost
        require_read_permission(await self._auth_cache.committed_state(), caller, self._database)

        def run(session: SqlConnection, flow: StreamingQuery) -> None:
            snapshot.run(session, partial(stream.run_query, flow=flow))

        stream.version = self._version
        await stream.start(self._databases.stream(self._database, run))
        stream.version = self._version  # ``start`` has set the database's current version

    async def _take_snapshot(self, request: pb.QueryRequest, caller: Caller | None) -> ReadSnapshot:
        if request.database == KEYSPACE_DATABASE:
            raise NotCapable
        await self._wait_for_consistency(request)
        require_read_permission(await self._auth_cache.committed_state(), caller, request.database)
        with ExitStack() as resources:
            tenant = resources.enter_context(self._admission.admit_snapshot(caller, request.database))
            memory = self._admission.snapshot_memory_counter(tenant)
            snapshot, index = await self._databases.open_read_snapshot(request.database, tenant, memory)
            resources.callback(snapshot.close)
            self._resources = resources.pop_all()
        self._snapshot, self._database, self._version = snapshot, request.database, 2 * index
        return snapshot

    def close(self) -> None:
        """Release the snapshot. Further calls do nothing."""
        self._resources.close()
