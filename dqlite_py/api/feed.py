"""The Changes call of dqlite.v1.SQL, which streams a database's change feed."""

from __future__ import annotations

import asyncio

import msgpack

from dqlite_py.api.routes import STALLED_S, AsCaller, Call, Send
from dqlite_py.api.status import status_of
from dqlite_py.errors import NotRead
from dqlite_py.http.grpc.service import Refused
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.sql.feed import SILENT_S, Feeds, NotKept


class FeedCall:
    """Handler of the Changes call."""

    def __init__(self, feeds: Feeds, as_caller: AsCaller) -> None:
        self._feeds = feeds
        self._as_caller = as_caller

    async def changes(self, request: pb.ChangesRequest, send: Send, call: Call) -> None:
        """Send what changes until the client has gone. Raises NotRead after a minute."""
        follower = self._feeds.follow(request.database, request.tables, request.since)
        now_s = asyncio.get_running_loop().time
        told_s = -SILENT_S  # the first response comes at once
        try:
            while True:
                events = await self._as_caller(call, follower.read)
                left_s = told_s + SILENT_S - now_s()
                if not events and left_s > 0:
                    await follower.news(left_s)
                    continue
                for event in events or [follower.here()]:
                    packed = msgpack.packb(event.changes) if event.changes else b""
                    async with asyncio.timeout(STALLED_S):
                        await send(
                            pb.ChangesResponse(
                                position=event.position, packed_changes=packed, more=event.more
                            )
                        )
                told_s = now_s()
        except TimeoutError:
            raise NotRead from None
        except NotKept as error:
            code, text = status_of(error)
            raise Refused(code, f"{text}, then follow from {error.position}") from None
