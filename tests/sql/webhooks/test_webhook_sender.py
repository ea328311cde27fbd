"""The HTTP client of webhooks, with well-behaved and hostile receivers on loopback."""

from __future__ import annotations

import asyncio
import socket
import ssl
from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path

import pytest

from dqlite_py.sql.webhooks import sender
from dqlite_py.sql.webhooks.sender import NO_RESPONSE, DeliveryFailed, HttpSender, RequestFailed
from harness.pki import Authority

BODY = b"{}"
OK = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok"
CLOSE = b"close"  # after a response: the receiver closes the connection without announcing it


def exchange(
    responses: Sequence[bytes], posts: int = 1, context: ssl.SSLContext | None = None, ca_pem: str = ""
) -> tuple[list[str], int]:
    """Post to a receiver that sends ``responses`` on each connection; return the results and the connection count."""
    handlers: list[asyncio.Task[None]] = []

    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer), suppress(OSError, asyncio.IncompleteReadError):
            for response in responses:
                if response == CLOSE:
                    return
                await reader.readuntil(b"\r\n\r\n" + BODY)
                writer.write(response)
            await reader.read()

    async def post(client: HttpSender) -> str:
        try:
            await client.post([], BODY)
        except DeliveryFailed as failure:
            assert "hush" not in failure.reason
            return failure.state
        return "ok"

    async def main() -> list[str]:
        def accept(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            handlers.append(asyncio.create_task(serve(reader, writer)))

        async with await asyncio.start_server(accept, "127.0.0.1", 0, ssl=context) as server:
            url = f"{'https' if context else 'http'}://127.0.0.1:{server.sockets[0].getsockname()[1]}/hush"
            with closing(HttpSender(url, ca_pem)) as client:
                results = [await post(client) for _ in range(posts)]
            await asyncio.gather(*handlers)
            return results

    return asyncio.run(main()), len(handlers)


@pytest.mark.parametrize(
    ("responses", "connections"),
    [
        pytest.param([OK, b"HTTP/1.1 100 Continue\r\n\r\nHTTP/1.1 204 No Content\r\n\r\n"], 1, id="keep-alive"),
        pytest.param([OK, CLOSE], 2, id="closed while idle"),
        pytest.param([b"HTTP/1.0 200 OK\r\n\r\n", CLOSE], 2, id="HTTP/1.0"),
        pytest.param([OK + OK], 2, id="an unrequested response"),
        pytest.param([b"HTTP/1.1 200 OK\r\ncontent-length: 999999999\r\n\r\n" + b"x" * 100_000], 2, id="a huge body"),
    ],
)
def test_a_success_counts_and_only_a_clean_connection_is_reused(responses: list[bytes], connections: int) -> None:
    assert exchange(responses, posts=2) == (["ok", "ok"], connections)


@pytest.mark.parametrize(
    ("response", "state"),
    [
        pytest.param(b"HTTP/1.1 500 hush\r\ncontent-length: 4\r\n\r\nhush", "response", id="an error"),
        pytest.param(b"HTTP/1.1 307 Moved\r\nlocation: /other\r\n\r\n", "response", id="a redirect"),
        pytest.param(b"hush\r\n\r\n", "response", id="not HTTP"),
        pytest.param(b"HTTP/1.1 101 Switching\r\nupgrade: hush\r\n\r\n", "response", id="an upgrade"),
        pytest.param(b"HTTP/1.1 200 OK\r\n" + b"hush: 1\r\n" * 10_000, "response", id="endless headers"),
        pytest.param(b"HTTP/1.1 100 Continue\r\n\r\n" * 100, "response", id="endless informational responses"),
        pytest.param(CLOSE, "connection", id="no response"),
    ],
)
def test_any_other_response_is_a_failure(response: bytes, state: str) -> None:
    assert exchange([response]) == ([state], 1)


@pytest.mark.parametrize(
    ("response", "status", "retry_after"),
    [(b"HTTP/1.1 413 Too Large\r\nRetry-After: 7\r\n\r\n", 413, "7"), (b"", NO_RESPONSE, "")],
)
def test_a_receiver_may_close_before_it_has_read_the_body(response: bytes, status: int, retry_after: str) -> None:
    async def serve(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with closing(writer):
            await reader.readuntil(b"\r\n\r\n")
            writer.write(response)

    async def main() -> None:
        async with await asyncio.start_server(serve, "127.0.0.1", 0) as server:
            with closing(HttpSender(f"http://127.0.0.1:{server.sockets[0].getsockname()[1]}", "")) as client:
                await client.post([], bytes(4 << 20))

    with pytest.raises(RequestFailed) as failure:
        asyncio.run(main())
    assert (failure.value.status, failure.value.retry_after) == (status, retry_after)


def test_a_refused_connection_says_nothing_about_the_request() -> None:
    with socket.socket() as unused:
        unused.bind(("127.0.0.1", 0))
        with pytest.raises(DeliveryFailed) as failure:
            asyncio.run(HttpSender(f"http://127.0.0.1:{unused.getsockname()[1]}", "").post([], BODY))
    assert not isinstance(failure.value, RequestFailed)


def test_an_incomplete_response_times_out(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sender, "REQUEST_TIMEOUT_S", 0.2)
    assert exchange([b"HTTP/1.1 200 OK\r\n"])[0] == ["timeout"]


@pytest.mark.parametrize(
    ("host", "is_trusted", "state"), [("127.0.0.1", True, "ok"), ("127.0.0.1", False, "tls"), ("other", True, "tls")]
)
def test_the_certificate_is_verified(tmp_path: Path, host: str, is_trusted: bool, state: str) -> None:
    authority = Authority(tmp_path)
    pair, context = authority.issue("receiver", [host]), ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER)
    context.load_cert_chain(pair.certificate, pair.key)
    assert exchange([OK], context=context, ca_pem=authority.path.read_text() if is_trusted else "")[0] == [state]
