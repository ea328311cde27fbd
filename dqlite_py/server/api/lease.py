"""Routes of etcdserverpb.Lease: granting, renewing, revoking and listing leases."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from functools import partial
from typing import Any, NamedTuple

from dqlite_py.errors import DqliteError
from dqlite_py.etcd.auth.state import Caller
from dqlite_py.etcd.lease.service import LeaseService
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.server.api.header import HeaderFiller
from dqlite_py.server.api.routes import Access, CallContext, Route, RunAsCaller, SendResponse, make_route, when_done

# Per stream; about as many requests as HTTP/2 flow control lets a client send ahead.
MAX_RENEWALS_IN_FLIGHT = 4096
MAX_AUTHORIZED_RENEWALS_IN_FLIGHT = 256  # the lower limit while authentication is on
MAX_RESPONSES_PER_BATCH = 256
RenewalResult = rpc.LeaseKeepAliveResponse | DqliteError


class _PendingRenewal(NamedTuple):
    """A lease renewal that has been started, but whose response has not been sent yet.

    The responses on a keep-alive stream must be sent in request order.
    """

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


async def _completed_batches(renewals: asyncio.Queue[_PendingRenewal | None]) -> AsyncIterator[list[_PendingRenewal]]:
    """Wait for the queued lease renewals, and yield them in request order as they complete.

    Consecutive renewals that are already complete are yielded together in one list.
    """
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


def run_as_anonymous(
    _call: CallContext, work: Callable[[Caller | None], Awaitable[Any]], _login: object = None
) -> Awaitable[Any]:
    """Call ``work(None)``, where None means that there is no authenticated user.

    Routes that are built without access checks use this function in place of authentication.
    """
    return work(None)


class _KeepAliveHandler:
    def __init__(self, service: LeaseService, headers: HeaderFiller, as_caller: RunAsCaller) -> None:
        self._service = service
        self._headers = headers
        self._as_caller = as_caller

    async def keep_alive(
        self, requests: AsyncIterator[rpc.LeaseKeepAliveRequest], send: SendResponse, call: CallContext
    ) -> None:
        """Respond to each renewal request, in order (etcd behaviour).

        A client renews all its leases on one stream. Renewals therefore run concurrently, and those
        that wait for the leader share round trips.
        """
        renewals: asyncio.Queue[_PendingRenewal | None] = asyncio.Queue(MAX_RENEWALS_IN_FLIGHT)
        auth_slots = asyncio.Semaphore(MAX_AUTHORIZED_RENEWALS_IN_FLIGHT)

        async def renew(request: rpc.LeaseKeepAliveRequest) -> RenewalResult:
            try:
                renewed: RenewalResult = await self._as_caller(call, partial(self._service.keep_alive, request))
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
                await renewals.put(_PendingRenewal(request.ID, 0, group.create_task(renew(request))))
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
            responses.extend(self._headers.fill(renewal.response()).SerializeToString() for renewal in renewals)
        finally:
            if responses:
                await send(responses)


def routes(service: LeaseService, headers: HeaderFiller, as_caller: RunAsCaller = run_as_anonymous) -> list[Route]:
    """Return the routes of etcd's Lease service.

    Errors that ``service`` raises pass through the handlers unchanged. A keep-alive stream may
    outlive its auth token. Its handler therefore calls the function ``as_caller`` to authenticate
    the client again for each renewal.
    """
    keep_alive = _KeepAliveHandler(service, headers, as_caller).keep_alive

    def unary(operation: Callable[..., Awaitable[Any]]) -> Callable[..., Awaitable[Any]]:
        return lambda request, call: when_done(operation(request, call.caller), headers.fill)

    path = "/etcdserverpb.Lease/"
    return [
        make_route(path + "LeaseGrant", unary(service.grant), Access.SERVICE_AUTHORIZES),
        make_route(path + "LeaseRevoke", unary(service.revoke), Access.SERVICE_AUTHORIZES),
        # Each renewal is authorized separately.
        make_route(path + "LeaseKeepAlive", keep_alive, Access.DELEGATED),
        make_route(path + "LeaseTimeToLive", unary(service.time_to_live), Access.SERVICE_AUTHORIZES),
        make_route(path + "LeaseLeases", unary(service.leases), Access.SERVICE_AUTHORIZES),
    ]
