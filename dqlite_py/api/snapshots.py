"""Snapshots of the whole cluster, for clients to keep (dqlite.v1.Admin/Snapshot)."""

from __future__ import annotations

from contextlib import aclosing
from typing import Final

from dqlite_py.api.routes import Access, Call, Route, Send, always, route, send_with_timeout
from dqlite_py.backup.saving import Saver
from dqlite_py.pb import admin_pb2 as pb

PIECE_BYTES: Final = 256 << 10


def routes(saver: Saver, member_name: str) -> list[Route]:
    """Return the call that streams a snapshot; it fails with NotRead after a minute unread."""

    async def snapshot(_request: pb.SnapshotRequest, send: Send, _call: Call) -> None:
        await send(pb.SnapshotResponse(member=member_name))
        async with aclosing(saver.pieces()) as pieces:
            async for piece in pieces:
                for at in range(0, len(piece), PIECE_BYTES):
                    data = piece[at : at + PIECE_BYTES]
                    await send_with_timeout(send, pb.SnapshotResponse(data=data))

    return [route("/dqlite.v1.Admin/Snapshot", snapshot, Access.ROOT_HERE, learner_serves=always)]
