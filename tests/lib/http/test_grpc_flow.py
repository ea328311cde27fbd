"""Backpressure in gRPC: flow control, fairness between streams, and the request memory budget."""

from __future__ import annotations

import asyncio
import gzip
from collections.abc import AsyncGenerator
from contextlib import suppress
from typing import Any

import pytest

from dqlite_py.lib.http.grpc.call import (
    BUDGET_EXHAUSTED_MESSAGE,
    MAX_QUEUED_MESSAGES,
    MAX_RESPONSE_BYTES,
    MESSAGE_OVERHEAD_BYTES,
)
from dqlite_py.lib.http.grpc.messages import ChunkedMessage, LazilyEncodedMessage
from dqlite_py.lib.http.grpc.service import CallContext, Code, GrpcError, GrpcLimits, GrpcMethod, MethodKind
from dqlite_py.lib.http.h2.settings import H2Limits
from tests.kit.clients import raw_h2 as h2
from tests.kit.fakes.transport import settle
from tests.lib.http.grpc_harness import LIMITS, WIDE_WINDOWS, Echo, H2Peer, PortHarness, serving

pytestmark = pytest.mark.usefixtures("unary_form")

SHUT = h2.settings((h2.INITIAL_WINDOW_SIZE, 0))
QUESTION = h2.message(b"?")
ROOMY = GrpcLimits(max_message_bytes=1_000_000, stream_queue_bytes=2_000)
FULL = (Code.RESOURCE_EXHAUSTED, BUDGET_EXHAUSTED_MESSAGE)


class StreamingMethod:
    """A method that streams ``count`` messages of ``size`` bytes, and counts those it has sent."""

    def __init__(self, count: int, size: int) -> None:
        self.count, self.size, self.sent, self.cancelled = count, size, 0, False
        self.method = GrpcMethod("/t.T/Talk", MethodKind.SERVER_STREAM, bytes, self._talk)

    async def _talk(self, _request: bytes, send: Any, _call: CallContext) -> None:
        try:
            for _ in range(self.count):
                await send(bytes(self.size))
                self.sent += 1
        except asyncio.CancelledError:
            self.cancelled = True
            raise


def held_bytes(peer: H2Peer) -> int:
    return int(peer.transport.protocol.connection.sender.queued_bytes)


@pytest.mark.sampled
@pytest.mark.parametrize("size", [100, 1_000, 50_000])
def test_a_client_that_opens_no_window_makes_the_handler_wait(size: int) -> None:
    talker = StreamingMethod(1_000, size)

    async def scene(site: PortHarness) -> None:
        peer = await site.connect(SHUT, h2.window_update(0, 2**30))
        answer = await peer.call("/t.T/Talk", QUESTION)
        await asyncio.sleep(100)
        waiting = talker.sent
        assert waiting <= ROOMY.stream_queue_bytes // size + 1
        assert held_bytes(peer) <= ROOMY.stream_queue_bytes + size + 10
        await peer.send(h2.window_update(1, 20 * (size + 5)))
        assert waiting + 15 <= talker.sent < waiting + 25
        assert len(answer.messages) == 20
        await peer.send(h2.window_update(1, h2.LARGEST_WINDOW // 2))
        while not answer.ended:
            await peer.send()
        assert len(answer.messages) == 1_000
        assert answer.status == (Code.OK, "")

    options = {"limits": ROOMY}
    serving(scene, talker.method, **options)


def test_other_streams_continue_while_one_is_blocked() -> None:
    talker, echo = StreamingMethod(1_000, 1_000), Echo()

    async def scene(site: PortHarness) -> None:
        peer, other = await site.connect(SHUT), await site.connect()
        await peer.call("/t.T/Talk", QUESTION)
        for each in (peer, other):
            answer = await each.call("/t.T/Unary", QUESTION)
            await each.send(h2.window_update(each.number(answer), 100))
            assert answer.status == (Code.OK, "")
        assert talker.sent < 10

    serving(scene, talker.method, *echo.methods)


def test_a_handler_that_waits_to_send_is_cancelled_with_its_client() -> None:
    talker = StreamingMethod(1_000, 1_000)

    async def scene(site: PortHarness) -> None:
        peer = await site.connect(SHUT)
        await peer.call("/t.T/Talk", QUESTION)
        await peer.send(h2.rst_stream(1))
        assert talker.cancelled
        assert held_bytes(peer) == 0

    serving(scene, talker.method)


def test_a_transport_that_is_full_makes_the_handler_wait() -> None:
    talker = StreamingMethod(1_000, 1_000)

    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        peer.transport.stalled = True
        answer = await peer.call("/t.T/Talk", QUESTION)
        assert talker.sent < 200
        assert len(peer.transport.unsent) + held_bytes(peer) < 400_000
        peer.transport.stalled = False
        peer.transport.take(len(peer.transport.unsent))
        for _ in range(50):
            await peer.send()
        assert len(answer.messages) == 1_000

    serving(scene, talker.method)


class LargeResponseMethod:
    """A unary method with a response of ``size`` bytes."""

    def __init__(self, size: int) -> None:
        self.size = size
        self.method = GrpcMethod("/t.T/Large", MethodKind.UNARY, bytes, self._answer)

    async def _answer(self, _request: bytes, _call: CallContext) -> bytes:
        return bytes(self.size)


def test_a_large_response_does_not_delay_small_ones() -> None:
    large, echo = LargeResponseMethod(100_000_000), Echo()

    async def scene(site: PortHarness) -> None:
        peer, other = await site.connect(), await site.connect()
        number = peer.begin()
        peer.transport.receive(h2.headers(number, h2.request_fields(b"/t.T/Large")))
        peer.transport.receive(h2.data(number, QUESTION, end_stream=True))
        await settle()
        assert 0 < len(peer.transport.sent) < 10_000_000, "the loop had no turn in between"
        answer = peer.answers[number]
        small = [await other.call("/t.T/Unary", QUESTION)]
        peer.hear()
        before = len(answer.body)
        small.append(await peer.call("/t.T/Unary", QUESTION))
        assert [one.status for one in small] == [(Code.OK, "")] * 2
        assert not answer.ended
        at = [one.stream_id for one in peer.frames].index(3)
        between = sum(len(one.payload) for one in peer.frames[:at] if one.stream_id == 1) - before
        assert between < 4 * H2Limits().max_output_bytes
        await peer.send(h2.rst_stream(1))

    serving(scene, large.method, *echo.methods)


class LazyMethod:
    """A unary method that returns a ``LazilyEncodedMessage``, whose announced size may be wrong."""

    def __init__(self, count: int, size: int, said_bytes: int | None = None) -> None:
        self.count, self.size, self.made, self.closed = count, size, 0, False
        self.said_bytes = count * size if said_bytes is None else said_bytes
        self.fails_after = count
        self.method = GrpcMethod("/t.T/Brook", MethodKind.UNARY, bytes, self._answer)

    async def _answer(self, _request: bytes, call: CallContext) -> LazilyEncodedMessage:
        assert call.accepts_lazy_message
        return LazilyEncodedMessage(self.said_bytes, self._parts())

    async def _parts(self) -> AsyncGenerator[ChunkedMessage, None]:
        try:
            for _ in range(self.count):
                if self.made == self.fails_after:
                    raise GrpcError(Code.OUT_OF_RANGE, "gone")
                self.made += 1
                yield ChunkedMessage([bytes(self.size)])
        finally:
            self.closed = True


@pytest.mark.parametrize("fields", [(), ((b"grpc-encoding", b"gzip"),)])
def test_a_lazy_message_is_produced_as_the_client_reads_it(fields: tuple[tuple[bytes, bytes], ...]) -> None:
    brook = LazyMethod(1_000, 1_000)

    async def scene(site: PortHarness) -> None:
        peer = await site.connect(SHUT, h2.window_update(0, 2**30))
        answer = await peer.call("/t.T/Brook", QUESTION, *fields)
        await asyncio.sleep(100)
        assert brook.made <= 4
        assert held_bytes(peer) <= ROOMY.stream_queue_bytes + 1_010
        await peer.send(h2.window_update(1, 20_000))
        assert 20 <= brook.made < 25
        await peer.send(h2.window_update(1, h2.LARGEST_WINDOW // 2))
        while not answer.ended:
            await peer.send()
        assert answer.messages == [(0, bytes(1_000_000))]
        assert answer.status == (Code.OK, "")
        assert brook.closed

    serving(scene, brook.method, limits=ROOMY)


@pytest.mark.parametrize(("parts", "said_bytes"), [(5, 1_000), (10, 1_001)], ids=["failure", "wrong size"])
def test_a_lazy_message_that_ends_early_resets_its_stream(parts: int, said_bytes: int) -> None:
    brook, echo = LazyMethod(10, 100, said_bytes), Echo()
    brook.fails_after = parts

    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        answer = await peer.call("/t.T/Brook", QUESTION)
        assert (answer.reset, answer.ended) == (h2.INTERNAL_ERROR, False)
        assert (await peer.call("/t.T/Unary", QUESTION)).status == (Code.OK, "")

    serving(scene, brook.method, *echo.methods)


def test_a_lazy_message_that_is_too_large_is_refused_before_it_begins() -> None:
    async def scene(site: PortHarness) -> None:
        answer = await (await site.connect()).call("/t.T/Brook", QUESTION)
        text = "grpc: trying to send message larger than max (2147483648 vs. 2147483647)"
        assert answer.status == (Code.RESOURCE_EXHAUSTED, text)

    serving(scene, LazyMethod(1, 1, MAX_RESPONSE_BYTES + 1).method)


def test_a_deadline_within_a_lazy_message_resets_its_stream() -> None:
    brook = LazyMethod(1_000, 1_000)

    async def scene(site: PortHarness) -> None:
        peer = await site.connect(SHUT)
        answer = await peer.call("/t.T/Brook", QUESTION, (b"grpc-timeout", b"1S"))
        await asyncio.sleep(2)
        await peer.send()
        assert (answer.reset, answer.ended) == (h2.CANCEL, False)
        assert brook.closed
        assert held_bytes(peer) == 0

    serving(scene, brook.method, limits=ROOMY)


def test_a_deadline_after_the_last_part_of_a_lazy_message_leaves_it_whole() -> None:
    async def scene(site: PortHarness) -> None:
        peer = await site.connect(SHUT)
        answer = await peer.call("/t.T/Brook", QUESTION, (b"grpc-timeout", b"1S"))
        await asyncio.sleep(2)
        await peer.send(h2.window_update(1, 20_000))
        assert answer.messages == [(0, bytes(10_000))]
        assert answer.status[0] == Code.DEADLINE_EXCEEDED

    serving(scene, LazyMethod(1, 10_000).method, limits=ROOMY)


def test_a_shutdown_within_a_lazy_message_does_not_end_its_stream_normally() -> None:
    async def scene(site: PortHarness) -> None:
        peer = await site.connect(SHUT)
        answer = await peer.call("/t.T/Brook", QUESTION)
        await site.port.stop(0.1)
        peer.hear()
        assert (answer.reset, answer.ended) == (h2.INTERNAL_ERROR, False)

    serving(scene, LazyMethod(1_000, 1_000).method, limits=ROOMY)


def test_a_cancelled_lazy_message_is_not_produced_further() -> None:
    brook = LazyMethod(1_000, 1_000)

    async def scene(site: PortHarness) -> None:
        peer = await site.connect(SHUT)
        await peer.call("/t.T/Brook", QUESTION)
        assert not brook.closed
        await peer.send(h2.rst_stream(1))
        assert brook.closed
        assert held_bytes(peer) == 0

    serving(scene, brook.method)


def test_a_part_produced_after_the_client_has_gone_is_not_sent() -> None:
    """Cancellation is paced, so the handler may produce its next part before it is cancelled."""
    gone = asyncio.Event()
    made = []

    async def parts() -> AsyncGenerator[ChunkedMessage, None]:
        yield ChunkedMessage([bytes(10)])
        with suppress(asyncio.CancelledError):
            await gone.wait()
        for _ in range(5):
            made.append(bytes(1_000))
            yield ChunkedMessage([made[-1]])

    async def answer(_request: bytes, _call: CallContext) -> LazilyEncodedMessage:
        return LazilyEncodedMessage(5_010, parts())

    async def scene(site: PortHarness) -> None:
        peer = await site.connect(SHUT)
        await peer.call("/t.T/Late", QUESTION)
        await peer.send(h2.rst_stream(1))
        assert len(made) == 1
        assert held_bytes(peer) == 0

    serving(scene, GrpcMethod("/t.T/Late", MethodKind.UNARY, bytes, answer))


def test_a_chunked_response_is_limited_to_the_maximum_message_size() -> None:
    piece = bytes(1 << 20)  # one object, repeated

    async def answer(_request: bytes, _call: CallContext) -> ChunkedMessage:
        return ChunkedMessage([piece] * (1 << 11))

    async def scene(site: PortHarness) -> None:
        peer = await site.connect(SHUT)
        found = await peer.call("/t.T/Brook", QUESTION)
        text = "grpc: trying to send message larger than max (2147483648 vs. 2147483647)"
        assert found.status == (Code.RESOURCE_EXHAUSTED, text)

    serving(scene, GrpcMethod("/t.T/Brook", MethodKind.UNARY, bytes, answer))


def test_streams_take_turns_frame_by_frame() -> None:
    large = LargeResponseMethod(200_000)

    async def scene(site: PortHarness) -> None:
        peer = await site.connect(SHUT)
        for _ in range(3):
            await peer.call("/t.T/Large", QUESTION)
        wide = [h2.window_update(number, 1 << 20) for number in (1, 3, 5)]
        await peer.send(*wide, h2.window_update(0, 1 << 30))
        await peer.send()
        order = [one.stream_id for one in peer.frames if one.kind == h2.DATA]
        assert len(order) >= 39
        begin = order.index(5) + 1  # all three have a window from here on
        end = len(order) - order[::-1].index(1)  # stream 1 is complete
        rounds = [sorted(order[at : at + 3]) for at in range(begin, end - 2, 3)]
        assert len(rounds) >= 7
        assert all(one == [1, 3, 5] for one in rounds), "".join(map(str, order))
        assert max(len(one.payload) for one in peer.frames) <= 16_384

    serving(scene, large.method)


def test_an_unread_request_stream_closes_its_window() -> None:
    go, taken = asyncio.Event(), []

    async def reads_late(requests: Any, _send: Any, _call: CallContext) -> None:
        await go.wait()
        taken.extend([request async for request in requests])

    window = 65_535
    message = h2.message(bytes(995))

    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        answer = await peer.call("/t.T/Late", end=False)
        for _ in range(window // len(message)):
            await peer.send(h2.data(1, message))
        assert [one for one in peer.of_kind(h2.WINDOW_UPDATE) if one.stream_id == 1] == []
        stream = peer.transport.protocol.connection.streams[1]
        assert stream.receive_window < len(message)
        assert stream.unacknowledged_bytes <= MAX_QUEUED_MESSAGES * len(message)
        go.set()
        await peer.send()
        assert [one for one in peer.of_kind(h2.WINDOW_UPDATE) if one.stream_id == 1] != []
        await peer.send(h2.data(1, end_stream=True))
        assert answer.status == (Code.OK, "")
        assert len(taken) == window // len(message)

    serving(
        scene,
        GrpcMethod("/t.T/Late", MethodKind.BIDI, bytes, reads_late),
        limits=ROOMY,
        h2_limits=H2Limits(stream_window_bytes=window),
    )


def test_a_request_stream_that_is_read_keeps_its_window_open() -> None:
    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        answer = await peer.call("/t.T/Bidi", end=False)
        for _ in range(1_000):
            await peer.send(h2.data(1, h2.message(bytes(995))))
        assert answer.reset is None
        assert len(answer.messages) == 1_000
        await peer.send(h2.data(1, end_stream=True))
        assert answer.status == (Code.OK, "")

    serving(scene, *Echo().methods)


def test_a_bidi_call_responds_to_each_message_as_it_arrives() -> None:
    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        answer = await peer.call("/t.T/Bidi", end=False)
        assert answer.fields == []
        for number in range(5):
            await peer.send(h2.data(1, h2.message(b"%d" % number)))
            assert answer.messages[-1] == (0, b"%d" % number)
        assert not answer.ended
        await peer.send(h2.data(1, end_stream=True))
        assert answer.status == (Code.OK, "")
        assert answer.reset is None

    serving(scene, *Echo().methods)


@pytest.mark.parametrize("fields", [(), ((b"grpc-encoding", b"gzip"),)])
def test_messages_sent_at_once_arrive_one_by_one(fields: tuple[tuple[bytes, bytes], ...]) -> None:
    async def several(_request: bytes, send: Any, _call: CallContext) -> None:
        await send([b"one", b"", b"three" * 100])

    async def scene(site: PortHarness) -> None:
        peer = await site.connect(WIDE_WINDOWS)
        answer = await peer.call("/t.T/Several", QUESTION, *fields)
        payloads = [gzip.decompress(data) if packed else data for packed, data in answer.messages]
        assert payloads == [b"one", b"", b"three" * 100]
        assert {packed for packed, _ in answer.messages} == {len(fields)}
        assert len(peer.of_kind(h2.DATA)) == 1

    serving(scene, GrpcMethod("/t.T/Several", MethodKind.SERVER_STREAM, bytes, several))


def test_a_handler_that_ends_early_resets_the_request_stream() -> None:
    async def first_only(requests: Any, send: Any, _call: CallContext) -> None:
        async for request in requests:
            await send(request)
            return

    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        answer = await peer.call("/t.T/First", QUESTION, end=False)
        assert answer.status == (Code.OK, "")
        kinds = [one.kind for one in peer.frames if one.stream_id == 1]
        assert kinds == [h2.HEADERS, h2.DATA, h2.HEADERS, h2.RST_STREAM]
        assert answer.reset == h2.NO_ERROR
        await peer.send(h2.data(1, QUESTION), h2.data(1, end_stream=True))
        assert (await peer.call("/t.T/First", QUESTION)).status == (Code.OK, "")
        assert peer.goaways == []

    serving(scene, GrpcMethod("/t.T/First", MethodKind.BIDI, bytes, first_only))


def never_reads() -> GrpcMethod:
    async def sleeps(_requests: Any, _send: Any, _call: CallContext) -> None:
        await asyncio.sleep(10**6)

    return GrpcMethod("/t.T/Sleeps", MethodKind.BIDI, bytes, sleeps)


@pytest.mark.parametrize(
    ("path", "body"),
    [
        ("/t.T/Unary", h2.message(bytes(1_000))[:-1]),  # incomplete
        ("/t.T/Unary", h2.message(bytes(1_000))),  # complete, but the stream has not ended
        ("/t.T/Sleeps", h2.message(bytes(1_000))),  # complete, but the handler has not read it
    ],
)
def test_buffered_requests_are_limited_across_all_connections(path: str, body: bytes) -> None:
    async def scene(site: PortHarness) -> None:
        most = LIMITS.max_incomplete_request_bytes // (1_000 + 5 + MESSAGE_OVERHEAD_BYTES)
        peers = [await site.connect() for _ in range(most + 3)]
        answers = [await peer.call(path, body, end=False) for peer in peers]
        refused = [one for one in answers if one.ended]
        assert refused == []
        for peer in peers:
            peer.hear()
        refused = [one for one in answers if one.ended]
        assert 1 <= len(refused) <= 3
        assert refused == answers[: len(refused)], "others than the oldest gave way"
        assert [one.status for one in refused] == [FULL] * len(refused)
        assert (await peers[0].call("/t.T/Unary", QUESTION)).status == (Code.OK, "")
        before = site.budget.available_bytes
        await peers[-1].send(h2.rst_stream(1))
        peers[-2].transport.reset()
        await settle()
        assert site.budget.available_bytes >= before + 2 * (len(body) - 5)

    serving(scene, *Echo().methods, never_reads())


def test_compressed_messages_are_charged_at_their_decompressed_size() -> None:
    squeezed = gzip.compress(bytes(1_000))
    bomb = (b"\x01" + h2.u32(len(squeezed)) + squeezed) * 20

    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        answer = await peer.call("/t.T/Sleeps", bomb, (b"grpc-encoding", b"gzip"), end=False)
        assert answer.status == FULL

    serving(scene, never_reads())


def test_tiny_messages_are_charged_for_their_overhead() -> None:
    async def scene(site: PortHarness) -> None:
        peer = await site.connect()
        answer = await peer.call("/t.T/Sleeps", h2.message(b"") * 1_000, end=False)
        assert answer.status == FULL

    serving(scene, never_reads())
