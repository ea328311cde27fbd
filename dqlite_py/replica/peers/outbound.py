"""The outbound connection to one peer, with reconnection, and the messages and RPCs sent on it."""

from __future__ import annotations

import asyncio
import math
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from urllib.parse import urlsplit

from dqlite_py.errors import (
    ConnectionLost,
    DqliteError,
    PeerTooOld,
    PeerUnreachable,
    RequestTimeout,
    RequestTooLarge,
    TooManyRequests,
)
from dqlite_py.lib.loop.deadlines import time_left_s
from dqlite_py.lib.loop.promise import Promise
from dqlite_py.lib.seams import Clock, Stream, TlsFailed, delay_to_next_multiple
from dqlite_py.raft.messages import Message
from dqlite_py.replica.peers.contract import CANCEL_METHOD, RETRANSMISSION_S, PeerInfo
from dqlite_py.replica.peers.env import TransportEnv
from dqlite_py.replica.peers.frames import (
    LENGTH_PREFIX_BYTES,
    FrameError,
    FrameKind,
    FrameSplitter,
    SendQueue,
    decode_error,
    decode_frame_body,
    decode_message,
    encode_frame,
    encode_message,
)
from dqlite_py.replica.peers.handshake import ConnectionEpoch, describe_peer_error
from dqlite_py.replica.peers.wall_clock import PeerClockEstimate

_CALL_OVERHEAD_BYTES = 64  # array, kind, call id, time left and lengths around method and payload
_MAX_REPORTED_REASONS = 16  # per peer, until it is connected again
_PING_FRAME = encode_frame([FrameKind.PING.value])


def peer_url_to_address(url: str) -> str:
    """Return the ``Network`` address for a peer URL. A bare ``host:port`` is returned unchanged.

    The scheme ``https`` is kept, so that the address cannot be dialed without TLS by mistake.
    """
    if "://" not in url:
        return url
    parts = urlsplit(url)
    return f"https://{parts.netloc}" if parts.scheme == "https" else parts.netloc


class PendingCall:
    """An RPC that waits for its response.

    Once it is ``sent``, a failure leaves its outcome unknown.
    """

    __slots__ = ("call_id", "deadline_s", "response", "sent")

    def __init__(self, call_id: int, deadline_s: float) -> None:
        self.call_id = call_id
        self.deadline_s = deadline_s
        self.response: Promise[bytes] = Promise()
        self.sent = False


class CallTable:
    """The pending RPCs to one peer.

    A single timer checks all deadlines, up to ``timer_s`` late, because a timer per call would cost
    more than the rest of the call.
    """

    def __init__(self, clock: Clock, limit: int, timer_s: float) -> None:
        self._clock = clock
        self._limit = limit
        self._timer_s = timer_s
        self._calls: dict[int, PendingCall] = {}
        self._timer: asyncio.TimerHandle | None = None
        self._timer_due_s = math.inf
        self._last_id = 0

    def __len__(self) -> int:
        return len(self._calls)

    def register(self, timeout_s: float) -> PendingCall:
        """Register a new call; raise TooManyRequests if too many are pending."""
        if len(self._calls) >= self._limit:
            raise TooManyRequests
        self._last_id += 1
        call = PendingCall(self._last_id, self._clock.now_s() + timeout_s)
        self._calls[call.call_id] = call
        if call.deadline_s + self._timer_s < self._timer_due_s:
            self._set_timer(call.deadline_s)
        return call

    def discard(self, call: PendingCall) -> None:
        """Remove a call whose caller has stopped waiting. Does nothing if the call is complete."""
        self._calls.pop(call.call_id, None)

    def resolve(self, call_id: int, payload: bytes) -> None:
        """Complete a call with its response. The response to an abandoned call is ignored."""
        call = self._calls.pop(call_id, None)
        if call is not None and not call.response.done():
            call.response.set_result(payload)

    def fail(self, call_id: int, error: DqliteError) -> None:
        """Complete a call with an error, normally one that the peer raised."""
        call = self._calls.pop(call_id, None)
        if call is not None and not call.response.done():
            call.response.set_exception(error)

    def fail_all(self) -> None:
        """Fail all calls: with ConnectionLost if they were sent, otherwise with PeerUnreachable."""
        calls = list(self._calls.values())
        self._calls.clear()
        self._set_timer(math.inf)
        for call in calls:
            self._abandon(call, ConnectionLost)

    def _set_timer(self, deadline_s: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        now_s = self._clock.now_s()
        self._timer, self._timer_due_s = None, max(deadline_s, now_s + self._timer_s)
        if deadline_s < math.inf:
            self._timer = asyncio.get_running_loop().call_later(self._timer_due_s - now_s, self._expire)

    def _expire(self) -> None:
        now_s = self._clock.now_s()
        for call in [call for call in self._calls.values() if call.deadline_s <= now_s]:
            del self._calls[call.call_id]
            self._abandon(call, RequestTimeout)
        self._set_timer(min((call.deadline_s for call in self._calls.values()), default=math.inf))

    def _abandon(self, call: PendingCall, unknown: Callable[[], DqliteError]) -> None:
        if not call.response.done():
            call.response.set_exception(unknown() if call.sent else PeerUnreachable())


class OutboundPeer:
    """Maintains the outbound connection to one peer, and sends messages and RPCs over it.

    Args:
        env: the state that all connections of the transport share.
        member_id: the peer's id.
        addresses: the peer's ``Network`` addresses, tried in rotation.
        incarnation: identifies this process in every handshake.
        on_handshake: receives the peer's ``PeerInfo`` before the connection is used.
    """

    def __init__(
        self,
        env: TransportEnv,
        member_id: int,
        addresses: Sequence[str],
        incarnation: bytes,
        on_handshake: Callable[[int, PeerInfo], None],
    ) -> None:
        self.member_id = member_id
        self.twin_urls: tuple[str, ...] = ()  # of the process that the peer preferred at the last handshake
        self.protocol_version = 0  # of the established connection, if there is one
        self.wall_clock = PeerClockEstimate()
        self._listed_addresses = tuple(addresses)
        self._fallback_addresses: tuple[str, ...] = ()
        self._env = env
        self._incarnation = incarnation
        self._clock = env.clock
        self._limits = limits = env.limits
        self._counters = env.counters
        self._handler = env.handler
        self._on_handshake = on_handshake
        self._calls = CallTable(env.clock, limits.max_calls_in_flight, limits.call_timeout_resolution_s)
        self._peer_counters = env.counters.peers[member_id]
        self._queue = SendQueue(limits, env.counters, member_id, env.batcher)
        # Each with its method, payload and deadline. The encoding depends on the coming handshake.
        self._held_calls: list[tuple[PendingCall, str, bytes, float]] = []
        self._held_call_bytes = 0
        self._attempt = 0
        self._next_address_index = 0
        self._address = ""
        self._accepted_at: set[str] = set()  # addresses that accepted the latest attempt
        self._too_old_at: set[str] = set()  # addresses whose latest attempt found a release that is too old
        self._dialing = False
        self._stream: Stream | None = None
        self._silent_pings = 0
        self._pinged_s: deque[float] = deque()  # send times of the pings without a pong
        self.is_silent = False  # the last connection or attempt ended because nothing arrived
        self._reported_reasons: set[str] = set()  # since the last connection
        self._is_unreachable_scheduled = False
        self._skip_backoff = asyncio.Event()

    # --- methods for the transport ----------------------------------------------------------------
    @property
    def connected(self) -> bool:
        """Whether the connection is established and authenticated."""
        return self._stream is not None

    @property
    def is_listening(self) -> bool:
        """Whether a process listens at one of the peer's addresses, even if handshakes fail."""
        return not self._accepted_at.isdisjoint(self._addresses)

    @property
    def is_too_old(self) -> bool:
        """Whether the peer runs at one of its addresses, with a release that this one refuses."""
        return not self._too_old_at.isdisjoint(self._addresses)

    @property
    def _addresses(self) -> list[str]:
        return list(dict.fromkeys([*self._listed_addresses, *self._fallback_addresses]))

    def set_addresses(self, addresses: Sequence[str]) -> None:
        """Replace the addresses at which to dial the peer.

        If the established connection uses an address that is not in the new list, it is closed and
        the peer is dialed again.
        """
        if self._listed_addresses == tuple(addresses):
            return
        self._listed_addresses = tuple(addresses)
        self._next_address_index = 0
        if self._stream is not None and self._address not in self._listed_addresses:
            self._stream.close()
        self.skip_backoff()

    def set_fallback_addresses(self, addresses: Iterable[str]) -> None:
        """Set extra addresses to dial if the peer is unreachable at its regular addresses.

        They replace the previous extra addresses. An established connection is kept.
        """
        self._fallback_addresses = tuple(addresses)

    def reconnect(self) -> None:
        """Close the established connection, if any, and dial again."""
        if self._stream is not None:
            self._stream.close()
        self.skip_backoff()

    def skip_backoff(self) -> None:
        """Redial now instead of waiting for the backoff, because the peer is probably up."""
        self._skip_backoff.set()

    def send(self, message: Message, *, soon: bool) -> None:
        """Queue a Raft message, or drop it and schedule ``on_unreachable``. Never blocks."""
        if self._stream is not None or self._dialing:
            frame = encode_message(message)
            if len(frame) > self._limits.max_frame_bytes:
                self._handler.on_error(RequestTooLarge())
            elif self._queue.put(frame, soon=soon):
                self._counters.messages_sent += 1
                return
        self._counters.messages_dropped += 1
        self._peer_counters.send_failures += 1
        self._schedule_unreachable()

    def start_call(self, method: str, payload: bytes, timeout_s: float) -> PendingCall:
        """Send an RPC to the peer, or queue it until the connection is up.

        ``PeerTransport.call`` lists the possible errors.
        """
        if self._stream is None and not self._dialing:
            raise PeerUnreachable
        size_bytes = len(payload) + len(method) * 4 + _CALL_OVERHEAD_BYTES
        if size_bytes > self._limits.max_frame_bytes:
            raise RequestTooLarge
        if self._queue.should_reject_call(method):
            raise TooManyRequests
        call = self._calls.register(timeout_s)
        left_s = min(timeout_s, time_left_s())
        if self._stream is not None:
            accepted = self._send_call(call, method, payload, left_s)
        else:
            accepted = self._held_call_bytes + size_bytes <= self._limits.send_queue_bytes
            if accepted:
                self._held_calls.append((call, method, payload, self._clock.now_s() + left_s))
                self._held_call_bytes += size_bytes
        if not accepted:
            self._calls.discard(call)
            raise TooManyRequests
        return call

    def _send_call(self, call: PendingCall, method: str, payload: bytes, left_s: float) -> bool:
        """Queue a call on the established connection; return False if the queue is full."""
        call.sent = self._queue.put(encode_frame([1, call.call_id, method, payload, float(left_s)]))  # FrameKind.CALL
        return call.sent

    def discard_call(self, call: PendingCall) -> None:
        """Remove a call whose caller has stopped waiting."""
        self._calls.discard(call)

    def abandon_calls(self) -> None:
        """Fail the pending calls as if the connection had ended."""
        self._calls.fail_all()

    def cancel_call(self, call: PendingCall, method: str) -> None:
        """Ask the peer to cancel an RPC that may run for minutes, such as a large SQL request.

        This is best effort. It does nothing for methods outside ``limits.bulk_methods``.
        """
        if call.sent and self._stream is not None and method.startswith(self._limits.bulk_methods):
            call_id = call.call_id.to_bytes(8, "big")
            self._queue.put(encode_frame([FrameKind.CALL.value, 0, CANCEL_METHOD, call_id]))

    async def run(self) -> None:
        """Connect, and reconnect with backoff, until cancelled; then fail the pending calls."""
        backoff_s = self._limits.initial_backoff_s
        try:
            while True:
                dialled_s = self._clock.now_s()
                await self._connect_once()
                # Only a connection that lasted resets the backoff.
                if self._clock.now_s() - dialled_s > self._limits.max_backoff_s:
                    backoff_s = self._limits.initial_backoff_s
                await self._pause(backoff_s)
                backoff_s = min(backoff_s * 2, self._limits.max_backoff_s)
        finally:
            self._drop_everything()

    # --- one connection -----------------------------------------------------------------------
    async def _connect_once(self) -> None:
        """Dial the peer, and serve the connection until it ends."""
        self._dialing = True
        self._skip_backoff.clear()
        reason = "stopped"
        stream: Stream | None = None
        try:
            stream = await self._dial()
            self._on_connected(stream)
            await self._receive(stream)
        except (OSError, DqliteError) as error:
            if isinstance(error, PeerTooOld):
                self._too_old_at.add(self._address)
            else:
                self._too_old_at.discard(self._address)
            self.is_silent = isinstance(error, TimeoutError)
            reason = describe_peer_error(error)
            if self._address.rpartition("/")[2] not in reason:
                reason = f"{self._address}: {reason}"
        finally:
            if stream is not None:
                stream.close()
            self._drop_everything()
        self._report_disconnected(reason)

    async def _dial(self) -> Stream:
        self._attempt += 1
        if not self._addresses:
            raise ConnectionError("the member has no peer URL")
        self._next_address_index %= len(self._addresses)  # so that an address that is appended comes next
        self._address = self._addresses[self._next_address_index]
        self._next_address_index += 1
        stream = await self._open_stream()
        try:
            async with asyncio.timeout(self._limits.handshake_timeout_s):
                epoch = ConnectionEpoch(self._incarnation, self._attempt)
                result = await self._env.handshaker.initiate(stream, self.member_id, epoch, self._address)
            if result.is_dialer_removed:
                self._handler.on_removed_from_cluster(self.member_id)
                raise ConnectionError("the peer reports that this member has been removed")
            self.twin_urls = result.twin_urls or ()
            if result.twin_urls is not None:
                raise ConnectionError("another server is connected to it as this member; one of the two is a clone")
            self._on_handshake(self.member_id, result.peer_info)
            self.protocol_version = result.peer_info.protocol_version
        except BaseException:
            stream.close()
            raise
        return stream

    async def _open_stream(self) -> Stream:
        """Connect to the current address, and record whether a process listens there."""
        try:
            async with asyncio.timeout(self._limits.connect_timeout_s):
                stream = await self._env.network.connect(self._address)
        except (TlsFailed, ConnectionResetError):
            self._accepted_at.add(self._address)
            raise
        except OSError:
            self._accepted_at.discard(self._address)
            raise
        self._accepted_at.add(self._address)
        return stream

    def _on_connected(self, stream: Stream) -> None:
        """Start using a newly authenticated connection, and send what was queued for it."""
        self._dialing = self.is_silent = False
        self._peer_counters.outbound_input_s = self._clock.now_s()
        self._too_old_at.clear()
        self._stream = stream
        self._next_address_index -= 1  # try the same address first next time
        self._silent_pings = 0
        self._pinged_s.clear()
        self._reported_reasons.clear()
        self._queue.attach(stream)
        self._send_ping()  # the first write after an election needs the peer's clock
        held, self._held_calls, self._held_call_bytes = self._held_calls, [], 0
        for call, method, payload, deadline_s in held:
            if not (call.response.done() or self._send_call(call, method, payload, deadline_s - self._clock.now_s())):
                self._calls.fail(call.call_id, TooManyRequests())
        self._handler.on_connected(self.member_id)

    async def _receive(self, stream: Stream) -> None:
        """Process incoming frames until the connection ends, which raises."""
        frames = FrameSplitter(self._limits.max_frame_bytes)

        def take(data: bytes) -> None:
            # Any bytes count, because one frame can take long on a slow link.
            self._silent_pings = 0
            self._peer_counters.outbound_input_s = self._clock.now_s()
            try:
                frames.feed(data, self._handle)
            finally:
                self._handler.on_input_drained()

        self._ping_later()
        try:
            await stream.receive(take)
        except OSError:
            if self.is_silent:  # this side has closed the connection
                raise TimeoutError from None
            raise
        finally:
            self._peer_counters.disconnects += 1
            self._ping_timer.cancel()

    def _handle(self, body: bytes) -> None:
        self._peer_counters.bytes_received += LENGTH_PREFIX_BYTES + len(body)
        match decode_frame_body(body):
            case [FrameKind.REPLY, int(call_id), bytes(payload)]:
                self._calls.resolve(call_id, payload)
            case [FrameKind.FAILURE, int(call_id), error]:
                self._calls.fail(call_id, decode_error(error))
            case [FrameKind.PONG, float(wall_s)] if math.isfinite(wall_s):
                self._pong(wall_s)
            case [FrameKind.MESSAGE, *_] as content:
                self._deliver(decode_message(content))
            case content:
                self._counters.frames_malformed += 1
                raise FrameError(f"unexpected frame: {str(content)[:80]}")

    def _pong(self, wall_s: float) -> None:
        """Record the RTT of a ping. As in etcd, it includes the wait behind earlier frames."""
        if self._pinged_s:
            sent_s, now_s = self._pinged_s.popleft(), self._clock.now_s()
            self.wall_clock.observe(wall_s, sent_s, now_s)
            round_trip_s, peer = now_s - sent_s, self._peer_counters
            peer.round_trip_s.observe(round_trip_s)
            peer.last_round_trips_s.append(round_trip_s)
            if round_trip_s > 2 * min(peer.last_round_trips_s) + RETRANSMISSION_S:
                peer.late_pongs += 1
            else:
                peer.bytes_at_prompt_pong = peer.bytes_sent + peer.bytes_received

    def _deliver(self, message: Message) -> None:
        """Pass a Raft message that arrived on this outbound connection to the handler.

        A peer normally sends over a connection that it dialed itself. It uses the outbound
        connection of the local member only if the local member is missing from the peer's member
        list.
        """
        if message.from_ != self.member_id:
            raise FrameError(f"misrouted Raft message from {message.from_:x} to {message.to:x}")
        try:
            self._handler.on_message(message)
        except Exception as error:  # the handler decides; the connection stays open
            self._handler.on_error(error)

    def _ping(self) -> None:
        """Send a ping, or close the connection after too many pings without any input.

        Pings are counted instead of seconds, so that a process that was suspended first reads what
        arrived in the meantime.
        """
        stream = self._stream
        if stream is None:
            return
        self._silent_pings += 1
        if self._silent_pings > math.ceil(self._limits.idle_timeout_s / self._limits.ping_interval_s):
            self.is_silent = True
            stream.close()
            return
        self._send_ping()
        self._ping_later()

    def _send_ping(self) -> None:
        if self._queue.put(_PING_FRAME):
            self._pinged_s.append(self._clock.now_s())

    def _ping_later(self) -> None:
        wait_s = delay_to_next_multiple(self._clock.now_s(), self._limits.ping_interval_s)
        self._ping_timer = asyncio.get_running_loop().call_later(wait_s, self._ping)

    # --- between connections ------------------------------------------------------------------
    def _drop_everything(self) -> None:
        self._stream, self.protocol_version = None, 0
        self._dialing = False
        dropped = self._queue.detach()
        self._counters.messages_dropped += dropped
        self._peer_counters.send_failures += dropped
        self._held_calls = []
        self._held_call_bytes = 0
        self._calls.fail_all()

    async def _pause(self, backoff_s: float) -> None:
        wait_s = backoff_s * (0.5 + self._env.random.random() / 2)
        with suppress(TimeoutError):
            async with asyncio.timeout(wait_s):
                await self._skip_backoff.wait()

    def _report_disconnected(self, reason: str) -> None:
        self._schedule_unreachable()
        if reason not in self._reported_reasons and len(self._reported_reasons) < _MAX_REPORTED_REASONS:
            self._reported_reasons.add(reason)  # each address may fail for a different reason
            self._handler.on_disconnected(self.member_id, reason)

    def _schedule_unreachable(self) -> None:
        """Schedule a call of the handler's ``on_unreachable``, unless one is already scheduled.

        The call is deferred to the event loop, because the caller may be the Raft core itself.
        """
        if not self._is_unreachable_scheduled:
            self._is_unreachable_scheduled = True
            asyncio.get_running_loop().call_soon(self._report_unreachable)

    def _report_unreachable(self) -> None:
        self._is_unreachable_scheduled = False
        self._handler.on_unreachable(self.member_id)
