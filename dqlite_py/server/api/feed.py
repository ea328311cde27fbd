"""The Changes call of dqlite.v1.SQL, which streams a database's change feed."""

from __future__ import annotations

import asyncio
from typing import Final

from dqlite_py.lib.http.grpc.service import GrpcError
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.server.api.error_codes import grpc_status_of
from dqlite_py.server.api.routes import CallContext, RunAsCaller, SendResponse, send_with_timeout
from dqlite_py.sql.service.feed import HEARTBEAT_INTERVAL_S, ChangeFeeds, FeedEvent, FeedReader, NotKept

# How often an idle feed checks that its member still has a leader.
LEADER_CHECK_INTERVAL_S: Final = 2.0


class ChangesHandler:
    """Handler of the gRPC call Changes, which streams the committed row changes of a SQL database."""

    def __init__(self, feeds: ChangeFeeds, as_caller: RunAsCaller) -> None:
        self._feeds = feeds
        self._as_caller = as_caller

    async def stream_changes(self, request: pb.ChangesRequest, send: SendResponse, call: CallContext) -> None:
        """Stream a database's committed row changes until the client disconnects.

        Raises NoLeader or RequestTimeout if this member cannot confirm that its data is up to date,
        and NotRead if the client has not read for a minute. ``FeedReader.read`` lists the errors
        for a request that cannot be served.
        """
        reader = self._feeds.open_reader(request.database, request.tables, request.since)
        try:
            while True:
                # Before authentication, because a lagging member may not know the user yet.
                await reader.wait_linearizable()
                await self._stream_interval(reader, send, call)
        except NotKept as error:
            code, text = grpc_status_of(error)
            raise GrpcError(code, f"{text}, then follow from {error.position}") from None
        finally:
            reader.close()

    async def _stream_interval(self, reader: FeedReader, send: SendResponse, call: CallContext) -> None:
        """Stream a database's row changes to the client for one heartbeat interval.

        Returns early if this member loses its leader.

        The caller has just made this member catch up with the leader. If there are no changes at
        the start, the client gets a heartbeat, which means "you are up to date". No heartbeat is
        sent later in the interval, because this member may have fallen behind again.
        """
        replica, now_s = self._feeds.replica, asyncio.get_running_loop().time
        end_s = now_s() + HEARTBEAT_INTERVAL_S
        events = await self._as_caller(call, reader.read) or [reader.heartbeat()]
        while True:
            for event in events:
                await send_with_timeout(send, _response(event))
            left_s = end_s - now_s()
            if left_s <= 0 or not replica.leader_id:
                return
            if events or await reader.wait_for_change(min(left_s, LEADER_CHECK_INTERVAL_S)):
                events = await self._as_caller(call, reader.read)


def _response(event: FeedEvent) -> pb.ChangesResponse:
    return pb.ChangesResponse(position=event.position, packed_changes=event.packed_changes, more=event.more)
