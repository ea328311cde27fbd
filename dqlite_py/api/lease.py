"""Routes of etcdserverpb.Lease: granting, renewing, revoking and listing leases."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any, NamedTuple, Protocol

from dqlite_py.api.header import HeaderFiller
from dqlite_py.api.routes import Access, CallContext, Route, SendResponse, make_route
from dqlite_py.auth.state import Caller
from dqlite_py.errors import DqliteError
from dqlite_py.pb import rpc_pb2 as rpc

# Per stream; about as many requests as HTTP/2 flow control lets a client send ahead.
MAX_RENEWALS_IN_FLIGHT = 4096
MAX_AUTHORIZED_RENEWALS_IN_FLIGHT = 256  # the lower limit while authentication is on
MAX_RESPONSES_PER_BATCH = 256
RenewalResult = rpc.LeaseKeepAliveResponse | DqliteError


class LeaseBackend(Protocol):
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

    def start_renewal(self, lease: int) -> tuple[int, asyncio.Future[int]] | None:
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


class _PendingRenewal(NamedTuple):
    """A renewal in flight, whose response must be sent after those of earlier requests."""

    lease: int
    revision: int
    renewed: asyncio.Future[int] | asyncio.Task[RenewalResult]

    def response(self) -> rpc.LeaseKeepAliveResponse:
        """Return the response of the completed renewal, or raise its error."""
        result = self.renewed.result()
        if isinstance(result, DqliteError):
            raise result
        if not isinstance(result, int):
            return result
        header = rpc.ResponseHeader(revision=self.revision)
        return rpc.LeaseKeepAliveResponse(header=header, ID=self.lease, TTL=result)


async def _completed_batches(
    renewals: asyncio.Queue[_PendingRenewal | None],
) -> AsyncIterator[list[_PendingRenewal]]:
    """Yield completed renewals in request order, batching those that are ready together."""
    ready: list[_PendingRenewal] = []
    while (renewal := await renewals.get()) is not None:
        if not renewal.renewed.done():
            if ready:
                yield ready
                ready = []
            await asyncio.wait([renewal.renewed])
        ready.append(renewal)
        if renewals.empty() or len(ready) == MAX_RESPONSES_PER_BATCH:
            yield ready
            ready = []
    if ready:
        yield ready


# Authenticates a call and runs a function with its caller; see ``AccessGate.run_as_caller``.
AsCaller = Callable[[CallContext, Callable[[Caller | None], Awaitable[Any]]], Awaitable[Any]]


def run_without_auth(
    _call: CallContext, work: Callable[[Caller | None], Awaitable[Any]]
) -> Awaitable[Any]:
    """Run ``work`` with no caller.

    This replaces ``AccessGate.run_as_caller`` where there is no authentication.
    """
    return work(None)


class _LeaseHandlers:
    def __init__(self, service: LeaseBackend, headers: HeaderFiller, as_caller: AsCaller) -> None:
        self._service = service
        self._headers = headers
        self._as_caller = as_caller

    async def grant(
        self, request: rpc.LeaseGrantRequest, call: CallContext
    ) -> rpc.LeaseGrantResponse:
        return self._headers.fill(await self._service.grant(request, call.caller))

    async def revoke(
        self, request: rpc.LeaseRevokeRequest, call: CallContext
    ) -> rpc.LeaseRevokeResponse:
        return self._headers.fill(await self._service.revoke(request, call.caller))

    async def keep_alive(
        self,
        requests: AsyncIterator[rpc.LeaseKeepAliveRequest],
        send: SendResponse,
        call: CallContext,
    ) -> None:
        """Respond to each renewal request, in order (etcd behaviour).

        A client renews all its leases on one stream. Renewals therefore run concurrently, and those
        that wait for the leader share round trips.
        """
        renewals: asyncio.Queue[_PendingRenewal | None] = asyncio.Queue(MAX_RENEWALS_IN_FLIGHT)
        auth_slots = asyncio.Semaphore(MAX_AUTHORIZED_RENEWALS_IN_FLIGHT)

        async def renew(request: rpc.LeaseKeepAliveRequest) -> RenewalResult:
            try:
                renewed: RenewalResult = await self._as_caller(
                    call, partial(self._service.keep_alive, request)
                )
            except DqliteError as failure:
                return failure  # raised later, after the responses to earlier requests
            finally:
                auth_slots.release()
            return renewed

        async def begin() -> None:
            async for request in requests:
                begun = self._service.start_renewal(request.ID)
                if begun is not None:
                    await renewals.put(_PendingRenewal(request.ID, *begun))
                    continue
                await auth_slots.acquire()
                await renewals.put(
                    _PendingRenewal(request.ID, 0, group.create_task(renew(request)))
                )
            await renewals.put(None)

        try:
            async with asyncio.TaskGroup() as group:
                group.create_task(begin())
                async for ready in _completed_batches(renewals):
                    await self._send_batch(ready, send)
        except BaseExceptionGroup as failures:
            raise failures.exceptions[0] from None

    async def _send_batch(self, renewals: list[_PendingRenewal], send: SendResponse) -> None:
        responses: list[bytes] = []
        try:
            responses.extend(
                self._headers.fill(renewal.response()).SerializeToString() for renewal in renewals
            )
        finally:
            if responses:
                await send(responses)

    async def time_to_live(
        self, request: rpc.LeaseTimeToLiveRequest, call: CallContext
    ) -> rpc.LeaseTimeToLiveResponse:
        return self._headers.fill(await self._service.time_to_live(request, call.caller))

    async def leases(
        self, request: rpc.LeaseLeasesRequest, call: CallContext
    ) -> rpc.LeaseLeasesResponse:
        return self._headers.fill(await self._service.leases(request, call.caller))


def routes(
    service: LeaseBackend, headers: HeaderFiller, as_caller: AsCaller = run_without_auth
) -> list[Route]:
    """Return the routes of the Lease service. The handlers raise the errors of ``service``.

    ``as_caller`` authenticates each renewal separately, because a stream may outlive its token.
    """
    handlers = _LeaseHandlers(service, headers, as_caller)
    path = "/etcdserverpb.Lease/"
    return [
        make_route(path + "LeaseGrant", handlers.grant, Access.SERVICE_AUTHORIZES),
        make_route(path + "LeaseRevoke", handlers.revoke, Access.SERVICE_AUTHORIZES),
        make_route(
            path + "LeaseKeepAlive",
            handlers.keep_alive,
            Access.PUBLIC,  # each renewal is authorized separately
        ),
        make_route(path + "LeaseTimeToLive", handlers.time_to_live, Access.SERVICE_AUTHORIZES),
        make_route(path + "LeaseLeases", handlers.leases, Access.SERVICE_AUTHORIZES),
    ]
