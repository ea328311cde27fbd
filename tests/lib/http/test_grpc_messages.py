"""gRPC messages: framing, compression, size limits, and the number of messages per call."""

from __future__ import annotations

import gzip
import tracemalloc
import zlib
from typing import Any

import pytest

from dqlite_py.lib.http.grpc.messages import MessageAssembler
from dqlite_py.lib.http.grpc.service import CallContext, Code, GrpcError, GrpcMethod, MethodKind
from tests.kit.clients import raw_h2 as h2
from tests.lib.http.grpc_harness import LIMITS, CallResponse, Echo, PortHarness, serving

pytestmark = pytest.mark.usefixtures("unary_form")

UNARY, STREAM, BIDI = "/t.T/Unary", "/t.T/Stream", "/t.T/Bidi"
GZIP = (b"grpc-encoding", b"gzip")
MOST = LIMITS.max_message_bytes
PREFIX_BYTES = 5


def packed(payload: bytes) -> bytes:
    """Return ``payload`` compressed and with its length prefix."""
    squeezed = gzip.compress(payload)
    return b"\x01" + h2.u32(len(squeezed)) + squeezed


def call_echo(path: str, body: bytes, *fields: tuple[bytes, bytes], end: bool = True) -> CallResponse:
    """Make one call to an echo method, and return its response."""
    answers: list[CallResponse] = []

    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        answers.append(await peer.call(path, body, *fields, end=end))

    serving(scene, *Echo().methods)
    return answers[0]


@pytest.mark.parametrize("kind", [UNARY, STREAM, BIDI])
@pytest.mark.parametrize("payload", [b"", b"x", b"\x00" * 999])
def test_a_message_comes_back(kind: str, payload: bytes) -> None:
    answer = call_echo(kind, h2.message(payload))
    assert answer.head == {":status": "200", "content-type": "application/grpc"}
    assert answer.messages == [(0, payload)] * (3 if kind == STREAM else 1)
    assert answer.status == (Code.OK, "")
    assert answer.reset is None


@pytest.mark.parametrize("size", range(1, 14))
def test_a_message_may_be_split_anywhere(size: int) -> None:
    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        answer = await peer.call(UNARY, end=False)
        body = h2.message(b"question")
        for at in range(0, len(body), size):
            await peer.send(h2.data(1, body[at : at + size]))
            assert not answer.ended
        await peer.send(h2.data(1, end_stream=True))
        assert answer.messages == [(0, b"question")]

    serving(scene, *Echo().methods)


@pytest.mark.parametrize("kind", [UNARY, STREAM, BIDI])
def test_a_compressed_request_gets_a_compressed_response(kind: str) -> None:
    answer = call_echo(kind, packed(b"q" * 500), GZIP)
    assert answer.head["grpc-encoding"] == "gzip"
    for flag, message in answer.messages:
        assert flag == 1
        assert len(message) < 100
        assert gzip.decompress(message) == b"q" * 500
    assert len(answer.messages) in (1, 3)


def test_an_uncompressed_message_is_accepted_in_a_compressed_call() -> None:
    answer = call_echo(UNARY, h2.message(b"plain"), GZIP)
    assert gzip.decompress(answer.messages[0][1]) == b"plain"


@pytest.mark.parametrize("kind", [UNARY, STREAM, BIDI])
@pytest.mark.parametrize("encoding", ["snappy", "deflate", "GZIP"])
def test_an_unknown_encoding_gets_the_list_of_supported_ones(kind: str, encoding: str) -> None:
    answer = call_echo(kind, h2.message(b"x"), (b"grpc-encoding", encoding.encode()))
    code, text = answer.status
    assert code == Code.UNIMPLEMENTED
    assert text == f'grpc: Decompressor is not installed for grpc-encoding "{encoding}"'
    assert answer.head["grpc-accept-encoding"] == "gzip"
    assert answer.trailers_only


@pytest.mark.parametrize("fields", [(), ((b"grpc-encoding", b"identity"),)])
def test_a_compressed_message_needs_an_encoding(fields: Any) -> None:
    answer = call_echo(UNARY, packed(b"x"), *fields)
    text = "grpc: compressed flag set with identity or empty encoding"
    assert answer.status == (Code.INTERNAL, text)


@pytest.mark.parametrize("flag", [2, 0x80, 0xFF])
def test_other_flags_are_refused(flag: int) -> None:
    answer = call_echo(UNARY, bytes([flag]) + h2.u32(1) + b"x", GZIP)
    text = f"grpc: received unexpected payload format {flag}"
    assert answer.status == (Code.INTERNAL, text)


@pytest.mark.parametrize("damage", ["cut", "garbage", "empty"])
def test_invalid_compressed_data_is_rejected(damage: str) -> None:
    squeezed = gzip.compress(b"question" * 10)
    broken = {"cut": squeezed[:-1], "garbage": b"\xff" * 30, "empty": b""}[damage]
    answer = call_echo(UNARY, b"\x01" + h2.u32(len(broken)) + broken, GZIP)
    assert answer.status[0] == Code.INTERNAL
    assert answer.status[1].startswith("grpc: failed to decompress the received message: ")


@pytest.mark.parametrize("kind", [UNARY, STREAM, BIDI])
def test_the_largest_message_is_accepted_and_one_byte_more_is_not(kind: str) -> None:
    assert call_echo(kind, h2.message(bytes(MOST))).status == (Code.OK, "")
    text = f"grpc: received message larger than max ({MOST + 1} vs. {MOST})"
    assert call_echo(kind, h2.message(bytes(MOST + 1))).status == (Code.RESOURCE_EXHAUSTED, text)


def test_a_message_too_large_is_refused_by_its_prefix_alone() -> None:
    answer = call_echo(UNARY, h2.message(b"", declared=2**32 - 1), end=False)
    assert answer.status[0] == Code.RESOURCE_EXHAUSTED
    assert answer.reset == h2.NO_ERROR, "the client would send all of it"


def test_the_limit_holds_after_decompression() -> None:
    assert call_echo(UNARY, packed(bytes(MOST)), GZIP).status == (Code.OK, "")
    answer = call_echo(UNARY, packed(bytes(MOST + 1)), GZIP)
    text = f"grpc: message after decompression larger than max ({MOST + 1} vs. {MOST})"
    assert answer.status == (Code.RESOURCE_EXHAUSTED, text)


def test_a_compression_bomb_uses_no_more_memory_than_the_message_limit() -> None:
    bomb = zlib.compressobj(9, zlib.DEFLATED, 31)
    squeezed = b"".join(bomb.compress(bytes(1 << 20)) for _ in range(64)) + bomb.flush()
    assembler = MessageAssembler(1 << 20, gzip=True)
    tracemalloc.start()
    try:
        with pytest.raises(GrpcError, match="RESOURCE_EXHAUSTED"):
            assembler.feed(b"\x01" + h2.u32(len(squeezed)) + squeezed)
        assert tracemalloc.get_traced_memory()[1] < 4 << 20
    finally:
        tracemalloc.stop()


def test_an_incomplete_message_in_tiny_frames_has_little_memory_overhead() -> None:
    assembler = MessageAssembler(1 << 20, gzip=False)
    assembler.feed(h2.message(b"", declared=1 << 20))
    piece = 0
    tracemalloc.start()
    try:
        for piece in range(100_000):
            assembler.feed(b"%02d" % (piece % 100))
        assert tracemalloc.get_traced_memory()[0] < 600_000
    finally:
        tracemalloc.stop()
    assert len(assembler.buffer) == PREFIX_BYTES + 2 * (piece + 1)


@pytest.mark.parametrize("kind", [UNARY, STREAM])
@pytest.mark.parametrize("at_once", [True, False])
def test_a_second_message_in_a_single_request_call_is_rejected(kind: str, at_once: bool) -> None:
    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        message = h2.message(b"x")
        if at_once:
            answer = await peer.call(kind, message * 2)
        else:
            answer = await peer.call(kind, message, end=False)
            await peer.send(h2.data(1, message, end_stream=True))
        text = "grpc: more than one message in a unary request"
        assert answer.status == (Code.INTERNAL, text)
        assert answer.trailers_only

    echo = Echo()
    serving(scene, *echo.methods)
    assert echo.calls == []


@pytest.mark.parametrize("kind", [UNARY, STREAM])
@pytest.mark.parametrize("body", [b"", b"\0", h2.message(b"whole")[:-1]])
def test_a_request_without_a_complete_message_is_rejected(kind: str, body: bytes) -> None:
    answer = call_echo(kind, body)
    assert answer.status == (Code.INTERNAL, "grpc: the request ended without a message")


@pytest.mark.parametrize("rest", [b"\0", h2.message(b"cut")[:-1]])
def test_a_request_with_trailing_bytes_is_rejected(rest: bytes) -> None:
    answer = call_echo(UNARY, h2.message(b"whole") + rest)
    assert answer.status[0] == Code.INTERNAL


def test_a_request_stream_may_be_empty_but_not_truncated() -> None:
    assert call_echo(BIDI, b"").status == (Code.OK, "")
    answer = call_echo(BIDI, h2.message(b"whole") + h2.message(b"cut")[:-1])
    assert answer.messages == [(0, b"whole")]
    assert answer.status == (Code.INTERNAL, "unexpected EOF")


@pytest.mark.parametrize(
    ("kind", "words"),
    [
        (MethodKind.UNARY, "grpc: error unmarshalling request:"),
        (MethodKind.SERVER_STREAM, "grpc: failed to unmarshal the received message"),
        (MethodKind.BIDI, "grpc: failed to unmarshal the received message"),
    ],
)
def test_undecodable_requests_are_rejected_with_the_reason(kind: MethodKind, words: str) -> None:
    def decode(_data: bytes) -> Any:
        raise ValueError("no such thing")

    async def never(_request: Any, _call: CallContext) -> bytes:
        raise AssertionError

    async def reads(requests: Any, _send: Any, _call: CallContext) -> None:
        async for _ in requests:
            raise AssertionError

    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        answer = await peer.call("/t.T/Never", h2.message(b"x"))
        assert answer.status == (Code.INTERNAL, f"{words} no such thing")

    handler = reads if kind is MethodKind.BIDI else never
    site = serving(scene, GrpcMethod("/t.T/Never", kind, decode, handler))
    assert site.failures == [], "a client's mistake was reported as the server's"


@pytest.mark.parametrize("kind", [MethodKind.UNARY, MethodKind.SERVER_STREAM])
def test_a_handler_that_returns_a_non_message_fails_the_call(kind: MethodKind) -> None:
    async def unary(_request: bytes, _call: CallContext) -> Any:
        return None

    async def stream(_request: bytes, send: Any, _call: CallContext) -> None:
        await send(None)

    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        answer = await peer.call("/t.T/Odd", h2.message(b"x"))
        assert answer.status[0] == Code.INTERNAL

    handler = unary if kind is MethodKind.UNARY else stream
    site = serving(scene, GrpcMethod("/t.T/Odd", kind, bytes, handler))
    assert site.handled == [("/t.T/Odd", Code.INTERNAL)]
    assert len(site.failures) == 1


def test_a_response_of_any_size_is_sent() -> None:
    size = 3_000_000

    async def large(_request: bytes, _call: CallContext) -> bytes:
        return bytes(size)

    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        answer = await peer.call("/t.T/Large", h2.message(b"x"))
        for _ in range(10):
            await peer.send()
        assert answer.messages == [(0, bytes(size))]
        assert answer.status == (Code.OK, "")

    serving(scene, GrpcMethod("/t.T/Large", MethodKind.UNARY, bytes, large))
