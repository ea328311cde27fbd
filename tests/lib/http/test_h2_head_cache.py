"""The memory for request heads and their caches is bounded, whatever the peer sends."""

from __future__ import annotations

import tracemalloc

import hpack
import pytest

from dqlite_py.lib.http.h2.request_head import HeaderFields, MalformedHeaders, RequestHeadParser
from dqlite_py.lib.http.h2.settings import H2Limits
from tests.kit.clients import raw_h2 as h2
from tests.lib.http.h2_harness import H2Harness

PSEUDO = ((b":method", b"POST"), (b":scheme", b"http"), (b":path", b"/a/B"))


def heads(kind: str) -> list[HeaderFields]:
    """Return 2,000 different heads."""
    many = []
    for number in range(2_000):
        mark = b"%05d" % number
        if kind == "long values":
            many.append((*PSEUDO, (b"x-value", mark * 4_000)))
        elif kind == "long paths":
            many.append((*PSEUDO[:2], (b":path", b"/" + mark * 4_000)))
        elif kind == "long names":
            many.append((*PSEUDO, (mark * 4_000, b"")))
        else:
            fields = tuple((b"x-%d-%d" % (number, at), mark * 5) for at in range(100))
            many.append((*PSEUDO, *fields))
    return many


@pytest.mark.sampled
@pytest.mark.parametrize("kind", ["long values", "long paths", "long names", "many fields"])
def test_the_cache_of_heads_is_bounded(kind: str) -> None:
    reader = RequestHeadParser()
    tracemalloc.start()
    try:
        for fields in heads(kind):
            reader.parse(fields)
        del fields
        assert tracemalloc.get_traced_memory()[0] < 1_000_000
    finally:
        tracemalloc.stop()


def large(number: int) -> bytes:
    return h2.headers(number, [*h2.REQUEST, (b"x-large", b"v" * 10_000)])


def test_large_heads_of_open_streams_are_bounded_and_small_ones_are_not() -> None:
    talk = H2Harness(H2Limits(max_large_heads_bytes=105_000))
    for number in range(1, 100, 2):
        talk.send(large(number))
    assert len(talk.events.requests) == 10
    heard = talk.send(large(101))
    assert [(one.kind, one.code) for one in heard] == [(h2.RST_STREAM, h2.REFUSED_STREAM)]
    talk.send(*(h2.headers(number) for number in range(103, 503, 2)))
    assert len(talk.events.requests) == 210
    talk.send(h2.rst_stream(1), h2.rst_stream(3))
    talk.send(large(1001), large(1003), large(1005))
    assert [stream.id for stream in talk.events.requests[210:]] == [1001, 1003]
    talk.assert_alive()


def test_large_heads_in_sequence_are_not_limited() -> None:
    talk = H2Harness(H2Limits(max_large_heads_bytes=15_000))
    for number in range(1, 1_000, 2):
        talk.send(large(number))
        talk.respond(number)
        talk.send(h2.rst_stream(number))
    assert len(talk.events.requests) == 500


def test_headers_repeated_by_index_count_at_full_size() -> None:
    """A 20-byte block can reference 60 kB of headers, which the handler then copies."""
    talk = H2Harness(H2Limits(max_large_heads_bytes=100_000))
    entry = b"\x40" + h2.field(b"x-large", b"v" * 3_000)[1:]
    talk.send(h2.headers(1, h2.block(h2.REQUEST) + entry))
    for number in (3, 5, 7):
        talk.send(h2.headers(number, h2.block(h2.REQUEST) + bytes([0x80 | 62]) * 15))
    assert [stream.id for stream in talk.events.requests] == [1, 3, 5]


def test_a_repeated_head_is_parsed_once() -> None:
    reader = RequestHeadParser()
    fields = (*PSEUDO, (b"grpc-timeout", b"1S"))
    assert reader.parse(fields) is reader.parse(tuple(fields[:]))


def test_an_uncached_head_is_validated_every_time() -> None:
    reader = RequestHeadParser()
    bad = (*PSEUDO, (b"x-bad", b"\n" + b"v" * 1_000))
    for _ in range(3):
        with pytest.raises(MalformedHeaders):
            reader.parse(bad)


def test_requests_of_grpc_go_share_a_head_although_their_timeouts_differ() -> None:
    talk, encoder = H2Harness(), hpack.Encoder()
    # The table overflows several times, and the client refers to earlier timeouts by their index.
    for number in range(500):
        timeout = b"339%05du" % (number * 7919 % 150 if number % 3 else 0)
        talk.send(h2.headers(2 * number + 1, encoder.encode([*PSEUDO, (b"grpc-timeout", timeout), (b"x-last", b"1")])))
    first, *others = (stream.head for stream in talk.events.requests)
    assert first.fields == ((b"grpc-timeout", b"33999999u"), (b"x-last", b"1"))
    assert [head is first for head in others] == [True] * 499


@pytest.mark.parametrize(
    ("sent", "parsed"),
    [
        (b"100001u", b"100999u"),
        (b"1000001u", b"1009999u"),
        (b"10000001u", b"10099999u"),
        *((same, same) for same in (b"999999u", b"99999999u", b"10001u", b"00100001u", b"10000001n", b"1234567m")),
        *((same, same) for same in (b"1234_567u", b"u", b"")),
    ],
)
def test_only_long_timeouts_are_rounded_and_never_down(sent: bytes, parsed: bytes) -> None:
    talk = H2Harness()
    talk.send(h2.headers(1, [*PSEUDO, (b"x-other", sent), (b"grpc-timeout", sent)]))
    assert talk.events.requests[0].head.fields == ((b"x-other", sent), (b"grpc-timeout", parsed))
