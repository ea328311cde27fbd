"""The metadata of gRPC requests, and the encoding of statuses."""

from __future__ import annotations

import base64
from typing import Any
from urllib.parse import unquote

import pytest

from dqlite_py.lib.http.grpc.messages import percent_encode
from dqlite_py.lib.http.grpc.service import CallContext, Code, GrpcError, GrpcMethod, MethodKind
from tests.kit.clients import raw_h2 as h2
from tests.lib.http.grpc_harness import CallResponse, Echo, PortHarness, serving

pytestmark = pytest.mark.usefixtures("unary_form")

UNARY = "/t.T/Unary"
QUESTION = h2.message(b"?")


def called(*fields: tuple[bytes, bytes], path: str = UNARY) -> tuple[Echo, CallResponse]:
    """Make one call with these headers."""
    echo, answers = Echo(), []

    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        answers.append(await peer.call(path, QUESTION, *fields))

    serving(scene, *echo.methods)
    return echo, answers[0]


def test_a_handler_gets_the_metadata_without_the_protocol_headers() -> None:
    echo, _ = called(
        (b"token", b"abc"),
        (b"grpc-timeout", b"9S"),
        (b"user-agent", b"test"),
        (b"grpc-accept-encoding", b"gzip"),
        (b"hasleader", b"true"),
    )
    assert echo.calls[0].metadata == {"token": "abc", "hasleader": "true"}
    assert echo.calls[0].time_to_deadline_s == 9.0


def test_the_first_value_of_a_repeated_key_is_used() -> None:
    echo, _ = called((b"token", b"first"), (b"token", b"second"))
    assert echo.calls[0].metadata == {"token": "first"}


def test_calls_without_metadata_and_deadline_have_none() -> None:
    echo, _ = called()
    assert echo.calls == [CallContext({}, None, None, client_address="198.51.100.1", accepts_lazy_message=True)]


def test_equal_headers_are_parsed_only_once() -> None:
    echo = Echo()

    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        for token in (b"a", b"a", b"b", b"a"):
            await peer.call(UNARY, QUESTION, (b"token", token))

    serving(scene, *echo.methods)
    assert [call.metadata["token"] for call in echo.calls] == ["a", "a", "b", "a"]
    assert echo.calls[0] is echo.calls[1]


@pytest.mark.parametrize("octets", [b"", b"\0", b"\0\xff", b"\0\xff\n", bytes(range(256))])
@pytest.mark.parametrize("padded", [True, False])
def test_binary_values_are_decoded_padded_or_not(octets: bytes, padded: bool) -> None:
    text = base64.b64encode(octets)
    echo, answer = called((b"x-bin", text if padded else text.rstrip(b"=")))
    assert echo.calls[0].metadata == {"x-bin": octets}
    assert answer.status == (Code.OK, "")


@pytest.mark.parametrize("joined", [b"AAE=,AgM=", b"AAE,AgM", b"AAE=,", b"AAE=,!"])
def test_the_first_of_joined_binary_values_is_used(joined: bytes) -> None:
    echo, _ = called((b"x-bin", joined))
    assert echo.calls[0].metadata == {"x-bin": b"\0\1"}


@pytest.mark.parametrize("text", [b"A", b"AAAAA", b"!!!!", b"AA=A", b"A-_A", b"AAAA=", b"AA AA"])
def test_a_malformed_binary_value_ends_the_call(text: bytes) -> None:
    echo, answer = called((b"x-bin", text))
    assert answer.status == (Code.INTERNAL, "malformed binary metadata in header x-bin")
    assert answer.trailers_only
    assert echo.calls == []


@pytest.mark.parametrize("value", ["caf\u00e9", b"caf\xe9"])
def test_a_text_value_that_is_not_utf_8_stays_as_it_is(value: str | bytes) -> None:
    octets = value.encode() if isinstance(value, str) else value
    echo, answer = called((b"x-text", octets))
    assert answer.status == (Code.OK, "")
    assert echo.calls[0].metadata == {"x-text": value}


@pytest.mark.parametrize(
    ("path", "text"),
    [
        ("/t.T/Nothing", "unknown method Nothing for service t.T"),
        ("/u.U/Unary", "unknown service u.U"),
        ("/Unary", 'malformed method name: "/Unary"'),
        ("/", 'malformed method name: "/"'),
        ("/t.T/Unary/", "unknown service t.T/Unary"),
    ],
)
def test_unknown_methods_are_unimplemented(path: str, text: str) -> None:
    echo, answer = called(path=path)
    assert answer.status == (Code.UNIMPLEMENTED, text)
    assert answer.trailers_only
    assert answer.head[":status"] == "200"
    assert echo.calls == []


@pytest.mark.parametrize(
    ("content_type", "is_grpc"),
    [
        (b"application/grpc", True),
        (b"application/grpc+proto", True),
        (b"application/grpc;charset=utf-8", True),
        (b"application/grpc-web", False),
        (b"application/json", False),
    ],
)
def test_the_content_type_decides_whether_a_request_is_grpc(content_type: bytes, is_grpc: bool) -> None:
    async def page(_request: Any, response: Any) -> None:
        await response.start(415, [])

    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        fields = [pair for pair in h2.request_fields(UNARY.encode()) if pair[0] != b"content-type"]
        fields.append((b"content-type", content_type))
        await peer.send(h2.headers(1, fields), h2.data(1, QUESTION, end_stream=True))
        assert peer.answers[1].head[":status"] == ("200" if is_grpc else "415")

    serving(scene, *Echo().methods, web=page)


TEXTS = (
    "plain",
    "100%",
    "line\nfeed\r",
    "tab\t",
    "schlüssel",
    "鍵 not found",
    "\x7f\x00",
    "~ !\"#$&'()*+,-./:;<=>?@[]^_`{|}",
    "%41",
)


@pytest.mark.parametrize("text", TEXTS)
def test_a_status_message_may_have_any_characters(text: str) -> None:
    travelling = percent_encode(text)
    assert all(0x20 <= octet <= 0x7E for octet in travelling)
    assert unquote(travelling.decode("ascii")) == text


def test_status_messages_are_percent_encoded_as_utf_8() -> None:
    assert percent_encode("a%é~") == b"a%25%C3%A9~"


def test_a_lone_surrogate_in_a_status_message_is_harmless() -> None:
    assert percent_encode("\udc80") == b"?"


@pytest.mark.parametrize("code", [code for code in Code if code is not Code.OK])
def test_a_handlers_grpc_error_becomes_the_status(code: Code) -> None:
    async def refuses(_request: bytes, _call: CallContext) -> bytes:
        raise GrpcError(code, "because of ü")

    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        answer = await peer.call("/t.T/Refuses", QUESTION)
        assert answer.status == (code, "because of %C3%BC")
        assert answer.trailers_only

    site = serving(scene, GrpcMethod("/t.T/Refuses", MethodKind.UNARY, bytes, refuses))
    assert site.handled == [("/t.T/Refuses", code)]
    assert site.failures == []


@pytest.mark.parametrize("sent", [0, 2])
def test_a_handlers_exception_is_sent_and_reported(sent: int) -> None:
    async def fails(_request: bytes, send: Any, _call: CallContext) -> None:
        for _ in range(sent):
            await send(b"one")
        raise ValueError("oh")

    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        answer = await peer.call("/t.T/Fails", QUESTION)
        assert answer.status == (Code.INTERNAL, "broken: oh")
        assert len(answer.messages) == sent
        assert answer.trailers_only == (not sent)

    site = serving(scene, GrpcMethod("/t.T/Fails", MethodKind.SERVER_STREAM, bytes, fails))
    assert site.failures == [("/t.T/Fails", "ValueError('oh')")]


def test_a_stream_without_messages_has_a_head_and_trailers() -> None:
    async def silent(_request: bytes, _send: Any, _call: CallContext) -> None:
        return

    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        answer = await peer.call("/t.T/Silent", QUESTION)
        assert [list(one) for one in answer.fields] == [[":status", "content-type"], ["grpc-status"]]

    serving(scene, GrpcMethod("/t.T/Silent", MethodKind.SERVER_STREAM, bytes, silent))


def test_handlers_get_the_common_name_of_the_client_certificate() -> None:
    echo = Echo()
    certificate = {"subject": ((("organizationName", "o"),), (("commonName", "root"),))}

    async def scene(site: PortHarness) -> None:
        site_peer = site.arrive(sslcontext=object(), peercert=certificate)
        from_root = type(await site.connect())(site_peer)
        await from_root.send(h2.PREFACE, h2.settings())
        await from_root.call(UNARY, QUESTION)

    serving(scene, *echo.methods)
    assert [call.certificate_name for call in echo.calls] == ["root"]
