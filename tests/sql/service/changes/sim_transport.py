"""The driver's change feed on a simulated cluster, calling a member's Changes handler directly."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Sequence
from typing import Any

from dqlite_py.client.feed import AsyncFeed
from dqlite_py.errors import DqliteError
from dqlite_py.lib.http.grpc.service import GrpcError
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.server.api.error_codes import grpc_status_of
from dqlite_py.server.api.feed import ChangesHandler
from dqlite_py.server.api.routes import CallContext
from dqlite_py.sql.session.failover import FailoverClient
from dqlite_py.sql.session.settings import Settings
from dqlite_py.sql.session.transport import CallFailed
from tests.kit.simulation.cluster import SimReplica
from tests.kit.simulation.sql_cluster import NAME, SqlReplica


async def _without_authentication(_call: CallContext, work: Callable[[None], Awaitable[Any]], /) -> Any:
    return await work(None)


class SimChangesStream:
    """One Changes call. It breaks when its member crashes."""

    def __init__(self, member: SimReplica, request: pb.ChangesRequest) -> None:
        assert isinstance(member, SqlReplica)
        self._member, self._life = member, member.lives
        self._responses: asyncio.Queue[Any] = asyncio.Queue(1)
        self._handler = asyncio.create_task(self._serve(member, request))

    async def _serve(self, member: SqlReplica, request: pb.ChangesRequest) -> None:
        handler = ChangesHandler(member.sql.feeds, _without_authentication)
        try:
            await handler.stream_changes(request, self._responses.put, CallContext())
        except (DqliteError, GrpcError) as error:
            code, text = grpc_status_of(error)
            await self._responses.put(CallFailed(code.name, text))

    async def receive(self) -> Any:
        """Return the next response. Raises CallFailed."""
        while self._member.up and self._member.lives == self._life:
            try:
                async with asyncio.timeout(1.0):
                    response = await self._responses.get()
            except TimeoutError:
                continue
            if isinstance(response, CallFailed):
                raise response
            return response
        self.cancel()
        raise CallFailed("UNAVAILABLE", "the connection broke")

    def cancel(self) -> None:
        self._handler.cancel()


class SimFeedTransport:
    """The part of the driver's transport that a change feed uses."""

    def __init__(self, member: SimReplica) -> None:
        self._member = member
        self._streams: list[SimChangesStream] = []

    async def open_server_stream(self, _method: object, request: Any, _metadata: object) -> SimChangesStream:
        if not self._member.up:
            raise CallFailed("UNAVAILABLE", "failed to connect", was_not_sent=True)
        self._streams.append(SimChangesStream(self._member, request))
        return self._streams[-1]

    async def sleep(self, seconds: float) -> None:
        await asyncio.sleep(seconds)

    async def close(self) -> None:
        for stream in self._streams:
            stream.cancel()


async def open_feed(members: Sequence[SimReplica], since: str = "", tables: Sequence[str] = ()) -> AsyncFeed:
    """Return the driver's feed, which tries ``members`` in order."""
    by_name = {member.name: member for member in members}
    settings = Settings(addresses=tuple(by_name), database=NAME)

    def dial(name: str) -> Any:
        return SimFeedTransport(by_name[name])

    return await AsyncFeed(FailoverClient(settings, dial), settings, tables, since).open()
