"""HTTP/2 settings, the resource limits of a connection, and its protection against floods."""

from __future__ import annotations

from collections.abc import Container, Iterator
from dataclasses import field

from dqlite_py.http.h2 import frames
from dqlite_py.http.h2.frames import ConnectionBroken, ErrorCode, StreamBroken
from dqlite_py.records import dataclass

HEADER_TABLE_SIZE = 0x1
ENABLE_PUSH = 0x2
MAX_CONCURRENT_STREAMS = 0x3
INITIAL_WINDOW_SIZE = 0x4
MAX_FRAME_SIZE = 0x5
MAX_HEADER_LIST_SIZE = 0x6

STRAINED = 0.9  # of the burst; a peer with fewer tokens left is throttled
SMALL_HEAD_BYTES = 2_048  # smaller heads are bounded by the limit on streams alone


@dataclass(frozen=True, slots=True)
class Rate:
    """A token bucket's parameters: ``burst`` events at once, and ``per_s`` events/s sustained."""

    burst: int
    per_s: float


@dataclass(frozen=True, slots=True)
class H2Limits:
    """The resource limits of one HTTP/2 connection. The window sizes are announced to the peer.

    The rates limit frames that cost the server work without carrying a useful request.
    """

    max_concurrent_streams: int = 10_000
    stream_window_bytes: int = 256 * 1024
    connection_window_bytes: int = 1024 * 1024
    header_list_bytes: int = 64 * 1024  # as defined by RFC 9113 section 6.5.2
    header_block_bytes: int = 64 * 1024  # compressed
    large_heads_bytes: int = 4 * 1024 * 1024  # total for the open requests
    max_continuations: int = 16
    output_bytes: int = 128 * 1024  # of encoded frames; further data stays queued
    # Rapid resets make the server work on more requests than the limit on streams allows. The reset
    # of a stream that has been open for a second is free: at most 10,000 of those fit into a
    # second, which costs no more than ordinary requests, and they occur when thousands of calls
    # reach the same deadline.
    resets: Rate = field(default_factory=lambda: Rate(burst=1_000, per_s=100.0))
    old_stream_s: float = 1.0
    idle_frames: Rate = field(default_factory=lambda: Rate(burst=10_000, per_s=2_000.0))
    settings_frames: Rate = field(default_factory=lambda: Rate(burst=50, per_s=1.0))
    ping_interval_s: float = 5.0  # as in etcd, clients that ping more often are disconnected
    ping_interval_without_streams_s: float = 7_200.0
    ping_strikes: int = 2

    def announced(self) -> bytes:
        """Return the SETTINGS and WINDOW_UPDATE frames that the server sends first."""
        own = frames.settings(
            (
                (MAX_CONCURRENT_STREAMS, self.max_concurrent_streams),
                (INITIAL_WINDOW_SIZE, self.stream_window_bytes),
                (MAX_HEADER_LIST_SIZE, self.header_list_bytes),
            )
        )
        more_bytes = self.connection_window_bytes - frames.DEFAULT_WINDOW_BYTES
        return own + frames.window_update(0, more_bytes) if more_bytes > 0 else own


def parse(payload: bytes) -> Iterator[tuple[int, int]]:
    """Validate a SETTINGS payload and yield its (identifier, value) pairs (RFC 9113 section 6.5.2).

    Raises H2ConnectionError for a value that is out of range. Unknown identifiers are yielded too.
    """
    if len(payload) % frames.SETTING.size:
        raise ConnectionBroken(ErrorCode.FRAME_SIZE_ERROR, "SETTINGS of a broken length")
    for identifier, value in frames.SETTING.iter_unpack(payload):
        if identifier == ENABLE_PUSH and value > 1:
            raise ConnectionBroken(ErrorCode.PROTOCOL_ERROR, "ENABLE_PUSH is neither 0 nor 1")
        if identifier == INITIAL_WINDOW_SIZE and value > frames.LARGEST_WINDOW_BYTES:
            raise ConnectionBroken(ErrorCode.FLOW_CONTROL_ERROR, "INITIAL_WINDOW_SIZE too large")
        if identifier == MAX_FRAME_SIZE and not (
            frames.DEFAULT_FRAME_BYTES <= value <= frames.LARGEST_FRAME_BYTES
        ):
            raise ConnectionBroken(ErrorCode.PROTOCOL_ERROR, "MAX_FRAME_SIZE out of range")
        yield identifier, value


class Guard:
    """A token bucket for one kind of frame. It adds itself to ``depleted`` when it runs low.

    Tokens are refilled only when the bucket is low, so well-behaved peers cause almost no work.
    """

    __slots__ = ("_rate", "_since_s", "_strained", "_what", "left", "most", "strained_at")

    def __init__(self, rate: Rate, what: str, strained: set[Guard], now_s: float) -> None:
        self._rate = rate
        self._what = what
        self._strained = strained
        self._since_s = now_s
        self.left = self.most = float(rate.burst)
        self.strained_at = STRAINED * rate.burst

    def charge(self, now_s: float) -> None:
        """Take one token; raise H2ConnectionError (ENHANCE_YOUR_CALM) if none is left."""
        self.left -= 1.0
        if self.left < self.strained_at:
            self.check(now_s)

    def check(self, now_s: float) -> None:
        """Refill a low bucket. Mark it as depleted if it stays low, and raise if it is empty."""
        if self.is_strained(now_s):
            self._strained.add(self)
            if self.left < 0.0:
                raise ConnectionBroken(ErrorCode.ENHANCE_YOUR_CALM, f"too many {self._what}")

    def is_strained(self, now_s: float) -> bool:
        """Refill the bucket for the elapsed time, and return whether it is still low."""
        if self.left < self.strained_at:
            earned = max(0.0, now_s - self._since_s) * self._rate.per_s
            self.left = min(self.most, self.left + earned)
            self._since_s = now_s
        return self.left < self.strained_at


class PingPolicy:
    """Disconnects clients that ping too often, as grpc-go does, with etcd's minimum interval.

    Each ping that comes too early is a strike. Any headers or data from the server reset the
    strikes, so clients that measure the link during a transfer are not penalized.
    """

    __slots__ = ("_interval_s", "_last_s", "_most", "_strikes", "_without_streams_s", "forgiven")

    def __init__(self, interval_s: float, without_streams_s: float, most: int) -> None:
        self._interval_s = interval_s
        self._without_streams_s = without_streams_s
        self._most = most
        self._last_s: float | None = None
        self._strikes = 0
        self.forgiven = True  # since the last ping; set by ``FrameSender``

    def pinged(self, now_s: float, *, streams: bool) -> None:
        """Count a ping; raise H2ConnectionError (ENHANCE_YOUR_CALM) after too many strikes."""
        if self.forgiven:
            self.forgiven = False
            self._strikes = 0
            self._last_s = now_s
            return
        least_s = self._interval_s if streams else self._without_streams_s
        if self._last_s is not None and now_s - self._last_s < least_s:
            self._strikes += 1
        self._last_s = now_s
        if self._strikes > self._most:
            raise ConnectionBroken(ErrorCode.ENHANCE_YOUR_CALM, "too_many_pings")


class LargeHeads:
    """Limits the total size of the large request heads that a connection has open.

    Closed streams are removed lazily, when the limit is reached.
    """

    __slots__ = ("_bytes", "_most_bytes", "_sizes")

    def __init__(self, most_bytes: int) -> None:
        self._most_bytes = most_bytes
        self._bytes = 0
        self._sizes: dict[int, int] = {}  # by stream id

    def admit(self, stream_id: int, size_bytes: int, alive: Container[int]) -> None:
        """Count a request head; raise H2StreamError (REFUSED_STREAM) if it would exceed the limit.

        ``alive`` contains the ids of the streams that are still open.
        """
        if self._bytes + size_bytes > self._most_bytes:
            self._sizes = {one: size for one, size in self._sizes.items() if one in alive}
            self._bytes = sum(self._sizes.values())
        if self._bytes + size_bytes > self._most_bytes:
            raise StreamBroken(stream_id, ErrorCode.REFUSED_STREAM, "too many large heads")
        self._sizes[stream_id] = size_bytes
        self._bytes += size_bytes
