"""Fairness between HTTP/2 connections: time slices, header bombs and response backpressure."""

from __future__ import annotations

import asyncio
from typing import Any

import pytest

from dqlite_py.lib.http.connections import ConnectionLimits
from dqlite_py.lib.http.h2_protocol import SLICE_BYTES
from dqlite_py.lib.http.scheduler import FairScheduler
from dqlite_py.lib.http.web import WebRequest, WebResponse
from dqlite_py.lib.loop.client_context import ClientState
from tests.kit.clients import raw_h2 as h2
from tests.kit.fakes.transport import FakeTransport
from tests.lib.http.h2_harness import H2Harness
from tests.lib.http.h2_site import Site, acks


async def settled() -> None:
    """Run more event loop iterations than any of these scenarios needs."""
    for _ in range(200):
        await asyncio.sleep(0)


def test_other_clients_are_served_while_one_sends_a_lot() -> None:
    async def scene() -> None:
        site = Site()
        greedy, modest = site.connect(), site.connect()
        frame = h2.frame(0x99, 0, 0, bytes(4_000))  # few enough frames to avoid throttling
        greedy.receive(frame * (20 * SLICE_BYTES // len(frame)))
        modest.receive(h2.ping(b"and me??"))
        await asyncio.sleep(0)
        assert acks(modest) == 1
        assert not greedy.reading, "everything was taken at once"
        await settled()
        assert greedy.reading
        assert not greedy.closing

    asyncio.run(scene())


@pytest.mark.parametrize("cut", [1, 9, SLICE_BYTES - 1, SLICE_BYTES, SLICE_BYTES + 1, 100_000])
def test_no_input_is_lost_or_reordered_between_time_slices(cut: int) -> None:
    async def scene() -> None:
        site = Site()
        transport = site.connect()
        unknown = b"".join(h2.frame(0x99, 0, 0, bytes(size % 700)) for size in range(900))
        sent = unknown + h2.ping(b"the last")
        transport.receive(sent[:cut])
        transport.receive(sent[cut:])
        await settled()
        frames, _ = h2.parse(bytes(transport.sent))
        assert frames[-1] == h2.Frame(h2.PING, h2.ACK, 0, b"the last")
        assert site.ended == []

    asyncio.run(scene())


def test_unprocessed_input_is_dropped_with_the_connection() -> None:
    async def scene() -> None:
        site = Site()
        transport = site.connect()
        transport.receive(h2.frame(0x99, 0, 0, bytes(16_000)) * 10)
        transport.reset()
        await settled()
        assert len(site.connections) == 0
        assert acks(transport) == 0

    asyncio.run(scene())


def test_reading_pauses_for_a_peer_that_does_not_read_its_responses() -> None:
    async def scene() -> None:
        site = Site()
        transport = site.connect()
        transport.stalled = True
        transport.protocol.pause_writing()
        transport.receive(h2.frame(0x99, 0, 0, bytes(16_000)) * 10)
        await settled()
        assert not transport.reading
        transport.protocol.resume_writing()
        assert transport.reading

    asyncio.run(scene())


def test_a_header_bomb_ends_the_connection_at_once() -> None:
    talk = H2Harness()
    bomb = b"\x40" + h2.field(b"x-bomb", b"b" * 3_900)[1:]
    talk.send(h2.headers(1, h2.block(h2.REQUEST) + bomb, end_stream=True))
    many = h2.block(h2.REQUEST) + bytes([0x80 | 62]) * 10_000
    talk.assert_connection_error(h2.headers(3, many, end_stream=True), code=h2.ENHANCE_YOUR_CALM)
    assert [stream.id for stream in talk.events.requests] == [1]


def test_a_header_list_a_little_too_large_resets_its_stream_only() -> None:
    talk = H2Harness()
    more = [(b"x-%d" % number, b"v" * 1_000) for number in range(70)]
    block = h2.block([*h2.REQUEST, *more])
    parts = [block[at : at + 16_000] for at in range(0, len(block), 16_000)]
    assert len(block) > talk.limits.max_header_list_bytes - 70 * 32
    frames = [h2.headers(1, parts[0], end_headers=False, end_stream=True)]
    frames += [h2.continuation(1, part, end_headers=part is parts[-1]) for part in parts[1:]]
    heard = talk.send(*frames)
    assert [(one.kind, one.code) for one in heard] in (
        [(h2.RST_STREAM, h2.ENHANCE_YOUR_CALM)],
        [(h2.GOAWAY, h2.ENHANCE_YOUR_CALM)],  # the compressed block has a limit as well
    )
    assert talk.events.requests == []


def test_the_largest_backlog_is_disconnected_when_the_total_is_too_large() -> None:
    async def scene() -> None:
        site = Site(ConnectionLimits(max_unsent_bytes=1_000_000))
        readers = [site.connect(), site.connect(), site.connect()]
        for size, reader in zip((300_000, 350_000, 320_000), readers, strict=True):
            request(reader, size)
        await settled()
        assert [reader.ended for reader in readers] == [False, False, False]
        request(readers[0], 100_000)
        await settled()
        assert [reader.ended for reader in readers] == [True, False, False]
        assert site.ended.count("slow_reader") == 1
        goaway = h2.parse(bytes(readers[0].sent))[0][-1]
        assert (goaway.kind, goaway.code) == (h2.GOAWAY, h2.ENHANCE_YOUR_CALM)
        request(readers[2], 300_000)
        await settled()
        assert site.ended.count("slow_reader") == 1, "what the ended connection held is free again"

    asyncio.run(scene())


def test_a_response_that_many_clients_share_counts_once() -> None:
    shared = bytes(400_000)

    class SharingSite(Site):
        @staticmethod
        async def _answer(_request: WebRequest, response: WebResponse) -> None:
            await response.start(200, [])
            await response.write(shared)

    async def scene() -> None:
        site = SharingSite(ConnectionLimits(max_unsent_bytes=1_000_000))
        for _ in range(10):
            request(site.connect(), 0)
        await settled()
        assert site.connections.unsent_bytes == 10 * len(shared)
        assert site.ended == []

    asyncio.run(scene())


def test_streams_are_paused_before_the_total_is_too_large_and_resume_when_it_falls() -> None:
    async def scene() -> None:
        site = Site(ConnectionLimits(max_unsent_bytes=1_000_000))
        stalled, slow, prompt = readers = [site.connect() for _ in range(3)]
        for reader, size in zip(readers, (300_000, 100_000, 0), strict=True):
            request(reader, size)
            await settled()
        assert [reader.protocol.client.streams_paused for reader in readers] == [True, True, False]
        stalled.reset()
        await settled()
        assert not slow.protocol.client.streams_paused
        assert not prompt.ended

    asyncio.run(scene())


def test_responses_that_a_client_never_reads_do_not_pause_its_other_streams_for_good() -> None:
    async def scene() -> None:
        site = Site(ConnectionLimits(max_unsent_bytes=1_000_000))
        reader = site.connect()
        request(reader, 300_000)
        await settled()
        assert reader.protocol.client.streams_paused
        for _ in range(2):
            reader.protocol.check_timeouts(asyncio.get_running_loop().time())
        request(reader, 0)
        await settled()
        assert not reader.protocol.client.streams_paused

    asyncio.run(scene())


def test_a_response_counts_in_full_until_its_last_byte_is_sent() -> None:
    talk = H2Harness()
    talk.send(h2.settings((h2.INITIAL_WINDOW_SIZE, 999)), h2.headers(1, end_stream=True))
    talk.respond(1, bytes(1_000))
    assert talk.connection.sender.queued_bytes >= 1_000
    talk.send(h2.window_update(1, 1))
    assert talk.connection.sender.queued_bytes == 0


def test_a_client_is_paused_while_its_backlog_exceeds_its_share() -> None:
    async def scene() -> None:
        site = Site(ConnectionLimits(max_unary_backlog_bytes=1_000))
        connections, client, protocol = site.connections, ClientState(), site.connect().protocol
        went_on: list[int] = []
        for untaken_bytes, behind in ((1_000, False), (1_001, True), (501, True), (500, False)):
            connections.set_unsent_bytes(protocol, 2_000, client, untaken_bytes)
            assert client.reads_paused == behind
            if behind:
                client.call_when_resumed(lambda size=untaken_bytes: went_on.append(size))
        assert went_on == [1_001, 501]
        assert connections.backpressure.pause_count == 1

    asyncio.run(scene())


def test_a_stalled_response_pauses_nothing_below_the_total_limit() -> None:
    """The connection may belong to a proxy whose other users do read their responses."""

    async def scene() -> None:
        site = Site(ConnectionLimits(max_unary_backlog_bytes=1_000))
        clients = [(site.connect().protocol, ClientState()) for _ in range(10)]
        for size_bytes, (protocol, client) in zip([550, *[50] * 9], clients, strict=True):
            site.connections.set_unsent_bytes(protocol, size_bytes, client, size_bytes)
        (proxy, client), (other, _) = clients[:2]
        site.connections.set_unsent_bytes(proxy, 550, client, 550)
        assert not client.reads_paused
        site.connections.set_unsent_bytes(other, 51, clients[1][1], 51)
        site.connections.set_unsent_bytes(proxy, 550, client, 550)
        assert client.reads_paused

    asyncio.run(scene())


@pytest.mark.parametrize("ends", [False, True])
def test_a_paused_client_resumes_when_others_free_memory(ends: bool) -> None:
    """The client may wait for the next response before it reads the last, and send nothing."""

    async def scene() -> None:
        site = Site(ConnectionLimits(max_unary_backlog_bytes=1_000))
        transports = [site.connect() for _ in range(3)]
        await settled()
        for one in transports:
            site.connections.set_unsent_bytes(one.protocol, 400, one.protocol.client, 400)
        *others, silent = transports
        for one in others:
            assert silent.protocol.client.reads_paused
            if ends:
                one.reset()
                await settled()
            else:
                site.connections.set_unsent_bytes(one.protocol, 0, one.protocol.client, 0)
        assert not silent.protocol.client.reads_paused

    asyncio.run(scene())


def test_cancelled_responses_leave_the_backlog_without_further_input() -> None:
    async def scene() -> None:
        site = Site()
        transport = site.connect()
        request(transport, 100_000)
        await settled()
        assert site.connections.unsent_bytes > 0
        transport.receive(h2.rst_stream(transport.protocol.connection.last_stream_id))
        await settled()
        assert site.connections.unsent_bytes == 0

    asyncio.run(scene())


def test_only_unary_responses_count_as_backlog() -> None:
    talk = H2Harness()
    talk.send(h2.settings((h2.INITIAL_WINDOW_SIZE, 0)))
    talk.send(h2.headers(1, end_stream=True), h2.headers(3, end_stream=True))
    connection = talk.connection
    connection.send_data(connection.streams[1], bytes(1_000), end=False)
    connection.send_response(connection.streams[3], b"", bytes(2_000), b"")
    assert connection.sender.unary_backlog_bytes == 2_000
    talk.send(h2.window_update(3, 1_999))
    assert connection.sender.unary_backlog_bytes == 2_000
    talk.send(h2.window_update(3, 1))
    assert connection.sender.unary_backlog_bytes == 0


def test_a_reset_stream_releases_its_queued_data() -> None:
    talk = H2Harness()
    talk.send(h2.settings((h2.INITIAL_WINDOW_SIZE, 0)), h2.headers(1, end_stream=True))
    talk.respond(1, bytes(1_000))
    talk.send(h2.rst_stream(1))
    assert talk.connection.sender.queued_bytes == 0


def request(reader: FakeTransport, size: int) -> None:
    """Request a response of this size without opening a window for it."""
    fields = [(b":method", b"GET"), (b":scheme", b"http"), (b":path", b"/%d" % size)]
    stream_id = reader.protocol.connection.last_stream_id + 2 | 1
    reader.receive(h2.settings((h2.INITIAL_WINDOW_SIZE, 0)))
    reader.receive(h2.headers(stream_id, fields, end_stream=True))


class Heard:
    """A ``Schedulable`` that runs one time slice, or raises."""

    def __init__(self, *, suspect: bool, fails: bool) -> None:
        self.is_throttled = suspect
        self.heard = asyncio.Event()
        self._fails = fails

    def process_input(self) -> bool:
        if self._fails:
            raise RuntimeError("a defect")
        self.heard.set()
        return False


@pytest.mark.parametrize("suspect", [False, True])
def test_an_exception_in_one_connection_does_not_stall_the_others(suspect: bool) -> None:
    async def main() -> None:
        error_contexts: list[Any] = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: error_contexts.append(context))
        turns, other = FairScheduler(), Heard(suspect=suspect, fails=False)
        turns.enqueue(Heard(suspect=suspect, fails=True))
        turns.enqueue(other)
        async with asyncio.timeout(60):
            await other.heard.wait()
        assert [str(context["exception"]) for context in error_contexts] == ["a defect"]

    asyncio.run(main())
