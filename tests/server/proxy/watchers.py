"""Thousands of TLS connections with one watch each, which reconnect as Kubernetes' etcd clients do."""

from __future__ import annotations

import asyncio
import ssl
from collections import Counter
from contextlib import suppress
from pathlib import Path

from dqlite_py.pb import rpc_pb2 as rpc
from tests.kit.clients import raw_h2 as h2
from tests.kit.clients.stalled_watchers import PREFIX_BYTES, WATCH

CONNECT_TIMEOUT_S = 20.0  # gRPC's
BACKOFF_S = 1.0
KEY = b"watched"
_CREATE = rpc.WatchRequest(create_request=rpc.WatchCreateRequest(key=KEY, progress_notify=True)).SerializeToString()
_OPENING = b"".join(
    (h2.PREFACE, h2.settings(), h2.headers(1, h2.block(h2.request_fields(WATCH))), h2.data(1, h2.message(_CREATE)))
)


class Watchers:
    """The connections of one API server. Like gRPC, they keep their watch after a GOAWAY."""

    def __init__(self, own_host: str, port: int, certificates: Path) -> None:
        self._own_host, self._port = own_host, port
        self._tls = ssl.create_default_context(cafile=certificates / "ca.crt")
        self._tls.load_cert_chain(certificates / "client.crt", certificates / "client.key")
        self._tls.set_alpn_protocols(["h2"])
        self._tasks: list[asyncio.Task[None]] = []
        self.by_member: Counter[int] = Counter()  # the open watches
        self.created = 0
        self.events = 0

    async def open(self, count: int) -> None:
        """Open the connections one after the other."""
        for _ in range(count):
            is_created = asyncio.Event()
            self._tasks.append(asyncio.create_task(self._keep_watching(is_created)))
            await is_created.wait()

    async def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _keep_watching(self, is_created: asyncio.Event) -> None:
        while True:
            try:
                reader, writer = await asyncio.open_connection(
                    "127.0.0.1",
                    self._port,
                    local_addr=(self._own_host, 0),
                    ssl=self._tls,
                    ssl_handshake_timeout=CONNECT_TIMEOUT_S,
                )
            except OSError:
                await asyncio.sleep(BACKOFF_S)
                continue
            try:
                with suppress(OSError):
                    await self._watch(reader, writer, is_created)
            finally:
                writer.transport.abort()

    async def _watch(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter, is_created: asyncio.Event
    ) -> None:
        writer.write(_OPENING)
        rest, member_id = b"", 0
        try:
            while data := await reader.read(1 << 16):
                frames, rest = h2.parse(rest + data)
                for frame in frames:
                    if frame.kind in (h2.SETTINGS, h2.PING) and not frame.flags & h2.ACK and not writer.is_closing():
                        writer.write(h2.frame(frame.kind, h2.ACK, 0, frame.payload if frame.kind == h2.PING else b""))
                    elif frame.kind == h2.DATA and frame.payload:
                        response = rpc.WatchResponse.FromString(frame.payload[PREFIX_BYTES:])
                        self.events += len(response.events)
                        if response.created:
                            member_id = response.header.member_id
                            self.by_member[member_id] += 1
                            self.created += 1
                            is_created.set()
                    elif frame.kind == h2.RST_STREAM or (frame.kind == h2.HEADERS and frame.flags & h2.END_STREAM):
                        return
        finally:
            if member_id:
                self.by_member[member_id] -= 1
