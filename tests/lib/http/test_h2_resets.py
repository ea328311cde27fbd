"""Rapid resets are throttled and end the connection, but late cancellations are not penalized."""

from __future__ import annotations

import asyncio

import pytest

from dqlite_py.lib.http.connections import ConnectionLimits
from dqlite_py.lib.http.h2.settings import H2Limits
from dqlite_py.lib.http.h2_protocol import SLICE_BYTES, THROTTLED_SLICE_BYTES
from tests.kit.clients import raw_h2 as h2
from tests.kit.fakes.transport import settle
from tests.lib.http.grpc_harness import Echo, PortHarness, PortTransport, serving
from tests.lib.http.h2_harness import H2Harness

LIMITS = H2Limits()
MANY = 9_999  # just below the limit of concurrent streams
BLOCK = h2.block(h2.request_fields(b"/t.T/Waits"))
FLOODERS = 50
COUNT = LIMITS.reset_rate.burst + 500


def ids(count: int, first: int = 1) -> range:
    return range(first, first + 2 * count, 2)


def requests(numbers: range) -> bytes:
    return b"".join(h2.headers(one) for one in numbers)


def resets(numbers: range) -> bytes:
    return b"".join(h2.rst_stream(one) for one in numbers)


def test_rapid_resets_end_the_connection() -> None:
    talk = H2Harness()
    talk.assert_connection_error(rapid(LIMITS.reset_rate.burst + 1), code=h2.ENHANCE_YOUR_CALM)


@pytest.mark.parametrize("age_s", [0.0, LIMITS.free_reset_age_s - 0.01])
def test_early_resets_are_penalized_however_many_streams_are_open(age_s: float) -> None:
    talk = H2Harness()
    talk.send(requests(ids(MANY)))
    talk.now_s += age_s
    talk.assert_connection_error(resets(ids(MANY)), code=h2.ENHANCE_YOUR_CALM)


def test_thousands_of_late_cancellations_are_not_penalized() -> None:
    talk = H2Harness()
    for first in (1, 2 * MANY + 1):
        talk.send(requests(ids(MANY, first)))
        talk.now_s += LIMITS.free_reset_age_s
        talk.send(resets(ids(MANY, first)))
        assert len(talk.connection.streams) == 0
    talk.assert_alive()


def test_resets_at_a_known_deadline_are_not_rapid_resets() -> None:
    """Over gRPC: the server ends the calls a moment before the client resets them."""

    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        fields = h2.request_fields(b"/t.T/Waits", (b"grpc-timeout", b"100m"))
        for number in ids(COUNT):
            peer.transport.receive(h2.headers(number, fields))
            peer.transport.receive(h2.data(number, h2.message(b"?"), end_stream=True))
        await asyncio.sleep(0.2)
        peer.transport.receive(resets(ids(COUNT)))
        await settle()
        peer.hear()
        assert peer.goaways == []
        assert not peer.transport.closing

    serving(scene, *Echo().methods)


def test_resets_of_an_ended_stream_count_once_they_outnumber_the_streams() -> None:
    talk = H2Harness()
    talk.send(h2.headers(2**30 + 1, end_stream=True))  # skipped ids earn nothing
    talk.respond(2**30 + 1)
    talk.send(h2.rst_stream(2**30 + 1))
    repeats = h2.rst_stream(2**30 + 1) * (LIMITS.empty_frame_rate.burst + 1)
    talk.assert_connection_error(repeats, code=h2.ENHANCE_YOUR_CALM)


def test_resets_that_cross_the_responses_are_free() -> None:
    talk = H2Harness()
    numbers = ids(2 * LIMITS.empty_frame_rate.burst)
    for number in numbers:
        talk.send(h2.headers(number, end_stream=True))
        talk.respond(number)
    talk.send(resets(numbers))
    assert not talk.connection.is_throttled(talk.now_s)


def test_a_stream_that_is_cancelled_after_its_response_is_free() -> None:
    """etcd's Go client does this for each ``KeepAliveOnce``."""

    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        for _ in range(COUNT):
            response = await peer.call("/t.T/Bidi", h2.message(b"renew"), end=False)
            assert response.messages == [(0, b"renew")]
            peer.transport.receive(h2.rst_stream(peer.number(response)))
        assert not peer.transport.protocol.is_throttled
        assert peer.goaways == []

    serving(scene, *Echo().methods)


def test_a_call_with_a_short_deadline_may_be_reset_before_the_server_has_read_its_request() -> None:
    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        fields = h2.block(h2.request_fields(b"/t.T/Waits", (b"grpc-timeout", b"20m")))
        for number in ids(COUNT):
            peer.transport.receive(h2.headers(number, fields) + h2.rst_stream(number))
        assert not peer.transport.protocol.is_throttled

    serving(scene, *Echo().methods)


@pytest.mark.parametrize("without_request", [False, True])
def test_cancelled_requests_throttle_the_peer_but_never_disconnect_it(without_request: bool) -> None:
    talk = H2Harness()
    for number in ids(3 * LIMITS.cancel_rate.burst):
        has_request = not without_request or number % 4 == 1  # a cancellation can overtake its request
        talk.send(h2.headers(number, end_stream=has_request) + h2.rst_stream(number))
    assert talk.connection.is_throttled(talk.now_s)
    assert not talk.connection.is_throttled(talk.now_s + 0.1)
    talk.assert_alive()


def test_cancelling_a_burst_whose_requests_wait_for_the_connections_window_never_disconnects() -> None:
    """etcd's Go client sends the headers of all calls at once, and their data as the window allows."""
    talk = H2Harness()
    talk.send(requests(ids(1)) + h2.data(1, bytes(16_000)))
    talk.now_s += 0.1
    talk.send(requests(ids(MANY, 3)))
    talk.now_s += 0.5
    talk.send(resets(ids(MANY, 3)))
    talk.assert_alive()
    talk.now_s += 10.0
    later = ids(COUNT, 2 * MANY + 3)
    talk.assert_connection_error(requests(later) + resets(later), code=h2.ENHANCE_YOUR_CALM)


def test_a_peer_that_calms_down_is_no_longer_throttled() -> None:
    talk = H2Harness()
    talk.send(rapid(LIMITS.reset_rate.burst // 2))
    assert talk.connection.is_throttled(talk.now_s)
    talk.now_s += LIMITS.reset_rate.burst / LIMITS.reset_rate.per_s
    assert not talk.connection.is_throttled(talk.now_s)


def test_many_floods_take_no_more_of_an_iteration_than_one() -> None:
    async def scene(site: PortHarness) -> None:
        flooders = [(await site.connect()).transport for _ in range(FLOODERS)]
        modest = await site.connect()
        pair = h2.headers(1, BLOCK) + h2.rst_stream(1)
        for one in flooders:
            one.receive(rapid(900))
        assert begun(flooders) <= FLOODERS * SLICE_BYTES // len(pair)
        assert all(one.protocol.is_throttled for one in flooders)
        looked_at = begun(flooders)
        for _ in range(20):
            number = modest.begin()
            modest.transport.receive(h2.headers(number, h2.request_fields(b"/t.T/Unary")))
            modest.transport.receive(h2.data(number, h2.message(b"?"), end_stream=True))
            await asyncio.sleep(0)
            now = begun(flooders)
            assert now - looked_at <= THROTTLED_SLICE_BYTES // len(pair) + 1
            looked_at = now
        await asyncio.sleep(0)
        await asyncio.sleep(0)
        modest.hear()
        assert sum(one.ended for one in modest.answers.values()) == 20
        for one in flooders:
            one.reset()

    serving(scene, *Echo().methods, connections=ConnectionLimits(max_connections_per_address=100))


def test_all_input_of_a_throttled_peer_is_processed() -> None:
    async def scene(site: PortHarness) -> None:
        suspect = await site.connect()
        suspect.transport.receive(rapid(600))
        suspect.transport.receive(h2.ping(b"the last"))
        assert suspect.transport.protocol.is_throttled
        while not bytes(suspect.transport.sent).endswith(b"the last"):
            await asyncio.sleep(0)
        assert begun([suspect.transport]) == 600
        await settle()
        assert suspect.transport.reading
        assert site.counted == []

    serving(scene, *Echo().methods)


def rapid(count: int) -> bytes:
    return b"".join(h2.headers(one, BLOCK) + h2.rst_stream(one) for one in ids(count))


def begun(flooders: list[PortTransport]) -> int:
    """Return how many requests of all flooders the server has processed."""
    return sum((one.protocol.connection.last_stream_id + 1) // 2 for one in flooders)
