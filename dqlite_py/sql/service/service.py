"""The SQL service of a member: it forwards writes to the leader and serves queries locally."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable, Callable, Mapping, Sequence
from contextlib import suppress
from functools import partial
from typing import Final
from weakref import WeakValueDictionary

import msgpack

from dqlite_py import errors
from dqlite_py.etcd.auth.cache import AuthCache
from dqlite_py.etcd.auth.refusals import AuthRefusal, PermissionDenied
from dqlite_py.etcd.auth.state import AuthState, Caller
from dqlite_py.lib.loop.promise import Promise
from dqlite_py.lib.loop.tenants import Tenant, charged_to
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.replica.contract import DatabaseCopy, SqlConnection
from dqlite_py.replica.replica import Replica
from dqlite_py.replica.sqlite.readers import cancel_with_current_read
from dqlite_py.replica.sqlite.statement_errors import SQLITE_MISUSE, StatementError
from dqlite_py.sql.engine.index_rewrite import rewrite_indexed_expressions
from dqlite_py.sql.engine.virtual_tables import VirtualTableSource, connect_virtual_tables
from dqlite_py.sql.service import unary_query, values
from dqlite_py.sql.service.access import (
    APPLIED_INDEX_BYTES,
    ReadFreshness,
    encode_write_reply,
    may_read,
    require_query_permission,
    require_read_permission,
    require_write_permission,
    unpack_caller,
    wait_for_own_write,
)
from dqlite_py.sql.service.admission import SqlAdmission, mark_connection_as_sql_client, tenant_of
from dqlite_py.sql.service.client_liveness import ClientLiveness
from dqlite_py.sql.service.feed import ChangeFeeds
from dqlite_py.sql.service.inline_query import InlineQueryRunner
from dqlite_py.sql.service.keyspace import KEYSPACE_DATABASE, KeyspaceTables
from dqlite_py.sql.service.later_writes import LaterWrites
from dqlite_py.sql.service.leader_writes import LeaderWrites, refusal_response
from dqlite_py.sql.service.limits import CpuDeadline, SqlTimeLimits
from dqlite_py.sql.service.machine import SqlCommand, whole_request_error
from dqlite_py.sql.service.read_transactions import ReadTransaction
from dqlite_py.sql.service.restore import RestoreService
from dqlite_py.sql.service.result_stream import ResultStream
from dqlite_py.sql.service.temporary_tables import TemporaryTables
from dqlite_py.sql.service.transaction_proxy import TransactionProxy
from dqlite_py.sql.service.transactions import KEEP_ALIVE_CALL, LeaderTransactions
from dqlite_py.sql.service.versions import version_at
from dqlite_py.sql.service.writer_shares import WriterFairness

EXECUTE_CALL: Final = "sql.execute"
INTERRUPT_CALL: Final = "sql.interrupt"
READ_CALL: Final = "sql.read"
_MAX_FORWARDED_RESULT_BYTES: Final = 16 << 20  # for a query that another member has forwarded
_SNAPSHOT_ID_BYTES: Final = 16
# After these errors a write had no effect, and ``call_leader`` confirms which member leads.
_UNCONFIRMED_REFUSALS: Final = (errors.NotLeader, errors.DatabaseNotFound, PermissionDenied)
_INTERRUPT_S: Final = 1.0
_CATCH_UP_S: Final = 2.0  # before a query with weak consistency reports that its database does not exist


class SqlService:
    """The entry point for all SQL requests of one member's clients. Event loop only.

    A request is authorized against the committed users and roles of the member that executes it.
    For a write that is the leader. For a query it is this member, after it has caught up as far as
    the query's consistency level requires.
    """

    def __init__(
        self,
        replica: Replica,
        auth_cache: AuthCache,
        now_s: Callable[[], float],
        *,
        new_id: Callable[[int], bytes],
        request_timeout_s: float,
        keyspace: KeyspaceTables,
        limits: SqlTimeLimits | None = None,
        pause: Callable[[float], None] = time.sleep,
    ) -> None:
        """Create the service, and register its handlers for calls from other members.

        ``new_id(n)`` must return ``n`` random bytes. ``pause`` is the function with which a reader
        thread sleeps while it waits for a slow client.
        """
        self._replica = replica
        self._auth_cache = auth_cache
        self._keyspace = keyspace
        self._now_s = now_s
        self._liveness = ClientLiveness(replica, new_id)
        self._timeout_s = request_timeout_s
        self._limits = limits or SqlTimeLimits()
        self._pause, self._new_id = pause, new_id
        self._read_transactions = WeakValueDictionary[bytes, ReadTransaction]()  # by ID
        self.admission = SqlAdmission()
        self._shares = WriterFairness(now_s, request_timeout_s)
        self.freshness = ReadFreshness(replica, now_s)
        self._later_writes = LaterWrites(replica)
        self.feeds = ChangeFeeds(replica, auth_cache, self.admission)
        self._inline = InlineQueryRunner(replica, now_s, auth_cache)
        self.temporary_tables = TemporaryTables(replica, self._liveness, self.admission)
        self._transactions = LeaderTransactions(
            replica, auth_cache, self._liveness, self._limits, self._shares, self.temporary_tables, self.admission
        )
        self.restores = RestoreService(
            replica,
            auth_cache,
            self._limits,
            self._transactions.liveness_poller,
            new_id=new_id,
            request_timeout_s=request_timeout_s,
        )
        self._writes = LeaderWrites(
            replica, auth_cache, self.admission, self._shares, self._transactions.liveness_poller, self._limits, now_s
        )
        replica.databases.interrupt_writes = self._writes.interrupt_all
        replica.register_call(EXECUTE_CALL, self._serve_execute)
        replica.register_call(INTERRUPT_CALL, self._serve_interrupt)
        replica.register_call(READ_CALL, self._serve_read)

    @property
    def auth_cache(self) -> AuthCache:
        """The cached users and roles by which requests are authorized."""
        return self._auth_cache

    # --- writing ----------------------------------------------------------------------------
    def execute(self, request: pb.ExecuteRequest, caller: Caller | None) -> Awaitable[pb.ExecuteResponse]:
        """Run statements in one transaction on the leader. The response is ready after the commit.

        A statement's error is part of the response. Awaiting it raises DatabaseNotFound, InvalidKey, an
        AuthRefusal, TooManyRequests or OutcomeUnknown. After OutcomeUnknown, only a request with an
        idempotency key may be retried.
        """
        database, state = request.database, self._auth_cache.fresh_state
        mark_connection_as_sql_client(caller, database)
        if state is None or database == KEYSPACE_DATABASE or not self._replica.is_leader:
            return self._forward_write(request, caller)
        response = self._writes.submit(request, caller, state)
        response.retry_on(_UNCONFIRMED_REFUSALS, partial(self._forward_write, request, caller))
        return response

    async def _forward_write(self, request: pb.ExecuteRequest, caller: Caller | None) -> pb.ExecuteResponse:
        with self.admission.admit(caller, request.database, request.ByteSize()):
            return await self._forward_admitted(request, caller)

    async def _forward_admitted(self, request: pb.ExecuteRequest, caller: Caller | None) -> pb.ExecuteResponse:
        try:
            if request.database == KEYSPACE_DATABASE:
                return await self._change_keyspace(request.statements, caller)
            payload = msgpack.packb([caller, request.SerializeToString()])
            limit_count = len(request.statements) if request.connection.limits_each_statement else 1
            timeout_s = self._timeout_s + limit_count * self._limits.write_cpu_s
            reply = await self._replica.call_leader(EXECUTE_CALL, payload, timeout_s)
        except (StatementError, errors.RequestTooLarge) as error:
            return refusal_response(error)
        response = pb.ExecuteResponse.FromString(reply[APPLIED_INDEX_BYTES:])
        if not response.HasField("error"):
            await wait_for_own_write(self._replica, int.from_bytes(reply[:APPLIED_INDEX_BYTES], "big"), self._timeout_s)
        return response

    async def _change_keyspace(self, statements: Sequence[pb.Statement], caller: Caller | None) -> pb.ExecuteResponse:
        if len(statements) != 1:
            raise whole_request_error(SQLITE_MISUSE, "the database etcd accepts only one index statement per request")
        revision = await self._keyspace.execute_index_statement(statements[0].sql, caller)
        return pb.ExecuteResponse(results=[pb.Result()], version=revision)

    async def _serve_execute(self, payload: bytes) -> bytes:
        caller, data = msgpack.unpackb(payload)
        state = await self._auth_cache.committed_state()
        response = await self._writes.submit(pb.ExecuteRequest.FromString(data), unpack_caller(caller), state)
        return encode_write_reply(self._replica, response)

    async def interrupt(self, name: str, key: str, caller: Caller | None) -> None:
        """Ask the leader to interrupt the statement that runs under this idempotency key, if any.

        Raises an AuthRefusal. Only the statement's own response shows whether it was interrupted.
        """
        if key:
            with suppress(errors.OutcomeUnknown):  # the statement then runs until its own time limit
                payload = msgpack.packb([caller, name, key])
                await self._replica.call_leader(INTERRUPT_CALL, payload, _INTERRUPT_S)

    async def _serve_interrupt(self, payload: bytes) -> bytes:
        caller, name, key = msgpack.unpackb(payload)
        require_write_permission(await self._auth_cache.committed_state(), unpack_caller(caller), name)
        self._writes.interrupt(name, key)
        self._transactions.interrupt(name, key)
        return b""

    async def keep_alive(self, name: str, key: str, caller: Caller | None) -> None:
        """Tell the leader that the client of the transaction with this idempotency key is alive.

        Raises an AuthRefusal, or the errors of a call to the leader.
        """
        if key:
            await self._replica.call_leader(KEEP_ALIVE_CALL, msgpack.packb([caller, name, key]), _INTERRUPT_S)

    def create_transaction_proxy(self) -> TransactionProxy:
        """Return a proxy for a client's new interactive transaction."""
        return TransactionProxy(
            self._replica,
            self._liveness,
            self.admission,
            timeout_s=self._timeout_s,
            statements_s=self._limits.write_cpu_s,
        )

    # --- reading ----------------------------------------------------------------------------
    async def query(self, request: pb.QueryRequest, caller: Caller | None) -> ResultStream:
        """Run a read-only statement on this member, and return a stream that the caller must close.

        Returns once the first rows may be sent. The query sees only committed data. Raises
        DatabaseNotFound, an AuthRefusal, CopyRefused if the disk has no free space for unsent rows,
        or the errors of the read barrier.
        """
        stream = self._new_result_stream(request, caller)
        try:
            await self._query(request, caller, stream)
        except BaseException:
            stream.close()
            raise
        return stream

    def _new_result_stream(self, request: pb.QueryRequest, caller: Caller | None) -> ResultStream:
        mark_connection_as_sql_client(caller, request.database)
        spool, limit_s = self._replica.databases.new_result_spool(), self._limits.query_cpu_s
        ticket = self.admission.admit(caller, request.database, request.ByteSize())
        return ResultStream(request, spool, self._now_s, self._pause, limit_s, self.admission, ticket)

    def create_read_transaction(self) -> ReadTransaction:
        """Return a client's new read transaction on this member. The caller must close it."""
        databases, new_stream, wait = self._replica.databases, self._new_result_stream, self._wait_for_consistency
        transaction = ReadTransaction(
            databases, self._auth_cache, self.admission, new_stream, wait, self._limits, self._later_writes
        )
        transaction.id = self._new_id(_SNAPSHOT_ID_BYTES)
        self._read_transactions[transaction.id] = transaction
        return transaction

    def interrupt_read_transaction(self, snapshot_id: bytes) -> bool:
        """Interrupt the query of a read transaction, and return whether this member serves it.

        Only the transaction's own client knows its random ID, so this needs no permission.
        """
        if (transaction := self._read_transactions.get(snapshot_id)) is not None:
            transaction.interrupt()
        return transaction is not None

    def query_unary(self, request: pb.QueryRequest, caller: Caller | None) -> Awaitable[pb.QueryResponse]:
        """Run a short query and return its result in one response.

        If the query is too slow or its result too large, the response is marked ``unfinished`` and
        the client must use ``query``.
        """
        mark_connection_as_sql_client(caller, request.database)
        level = request.consistency
        if level == pb.BOUNDED or not (self._inline.is_eligible(request) and self._may_read_now(request, caller)):
            return self._read(request, caller, partial(self._wait_for_consistency, request))
        if self._replica.has_discarded_databases:
            raise errors.DatabasesDiscarded
        barrier = self._replica.read_barrier() if level == pb.LINEARIZABLE else None
        if barrier is not None and not isinstance(barrier, Promise):
            return self._read(request, caller, lambda: barrier)
        fallback = partial(self._read, request, caller, lambda: barrier)
        return self._inline.submit(request, barrier, fallback)

    def _may_read_now(self, request: pb.QueryRequest, caller: Caller | None) -> bool:
        """Return whether the cached users and roles certainly permit a query. Otherwise the general path decides."""
        state = self._auth_cache.fresh_state
        try:
            return state is not None and (not state.enabled or may_read(state, caller, request.database))
        except AuthRefusal:
            return False

    def query_unary_encoded(self, message: bytes, _call: object = None) -> bytes | Awaitable[pb.QueryResponse]:
        """Run a short query from a serialized request.

        This fast path may be used only while authentication is off.

        If the query has local consistency and can run immediately, return the serialized response.
        Otherwise return an awaitable of the response message, as ``query_unary`` does.
        """
        request = pb.QueryRequest.FromString(message)
        if request.consistency == pb.LOCAL:
            encoded = self._inline.try_run_now(request)
            if encoded is not None:
                mark_connection_as_sql_client(None, request.database)
                return encoded
        return self.query_unary(request, None)

    async def _read(
        self, request: pb.QueryRequest, caller: Caller | None, catch_up: Callable[[], Awaitable[None] | None]
    ) -> pb.QueryResponse:
        """Run a short query on a reader thread, and return its response.

        ``catch_up`` is called first, to wait until this member is as up to date as the query's
        consistency level requires.
        """
        with self.admission.admit(caller, request.database, request.ByteSize()) as tenant:
            if (fresh := catch_up()) is not None:
                await fresh
            return await self._read_admitted(request, caller, tenant)

    async def _read_admitted(self, request: pb.QueryRequest, caller: Caller | None, tenant: Tenant) -> pb.QueryResponse:
        if request.database == KEYSPACE_DATABASE:
            return pb.QueryResponse(unfinished=True)
        auth_cache = self._auth_cache
        before = auth_cache.state if auth_cache.is_auth_disabled else await auth_cache.committed_state()
        require_query_permission(before, caller, request)
        version = self._version(request.database)
        run = unary_query.run_query_batch if request.more else unary_query.run_short_query
        query = partial(run, request=request, version=version, tenant=tenant.name, limit_s=self._limits.query_cpu_s)
        try:
            with charged_to(tenant):
                outcome, newest = await self._replica.databases.read(request.database, query)
        except StatementError as error:
            return _failed_query_response(request, error)
        response, is_short = outcome
        if not (auth_cache.is_auth_disabled and before is auth_cache.state):
            require_query_permission(await auth_cache.committed_state(), caller, request)
        response.version = version_at(newest)
        if is_short:
            self._inline.record_query_as_fast(request)
        return response

    def _version(self, name: str) -> int:
        """Return a database's version on this member: twice the index of the last log entry that
        changed it.

        Return 0 if the database does not exist.
        """
        return version_at(max(0, self._replica.databases.last_write_index(name)))

    async def _wait_for_consistency(self, request: pb.QueryRequest) -> None:
        if self._replica.has_discarded_databases:
            raise errors.DatabasesDiscarded
        if request.consistency == pb.LINEARIZABLE:
            await self.freshness.wait_linearizable()
        elif request.consistency == pb.BOUNDED:
            await self.freshness.wait_bounded_staleness(request.max_staleness_ms / 1000)
        if request.consistency != pb.LINEARIZABLE and self._is_missing(request.database):
            await self._replica.databases.wait_open()
            # Another client may just have created it. Without a leader, this member's own view stands.
            with suppress(TimeoutError, errors.NoLeader, errors.OutcomeUnknown):
                async with asyncio.timeout(_CATCH_UP_S):
                    await self.freshness.wait_linearizable()
            await self._replica.databases.wait_open()  # while a snapshot is installed, the database has no version

    def _is_missing(self, name: str) -> bool:
        return name != KEYSPACE_DATABASE and self._replica.databases.last_write_index(name) < 0

    async def _query(self, request: pb.QueryRequest, caller: Caller | None, stream: ResultStream) -> None:
        await self._wait_for_consistency(request)
        state = await self._auth_cache.committed_state()
        if request.database == KEYSPACE_DATABASE:
            await self._query_keyspace(request, state, caller, stream)
            return
        require_query_permission(state, caller, request)
        databases = self._replica.databases
        stream.version = self._version(request.database)
        try:
            await stream.start(databases.stream(request.database, stream.run_query))
        except errors.NotCapable:
            await self._forward_query(request, caller, stream)
        # Check again: the result may be newer than the permissions checked above.
        require_query_permission(await self._auth_cache.committed_state(), caller, request)

    async def _forward_query(self, request: pb.QueryRequest, caller: Caller | None, stream: ResultStream) -> None:
        """Run a query on the leader instead of on this member, and put the response into
        ``stream``.

        This is needed if the query uses an SQL index that was built by a SQLite version other than
        this member's.
        """
        payload = msgpack.packb([caller, request.SerializeToString()])
        reply = await self._replica.call_leader(READ_CALL, payload, self._timeout_s + self._limits.query_cpu_s)
        stream.set_leader_response(pb.QueryResponse.FromString(reply))

    async def _serve_read(self, payload: bytes) -> bytes:
        caller, data = msgpack.unpackb(payload)
        request = pb.QueryRequest.FromString(data)
        caller = unpack_caller(caller)
        require_read_permission(await self._auth_cache.committed_state(), caller, request.database)
        with self.admission.admit(caller, request.database, len(data)) as tenant:
            with suppress(errors.NotLeader):
                return await self._read_as_leader(request, tenant)
            # An empty write makes this leader rebuild version-dependent indexes, if it has not yet.
            await self._replica.databases.submit(request.database, SqlCommand(pb.ExecuteRequest()), 0)
            return await self._read_as_leader(request, tenant)

    async def _read_as_leader(self, request: pb.QueryRequest, tenant: Tenant) -> bytes:
        databases = self._replica.databases
        cpu_deadline = CpuDeadline(request.timeout_ms, self._limits.query_cpu_s, tenant=tenant.name)
        await self.freshness.wait_linearizable()
        version = self._version(request.database)

        def query(session: SqlConnection) -> pb.QueryResponse | None:
            cpu_deadline.start()
            return unary_query.run_buffered_query(session, request, version, _MAX_FORWARDED_RESULT_BYTES, cpu_deadline)

        try:
            with charged_to(tenant):
                response, newest = await databases.read(request.database, query)
        except StatementError as error:
            response, newest = _failed_query_response(request, error), 0
        if response is None:
            raise errors.NotLeader  # a leader with another SQLite version has built the indexes
        response.version = version_at(newest)
        encoded: bytes = response.SerializeToString()
        return encoded

    async def _query_keyspace(
        self, request: pb.QueryRequest, state: AuthState, caller: Caller | None, stream: ResultStream
    ) -> None:
        if stream.registered is not None:
            # This database has no schema, so only the query itself can name a function or a collation.
            stream.registered = stream.registered.mentioned_in(request.statement.sql)

        def run(tables: Mapping[str, VirtualTableSource]) -> None:
            with connect_virtual_tables(tables) as session:
                cancel_with_current_read(session)
                stream.run_query(session, sql=rewrite_indexed_expressions(request.statement.sql, tables))

        while True:
            try:
                _, revision = await self._keyspace.read(run, state, caller)
            except StatementError as error:
                stream.set_leader_response(_failed_query_response(request, error))
                return
            before, state = state, await self._auth_cache.committed_state()
            # Otherwise the permissions changed during the read: retry.
            if before.version == state.version:
                stream.version = revision
                return

    async def backup(self, name: str, caller: Caller | None, *, local: bool = False) -> DatabaseCopy:
        """Return a copy of a database with all acknowledged writes. The caller must close it.

        The copy has neither the server's tables nor deleted data. A ``local`` copy needs no leader, but may
        lack the latest writes.
        """
        await self._wait_for_consistency(
            pb.QueryRequest(database=name, consistency=pb.LOCAL if local else pb.LINEARIZABLE)
        )
        state = await self._auth_cache.committed_state()
        require_read_permission(state, caller, name)
        if state.enabled and state.is_root_or_auth_disabled(caller):
            return await self._replica.databases.copy(name, sanitize=True)
        mark_connection_as_sql_client(caller, name)
        with charged_to(tenant_of(caller, name)):
            return await self._replica.databases.copy(name, sanitize=True)

    # --- databases --------------------------------------------------------------------------
    async def create_database(self, request: pb.CreateDatabaseRequest) -> pb.CreateDatabaseResponse:
        """Create a database. Raises DatabaseExists, InvalidDatabaseName or TooManyDatabases."""
        try:
            await self._replica.databases.create(
                request.name, max(0, request.quota_bytes), foreign_keys=request.foreign_keys
            )
        except errors.DatabaseExists:
            if not request.if_absent:
                raise
        return pb.CreateDatabaseResponse()

    async def set_quota(self, request: pb.SetQuotaRequest) -> pb.SetQuotaResponse:
        """Change the size limit of a database. Raises DatabaseNotFound."""
        await self._replica.databases.set_quota(request.name, max(0, request.quota_bytes))
        return pb.SetQuotaResponse()

    async def drop_database(self, request: pb.DropDatabaseRequest) -> pb.DropDatabaseResponse:
        """Drop a database and all its data. Raises DatabaseNotFound."""
        databases = self._replica.databases
        drop = databases.drop_if_unwritten if request.if_unwritten else databases.drop
        try:
            await drop(request.name)
        except errors.DatabaseNotFound:
            if not request.if_exists:
                raise
        return pb.DropDatabaseResponse()

    async def list_databases(self, caller: Caller | None, *, local: bool = False) -> pb.ListDatabasesResponse:
        """Return the databases that the caller may read, ordered by name. A ``local`` list needs no leader."""
        if not (local or self._replica.has_discarded_databases):
            await self.freshness.wait_linearizable()
        await self._replica.databases.wait_open()
        state = await self._auth_cache.committed_state()
        response = pb.ListDatabasesResponse()
        for status in self._replica.databases.list_databases():
            with suppress(PermissionDenied):
                require_read_permission(state, caller, status.name)
                response.databases.add(
                    name=status.name,
                    size_bytes=status.size_bytes,
                    quota_bytes=status.quota_bytes,
                    version=version_at(status.last_write_index),
                )
        return response


def _failed_query_response(request: pb.QueryRequest, error: StatementError) -> pb.QueryResponse:
    """Return the response to a query whose whole read has failed."""
    return pb.QueryResponse(error=values.encode_error(error), needs_no_callbacks=request.HasField("callbacks"))
