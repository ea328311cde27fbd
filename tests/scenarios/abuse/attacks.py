"""Known attacks on the client port of a test server. Each is bounded in time, bytes and sockets.

An attack runs until its time is over, and reconnects when it is disconnected. It returns what
happened to its first connection and how many connections it needed.
"""

from __future__ import annotations

import resource
import socket
import time
from collections.abc import Callable
from dataclasses import dataclass, field

from tests.kit.clients import raw_h2 as h2
from tests.kit.clients.raw_h2_client import RawConnection, close_all

RANGE = b"/etcdserverpb.KV/Range"
PUT = b"/etcdserverpb.KV/Put"
WATCH = b"/etcdserverpb.Watch/Watch"
BIG_KEY = b"abuse/big"  # stored beforehand, with the largest value that etcd accepts
GET_BIG = h2.message(b"\x0a" + bytes([len(BIG_KEY)]) + BIG_KEY)
BURST = 200  # frames in one write
DISCONNECT_TIMEOUT_S = 60.0  # beyond the duration of a flood
TLS_HELLO_START = b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03"


@dataclass
class AttackOutcome:
    """What happened to an attack's connections."""

    first: str  # what happened to the first connection
    connections: int = 1
    frames: int = 0  # sent on the first connection
    ends: dict[str, int] = field(default_factory=dict)  # the outcomes of all connections, counted


Attack = Callable[[int, float], AttackOutcome]
Burst = Callable[[int], bytes]  # returns the frames of the n-th burst


def flood(
    port: int, seconds: float, start: bytes, burst: Burst, frames_of_burst: int = BURST, *, is_tolerated: bool = False
) -> AttackOutcome:
    """Send bursts as fast as the server reads them, and reconnect after each disconnect.

    The server's limits count the frames that it has processed, so a slow server reaches them later.
    The first connection therefore continues until the server closes it, unless the flood ``is_tolerated``.
    """
    deadline = time.monotonic() + seconds
    connection_deadline = deadline if is_tolerated else deadline + DISCONNECT_TIMEOUT_S
    outcome: AttackOutcome | None = None
    ends: dict[str, int] = {}
    connections = 0
    while outcome is None or time.monotonic() < deadline:
        with RawConnection(port) as connection:
            connections += 1
            connection.send(start)
            number = 0
            while (left_s := connection_deadline - time.monotonic()) > 0 and connection.send(burst(number), left_s):
                number += 1
            connection.listen(0.05)
            ends[connection.outcome] = ends.get(connection.outcome, 0) + 1
            if outcome is None:
                outcome = AttackOutcome(connection.outcome, frames=number * frames_of_burst)
        connection_deadline = deadline
    outcome.connections, outcome.ends = connections, ends
    return outcome


def rapid_reset(port: int, seconds: float) -> AttackOutcome:
    """Requests that are reset immediately, to evade the limit on concurrent streams."""
    block = h2.block(h2.request_fields(RANGE))

    def burst(number: int) -> bytes:
        ids = range(number * BURST * 2 + 1, (number + 1) * BURST * 2 + 1, 2)
        return b"".join(h2.headers(one, block) + h2.rst_stream(one) for one in ids)

    return flood(port, seconds, b"", burst, 2 * BURST)


def made_resets(port: int, seconds: float) -> AttackOutcome:
    """Requests that the server itself must reset: a WINDOW_UPDATE of 0 on each."""
    block = h2.block(h2.request_fields(RANGE))

    def burst(number: int) -> bytes:
        ids = range(number * BURST * 2 + 1, (number + 1) * BURST * 2 + 1, 2)
        return b"".join(h2.headers(one, block) + h2.window_update(one, 0) for one in ids)

    return flood(port, seconds, b"", burst, 2 * BURST)


def continuation_flood(port: int, seconds: float) -> AttackOutcome:
    """A header block that never ends."""
    start = h2.headers(1, b"", end_headers=False)
    part = h2.continuation(1, h2.field(b"x-a", b"a" * 50)) * BURST
    return flood(port, seconds, start, lambda _number: part)


def empty_continuation_flood(port: int, seconds: float) -> AttackOutcome:
    """A header block that never ends and never grows."""
    start = h2.headers(1, b"", end_headers=False)
    part = h2.continuation(1, b"") * BURST
    return flood(port, seconds, start, lambda _number: part)


def settings_flood(port: int, seconds: float) -> AttackOutcome:
    """SETTINGS frames, each of which requires an acknowledgement."""
    part = h2.settings((h2.HEADER_TABLE_SIZE, 100)) * BURST
    return flood(port, seconds, b"", lambda _number: part)


def ping_flood(port: int, seconds: float) -> AttackOutcome:
    """PING frames, each of which requires an acknowledgement."""
    part = h2.ping() * BURST
    return flood(port, seconds, b"", lambda _number: part)


def empty_data_flood(port: int, seconds: float) -> AttackOutcome:
    """Empty DATA frames, which flow control does not limit."""
    start = h2.headers(1, h2.request_fields(WATCH))
    part = h2.data(1) * BURST
    return flood(port, seconds, start, lambda _number: part)


def window_update_flood(port: int, seconds: float) -> AttackOutcome:
    """WINDOW_UPDATE of one byte."""
    part = h2.window_update(0, 1) * BURST
    return flood(port, seconds, b"", lambda _number: part)


def priority_flood(port: int, seconds: float) -> AttackOutcome:
    """PRIORITY on idle streams."""
    part = b"".join(h2.priority(2 * one + 1) for one in range(BURST))
    return flood(port, seconds, b"", lambda _number: part)


def header_bomb(port: int, seconds: float) -> AttackOutcome:
    """A 4,000-byte header, referenced by index 15,000 times per request: a 60 MB header list."""
    block = h2.block(h2.request_fields(RANGE))
    big = b"\x40" + h2.field(b"x-bomb", b"b" * 3900)[1:]
    start = h2.headers(1, block + big, end_stream=True)

    def burst(number: int) -> bytes:
        return h2.headers(2 * number + 3, block + bytes([0x80 | 62]) * 15_000, end_stream=True)

    return flood(port, seconds, start, burst, 1)


def huge_message(port: int, seconds: float) -> AttackOutcome:
    """Messages that declare 4 GiB."""
    block = h2.block(h2.request_fields(PUT))
    promise = h2.message(bytes(1000), declared=2**32 - 1)

    def burst(number: int) -> bytes:
        one = 2 * number + 1
        return h2.headers(one, block) + h2.data(one, promise)

    return flood(port, seconds, b"", burst, 2, is_tolerated=True)


def hold_open(connections: list[RawConnection], deadline: float) -> None:
    """Keep the connections open, and read their input, until the deadline."""
    while time.monotonic() < deadline:
        for connection in connections:
            connection.listen(0.0)
            connection._read()
        time.sleep(0.05)


def summarize(connections: list[RawConnection], frames: int = 0) -> AttackOutcome:
    ends: dict[str, int] = {}
    for connection in connections:
        ends[connection.outcome] = ends.get(connection.outcome, 0) + 1
    most = max(ends, key=lambda end: ends[end])
    return AttackOutcome(most, len(connections), frames, ends)


def shut_windows(port: int, seconds: float) -> AttackOutcome:
    """A client with a zero window requests large responses on 250 streams."""
    deadline = time.monotonic() + seconds
    with RawConnection(port, (h2.INITIAL_WINDOW_SIZE, 0)) as connection:
        for one in range(1, 501, 2):
            connection.send(h2.headers(one, h2.request_fields(RANGE)))
            connection.send(h2.data(one, GET_BIG, end_stream=True))
        hold_open([connection], deadline)
        return summarize([connection], 250)


def deaf_readers(port: int, seconds: float) -> AttackOutcome:
    """20 clients open their windows, request five large responses each, and never read."""
    deadline = time.monotonic() + seconds
    readers = []
    for _ in range(20):
        reader = RawConnection(port, (h2.INITIAL_WINDOW_SIZE, h2.LARGEST_WINDOW))
        reader.socket.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        reader.send(h2.window_update(0, h2.LARGEST_WINDOW - h2.DEFAULT_WINDOW), read=False)
        for one in range(1, 11, 2):
            reader.send(h2.headers(one, h2.request_fields(RANGE)), read=False)
            reader.send(h2.data(one, GET_BIG, end_stream=True), read=False)
        readers.append(reader)
    time.sleep(max(0.0, deadline - time.monotonic()))
    for reader in readers:
        reader.listen(0.0)
    outcome = summarize(readers)
    close_all(readers)
    return outcome


def unfinished_messages(port: int, seconds: float) -> AttackOutcome:
    """1,000 streams send 200 KiB each of a message that never ends."""
    deadline = time.monotonic() + seconds
    fields = h2.block(h2.request_fields(PUT))
    pieces = [h2.message(bytes(16_000), declared=1_000_000)] + [bytes(16_000)] * 11
    with RawConnection(port) as connection:
        sent = 0
        for one in range(1, 2001, 2):
            frames = h2.headers(one, fields) + b"".join(h2.data(one, part) for part in pieces)
            if time.monotonic() > deadline or not connection.send(frames, 1.0):
                break
            sent += 1
        hold_open([connection], deadline)
        outcome = summarize([connection], sent)
        outcome.first = f"{outcome.first} ({sent} streams taken)"
        return outcome


def _stuck(port: int, seconds: float, count: int, begin: bytes, *, preface: bool) -> AttackOutcome:
    deadline = time.monotonic() + seconds
    held = []
    for _ in range(count):
        connection = RawConnection(port, preface=preface)
        connection.send(begin)
        held.append(connection)
    hold_open(held, deadline)
    outcome = summarize(held)
    close_all(held)
    return outcome


def half_requests(port: int, seconds: float) -> AttackOutcome:
    """200 connections send half a request and then stall."""
    begin = h2.headers(1, h2.request_fields(PUT)) + h2.data(1, h2.message(b"half", declared=8))
    return _stuck(port, seconds, 200, begin, preface=True)


def half_frames(port: int, seconds: float) -> AttackOutcome:
    """200 connections send half a frame and then stall."""
    begin = h2.headers(1, h2.request_fields(PUT)) + h2.data(1, bytes(100))[:50]
    return _stuck(port, seconds, 200, begin, preface=True)


def half_prefaces(port: int, seconds: float) -> AttackOutcome:
    """200 connections send half a preface and then stall."""
    return _stuck(port, seconds, 200, h2.PREFACE[:12], preface=False)


def half_hellos(port: int, seconds: float) -> AttackOutcome:
    """200 connections start a TLS handshake and then stall."""
    return _stuck(port, seconds, 200, TLS_HELLO_START, preface=False)


def many_connections(port: int, seconds: float) -> AttackOutcome:
    """Thousands of connections that send nothing after their preface."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    deadline = time.monotonic() + seconds
    held: list[RawConnection] = []
    try:
        for _ in range(min(3_000, hard - 200)):
            if time.monotonic() > deadline:
                break
            try:
                held.append(RawConnection(port))
            except OSError:
                break
        hold_open(held, deadline)
        outcome = summarize(held)
        refused = sum(connection.ended is not None for connection in held)
        outcome.first = f"{len(held) - refused} kept, {refused} closed"
        return outcome
    finally:
        close_all(held)
        resource.setrlimit(resource.RLIMIT_NOFILE, (soft, hard))


def many_streams(port: int, seconds: float) -> AttackOutcome:
    """One connection keeps opening watch streams."""
    block = h2.block(h2.request_fields(WATCH))

    def burst(number: int) -> bytes:
        ids = range(number * BURST * 2 + 1, (number + 1) * BURST * 2 + 1, 2)
        return b"".join(h2.headers(one, block) for one in ids)

    return flood(port, seconds, b"", burst, is_tolerated=True)


def many_watchers(port: int, seconds: float) -> AttackOutcome:
    """One connection keeps opening watch streams, and watches a key on each."""
    block, create = h2.block(h2.request_fields(WATCH)), h2.message(b"\x0a\x03\x0a\x01k")

    def burst(number: int) -> bytes:
        ids = range(number * BURST * 2 + 1, (number + 1) * BURST * 2 + 1, 2)
        return b"".join(h2.headers(one, block) + h2.data(one, create) for one in ids)

    return flood(port, seconds, b"", burst, 2 * BURST, is_tolerated=True)


ATTACKS: dict[str, Attack] = {
    attack.__name__: attack
    for attack in (
        *(rapid_reset, made_resets, continuation_flood, empty_continuation_flood),
        *(settings_flood, ping_flood, empty_data_flood, window_update_flood, priority_flood),
        *(header_bomb, huge_message, shut_windows, deaf_readers, unfinished_messages),
        *(half_requests, half_frames, half_prefaces, half_hellos),
        *(many_connections, many_streams, many_watchers),
    )
}
UNDER_TLS = frozenset({"half_hellos"})
