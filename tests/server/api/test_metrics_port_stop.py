"""A stopped metrics port does not serve a client that was still in its TLS handshake."""

from __future__ import annotations

import asyncio
import ssl
from collections.abc import Callable, Coroutine
from pathlib import Path
from typing import Any

import pytest
import uvloop

from dqlite_py.server.api.listeners import HttpServer
from harness.pki import Authority, trusting_context
from tests.lib.http.minimal_port import failed, no_page


class Handshake:
    """A TLS client handshake that the test advances step by step."""

    def __init__(self, authority: Authority) -> None:
        self.incoming, self.outgoing = ssl.MemoryBIO(), ssl.MemoryBIO()
        context = trusting_context(authority.path)
        self.tls = context.wrap_bio(self.incoming, self.outgoing, server_hostname="127.0.0.1")

    def step(self) -> bytes:
        """Advance the handshake as far as possible, and return the bytes to send."""
        try:
            self.tls.do_handshake()
        except ssl.SSLWantReadError:
            pass
        else:
            self.tls.write(b"GET / HTTP/1.1\r\nhost: x\r\n\r\n")
        return self.outgoing.read()


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
def test_a_handshake_that_completes_after_the_stop_is_not_served(
    run: Callable[[Coroutine[Any, Any, None]], None], tmp_path: Path
) -> None:
    authority = Authority(tmp_path)
    pair = authority.issue("server")
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pair.certificate, pair.key)
    context.num_tickets = 0  # the server must send nothing unprompted

    async def scene() -> None:
        server = HttpServer(no_page, failed)
        async with asyncio.timeout(20), asyncio.TaskGroup() as tasks:
            (number,) = await server.start(["127.0.0.1:0"], tasks, context)
            reader, writer = await asyncio.open_connection("127.0.0.1", number)
            client = Handshake(authority)
            writer.write(client.step())
            while not (finished := client.step()):
                client.incoming.write(await reader.read(65_536))
            await server.stop()
            writer.write(finished)
            try:
                assert await reader.read() == b""
            except ConnectionError:
                writer.transport.abort()
            writer.transport.abort()

    run(scene())
