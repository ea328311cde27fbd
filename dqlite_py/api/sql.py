"""Routes of dqlite.v1.SQL: statements, transactions and the administration of user databases."""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from dataclasses import replace
from functools import partial
from typing import Any, Final

from dqlite_py.api.audit import audited, event_of
from dqlite_py.api.feed import FeedCall
from dqlite_py.api.routes import (
    Access,
    AsCaller,
    Call,
    Route,
    Send,
    always,
    route,
    send_with_timeout,
    table,
)
from dqlite_py.auth.grants import until_revoked
from dqlite_py.auth.refusals import AuthRefusal, PermissionDenied
from dqlite_py.auth.state import AuthState, Caller
from dqlite_py.errors import OutcomeUnknown
from dqlite_py.http.grpc.service import Code, Refused
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.sql.access import may_read, require_query, require_read, require_write
from dqlite_py.sql.keyspace import KEYSPACE
from dqlite_py.sql.redaction import redact
from dqlite_py.sql.service import SqlService
from dqlite_py.system.audit import AuditLog

PIECE_BYTES: Final = 64 << 10
_SQL: Final = "/dqlite.v1.SQL/"
_REVOKED_IN_COMMIT: Final = (
    "dqlite: the permission was revoked during the commit, so the restore may or may not have "
    "taken effect: check the database"
)


class _SqlCalls:
    """Handlers of the SQL service.

    They end a stream whose permission is revoked, and redact responses to users who may write but
    not read.
    """

    def __init__(self, service: SqlService, as_caller: AsCaller) -> None:
        self._service = service
        self._as_caller = as_caller

    async def execute(self, request: pb.ExecuteRequest, call: Call) -> pb.ExecuteResponse:
        response = await self._service.execute(request, call.caller)
        if call.caller is not None and self._is_write_only(call.caller, request.database):
            failed = [response.error] if response.HasField("error") else []
            redact([*failed, *response.refused], request.statements)
            # An idempotency key may replay the rows saved for a reader.
            for result in response.results:
                del result.rows[:], result.columns[:]
        return response

    def _is_write_only(self, caller: Caller, database: str) -> bool:
        state = self._service.book.state
        current = Caller(caller.name, state.revision)
        return database != KEYSPACE and not may_read(state, current, database)

    async def interrupt(self, request: pb.InterruptRequest, call: Call) -> pb.InterruptResponse:
        await self._service.interrupt(request.database, request.idempotency_key, call.caller)
        return pb.InterruptResponse()

    async def query(self, request: pb.QueryRequest, send: Send, call: Call) -> None:
        """Stream a query's result as fast as the client reads it.

        Raises NotRead if the client stalls.
        """
        await self._as_caller(call, partial(self._query, request, send))

    async def _query(self, request: pb.QueryRequest, send: Send, caller: Caller | None) -> None:
        book = self._service.book
        first = book.state

        def require(state: AuthState, current: Caller | None) -> None:
            if request.database == KEYSPACE:
                state.require_reads_of(first, current)
            else:
                require_query(state, current, request)

        async with until_revoked(book, caller, require):
            found = await self._service.query(request, caller)
            try:
                async for piece in found.pieces():
                    await send_with_timeout(send, piece)
            finally:
                found.close()

    def read(self, request: pb.QueryRequest, call: Call) -> Awaitable[pb.QueryResponse]:
        return self._service.read(request, call.caller)

    async def transact(
        self, requests: AsyncIterator[pb.TransactRequest], send: Send, call: Call
    ) -> None:
        """Respond to each request in order, until the transaction ends or the client leaves."""
        conversation, database = self._service.conversation(), ""

        async def step(request: pb.TransactRequest, caller: Caller | None) -> pb.TransactResponse:
            ask = conversation.go_on if conversation.open else conversation.begin
            response = await ask(request, caller)
            if response.HasField("error") and caller and self._is_write_only(caller, database):
                redact([response.error], request.batch.statements or [request.execute])
            return response

        try:
            async for request in requests:
                database = database or request.begin.database
                response = await self._as_caller(call, partial(step, request))
                response.sequence = request.sequence
                await send(response)
                if not conversation.open:
                    return
        finally:
            await conversation.give_up()

    async def backup(self, request: pb.BackupRequest, send: Send, call: Call) -> None:
        """Stream a database file in chunks, with its SHA-256 in the last.

        Raises NotRead if the client stalls.
        """
        book, require = self._service.book, partial(require_read, database=request.database)

        async def download(caller: Caller | None) -> None:
            async with until_revoked(book, caller, require):
                await self._backup(request, send, caller)

        await self._as_caller(call, download)

    async def _backup(self, request: pb.BackupRequest, send: Send, caller: Caller | None) -> None:
        copy = await self._service.backup(request.database, caller, local=request.local)
        try:
            left_bytes = copy.size_bytes
            async for chunk in copy.chunks():
                for at in range(0, len(chunk), PIECE_BYTES):
                    data = chunk[at : at + PIECE_BYTES]
                    left_bytes -= len(data)
                    sha256 = b"" if left_bytes else copy.sha256
                    await send_with_timeout(send, pb.BackupResponse(data=data, sha256=sha256))
        finally:
            copy.close()

    async def restore(
        self, requests: AsyncIterator[pb.RestoreRequest], send: Send, call: Call
    ) -> None:
        """Respond to each request in order, until the restore ends or the client disconnects."""
        upload, book = self._service.restores.upload(), self._service.book
        is_committing = False

        async def step(request: pb.RestoreRequest, caller: Caller | None) -> pb.RestoreResponse:
            nonlocal is_committing
            is_first = not upload.open
            is_committing = request.HasField("commit")
            try:
                response = await upload.step(request, caller)
            except AuthRefusal:
                is_committing = False
                raise
            if is_first and upload.open:
                require = partial(require_write, database=request.begin.database)
                await revocation.enter_async_context(until_revoked(book, caller, require))
            return response

        try:
            async with AsyncExitStack() as revocation:
                async for request in requests:
                    response = await self._as_caller(call, partial(step, request))
                    await send(response)
                    if not upload.open:
                        return
        except PermissionDenied:
            if is_committing:
                raise Refused(Code.ABORTED, _REVOKED_IN_COMMIT) from OutcomeUnknown()
            raise
        finally:
            await upload.abort()

    async def create(
        self, request: pb.CreateDatabaseRequest, _call: Call
    ) -> pb.CreateDatabaseResponse:
        return await self._service.create(request)

    async def set_quota(self, request: pb.SetQuotaRequest, _call: Call) -> pb.SetQuotaResponse:
        return await self._service.set_quota(request)

    async def drop(self, request: pb.DropDatabaseRequest, _call: Call) -> pb.DropDatabaseResponse:
        return await self._service.drop(request)

    async def listed(
        self, _request: pb.ListDatabasesRequest, call: Call
    ) -> pb.ListDatabasesResponse:
        return await self._service.listed(call.caller)


def owned(service: SqlService, audit: AuditLog) -> dict[str, Route]:
    """Return the SQL routes for the program that embeds this member.

    They bypass the access gate and trust ``Call.caller``, but administrative calls are still
    audited.
    """

    async def as_said(call: Call, work: Callable[[Caller | None], Awaitable[Any]], /) -> Any:
        return await work(call.caller)

    return table(
        replace(one, handler=audited(one, one.handler, audit, service.book))
        if event_of(one)
        else one
        for one in routes(service, as_said)
    )


def routes(service: SqlService, as_caller: AsCaller) -> list[Route]:
    """Return the routes of dqlite.v1.SQL. Streaming handlers authenticate through ``as_caller``."""
    calls = _SqlCalls(service, as_caller)
    # Streams are PUBLIC at the gate, because the service authorizes them itself, perhaps
    # repeatedly.
    return [
        route(_SQL + "Execute", calls.execute, Access.JUDGED),
        route(_SQL + "Interrupt", calls.interrupt, Access.JUDGED),
        route(_SQL + "Query", calls.query, Access.ANYBODY),
        route(_SQL + "Read", calls.read, Access.JUDGED, at_once=service.read_encoded),
        route(_SQL + "Transact", calls.transact, Access.ANYBODY),
        route(_SQL + "Backup", calls.backup, Access.ANYBODY),
        route(_SQL + "Restore", calls.restore, Access.ANYBODY),
        route(
            _SQL + "Changes",
            FeedCall(service.feeds, as_caller).changes,
            Access.ANYBODY,
            learner_serves=always,
        ),
        route(_SQL + "CreateDatabase", calls.create, Access.ROOT_UNJUDGED),
        route(_SQL + "SetQuota", calls.set_quota, Access.ROOT_UNJUDGED),
        route(_SQL + "DropDatabase", calls.drop, Access.ROOT_UNJUDGED),
        route(_SQL + "ListDatabases", calls.listed, Access.JUDGED),
    ]
