"""A harness that exchanges frames with one ``H2Connection``, without sockets."""

from __future__ import annotations

from dataclasses import dataclass, field

from dqlite_py.lib.http.h2.connection import H2Connection
from dqlite_py.lib.http.h2.sender import H2Stream
from dqlite_py.lib.http.h2.settings import H2Limits
from tests.kit.clients import raw_h2 as h2
from tests.kit.clients.raw_h2 import Frame

OK_HEAD = ((b":status", b"200"), (b"content-type", b"application/grpc"))
OK_TRAILERS = ((b"grpc-status", b"0"),)


@dataclass
class EventRecorder:
    """An ``H2EventHandler`` that records the connection's events."""

    requests: list[H2Stream] = field(default_factory=list)
    bodies: list[tuple[int, bytes, bool]] = field(default_factory=list)
    resets: list[tuple[int, int]] = field(default_factory=list)
    pongs: list[bytes] = field(default_factory=list)
    end: tuple[int, str] | None = None

    def on_request(self, stream: H2Stream) -> None:
        self.requests.append(stream)
        stream.handler = RecordedCall(self, stream.id)

    def on_stream_reset(self, stream: H2Stream, code: int) -> None:
        self.resets.append((stream.id, int(code)))

    def on_ping_ack(self, payload: bytes) -> None:
        self.pongs.append(payload)

    def on_connection_failed(self, code: int, reason: str) -> None:
        self.end = (int(code), reason)


@dataclass
class RecordedCall:
    """A ``StreamHandler`` that records the request body."""

    seen: EventRecorder
    stream_id: int

    def on_body(self, data: bytes, *, ended: bool) -> None:
        self.seen.bodies.append((self.stream_id, data, ended))

    def on_drained(self) -> None:
        """Do nothing: this handler never waits to send."""


class H2Harness:
    """A server-side connection and its scripted peer. ``opened`` exchanges the prefaces."""

    def __init__(self, limits: H2Limits | None = None, *, opened: bool = True) -> None:
        self.events = EventRecorder()
        self.limits = limits or H2Limits()
        self.now_s = 1_000.0
        self.connection = H2Connection(self.limits, self.events, self.now_s)
        self._rest = b""
        if opened:
            self.first = self.send(h2.PREFACE + h2.settings())

    def send(self, *frames: bytes) -> list[Frame]:
        """Send frames to the server, and return all frames that it sends in response."""
        self.connection.receive(b"".join(frames), self.now_s)
        return self.receive()

    def receive(self) -> list[Frame]:
        """Return the frames that the server has to send now."""
        found: list[Frame] = []
        while data := self.connection.data_to_send():
            frames, self._rest = h2.parse(self._rest + data)
            found += frames
            if not self.connection.is_closed:
                self.connection.send_queued_data()
        assert not self._rest, "half a frame was sent"
        return found

    def stream(self, stream_id: int) -> H2Stream:
        return self.connection.streams[stream_id]

    def respond(self, stream_id: int, body: bytes = b"answer") -> list[Frame]:
        """Make the server send a complete response on a stream, and return the frames sent."""
        encode = self.connection.encoder.encode
        stream = self.stream(stream_id)
        self.connection.send_response(stream, encode(OK_HEAD), body, encode(OK_TRAILERS))
        return self.receive()

    def body_of(self, stream_id: int) -> bytes:
        return b"".join(part for number, part, _ in self.events.bodies if number == stream_id)

    # --- assertions -------------------------------------------------------------------------------

    def assert_alive(self) -> None:
        """Assert that the connection still acknowledges a ping and accepts a new request."""
        assert self.events.end is None, self.events.end
        self.now_s += 60
        heard = self.send(h2.ping(b"are you?"))
        assert h2.Frame(h2.PING, h2.ACK, 0, b"are you?") in heard
        before = len(self.events.requests)
        fresh = max(self.connection.last_stream_id + 2 | 1, 1001)
        self.send(h2.headers(fresh, end_stream=True))
        assert [stream.id for stream in self.events.requests[before:]] == [fresh]

    def assert_connection_error(self, *frames: bytes, code: int) -> Frame:
        """Assert that the frames cause a connection error: they end in GOAWAY with ``code``."""
        heard = self.send(*frames)
        assert heard, "nothing was said"
        assert heard[-1].kind == h2.GOAWAY, heard
        assert heard[-1].code == code, heard[-1]
        assert self.events.end is not None
        assert self.events.end[0] == code
        assert self.send(h2.ping()) == [], "a broken connection goes on talking"
        return heard[-1]

    def assert_stream_error(self, stream_id: int, *frames: bytes, code: int) -> None:
        """Assert that the frames cause RST_STREAM with ``code``, and the connection survives."""
        heard = [one for one in self.send(*frames) if one.kind in (h2.RST_STREAM, h2.GOAWAY)]
        assert [(one.kind, one.stream_id) for one in heard] == [(h2.RST_STREAM, stream_id)], heard
        assert heard[0].code == code, heard[0]
        assert stream_id not in self.connection.streams
        self.assert_alive()

    def assert_malformed(self, fields: h2.Fields, *, end_stream: bool = True) -> None:
        """Assert that a request with these headers is reset as malformed and reaches no handler."""
        before = len(self.events.requests)
        frame = h2.headers(1, fields, end_stream=end_stream)
        heard = self.send(frame)
        assert [(one.kind, one.stream_id, one.code) for one in heard] == [(h2.RST_STREAM, 1, h2.PROTOCOL_ERROR)], heard
        assert len(self.events.requests) == before
        self.assert_alive()
