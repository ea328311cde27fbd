"""SQL on the databases beside etcd's (dqlite.v1.SQL)."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any, Final

from dqlite_py.api.feed import FeedCall
from dqlite_py.api.routes import (
    STALLED_S,
    Access,
    AsCaller,
    Call,
    Route,
    Send,
    always,
    route,
    table,
)
from dqlite_py.auth.state import Caller
from dqlite_py.errors import NotRead
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.sql.service import SqlService

PIECE_BYTES: Final = 64 << 10
_SQL: Final = "/dqlite.v1.SQL/"


class _SqlCalls:
    """Handlers; the service knows nothing of calls."""

    def __init__(self, service: SqlService, as_caller: AsCaller) -> None:
        self._service = service
        self._as_caller = as_caller

    async def execute(self, request: pb.ExecuteRequest, call: Call) -> pb.ExecuteResponse:
        return await self._service.execute(request, call.caller)

    async def interrupt(self, request: pb.InterruptRequest, call: Call) -> pb.InterruptResponse:
        await self._service.interrupt(request.database, request.idempotency_key, call.caller)
        return pb.InterruptResponse()

    async def query(self, request: pb.QueryRequest, send: Send, call: Call) -> None:
        """Send the pieces as fast as the client reads them. Raises NotRead after a minute."""
        found = await self._as_caller(call, partial(self._service.query, request))
        try:
            async for piece in found.pieces():
                async with asyncio.timeout(STALLED_S):
                    await send(piece)
        except TimeoutError:
            raise NotRead from None
        finally:
            found.close()

    def read(self, request: pb.QueryRequest, call: Call) -> Awaitable[pb.QueryResponse]:
        return self._service.read(request, call.caller)

    async def transact(
        self, requests: AsyncIterator[pb.TransactRequest], send: Send, call: Call
    ) -> None:
        """Answer each request in order, until the transaction is over or the client has gone."""
        conversation = self._service.conversation()
        try:
            async for request in requests:
                ask = conversation.go_on if conversation.open else conversation.begin
                response = await self._as_caller(call, partial(ask, request))
                response.sequence = request.sequence
                await send(response)
                if not conversation.open:
                    return
        finally:
            await conversation.give_up()

    async def backup(self, request: pb.BackupRequest, send: Send, call: Call) -> None:
        """Send the file in pieces, its SHA-256 with the last. Raises NotRead after a minute."""
        backup = partial(self._service.backup, request.database, local=request.local)
        copy = await self._as_caller(call, backup)
        try:
            left_bytes = copy.size_bytes
            async for chunk in copy.chunks():
                for at in range(0, len(chunk), PIECE_BYTES):
                    data = chunk[at : at + PIECE_BYTES]
                    left_bytes -= len(data)
                    sha256 = b"" if left_bytes else copy.sha256
                    async with asyncio.timeout(STALLED_S):
                        await send(pb.BackupResponse(data=data, sha256=sha256))
        except TimeoutError:
            raise NotRead from None
        finally:
            copy.close()

    async def restore(
        self, requests: AsyncIterator[pb.RestoreRequest], send: Send, call: Call
    ) -> None:
        """Respond to each request in order, until the restore has ended or the client has gone."""
        upload = self._service.restores.upload()
        try:
            async for request in requests:
                await send(await self._as_caller(call, partial(upload.step, request)))
                if not upload.open:
                    return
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


def owned(service: SqlService) -> dict[str, Route]:
    """Return the routes for the program that this member runs in: calls say who makes them."""

    async def as_said(call: Call, work: Callable[[Caller | None], Awaitable[Any]], /) -> Any:
        return await work(call.caller)

    return table(routes(service, as_said))


def routes(service: SqlService, as_caller: AsCaller) -> list[Route]:
    """Return the routes of dqlite.v1.SQL; streams are judged by the service (``as_caller``)."""
    calls = _SqlCalls(service, as_caller)
    # The service judges the request of a stream itself, perhaps more than once.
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
