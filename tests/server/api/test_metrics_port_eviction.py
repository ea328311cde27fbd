"""Idle connections to the metrics port cannot lock out a liveness probe."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any

import pytest
import uvloop

from dqlite_py.server.api.listeners import MAX_HTTP_CONNECTIONS, HttpServer
from dqlite_py.server.api.web import PageResponse, QueryParams, WebApp
from tests.lib.http.minimal_port import failed

REQUEST = b"GET /health HTTP/1.1\r\nhost: x\r\n\r\n"


async def healthy(_query: QueryParams) -> PageResponse:
    return PageResponse(b"well")


async def connect_and_send(port: int, text: bytes) -> tuple[bytes, asyncio.StreamWriter]:
    reader, writer = await asyncio.open_connection("127.0.0.1", port)
    writer.write(text)
    return (await reader.readuntil(b"well") if text == REQUEST else b""), writer


@pytest.mark.parametrize("run", [asyncio.run, uvloop.run])
@pytest.mark.parametrize("text", [REQUEST, REQUEST[:9], b""], ids=["idle", "half", "silent"])
def test_a_probe_evicts_an_idle_connection(run: Callable[[Coroutine[Any, Any, None]], None], text: bytes) -> None:
    async def scene() -> None:
        server = HttpServer(WebApp({"/health": healthy}), failed)
        async with asyncio.timeout(20), asyncio.TaskGroup() as tasks:
            (port,) = await server.start(["127.0.0.1:0"], tasks)
            held = [(await connect_and_send(port, text))[1] for _ in range(MAX_HTTP_CONNECTIONS)]
            await asyncio.sleep(0.1)
            answer, probe = await connect_and_send(port, REQUEST)
            assert answer.endswith(b"well")
            for writer in (*held, probe):
                writer.transport.abort()
            await server.stop()

    run(scene())
