"""A short run of ``tests.lib.http.fuzz`` with fixed seeds, and regression tests for its findings."""

from __future__ import annotations

import pytest

from dqlite_py.lib.http.h2.settings import H2Limits
from tests.kit.clients import raw_h2 as h2
from tests.lib.http.fuzz import KINDS, run_conversation
from tests.lib.http.h2_harness import H2Harness

FOUND = (
    "frames:1:14",
    "frames:1:20",
    "frames:1:29",
    "frames:1:144",
    "client:1:227",
    "client:101:419",
    "client:101:1259",
)


@pytest.mark.sampled
@pytest.mark.parametrize("number", range(8))
@pytest.mark.parametrize("kind", KINDS)
def test_random_conversations_keep_every_invariant(kind: str, number: int) -> None:
    assert run_conversation(kind, 2026, number) > 0


@pytest.mark.parametrize("found", FOUND)
def test_previously_failing_conversations_pass(found: str) -> None:
    kind, seed, number = found.split(":")
    run_conversation(kind, int(seed), int(number))


def test_a_stream_that_we_reset_is_not_reset_again() -> None:
    """Found by frames:1:14: a second error on a stream caused a second RST_STREAM."""
    talk = H2Harness()
    talk.send(h2.headers(1))
    talk.assert_stream_error(1, h2.window_update(1, 0), code=h2.PROTOCOL_ERROR)
    assert talk.send(h2.window_update(1, 0), h2.priority(1, 1)) == []
    talk.assert_alive()


def test_the_last_stream_id_of_goaway_does_not_grow() -> None:
    """Found by frames:1:20 and frames:1:29: a second GOAWAY admitted streams opened in between."""
    talk = H2Harness()
    talk.send(h2.headers(1))
    talk.connection.announce_shutdown()
    talk.connection.refuse_new_streams()
    assert [one.last_stream_id for one in talk.receive()] == [h2.LARGEST_WINDOW, 1]
    assert [one.code for one in talk.send(h2.headers(3))] == [h2.REFUSED_STREAM]
    talk.connection.refuse_new_streams()
    talk.connection.announce_shutdown()
    assert talk.receive() == []
    assert [one.code for one in talk.send(h2.headers(5))] == [h2.REFUSED_STREAM]


@pytest.mark.parametrize("frame", [h2.window_update(5, 0), h2.priority(5, 5), h2.priority(2, 2)])
def test_a_stream_that_never_began_is_not_reset(frame: bytes) -> None:
    H2Harness().assert_connection_error(frame, code=h2.PROTOCOL_ERROR)


def test_a_body_ends_although_no_window_is_left() -> None:
    """END_STREAM used to wait for a window that a client with the complete body need not open."""
    talk = H2Harness()
    talk.send(h2.settings((h2.INITIAL_WINDOW_SIZE, 6)), h2.headers(1, end_stream=True))
    stream, encode = talk.stream(1), talk.connection.encoder.encode
    talk.connection.sender.is_writable = False
    talk.connection.send_headers(stream, encode([(b":status", b"200")]), end=False)
    talk.connection.send_data(stream, b"answer", end=False)
    talk.connection.send_data(stream, b"", end=True)
    assert [one.kind for one in talk.receive()] == [h2.HEADERS]
    talk.connection.sender.is_writable = True
    talk.connection.send_queued_data()
    [frame] = talk.receive()
    assert (frame.payload, frame.flags) == (b"answer", h2.END_STREAM)
    assert not talk.connection.streams


def test_the_end_of_a_body_waits_for_a_negative_window() -> None:
    """Found by client:101:419: the h2 library disconnects at an empty frame in that state."""
    talk = H2Harness()
    talk.send(h2.headers(1, end_stream=True))
    stream, encode = talk.stream(1), talk.connection.encoder.encode
    talk.connection.send_headers(stream, encode([(b":status", b"200")]), end=False)
    talk.connection.send_data(stream, b"answer", end=False)
    talk.send(h2.settings((h2.INITIAL_WINDOW_SIZE, 0)))
    talk.connection.send_data(stream, b"", end=True)
    assert talk.send(h2.window_update(1, 5)) == []
    assert [one.flags for one in talk.send(h2.window_update(1, 2))] == [h2.END_STREAM]


def test_no_window_is_opened_for_a_stream_that_is_gone() -> None:
    """Found by client:101:1259: data acknowledged after the reset caused a WINDOW_UPDATE."""
    talk = H2Harness()
    talk.send(h2.headers(1), *[h2.data(1, bytes(h2.DEFAULT_FRAME))] * 6)
    stream = talk.stream(1)
    talk.send(h2.rst_stream(1))
    talk.connection.acknowledge_data(stream, 6 * h2.DEFAULT_FRAME)
    assert talk.receive() == []


def test_the_first_frame_of_a_header_block_counts_against_the_limit() -> None:
    """Found by octets:1002:18: only CONTINUATION frames were checked against the limit."""
    talk = H2Harness(H2Limits(max_header_block_bytes=1_000))
    talk.assert_connection_error(h2.headers(1, bytes(1_001), end_headers=False), code=h2.ENHANCE_YOUR_CALM)


def test_many_window_sizes_in_one_settings_frame_visit_each_stream_once() -> None:
    talk = H2Harness()
    talk.send(*(h2.headers(number, end_stream=True) for number in range(1, 1_000, 2)))
    steps = 0
    widen = talk.connection.sender.increase_window

    class Counting(type(talk.connection.sender)):  # type: ignore[misc]
        __slots__ = ()

        def increase_window(self, stream: object, increment: int) -> None:
            nonlocal steps
            steps += 1
            widen(stream, increment)  # type: ignore[arg-type]

    talk.connection.sender.__class__ = Counting
    sizes = [(h2.INITIAL_WINDOW_SIZE, size) for size in range(2_000)]
    talk.send(h2.settings(*sizes, (h2.INITIAL_WINDOW_SIZE, 3)))
    assert steps == 500
    assert {stream.send_window for stream in talk.connection.streams.values()} == {3}


def test_resets_in_response_to_ours_are_not_an_attack() -> None:
    """A client whose streams all end early resets each of them, as grpc-go does."""
    talk = H2Harness()
    count = talk.limits.reset_rate.burst + 500
    numbers = range(1, 2 * count, 2)
    talk.send(*(h2.headers(number) for number in numbers))
    for number in numbers:
        encode = talk.connection.encoder.encode
        talk.connection.send_headers(talk.stream(number), encode([(b":status", b"200")]), end=True)
    assert sum(one.kind == h2.RST_STREAM for one in talk.receive()) == count
    talk.send(*(h2.rst_stream(number, h2.NO_ERROR) for number in numbers))
    assert talk.events.end is None
    talk.assert_alive()


@pytest.mark.parametrize("frame", [h2.ping(ack=True), h2.settings(ack=True)])
def test_a_flood_of_acknowledgements_is_an_attack(frame: bytes) -> None:
    talk = H2Harness()
    talk.assert_connection_error(*[frame] * (H2Limits().empty_frame_rate.burst + 1), code=h2.ENHANCE_YOUR_CALM)
