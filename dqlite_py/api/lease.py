"""Routes of etcdserverpb.Lease: granting, renewing, revoking and listing leases."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any, NamedTuple, Protocol

from dqlite_py.api.header import HeaderFiller
from dqlite_py.api.routes import Access, Call, Route, Send, route
from dqlite_py.auth.state import Caller
from dqlite_py.errors import DqliteError
from dqlite_py.pb import rpc_pb2 as rpc

# Per stream; about as many requests as HTTP/2 flow control lets a client send ahead.
RENEWALS_UNDER_WAY = 4096
JUDGED_UNDER_WAY = 256  # the lower limit while authentication is on
MOST_AT_ONCE = 256
Renewed = rpc.LeaseKeepAliveResponse | DqliteError


class LeaseService(Protocol):
    """The lease operations behind the Lease routes.

    Each method checks the permissions of ``caller``, and sets only the revision in the response
    header.
    """

    async def grant(
        self, request: rpc.LeaseGrantRequest, caller: Caller | None
    ) -> rpc.LeaseGrantResponse:
        """Create a lease."""

    async def revoke(
        self, request: rpc.LeaseRevokeRequest, caller: Caller | None
    ) -> rpc.LeaseRevokeResponse:
        """Revoke a lease and delete its keys."""

    async def keep_alive(
        self, request: rpc.LeaseKeepAliveRequest, caller: Caller | None
    ) -> rpc.LeaseKeepAliveResponse:
        """Renew a lease. A TTL of 0 in the response means that the lease no longer exists."""

    def renewal(self, lease: int) -> tuple[int, asyncio.Future[int]] | None:
        """Start a renewal with no permission check; return the revision and a future TTL.

        The future is shared and must not be cancelled. Returns None while authentication is on.
        """

    async def time_to_live(
        self, request: rpc.LeaseTimeToLiveRequest, caller: Caller | None
    ) -> rpc.LeaseTimeToLiveResponse:
        """Return a lease's remaining time.

        A TTL of -1 in the response means that the lease does not exist.
        """

    async def leases(
        self, request: rpc.LeaseLeasesRequest, caller: Caller | None
    ) -> rpc.LeaseLeasesResponse:
        """List the leases in this member's applied state."""


class _Turn(NamedTuple):
    """A renewal in flight, whose response must be sent after those of earlier requests."""

    lease: int
    revision: int
    renewed: asyncio.Future[int] | asyncio.Task[Renewed]

    def response(self) -> rpc.LeaseKeepAliveResponse:
        """Return the response of the completed renewal, or raise its error."""
        found = self.renewed.result()
        if isinstance(found, DqliteError):
            raise found
        if not isinstance(found, int):
            return found
        header = rpc.ResponseHeader(revision=self.revision)
        return rpc.LeaseKeepAliveResponse(header=header, ID=self.lease, TTL=found)


async def _answered(turns: asyncio.Queue[_Turn | None]) -> AsyncIterator[list[_Turn]]:
    """Yield completed renewals in request order, batching those that are ready together."""
    ready: list[_Turn] = []
    while (turn := await turns.get()) is not None:
        if not turn.renewed.done():
            if ready:
                yield ready
                ready = []
            await asyncio.wait([turn.renewed])
        ready.append(turn)
        if turns.empty() or len(ready) == MOST_AT_ONCE:
            yield ready
            ready = []
    if ready:
        yield ready


# Authenticates a call and runs a function with its caller; see ``AccessGate.run_as_caller``.
AsCaller = Callable[[Call, Callable[[Caller | None], Awaitable[Any]]], Awaitable[Any]]


def as_nobody(_call: Call, work: Callable[[Caller | None], Awaitable[Any]]) -> Awaitable[Any]:
    """Run ``work`` with no caller.

    This replaces ``AccessGate.run_as_caller`` where there is no authentication.
    """
    return work(None)


class _LeaseCalls:
    def __init__(self, service: LeaseService, headers: HeaderFiller, as_caller: AsCaller) -> None:
        self._service = service
        self._headers = headers
        self._as_caller = as_caller

    async def grant(self, request: rpc.LeaseGrantRequest, call: Call) -> rpc.LeaseGrantResponse:
        return self._headers.fill(await self._service.grant(request, call.caller))

    async def revoke(self, request: rpc.LeaseRevokeRequest, call: Call) -> rpc.LeaseRevokeResponse:
        return self._headers.fill(await self._service.revoke(request, call.caller))

    async def keep_alive(
        self, requests: AsyncIterator[rpc.LeaseKeepAliveRequest], send: Send, call: Call
    ) -> None:
        """Respond to each renewal request, in order (etcd behaviour).

        A client renews all its leases on one stream. Renewals therefore run concurrently, and those
        that wait for the leader share round trips.
        """
        turns: asyncio.Queue[_Turn | None] = asyncio.Queue(RENEWALS_UNDER_WAY)
        judged = asyncio.Semaphore(JUDGED_UNDER_WAY)

        async def renew(request: rpc.LeaseKeepAliveRequest) -> Renewed:
            try:
                renewed: Renewed = await self._as_caller(
                    call, partial(self._service.keep_alive, request)
                )
            except DqliteError as failure:
                return failure  # raised later, after the responses to earlier requests
            finally:
                judged.release()
            return renewed

        async def begin() -> None:
            async for request in requests:
                begun = self._service.renewal(request.ID)
                if begun is not None:
                    await turns.put(_Turn(request.ID, *begun))
                    continue
                await judged.acquire()
                await turns.put(_Turn(request.ID, 0, group.create_task(renew(request))))
            await turns.put(None)

        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(begin())
                async for ready in _answered(turns):
                    await self._answer(ready, send)
        except BaseExceptionGroup as failures:
            raise failures.exceptions[0] from None

    async def _answer(self, turns: list[_Turn], send: Send) -> None:
        answers: list[bytes] = []
        try:
            answers.extend(
                self._headers.fill(turn.response()).SerializeToString() for turn in turns
            )
        finally:
            if answers:
                await send(answers)

    async def time_to_live(
        self, request: rpc.LeaseTimeToLiveRequest, call: Call
    ) -> rpc.LeaseTimeToLiveResponse:
        return self._headers.fill(await self._service.time_to_live(request, call.caller))

    async def leases(self, request: rpc.LeaseLeasesRequest, call: Call) -> rpc.LeaseLeasesResponse:
        return self._headers.fill(await self._service.leases(request, call.caller))


def routes(
    service: LeaseService, headers: HeaderFiller, as_caller: AsCaller = as_nobody
) -> list[Route]:
    """Return the routes of the Lease service. The handlers raise the errors of ``service``.

    ``as_caller`` authenticates each renewal separately, because a stream may outlive its token.
    """
    calls = _LeaseCalls(service, headers, as_caller)
    path = "/etcdserverpb.Lease/"
    return [
        route(path + "LeaseGrant", calls.grant, Access.JUDGED),
        route(path + "LeaseRevoke", calls.revoke, Access.JUDGED),
        route(
            path + "LeaseKeepAlive",
            calls.keep_alive,
            Access.ANYBODY,  # each renewal is authorized separately
        ),
        route(path + "LeaseTimeToLive", calls.time_to_live, Access.JUDGED),
        route(path + "LeaseLeases", calls.leases, Access.JUDGED),
    ]
