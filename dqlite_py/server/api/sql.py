"""Routes of dqlite.v1.SQL: statements, transactions and the administration of user databases."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack, closing
from dataclasses import replace
from functools import partial
from typing import Any, Final

from dqlite_py.errors import NotCapable, OutcomeUnknown
from dqlite_py.etcd.auth.grants import cancel_on_revocation
from dqlite_py.etcd.auth.refusals import AuthRefusal, PermissionDenied
from dqlite_py.etcd.auth.state import AuthState, Caller
from dqlite_py.etcd.auth.stream_login import StreamLogin
from dqlite_py.lib.http.grpc.service import Code, GrpcError
from dqlite_py.lib.system.audit import AuditLog
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.server.api.audit import audit_event_for, with_audit
from dqlite_py.server.api.feed import ChangesHandler
from dqlite_py.server.api.routes import (
    Access,
    CallContext,
    Route,
    RunAsCaller,
    SendResponse,
    make_route,
    routes_by_path,
    send_with_timeout,
    when_done,
)
from dqlite_py.server.api.unsent_results import UnsentResults
from dqlite_py.sql.service.access import (
    may_read,
    require_query_permission,
    require_read_permission,
    require_write_permission,
)
from dqlite_py.sql.service.admission import tenant_of
from dqlite_py.sql.service.keyspace import KEYSPACE_DATABASE
from dqlite_py.sql.service.redaction import redact_error_messages
from dqlite_py.sql.service.result_stream import ResultStream
from dqlite_py.sql.service.service import SqlService

BACKUP_CHUNK_BYTES: Final = 64 << 10
_SQL: Final = "/dqlite.v1.SQL/"
_REVOKED_IN_COMMIT: Final = (
    "dqlite: the permission was revoked during the commit, so the restore may or may not have "
    "taken effect: check the database"
)


class _SqlHandlers:
    """The gRPC handlers of the SQL service.

    They end a running stream if its user loses the necessary permission, but not if the user's
    login token expires. For a user who may write but not read, they remove rows and error details
    from the responses. They charge the responses to the ``UnsentResults`` of a call that has them.
    """

    def __init__(self, service: SqlService, as_caller: RunAsCaller, max_request_bytes: int) -> None:
        self._max_request_bytes = max_request_bytes
        self._service = service
        self._admission = service.admission
        self._as_caller = as_caller

    def execute(self, request: pb.ExecuteRequest, call: CallContext) -> Awaitable[pb.ExecuteResponse]:
        unsent: UnsentResults | None = call.unsent_results
        run: Callable[[], Awaitable[pb.ExecuteResponse]] = partial(self._service.execute, request, call.caller)
        if unsent is not None:
            run = partial(unsent.write, self._admission, tenant_of(call.caller, request.database), request, run)
        if call.caller is None:
            return run()
        return when_done(run(), partial(self._redact_if_write_only, request, call.caller))

    def _redact_if_write_only(
        self, request: pb.ExecuteRequest, caller: Caller, response: pb.ExecuteResponse
    ) -> pb.ExecuteResponse:
        if self._is_write_only(caller, request.database):
            failed = [response.error] if response.HasField("error") else []
            redact_error_messages([*failed, *response.refused], request.statements)
            # An idempotency key may replay the rows saved for a reader.
            for result in response.results:
                del result.rows[:], result.columns[:]
        return response

    def _is_write_only(self, caller: Caller, database: str) -> bool:
        state = self._service.auth_cache.state
        current = Caller(caller.name, state.revision)
        return database != KEYSPACE_DATABASE and not may_read(state, current, database)

    async def interrupt(self, request: pb.InterruptRequest, call: CallContext) -> pb.InterruptResponse:
        if request.snapshot_id:
            return pb.InterruptResponse(has_snapshot=self._service.interrupt_read_transaction(request.snapshot_id))
        await self._service.interrupt(request.database, request.idempotency_key, call.caller)
        return pb.InterruptResponse()

    async def keep_alive(self, request: pb.KeepAliveRequest, call: CallContext) -> pb.KeepAliveResponse:
        await self._service.keep_alive(request.database, request.idempotency_key, call.caller)
        return pb.KeepAliveResponse()

    async def query(self, request: pb.QueryRequest, send: SendResponse, call: CallContext) -> None:
        """Stream a query's result as fast as the client reads it.

        Raises NotRead if the client stops reading for a minute.
        """
        await self._as_caller(call, partial(self._query, self._service.query, request, send, call.unsent_results))

    async def snapshot(self, requests: AsyncIterator[pb.QueryRequest], send: SendResponse, call: CallContext) -> None:
        """Serve one read transaction: stream the result of each query, until the client ends the call."""
        with (
            closing(self._service.create_read_transaction()) as transaction,
            closing(StreamLogin(self._service.auth_cache)) as login,
        ):
            done = pb.QueryResponse(done=True, snapshot_id=transaction.id, max_request_bytes=self._max_request_bytes)
            async for request in requests:
                try:
                    await self._as_caller(
                        call, partial(self._query, transaction.query, request, send, call.unsent_results), login
                    )
                except NotCapable:
                    await send_with_timeout(send, pb.QueryResponse(unfinished=True))
                else:
                    transaction.end_query()
                    await send_with_timeout(send, done)

    async def _query(
        self,
        start: Callable[[pb.QueryRequest, Caller | None], Awaitable[ResultStream]],
        request: pb.QueryRequest,
        send: SendResponse,
        unsent: UnsentResults | None,
        caller: Caller | None,
    ) -> None:
        auth_cache = self._service.auth_cache
        first = auth_cache.state

        def require(state: AuthState, current: Caller | None) -> None:
            if request.database == KEYSPACE_DATABASE:
                state.require_no_read_access_lost(first, current)
            else:
                require_query_permission(state, current, request)

        async with cancel_on_revocation(auth_cache, caller, require):
            result = await start(request, caller)
            try:
                async for chunk in result.responses():
                    if unsent is not None and chunk.columns:
                        unsent.add_columns(self._admission, result.tenant, chunk)
                    await send_with_timeout(send, chunk)
            finally:
                result.close()

    def read(self, request: pb.QueryRequest, call: CallContext) -> Awaitable[pb.QueryResponse]:
        unsent: UnsentResults | None = call.unsent_results
        if unsent is None:
            return self._service.query_unary(request, call.caller)
        run = partial(self._service.query_unary, request, call.caller)
        return unsent.read(self._admission, tenant_of(call.caller, request.database), run)

    async def transact(
        self, requests: AsyncIterator[pb.TransactRequest], send: SendResponse, call: CallContext
    ) -> None:
        """Serve one interactive SQL transaction: respond to each request of the stream in order,
        until the transaction ends or the client disconnects.
        """
        transaction, database = self._service.create_transaction_proxy(), ""
        unsent: UnsentResults | None = call.unsent_results
        if unsent is not None:
            unsent.release()

        async def step(request: pb.TransactRequest, caller: Caller | None) -> pb.TransactResponse:
            handle = transaction.forward if transaction.is_open else transaction.begin
            response = await handle(request, caller)
            if response.HasField("error") and caller and self._is_write_only(caller, database):
                redact_error_messages([response.error], request.batch.statements or [request.execute])
            if unsent is not None and response.open:
                response = await unsent.add_step(self._admission, tenant_of(caller, database), response)
                if not response.open:
                    await transaction.abort()
            return response

        login = StreamLogin(self._service.auth_cache)
        try:
            async for request in requests:
                database = database or request.begin.database
                response = await self._as_caller(call, partial(step, request), login)
                response.sequence = request.sequence
                if request.HasField("begin"):
                    response.max_request_bytes = self._max_request_bytes
                await send(response)
                if not transaction.is_open:
                    return
        finally:
            login.close()
            await transaction.abort()

    async def hold_temporary(
        self, requests: AsyncIterator[pb.HoldTemporaryRequest], send: SendResponse, call: CallContext
    ) -> None:
        """Send a new ID for a client's temporary tables, which is valid until the client ends the call."""
        first, auth_cache = await anext(requests, None), self._service.auth_cache
        if first is None:
            return
        require = partial(require_write_permission, database=first.database)

        async def hold(caller: Caller | None) -> None:
            await self._service.temporary_tables.read_barrier()  # for the current permissions
            require(await auth_cache.committed_state(), caller)
            async with (
                self._service.temporary_tables.hold(caller, first.database) as hold_id,
                cancel_on_revocation(auth_cache, caller, require),
            ):
                await send_with_timeout(send, pb.HoldTemporaryResponse(temporary_id=hold_id))
                async for _ in requests:
                    await asyncio.sleep(0)  # a flood of messages must not monopolize the event loop

        await self._as_caller(call, hold)

    async def backup(self, request: pb.BackupRequest, send: SendResponse, call: CallContext) -> None:
        """Stream a database file in chunks. The last chunk carries the SHA-256 of the whole file.

        Raises NotRead if the client stops reading for a minute.
        """
        require = partial(require_read_permission, database=request.database)

        async def download(caller: Caller | None) -> None:
            async with cancel_on_revocation(self._service.auth_cache, caller, require):
                copy = await self._service.backup(request.database, caller, local=request.local)
                with closing(copy):
                    left_bytes = copy.size_bytes
                    async for chunk in copy.chunks():
                        for at in range(0, len(chunk), BACKUP_CHUNK_BYTES):
                            data = chunk[at : at + BACKUP_CHUNK_BYTES]
                            left_bytes -= len(data)
                            sha256 = b"" if left_bytes else copy.sha256
                            await send_with_timeout(send, pb.BackupResponse(data=data, sha256=sha256))

        await self._as_caller(call, download)

    async def restore(self, requests: AsyncIterator[pb.RestoreRequest], send: SendResponse, call: CallContext) -> None:
        """Replace a database with a file that the client uploads in a stream.

        Each request gets a response, in order, until the restore ends or the client disconnects.
        """
        upload, auth_cache = self._service.restores.create_proxy(), self._service.auth_cache
        is_committing = False

        async def step(request: pb.RestoreRequest, caller: Caller | None) -> pb.RestoreResponse:
            nonlocal is_committing
            is_first = not upload.is_open
            is_committing = request.HasField("commit")
            try:
                response = await upload.forward(request, caller)
            except AuthRefusal:
                is_committing = False
                raise
            if is_first and upload.is_open:
                require = partial(require_write_permission, database=request.begin.database)
                await revocation.enter_async_context(cancel_on_revocation(auth_cache, caller, require))
            return response

        try:
            async with AsyncExitStack() as revocation:
                login = revocation.enter_context(closing(StreamLogin(auth_cache)))
                async for request in requests:
                    response = await self._as_caller(call, partial(step, request), login)
                    await send(response)
                    if not upload.is_open:
                        return
        except PermissionDenied:
            if is_committing:
                raise GrpcError(Code.ABORTED, _REVOKED_IN_COMMIT) from OutcomeUnknown()
            raise
        finally:
            await upload.abort()

    async def create(self, request: pb.CreateDatabaseRequest, _call: CallContext) -> pb.CreateDatabaseResponse:
        return await self._service.create_database(request)

    async def set_quota(self, request: pb.SetQuotaRequest, _call: CallContext) -> pb.SetQuotaResponse:
        return await self._service.set_quota(request)

    async def drop(self, request: pb.DropDatabaseRequest, _call: CallContext) -> pb.DropDatabaseResponse:
        return await self._service.drop_database(request)

    async def list_databases(self, request: pb.ListDatabasesRequest, call: CallContext) -> pb.ListDatabasesResponse:
        return await self._service.list_databases(call.caller, local=request.local)


def routes_for_embedded_node(service: SqlService, audit: AuditLog) -> dict[str, Route]:
    """Return the SQL routes for an application that runs this member inside its own process.

    These routes skip authentication and trust the user in ``CallContext.caller``. Administrative
    calls are still written to the audit log.
    """

    async def as_named_caller(
        call: CallContext, work: Callable[[Caller | None], Awaitable[Any]], _login: StreamLogin | None = None, /
    ) -> Any:
        return await work(call.caller)

    return routes_by_path(
        replace(route, handler=with_audit(route, route.handler, audit, service.auth_cache))
        if audit_event_for(route)
        else route
        for route in routes(service, as_named_caller)
    )


def routes(service: SqlService, as_caller: RunAsCaller, max_request_bytes: int = 0) -> list[Route]:
    """Return the routes of the SQL service, dqlite.v1.SQL.

    The streaming handlers authenticate their clients themselves, by calling the function
    ``as_caller``. They announce ``max_request_bytes``, the listener's limit for a message; 0 means none.
    """
    handlers = _SqlHandlers(service, as_caller, max_request_bytes)
    return [
        make_route(_SQL + "Execute", handlers.execute, Access.SERVICE_AUTHORIZES),
        make_route(_SQL + "Interrupt", handlers.interrupt, Access.SERVICE_AUTHORIZES),
        make_route(_SQL + "KeepAlive", handlers.keep_alive, Access.SERVICE_AUTHORIZES),
        make_route(_SQL + "Query", handlers.query, Access.DELEGATED),
        make_route(_SQL + "Read", handlers.read, Access.SERVICE_AUTHORIZES, fast_path=service.query_unary_encoded),
        make_route(_SQL + "Snapshot", handlers.snapshot, Access.DELEGATED),
        make_route(_SQL + "Transact", handlers.transact, Access.DELEGATED),
        make_route(_SQL + "HoldTemporary", handlers.hold_temporary, Access.DELEGATED),
        make_route(_SQL + "Backup", handlers.backup, Access.DELEGATED),
        make_route(_SQL + "Restore", handlers.restore, Access.DELEGATED),
        make_route(
            _SQL + "Changes",
            ChangesHandler(service.feeds, as_caller).stream_changes,
            Access.DELEGATED,
            allowed_on_learner=True,
        ),
        make_route(_SQL + "CreateDatabase", handlers.create, Access.ROOT_GATE_ONLY),
        make_route(_SQL + "SetQuota", handlers.set_quota, Access.ROOT_GATE_ONLY),
        make_route(_SQL + "DropDatabase", handlers.drop, Access.ROOT_GATE_ONLY),
        make_route(_SQL + "ListDatabases", handlers.list_databases, Access.SERVICE_AUTHORIZES),
    ]
