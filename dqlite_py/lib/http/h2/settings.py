"""HTTP/2 settings, the resource limits of a connection, and its protection against floods."""

from __future__ import annotations

from collections.abc import Container, Iterator
from dataclasses import dataclass, field

from dqlite_py.lib.http.h2 import frames
from dqlite_py.lib.http.h2.frames import ErrorCode, H2ConnectionError, H2StreamError

HEADER_TABLE_SIZE = 0x1
ENABLE_PUSH = 0x2
MAX_CONCURRENT_STREAMS = 0x3
INITIAL_WINDOW_SIZE = 0x4
MAX_FRAME_SIZE = 0x5
MAX_HEADER_LIST_SIZE = 0x6

DEPLETION_THRESHOLD = 0.9  # of the burst; a peer with fewer tokens left is throttled
MAX_THROTTLING_DEBT_S = 0.05
SMALL_HEAD_BYTES = 2_048  # smaller heads are bounded by the limit on streams alone
SMALL_WINDOW_BYTES = 4_096  # of a congested client's streams; requests of this size never wait


@dataclass(frozen=True, slots=True)
class RateLimit:
    """A token bucket's parameters: ``burst`` events at once, and ``per_s`` events/s sustained."""

    burst: int
    per_s: float


@dataclass(frozen=True, slots=True)
class H2Limits:
    """The resource limits of one HTTP/2 connection. The window sizes are announced to the peer.

    The ``*_rate`` fields are rate limits for frames that cost the server work without carrying a
    useful request.
    """

    max_concurrent_streams: int = 10_000
    stream_window_bytes: int = 128 * 1024  # a larger message gets its window when it is admitted
    connection_window_bytes: int = 256 * 1024  # the most that can still arrive after the windows have shrunk
    max_header_list_bytes: int = 64 * 1024  # as defined by RFC 9113 section 6.5.2
    max_header_block_bytes: int = 64 * 1024  # compressed
    max_large_heads_bytes: int = 4 * 1024 * 1024  # total for the open requests
    max_continuations: int = 16
    max_output_bytes: int = 128 * 1024  # of encoded frames; further data stays queued
    # See ``ResetPolicy`` for these three.
    reset_rate: RateLimit = field(default_factory=lambda: RateLimit(burst=1_000, per_s=500.0))
    cancel_rate: RateLimit = field(default_factory=lambda: RateLimit(burst=10_000, per_s=2_000.0))
    free_reset_age_s: float = 1.0
    empty_frame_rate: RateLimit = field(default_factory=lambda: RateLimit(burst=10_000, per_s=2_000.0))
    settings_frame_rate: RateLimit = field(default_factory=lambda: RateLimit(burst=200, per_s=10.0))
    min_ping_interval_s: float = 5.0  # as in etcd, clients that ping more often are disconnected
    min_idle_ping_interval_s: float = 7_200.0
    max_ping_strikes: int = 2

    def encode_initial_settings(self) -> bytes:
        """Return the SETTINGS and WINDOW_UPDATE frames that the server sends first."""
        own = frames.encode_settings(
            (
                (MAX_CONCURRENT_STREAMS, self.max_concurrent_streams),
                (INITIAL_WINDOW_SIZE, self.stream_window_bytes),
                (MAX_HEADER_LIST_SIZE, self.max_header_list_bytes),
            )
        )
        more_bytes = self.connection_window_bytes - frames.DEFAULT_WINDOW_BYTES
        return own + frames.encode_window_update(0, more_bytes) if more_bytes > 0 else own


def parse_settings(payload: bytes) -> Iterator[tuple[int, int]]:
    """Validate a SETTINGS payload and yield its (identifier, value) pairs (RFC 9113 section 6.5.2).

    Raises H2ConnectionError for a value that is out of range. Unknown identifiers are yielded too.
    """
    if len(payload) % frames.SETTING_ENTRY.size:
        raise H2ConnectionError(ErrorCode.FRAME_SIZE_ERROR, "SETTINGS with an invalid length")
    for identifier, value in frames.SETTING_ENTRY.iter_unpack(payload):
        if identifier == ENABLE_PUSH and value > 1:
            raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, "ENABLE_PUSH is neither 0 nor 1")
        if identifier == INITIAL_WINDOW_SIZE and value > frames.MAX_WINDOW_BYTES:
            raise H2ConnectionError(ErrorCode.FLOW_CONTROL_ERROR, "INITIAL_WINDOW_SIZE too large")
        if identifier == MAX_FRAME_SIZE and not (frames.DEFAULT_FRAME_BYTES <= value <= frames.MAX_FRAME_SIZE_LIMIT):
            raise H2ConnectionError(ErrorCode.PROTOCOL_ERROR, "MAX_FRAME_SIZE out of range")
        yield identifier, value


class FrameRateLimiter:
    """A token bucket that limits the rate of one kind of HTTP/2 frame from a peer.

    When tokens run low, the limiter adds itself to the set ``depleted``, and the server gives the
    peer less processing time. Tokens are refilled only when the bucket is low, so well-behaved
    peers cause almost no work.
    """

    __slots__ = ("_depleted", "_description", "_rate", "_since_s", "depleted_below", "max_tokens", "tokens")

    def __init__(self, rate: RateLimit, description: str, depleted: set[FrameRateLimiter], now_s: float) -> None:
        self._rate = rate
        self._description = description
        self._depleted = depleted
        self._since_s = now_s
        self.tokens = self.max_tokens = float(rate.burst)
        self.depleted_below = DEPLETION_THRESHOLD * rate.burst

    def charge(self, now_s: float) -> None:
        """Take one token; raise H2ConnectionError (ENHANCE_YOUR_CALM) if none is left."""
        self.tokens -= 1.0
        if self.tokens < self.depleted_below:
            self.check(now_s)

    def charge_without_disconnecting(self, now_s: float) -> None:
        """Take one token, but run up no debt: the peer is throttled only while it exceeds the rate."""
        self.tokens = max(self.tokens, self.depleted_below - MAX_THROTTLING_DEBT_S * self._rate.per_s, 1.0)
        self.charge(now_s)

    def check(self, now_s: float) -> None:
        """Refill the token bucket for the elapsed time, and enforce the rate limit.

        If tokens are still low, the limiter is marked as depleted, which slows the peer down. If
        none are left, raises H2ConnectionError (ENHANCE_YOUR_CALM).
        """
        if self.is_low_on_tokens(now_s):
            self._depleted.add(self)
            if self.tokens < 0.0:
                raise H2ConnectionError(ErrorCode.ENHANCE_YOUR_CALM, f"too many {self._description}")

    def is_low_on_tokens(self, now_s: float) -> bool:
        """Refill the token bucket; return whether it is still low enough to throttle the peer."""
        if self.tokens < self.depleted_below:
            earned = max(0.0, now_s - self._since_s) * self._rate.per_s
            self.tokens = min(self.max_tokens, self.tokens + earned)
            self._since_s = now_s
        return self.tokens < self.depleted_below


class PingPolicy:
    """Disconnects clients that ping too often, as grpc-go does, with etcd's minimum interval.

    Each ping that comes too early is a strike. Any headers or data from the server reset the
    strikes, so clients that measure the link during a transfer are not penalized.
    """

    __slots__ = ("_interval_s", "_last_s", "_max_strikes", "_strikes", "_without_streams_s", "has_sent_data")

    def __init__(self, interval_s: float, without_streams_s: float, max_strikes: int) -> None:
        self._interval_s = interval_s
        self._without_streams_s = without_streams_s
        self._max_strikes = max_strikes
        self._last_s: float | None = None
        self._strikes = 0
        self.has_sent_data = True  # since the last ping; set by ``FrameSender``

    def on_ping(self, now_s: float, *, streams: bool) -> None:
        """Record a client's PING; raise H2ConnectionError if too many pings came too early."""
        if self.has_sent_data:
            self.has_sent_data = False
            self._strikes = 0
            self._last_s = now_s
            return
        min_interval_s = self._interval_s if streams else self._without_streams_s
        if self._last_s is not None and now_s - self._last_s < min_interval_s:
            self._strikes += 1
        self._last_s = now_s
        if self._strikes > self._max_strikes:
            raise H2ConnectionError(ErrorCode.ENHANCE_YOUR_CALM, "too_many_pings")


class LargeHeadersBudget:
    """Limits the total size of unusually large request headers on a connection's open streams.

    The headers of closed streams are subtracted lazily, when the limit is reached.
    """

    __slots__ = ("_bytes", "_max_bytes", "_sizes")

    def __init__(self, max_bytes: int) -> None:
        self._max_bytes = max_bytes
        self._bytes = 0
        self._sizes: dict[int, int] = {}  # by stream id

    def admit(self, stream_id: int, size_bytes: int, alive: Container[int]) -> None:
        """Count a request's large headers against the connection's limit on their total size.

        Raises H2StreamError (REFUSED_STREAM) if the request would exceed the limit. ``alive``
        contains the ids of the streams that are still open; only their headers count toward the
        total.
        """
        if self._bytes + size_bytes > self._max_bytes:
            self._sizes = {one: size for one, size in self._sizes.items() if one in alive}
            self._bytes = sum(self._sizes.values())
        if self._bytes + size_bytes > self._max_bytes:
            raise H2StreamError(stream_id, ErrorCode.REFUSED_STREAM, "too many large header blocks")
        self._sizes[stream_id] = size_bytes
        self._bytes += size_bytes
