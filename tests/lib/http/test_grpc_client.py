"""``call_unary`` against grpcio's server, and against servers that misbehave."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from contextlib import suppress

import grpc.aio
import pytest

from dqlite_py.lib.http.grpc.client import MAX_UNARY_RESPONSE_BYTES, call_unary
from dqlite_py.lib.http.grpc.service import Code, GrpcError
from dqlite_py.lib.http.h2.hpack import HeaderEncoder
from tests.kit.clients import raw_h2 as h2

METHOD = "/test.Echo/Say"


def answered(
    handler: Callable[[bytes, grpc.aio.ServicerContext], Awaitable[bytes]], message: bytes = b"hello"
) -> bytes:
    """Call a grpcio server that runs ``handler``, and return the response."""

    async def main() -> bytes:
        server = grpc.aio.server()
        methods = {"Say": grpc.unary_unary_rpc_method_handler(handler)}
        server.add_generic_rpc_handlers([grpc.method_handlers_generic_handler("test.Echo", methods)])
        port = server.add_insecure_port("127.0.0.1:0")
        await server.start()
        try:
            return await call_unary("127.0.0.1", port, METHOD, message)
        finally:
            await server.stop(None)

    return asyncio.run(main())


def met(*said: bytes) -> GrpcError:
    """Call a server that sends these bytes and disconnects, and return the resulting error."""

    ended = asyncio.Event()

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        await reader.readuntil(b"hello")
        writer.write(b"".join(said))
        writer.write_eof()
        with suppress(OSError):
            await reader.read()
        writer.close()
        with suppress(OSError):
            await writer.wait_closed()
        ended.set()

    async def main() -> None:
        async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
            try:
                await call_unary("127.0.0.1", server.sockets[0].getsockname()[1], METHOD, b"hello")
            finally:
                await ended.wait()

    with pytest.raises(GrpcError) as refused:
        asyncio.run(main())
    return refused.value


def test_a_large_response_arrives_intact() -> None:
    async def echo(request: bytes, _context: grpc.aio.ServicerContext) -> bytes:
        return request * 150_000

    assert answered(echo) == b"hello" * 150_000


def test_a_response_over_the_limit_is_rejected() -> None:
    async def echo(_request: bytes, _context: grpc.aio.ServicerContext) -> bytes:
        return bytes(MAX_UNARY_RESPONSE_BYTES + 1)

    with pytest.raises(GrpcError, match="larger than max"):
        answered(echo)


def test_an_error_status_has_its_code_and_message() -> None:
    async def refuse(_request: bytes, context: grpc.aio.ServicerContext) -> bytes:
        await context.abort(grpc.StatusCode.UNAUTHENTICATED, "Zugang verweigert: 100 % nötig")
        raise AssertionError

    with pytest.raises(GrpcError) as refused:
        answered(refuse)
    assert refused.value.code is Code.UNAUTHENTICATED
    assert refused.value.text == "Zugang verweigert: 100 % nötig"


def test_a_server_that_hangs_up_is_unavailable() -> None:
    assert met().code is Code.UNAVAILABLE
    leaving = met(h2.settings(), h2.frame(h2.GOAWAY, 0, 0, bytes(8)))
    assert leaving.code is Code.UNAVAILABLE
    assert "shutting down" in leaving.text


def test_a_server_of_another_protocol_is_unavailable() -> None:
    assert "gRPC" in met(b"HTTP/1.1 400 Bad Request\r\n\r\n").text


def test_a_non_grpc_response_is_an_unknown_error() -> None:
    block = HeaderEncoder().encode(((b":status", b"404"),))
    flags = h2.END_HEADERS | h2.END_STREAM
    page = met(h2.settings(), h2.frame(h2.HEADERS, flags, 1, block))
    assert page.code == Code.UNKNOWN
    assert "404" in page.text


def test_a_call_that_is_reset_is_unavailable() -> None:
    assert met(h2.settings(), h2.frame(h2.RST_STREAM, 0, 1, bytes(4))).code is Code.UNAVAILABLE
