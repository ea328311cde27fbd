"""The peer transport's interface: identity, protocol versions, limits, counters and handler."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Coroutine, Mapping
from dataclasses import dataclass, field
from typing import Any, Final, Protocol

from dqlite_py.lib.loop.promise import Promise
from dqlite_py.lib.metrics.histogram import Histogram
from dqlite_py.lib.seams import Stream
from dqlite_py.raft.messages import Message

RTT_BUCKETS_S = tuple(0.0001 * 2**power for power in range(16))  # the same as etcd's
RTT_SAMPLE_COUNT = 10

PeerCallResult = bytes | Promise[bytes] | Coroutine[Any, Any, bytes]
"""The result of ``on_call``. Unlike a coroutine, bytes and a Promise need no task."""

PeerProbeHandler = Callable[[Stream, bytes], Coroutine[Any, Any, None]]
"""Serves a probe from a server that is not a member yet, given its stream and its first frame.

The other side is not authenticated. The handler must limit its own running time, and the stream is
closed when it returns.
"""


@dataclass(frozen=True, slots=True)
class VersionRange:
    """An inclusive range of versions of the peer protocol."""

    lowest: int
    highest: int


SUPPORTED_VERSIONS = VersionRange(8, 9)
"""The versions of the peer protocol that this release supports, beginning with the previous release's highest."""


RETRANSMISSION_S: Final = 0.19
"""A delay that suggests a lost packet: just below the minimum retransmission timeout of TCP on Linux."""

CANCEL_METHOD = "call.cancel"
"""The call that cancels the bulk call whose id is the payload.

It is sent with call id 0, and gets no response.
"""


@dataclass(frozen=True, slots=True)
class PeerIdentity:
    """The identity that this member presents in every handshake."""

    cluster_id: int
    member_id: int
    product_version: str = ""  # of dqlite-py
    peer_urls: tuple[str, ...] = ()  # its advertised URLs, even if the member list differs
    versions: VersionRange = SUPPORTED_VERSIONS
    sqlite_version: str = ""
    sql_extensions: Mapping[str, str] = field(default_factory=dict)  # versions by name
    former_cluster_ids: frozenset[int] = frozenset()
    """The clusters from which a reset created this one. Their members get removal notices."""
    leader_priority: int | None = None  # None for a witness
    lookup_urls: tuple[str, ...] = ()
    """URLs that outlast a change of address, at which other members can ask for the current ``peer_urls``."""
    is_running: bool = False  # false for a command that only borrows the identity of its stopped member


@dataclass(frozen=True, slots=True)
class PeerInfo:
    """The versions and URLs that an authenticated peer sent in its handshake."""

    protocol_version: int  # the highest that both sides support
    product_version: str = ""
    peer_urls: tuple[str, ...] = ()
    sqlite_version: str = ""
    sql_extensions: Mapping[str, str] = field(default_factory=dict)  # versions by name
    leader_priority: int | None = None  # None for a witness
    lookup_urls: tuple[str, ...] = ()
    settles_twins: bool = False  # it is a running member, which stops if it is a clone


@dataclass(frozen=True, slots=True)
class TransportLimits:
    """The size limits, timeouts and backoff of the peer transport."""

    max_frame_bytes: int = 64 << 20
    max_handshake_frame_bytes: int = 4 << 10
    handshake_timeout_s: float = 5.0
    max_unauthenticated_connections: int = 64
    max_inbound_members: int = 64
    connect_timeout_s: float = 5.0
    send_queue_bytes: int = 128 << 20  # per peer; must exceed max_frame_bytes
    send_queue_messages: int = 16_384  # per peer, waiting for the next write
    max_calls_in_flight: int = 4_096  # per peer and direction
    # Calls that may be large and that clients retry. They are rejected while more than
    # ``bulk_backlog_bytes`` are unsent to the peer, because heartbeats and etcd's writes would wait
    # behind them.
    bulk_methods: tuple[str, ...] = ("sql.execute", "sql.read")  # prefixes
    bulk_backlog_bytes: int = 4 << 20
    call_timeout_resolution_s: float = 0.05  # calls time out up to this much late
    initial_backoff_s: float = 0.02
    max_backoff_s: float = 0.5
    ping_interval_s: float = 1.0
    idle_timeout_s: float = 5.0  # a connection without input for this long is closed

    def __post_init__(self) -> None:
        assert self.send_queue_bytes > self.max_frame_bytes > self.max_handshake_frame_bytes
        assert self.idle_timeout_s > 2 * self.ping_interval_s


@dataclass(slots=True)
class PeerCounters:
    """Traffic counters of one peer across all its connections. Only the transport writes them."""

    bytes_sent: int = 0
    bytes_received: int = 0
    send_failures: int = 0  # messages that were dropped
    receive_failures: int = 0  # inbound connections that ended with an error
    disconnects: int = 0  # established outbound connections that ended
    round_trip_s: Histogram = field(default_factory=lambda: Histogram(RTT_BUCKETS_S))
    last_round_trips_s: deque[float] = field(default_factory=lambda: deque(maxlen=RTT_SAMPLE_COUNT))
    late_pongs: int = 0  # pongs that took as long as a retransmission
    bytes_at_prompt_pong: int = 0  # sent and received until the last other pong, when no data was queued
    # When data last arrived on each of the two connections, on the monotonic clock.
    outbound_input_s: float = 0.0
    inbound_input_s: float = 0.0

    @property
    def min_round_trip_s(self) -> float:
        """The lowest of the last ten round-trip times to the peer, in seconds.

        It is 0 until there are ten samples. The minimum is used because larger samples include
        waits for the CPU, for a retransmission, or behind queued data.
        """
        last = self.last_round_trips_s
        return min(last) if len(last) == RTT_SAMPLE_COUNT else 0.0


@dataclass(slots=True)
class TransportCounters:
    """The peer transport's counters since the process started. Only the transport writes them."""

    peers: defaultdict[int, PeerCounters] = field(default_factory=lambda: defaultdict(PeerCounters))

    handshakes_rejected: int = 0
    connections_refused: int = 0  # over the limit of unauthenticated connections
    connections_replaced: int = 0
    frames_malformed: int = 0
    messages_dropped: int = 0
    messages_sent: int = 0
    bytes_sent: int = 0
    calls_served: int = 0


class PeerHandler(Protocol):
    """Receives the peer transport's events on the event loop. Only ``on_call`` may be async."""

    def on_message(self, message: Message) -> None:
        """Process a Raft message. Messages arrive in the order sent, per sender and connection.

        ``message.to`` is this member. ``message.from_`` is the authenticated sender, except in
        TRANSFER_LEADER, where it names the transferee. Process-local message kinds never arrive.
        """

    def on_input_drained(self) -> None:
        """Called after all frames from one socket read have been delivered to the handler.

        The handler can then process those messages as one batch.
        """

    def on_call(self, from_id: int, method: str, payload: bytes) -> PeerCallResult:
        """Serve an RPC from a peer. The implementation may be an ``async def``.

        If it raises a DqliteError, the calling peer receives that error. Fatal errors and all other
        exceptions are passed to ``on_error`` instead, and the calling peer receives PeerFailed.
        ``loop.deadlines.time_left_s`` returns how long the caller still waits.
        """

    def on_unreachable(self, member_id: int) -> None:
        """Called when messages to a member were dropped, or its connection was lost."""

    def on_connected(self, member_id: int) -> None:
        """Called when the outbound connection to a member is established."""

    def on_disconnected(self, member_id: int, reason: str) -> None:
        """Called when the outbound connection to a member is lost, or cannot be established.

        ``reason`` names the address. Each distinct reason is reported once until the next
        successful connection.
        """

    def is_removed(self, member_id: int) -> bool:
        """Return whether the member with this id was removed from the cluster.

        If so, the transport notifies that member of its removal during the handshake.
        """

    def on_removed_from_cluster(self, member_id: int) -> None:
        """Called when the peer ``member_id`` reports that this member has been removed."""

    def on_rejected(self, address: str, reason: str) -> None:
        """Called when an inbound connection is rejected after it has sent data."""

    def on_error(self, error: BaseException) -> None:
        """Called when a handler method fails unexpectedly. Decide whether the process must stop."""
