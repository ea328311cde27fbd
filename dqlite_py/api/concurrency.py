"""Routes of v3lockpb.Lock and v3electionpb.Election, built on the KV, Lease and Watch routes.

etcd implements these services with an in-process client, and so does this server. Each step
therefore has the validation, permissions and errors of the same call from an external client.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import replace
from typing import Any

from dqlite_py.api.routes import Access, Call, Route, Send, each, route
from dqlite_py.api.status import Code, status_of
from dqlite_py.concurrency.elections import Elections
from dqlite_py.concurrency.locks import Client, Line, Locks, See
from dqlite_py.errors import DqliteError
from dqlite_py.http.grpc.messages import InPieces
from dqlite_py.http.grpc.service import Refused
from dqlite_py.pb import election_pb2 as election
from dqlite_py.pb import rpc_pb2 as rpc

LOCK = "/v3lockpb.Lock/"
ELECTION = "/v3electionpb.Election/"
REQUIRE_LEADER = "hasleader"

# Errors that a client may retry, or must report, keep their code. etcd returns UNKNOWN with the
# original text for all errors here, because they have passed through its in-process client.
KEPT = frozenset((Code.UNAVAILABLE, Code.INTERNAL))

JUDGED_WITHIN = Access.ANYBODY

Served = Mapping[str, Route]
Handler = Callable[[Client, Any], Awaitable[Any]]


def routes(served: Served) -> list[Route]:
    """Return the Lock and Election routes, which call the routes in ``route_table``.

    Errors of those inner calls get the code UNKNOWN, unless it is UNAVAILABLE or INTERNAL.
    """
    line = Line()
    return [*_lock_routes(served, Locks(line)), *_election_routes(served, Elections(line))]


def _lock_routes(served: Served, locks: Locks) -> list[Route]:
    return [
        route(LOCK + "Lock", _asked(served, locks.lock), JUDGED_WITHIN),
        route(LOCK + "Unlock", _asked(served, locks.unlock), JUDGED_WITHIN),
    ]


def _election_routes(served: Served, elections: Elections) -> list[Route]:
    async def observe(request: election.LeaderRequest, send: Send, caller: Call) -> None:
        try:
            await elections.observe(InsideClient(served, caller), request, send)
        except DqliteError as error:
            raise _told(error) from error

    named: list[tuple[str, Any, Any, Handler]] = [
        ("Campaign", election.CampaignRequest, election.CampaignResponse, elections.campaign),
        ("Proclaim", election.ProclaimRequest, election.ProclaimResponse, elections.proclaim),
        ("Leader", election.LeaderRequest, election.LeaderResponse, elections.leader),
        ("Resign", election.ResignRequest, election.ResignResponse, elections.resign),
    ]
    return [
        *(
            route(ELECTION + name, _asked(served, handler), JUDGED_WITHIN)
            for name, request, response, handler in named
        ),
        route(ELECTION + "Observe", observe, JUDGED_WITHIN),
    ]


def _asked(served: Served, handler: Handler) -> Callable[[Any, Call], Awaitable[Any]]:
    async def call(request: Any, caller: Call) -> Any:
        try:
            return await handler(InsideClient(served, caller), request)
        except DqliteError as error:
            raise _told(error) from error

    return call


def _told(error: DqliteError) -> Exception:
    code, text = status_of(error)
    return error if code in KEPT else Refused(Code.UNKNOWN, text)


class _Enough(Exception):
    """Raised to end an inner watch once it has seen the awaited event."""


class InsideClient:
    """Calls this server's own routes with the credentials of one client.

    The ``hasleader`` metadata was checked when the outer call began and is not passed on. As in
    etcd, the inner watches of a waiting client therefore survive the loss of the leader.
    """

    def __init__(self, served: Mapping[str, Route], caller: Call) -> None:
        metadata = {k: v for k, v in caller.metadata.items() if k != REQUIRE_LEADER}
        self._served = served
        self._call = replace(caller, metadata=metadata, remaining_s=None, takes_flowing=False)

    async def range(self, request: rpc.RangeRequest) -> rpc.RangeResponse:
        """Read a range of keys."""
        found: rpc.RangeResponse | InPieces = await self._ask("/etcdserverpb.KV/Range", request)
        if isinstance(found, InPieces):  # a large response arrives encoded
            return rpc.RangeResponse.FromString(b"".join(found))
        return found

    async def txn(self, request: rpc.TxnRequest) -> rpc.TxnResponse:
        """Evaluate the comparisons, then atomically run the success or the failure operations."""
        response: rpc.TxnResponse = await self._ask("/etcdserverpb.KV/Txn", request)
        return response

    async def delete_range(self, request: rpc.DeleteRangeRequest) -> rpc.DeleteRangeResponse:
        """Delete a range of keys."""
        response: rpc.DeleteRangeResponse = await self._ask("/etcdserverpb.KV/DeleteRange", request)
        return response

    async def grant(self, request: rpc.LeaseGrantRequest) -> rpc.LeaseGrantResponse:
        """Create a lease."""
        response: rpc.LeaseGrantResponse = await self._ask(
            "/etcdserverpb.Lease/LeaseGrant", request
        )
        return response

    async def watch(self, create: rpc.WatchCreateRequest, see: See) -> None:
        """Watch until the callback returns true for a response.

        If the callback raises, the watch ends too.
        """

        async def requests() -> AsyncIterator[rpc.WatchRequest]:
            yield rpc.WatchRequest(create_request=create)

        async def send(message: Any) -> None:
            for one in each(message):
                data = one if type(one) is bytes else one.SerializeToString()
                if await see(rpc.WatchResponse.FromString(data)):
                    raise _Enough

        try:
            await self._served["/etcdserverpb.Watch/Watch"].handler(requests(), send, self._call)
        except _Enough:
            return

    async def _ask(self, path: str, request: Any) -> Any:
        return await self._served[path].handler(request, self._call)
