"""Wire-format edge cases of gRPC: status messages, concatenated gzip data and HTTP methods."""

from __future__ import annotations

import gzip
from urllib.parse import unquote

import pytest

from dqlite_py.lib.http.grpc.call import parse_call_headers
from dqlite_py.lib.http.grpc.messages import MESSAGE_PREFIX, MessageAssembler, percent_encode
from dqlite_py.lib.http.grpc.service import CallContext, Code, GrpcError, GrpcMethod, MethodKind
from dqlite_py.lib.http.h2.request_head import RequestHead, RequestHeadParser


@pytest.mark.parametrize("text", ["", "plain text", " before", "behind ", " ", "100 %", "größer ", "a\tb\n", "\x7f"])
def test_a_status_message_is_a_valid_header_value_and_round_trips(text: str) -> None:
    value = percent_encode(text)
    assert value == value.strip()
    assert all(0x20 <= octet <= 0x7E for octet in value)
    assert unquote(value.decode("ascii")) == text


@pytest.mark.parametrize("more", [gzip.compress(b"more", mtime=0), b"garbage", b"\x00"])
def test_a_compressed_message_with_trailing_data_is_rejected(more: bytes) -> None:
    packed = gzip.compress(b"message", mtime=0)
    whole = MESSAGE_PREFIX.pack(1, len(packed)) + packed
    assert MessageAssembler(1000, gzip=True).feed(whole) == [b"message"]
    packed += more
    with pytest.raises(GrpcError, match="failed to decompress"):
        MessageAssembler(1000, gzip=True).feed(MESSAGE_PREFIX.pack(1, len(packed)) + packed)


@pytest.mark.parametrize("verb", [b"GET", b"PUT", b"post", b"\xff"])
def test_a_call_must_use_post(verb: bytes) -> None:
    async def handler(_request: bytes, _call: CallContext) -> bytes:
        return b""

    methods = {b"/a.B/C": GrpcMethod("/a.B/C", MethodKind.UNARY, bytes, handler)}

    def head(method: bytes) -> RequestHead:
        return RequestHeadParser().parse(((b":method", method), (b":scheme", b"http"), (b":path", b"/a.B/C")))

    assert parse_call_headers(head(b"POST"), methods, None).method is methods[b"/a.B/C"]
    refused = parse_call_headers(head(verb), methods, None)
    assert refused.method is None
    assert refused.error is not None
    assert refused.error.code is Code.INTERNAL
