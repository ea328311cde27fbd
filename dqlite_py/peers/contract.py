"""What the peer transport asks of its owner: who it is, its limits, and whom it tells."""

from __future__ import annotations

import asyncio
from collections import defaultdict, deque
from collections.abc import Callable, Coroutine
from dataclasses import field
from typing import Any, Final, Protocol

from dqlite_py.metrics.durations import Histogram
from dqlite_py.raft.messages import Message
from dqlite_py.records import dataclass
from dqlite_py.seams import Stream

ROUND_TRIP_BOUNDS_S = tuple(0.0001 * 2**power for power in range(16))  # etcd's
ROUND_TRIPS_KEPT = 10

CallAnswer = bytes | asyncio.Future[bytes] | Coroutine[Any, Any, bytes]
"""What ``on_call`` may return: the cheaper forms, bytes or a Future, cost no task."""

Visits = Callable[[Stream, bytes], Coroutine[Any, Any, None]]
"""Serves a server that is no member (yet): its stream and its first frame, as it was read.

Nothing has been proven by then. It bounds its own time; the stream is closed when it returns.
"""


@dataclass(frozen=True, slots=True)
class Versions:
    """A range of versions of the peer protocol, both ends spoken."""

    lowest: int
    highest: int


SPOKEN = Versions(2, 7)
"""The versions of the peer protocol that this release supports. Version 2 added COMMIT frames."""


class FeatureVersion:
    """The first version of the peer protocol that has each feature."""

    INTRODUCTIONS: Final = 3  # both sides of a handshake send an ``Introduction``
    TRANSACTION_PARTS: Final = 4  # other entries may lie between the parts of a transaction
    CHANGE_LOG: Final = 4  # as leader, the member records row changes for change feeds
    PAGE_DELTAS: Final = 5  # log entries may hold deltas instead of whole pages
    SNAPSHOT_METADATA: Final = 5  # the header of a snapshot may hold entry metadata
    WITNESSES: Final = 6  # members may be witnesses, which have no databases
    WALL_CLOCKS: Final = 7  # pongs carry the wall-clock time, and entries may have timestamps
    FREE_SPACE: Final = 7  # members report their free disk space


CANCEL_METHOD = "call.cancel"
"""Cancels the bulk call whose id is the payload. It has call id 0, so its caller ignores the
failure with which an older version responds."""


@dataclass(frozen=True, slots=True)
class PeerIdentity:
    """Who this member is: what it says of itself in every handshake."""

    cluster_id: int
    member_id: int
    product: str = ""  # the version of this program
    peer_urls: tuple[str, ...] = ()  # where it wants to be reached, whatever the member list says
    versions: Versions = SPOKEN
    sqlite: str = ""  # the version of SQLite that this program runs on
    former_clusters: frozenset[int] = frozenset()
    """Of which this cluster was made by a reset: their members hear that they are removed."""


@dataclass(frozen=True, slots=True)
class Introduction:
    """What a proven member said of itself. One that speaks version 2 says nothing."""

    version: int  # of the peer protocol: the highest that both sides speak
    product: str = ""
    peer_urls: tuple[str, ...] = ()
    sqlite: str = ""  # empty from versions that do not say it


@dataclass(frozen=True, slots=True)
class TransportLimits:
    """Bounds of the peer transport, per process or per peer as the names say."""

    frame_bytes: int = 64 << 20
    handshake_frame_bytes: int = 4 << 10
    handshake_timeout_s: float = 5.0
    unauthenticated_connections: int = 64
    inbound_members: int = 64
    connect_timeout_s: float = 5.0
    send_queue_bytes: int = 128 << 20  # per peer; must exceed frame_bytes
    send_queue_messages: int = 16_384  # per peer, waiting for the next write
    calls_in_flight: int = 4_096  # per peer and direction
    # Calls that may be large and that clients retry. They are refused while so much is unsent to
    # the peer, because heartbeats and etcd's writes would wait behind them.
    bulk_methods: tuple[str, ...] = ("sql.execute", "sql.read")  # prefixes
    bulk_backlog_bytes: int = 4 << 20
    call_timer_s: float = 0.05  # calls time out up to this much late
    backoff_first_s: float = 0.02
    backoff_longest_s: float = 0.5
    ping_interval_s: float = 1.0
    idle_timeout_s: float = 5.0  # nothing heard for this long: the connection is dead

    def __post_init__(self) -> None:
        assert self.send_queue_bytes > self.frame_bytes > self.handshake_frame_bytes
        assert self.idle_timeout_s > 2 * self.ping_interval_s


@dataclass(slots=True)
class PeerCounters:
    """Totals of one peer since start, over all its connections; read them, never write them."""

    bytes_sent: int = 0
    bytes_received: int = 0
    send_failures: int = 0  # messages that were dropped
    receive_failures: int = 0  # inbound connections that ended with an error
    disconnects: int = 0  # outbound connections that stood and ended
    round_trip_s: Histogram = field(default_factory=lambda: Histogram(ROUND_TRIP_BOUNDS_S))
    last_round_trips_s: deque[float] = field(default_factory=lambda: deque(maxlen=ROUND_TRIPS_KEPT))

    @property
    def least_round_trip_s(self) -> float:
        """The shortest of the last ten; 0 until there are ten.

        The others waited: for a processor, a lost packet, or what was sent before them.
        """
        last = self.last_round_trips_s
        return min(last) if len(last) == ROUND_TRIPS_KEPT else 0.0


@dataclass(slots=True)
class TransportCounters:
    """Totals since start; read them, never write them."""

    peers: defaultdict[int, PeerCounters] = field(default_factory=lambda: defaultdict(PeerCounters))

    handshakes_rejected: int = 0
    connections_silent: int = 0  # closed before their first byte, as checks of a port are
    connections_refused: int = 0  # over the limit of unauthenticated connections
    connections_replaced: int = 0
    frames_malformed: int = 0
    messages_dropped: int = 0
    messages_sent: int = 0
    bytes_sent: int = 0
    calls_sent: int = 0
    calls_served: int = 0


class PeerHandler(Protocol):
    """Told by the transport, on the event loop. Only ``on_call`` may take time."""

    def on_message(self, message: Message) -> None:
        """A Raft message arrived. Ordering: as sent, per sender and connection.

        ``message.to`` is this member and ``message.from_`` the authenticated sender, except in a
        TRANSFER_LEADER, which names the transferee there. Local kinds never arrive.
        """

    def on_pause(self) -> None:
        """All that has arrived on a connection has been handed over: act on it now."""

    def on_call(self, from_id: int, method: str, payload: bytes) -> CallAnswer:
        """Serve a call; ``async def`` fits. A DqliteError raised is raised at the caller.

        Any other exception, and any Fatal, goes to ``on_error``; the caller gets PeerFailed.
        """

    def on_unreachable(self, member_id: int) -> None:
        """Messages to this member were dropped, or its connection is gone."""

    def on_connected(self, member_id: int) -> None:
        """The outbound connection to this member stands."""

    def on_disconnected(self, member_id: int, reason: str) -> None:
        """The outbound connection is gone, or could not be made.

        The reason names the address; each is told once until the connection stands.
        """

    def is_removed(self, member_id: int) -> bool:
        """Tell whether this id was a member's that has been removed for good: it will be told."""

    def on_told_removed(self, member_id: int) -> None:
        """A proven member says that this one has been removed from the cluster for good."""

    def on_rejected(self, address: str, reason: str) -> None:
        """An inbound connection was turned away, though it had said something."""

    def on_error(self, error: BaseException) -> None:
        """A handler failed in a way it should not; decide whether the process must stop."""
