"""LeaseKeepAlive: one client renews all its leases on one stream."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest

from dqlite_py import errors
from dqlite_py.etcd.auth.state import Caller
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.server.api import lease
from dqlite_py.server.api.header import HeaderFiller
from dqlite_py.server.api.routes import CallContext
from tests.kit.fakes.replica import FakeReplica

LATEST = 5


class AuthorizingLeases:
    """A fake lease service with authentication, so each renewal is a separate call.

    It responds only after the request for ``LATEST``, in reverse order. Lease 3 fails.
    """

    grant = revoke = time_to_live = leases = None  # these tests call only LeaseKeepAlive

    def __init__(self) -> None:
        self.requested: list[int] = []
        self.all_requested = asyncio.Event()

    async def keep_alive(
        self, request: rpc.LeaseKeepAliveRequest, _caller: Caller | None
    ) -> rpc.LeaseKeepAliveResponse:
        self.requested.append(request.ID)
        if request.ID == LATEST:
            self.all_requested.set()
        await self.all_requested.wait()
        for _ in range(LATEST - request.ID):
            await asyncio.sleep(0)
        if request.ID == 3:
            raise errors.RequestTimeout
        return rpc.LeaseKeepAliveResponse(ID=request.ID, TTL=9)

    def start_renewal(self, _lease: int) -> None:
        return None


class SharedRenewals:
    """A fake lease service without authentication. Lease 3 fails; the others share a future."""

    grant = revoke = time_to_live = leases = None

    def __init__(self) -> None:
        self.shared: asyncio.Future[int] | None = None
        self.revision = 0

    def start_renewal(self, lease: int) -> tuple[int, asyncio.Future[int]]:
        self.revision += 1
        if lease == 3:
            failed: asyncio.Future[int] = asyncio.Future()
            failed.set_exception(errors.RequestTimeout())
            return self.revision, failed
        if self.shared is None:
            self.shared = asyncio.Future()
        if lease == LATEST:
            self.shared.set_result(9)
        return self.revision, self.shared


async def renew_all(ids: list[int], responded: list[int], leader: AuthorizingLeases | SharedRenewals) -> None:
    """Renew leases on one stream, and record the ids in the responses."""

    async def requests() -> AsyncIterator[rpc.LeaseKeepAliveRequest]:
        for number in ids:
            yield rpc.LeaseKeepAliveRequest(ID=number)

    async def send(sent: list[bytes]) -> None:
        responses = [rpc.LeaseKeepAliveResponse.FromString(one) for one in sent]
        assert all(response.TTL == 9 for response in responses)
        responded.extend(response.ID for response in responses)

    routes = lease.routes(leader, HeaderFiller(FakeReplica()))  # type: ignore[arg-type]
    stream = next(route for route in routes if route.path.endswith("/LeaseKeepAlive"))
    await stream.handler(requests(), send, CallContext())


def test_renewals_run_concurrently_and_respond_in_order() -> None:
    responded: list[int] = []
    leader = AuthorizingLeases()
    asyncio.run(renew_all([2, 1, 4, LATEST], responded, leader))
    assert leader.requested == [2, 1, 4, LATEST]
    assert responded == [2, 1, 4, LATEST]


@pytest.mark.parametrize("leader", [AuthorizingLeases, SharedRenewals])
def test_a_failed_renewal_ends_the_stream_after_the_earlier_responses(
    leader: type[AuthorizingLeases | SharedRenewals],
) -> None:
    responded: list[int] = []
    with pytest.raises(errors.RequestTimeout):
        asyncio.run(renew_all([1, 2, 3, 4, LATEST], responded, leader()))
    assert responded == [1, 2]


def test_shared_renewals_still_get_one_response_each() -> None:
    responded: list[int] = []
    asyncio.run(renew_all([2, 1, 2, 4, LATEST], responded, SharedRenewals()))
    assert responded == [2, 1, 2, 4, LATEST]
