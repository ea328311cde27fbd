"""Routes of v3lockpb.Lock and v3electionpb.Election, built on the KV, Lease and Watch routes.

etcd implements these services with an in-process client, and so does this server. Each step
therefore has the validation, permissions and errors of the same call from an external client.
"""

from __future__ import annotations

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from dataclasses import replace
from typing import Any

from dqlite_py.errors import DqliteError
from dqlite_py.etcd.concurrency.elections import ElectionService
from dqlite_py.etcd.concurrency.locks import KeyspaceClient, LockService, LockWaitQueue, WatchCallback
from dqlite_py.lib.http.grpc.messages import ChunkedMessage
from dqlite_py.lib.http.grpc.service import GrpcError
from dqlite_py.pb import election_pb2 as election
from dqlite_py.pb import rpc_pb2 as rpc
from dqlite_py.server.api.error_codes import Code, grpc_status_of
from dqlite_py.server.api.routes import Access, CallContext, Route, SendResponse, as_message_list, make_route

LOCK_PATH_PREFIX = "/v3lockpb.Lock/"
ELECTION_PATH_PREFIX = "/v3electionpb.Election/"
REQUIRE_LEADER_KEY = "hasleader"

# Errors that a client may retry, or must report, keep their code. etcd returns UNKNOWN with the
# original text for all errors here, because they have passed through its in-process client.
PRESERVED_CODES = frozenset((Code.UNAVAILABLE, Code.INTERNAL))


RouteTable = Mapping[str, Route]
Handler = Callable[[KeyspaceClient, Any], Awaitable[Any]]


def routes(route_table: RouteTable) -> list[Route]:
    """Return the routes of etcd's Lock and Election services.

    Their handlers work by calling the KV, Lease and Watch routes in ``route_table``. If such an
    inner call fails with the gRPC code UNAVAILABLE or INTERNAL, the client gets that code. Any
    other code becomes UNKNOWN, as in etcd.
    """
    wait_queue = LockWaitQueue()
    locks, elections = LockService(wait_queue), ElectionService(wait_queue)

    async def observe(request: election.LeaderRequest, send: SendResponse, caller: CallContext) -> None:
        try:
            await elections.observe(InProcessClient(route_table, caller), request, send)
        except DqliteError as error:
            raise _to_client_error(error) from error

    handlers: dict[str, Callable[..., Awaitable[Any]]] = {
        LOCK_PATH_PREFIX + "Lock": _make_handler(route_table, locks.lock),
        LOCK_PATH_PREFIX + "Unlock": _make_handler(route_table, locks.unlock),
        ELECTION_PATH_PREFIX + "Campaign": _make_handler(route_table, elections.campaign),
        ELECTION_PATH_PREFIX + "Proclaim": _make_handler(route_table, elections.proclaim),
        ELECTION_PATH_PREFIX + "Leader": _make_handler(route_table, elections.leader),
        ELECTION_PATH_PREFIX + "Resign": _make_handler(route_table, elections.resign),
        ELECTION_PATH_PREFIX + "Observe": observe,
    }
    # The inner calls are authorized, so the gate need not check these.
    return [make_route(path, handler, Access.DELEGATED) for path, handler in handlers.items()]


def _make_handler(route_table: RouteTable, handler: Handler) -> Callable[[Any, CallContext], Awaitable[Any]]:
    async def call(request: Any, caller: CallContext) -> Any:
        try:
            return await handler(InProcessClient(route_table, caller), request)
        except DqliteError as error:
            raise _to_client_error(error) from error

    return call


def _to_client_error(error: DqliteError) -> Exception:
    code, text = grpc_status_of(error)
    return error if code in PRESERVED_CODES else GrpcError(Code.UNKNOWN, text)


class _StopWatch(Exception):
    """Raised to end the watch of a waiting Lock or Election call, once the awaited event has
    arrived.
    """


class InProcessClient:
    """Calls this server's KV, Lease and Watch handlers to implement a Lock or Election call.

    The inner calls use the credentials of the client that made the outer call. They do not inherit
    etcd's require-leader option (the ``hasleader`` metadata), which is checked only when the outer
    call begins. As in etcd, a client that waits for a lock keeps waiting when the cluster loses its
    leader.
    """

    def __init__(self, route_table: Mapping[str, Route], caller: CallContext) -> None:
        metadata = {k: v for k, v in caller.metadata.items() if k != REQUIRE_LEADER_KEY}
        self._routes = route_table
        self._call = replace(caller, metadata=metadata, time_to_deadline_s=None, accepts_lazy_message=False)

    async def range(self, request: rpc.RangeRequest) -> rpc.RangeResponse:
        """Read a range of keys."""
        response: rpc.RangeResponse | ChunkedMessage = await self._invoke("/etcdserverpb.KV/Range", request)
        if isinstance(response, ChunkedMessage):  # a large response arrives encoded
            return rpc.RangeResponse.FromString(b"".join(response))
        return response

    async def txn(self, request: rpc.TxnRequest) -> rpc.TxnResponse:
        """Evaluate the comparisons, then atomically run the success or the failure operations."""
        response: rpc.TxnResponse = await self._invoke("/etcdserverpb.KV/Txn", request)
        return response

    async def delete_range(self, request: rpc.DeleteRangeRequest) -> rpc.DeleteRangeResponse:
        """Delete a range of keys."""
        response: rpc.DeleteRangeResponse = await self._invoke("/etcdserverpb.KV/DeleteRange", request)
        return response

    async def grant(self, request: rpc.LeaseGrantRequest) -> rpc.LeaseGrantResponse:
        """Create a lease."""
        response: rpc.LeaseGrantResponse = await self._invoke("/etcdserverpb.Lease/LeaseGrant", request)
        return response

    async def watch(self, create: rpc.WatchCreateRequest, on_response: WatchCallback) -> None:
        """Watch a range of keys and pass each response to ``on_response``, until that callback
        returns true or raises.
        """

        async def requests() -> AsyncIterator[rpc.WatchRequest]:
            yield rpc.WatchRequest(create_request=create)

        async def send(message: Any) -> None:
            for response in as_message_list(message):
                data = response if type(response) is bytes else response.SerializeToString()
                if await on_response(rpc.WatchResponse.FromString(data)):
                    raise _StopWatch

        try:
            await self._routes["/etcdserverpb.Watch/Watch"].handler(requests(), send, self._call)
        except _StopWatch:
            return

    async def _invoke(self, path: str, request: Any) -> Any:
        return await self._routes[path].handler(request, self._call)
