"""The asyncio protocol of one HTTP/2 connection: drives the state machine and starts handlers."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from functools import partial
from time import perf_counter
from typing import cast

from dqlite_py.lib.http.connections import CloseReason, ConnectionRegistry
from dqlite_py.lib.http.grpc import fast_path
from dqlite_py.lib.http.grpc.call import (
    CALL_CLASS_BY_KIND,
    BidiCall,
    GrpcCall,
    ParsedCallHeaders,
    RejectedCall,
    is_grpc,
    parse_call_headers,
    try_to_shed,
)
from dqlite_py.lib.http.grpc.service import GrpcService
from dqlite_py.lib.http.grpc.shedding import CallWindows
from dqlite_py.lib.http.grpc.timeout import SharedDeadlineTimer
from dqlite_py.lib.http.h2.connection import H2Connection
from dqlite_py.lib.http.h2.frames import ErrorCode
from dqlite_py.lib.http.h2.sender import H2Stream
from dqlite_py.lib.http.h2.settings import H2Limits
from dqlite_py.lib.http.h2_web import H2WebCall
from dqlite_py.lib.http.task_owner import TaskOwner
from dqlite_py.lib.http.web import BodyTimeout, WebHandler
from dqlite_py.lib.loop.client_context import CURRENT_CLIENT, UNIDENTIFIED_TENANT, ClientState

SHUTDOWN_PING = b"leaving!"
KEEPALIVE_PING = b"alive?\x00\x00"
PAUSE_READING_BUFFER_BYTES = 256 * 1024  # of output that the peer has not read
WRITE_AHEAD_BYTES = 64 * 1024  # of unread output, beyond which response data stays queued
SLICE_BYTES = 64 * 1024  # of input per time slice; larger slices batch better
THROTTLED_SLICE_BYTES = 1024  # for a throttled peer, or one whose handlers wait to start
THROTTLE_CHECK_BYTES = 4 * 1024  # of further frames within a slice, after which throttling is checked
TENANT_SLICE_BYTES = 2 * 1024  # while other clients are active
# The longest delay of a PING acknowledgement; see ``H2Connection.on_ping``. It far exceeds the interval of
# Kubernetes' progress notifications, each of which would otherwise cause a new PING.
DEFERRED_PING_S = 120.0
LINGER_S = 1.0
MAX_LINGER_BYTES = 1024 * 1024  # of input that is discarded while closing


@dataclass(frozen=True, slots=True)
class H2Timeouts:
    """The timeouts of an HTTP/2 connection."""

    preface_timeout_s: float = 10.0  # for the preface and the first SETTINGS frame
    frame_timeout_s: float = 30.0  # for the rest of a started frame or header block
    write_stall_timeout_s: float = 60.0  # for a peer that reads no output, also while closing
    ping_interval_s: float = 7_200.0  # idle peers are pinged at this interval, as in etcd
    ping_timeout_s: float = 20.0
    body_timeout_s: float = 10.0  # for a non-gRPC body, until the response starts
    min_body_bytes_per_s: int = 1024  # received bytes extend the body timeout at this rate


@dataclass(frozen=True, slots=True)
class H2Config:
    """The handlers and limits that all HTTP/2 connections of a server share."""

    grpc: GrpcService
    web_handler: WebHandler
    on_web_error: Callable[[str, BaseException], None]
    limits: H2Limits = field(default_factory=H2Limits)
    timeouts: H2Timeouts = field(default_factory=H2Timeouts)
    tenant_paths: tuple[str, ...] = ()  # prefixes that mark a connection as a tenant's


class H2Protocol(asyncio.Protocol):
    """The asyncio protocol that serves one HTTP/2 connection.

    It takes over the transport once the listener has recognized HTTP/2 from the first bytes or from
    ALPN.
    """

    def __init__(
        self,
        config: H2Config,
        connections: ConnectionRegistry,
        owner: TaskOwner,
        *,
        secure: bool,
        certificate_name: str | None,
        address: str = "",
    ) -> None:
        self._config = config
        self._connections = connections
        self.owner = owner
        self.client = ClientState()
        self.client.hold_memory = config.grpc.budget.hold
        self._tenant_share = connections.tenant_share
        self._slice_bytes = SLICE_BYTES
        self.loop = asyncio.get_running_loop()
        self.secure = secure
        self.certificate_name = certificate_name
        self.address = address  # the client's
        self.connection = H2Connection(config.limits, self, self.loop.time())
        self.deadline_timer = SharedDeadlineTimer(self.connection)
        self._sender = self.connection.sender
        self._transport: asyncio.Transport | None = None
        self._is_flush_scheduled = self._is_closing = False
        # Output of a time slice is flushed at its end.
        self._is_processing = self._needs_flush = False
        self._before_write: list[Callable[[], None]] = []
        self._lingering: LingeringClose | None = None  # set once all output is written
        self._is_close_counted = False
        self._skips_linger = False  # the peer has closed, or its slot is needed now
        self._reading = True
        self._windows = CallWindows(config.grpc.backlog)
        self._has_fast_path_calls = False  # the client has made a call that the fast path may serve
        self._unread, self._unread_at = b"", 0  # unprocessed input, and the offset in it
        self._stalled_since_s: float | None = None
        self._stalled_bytes = 0  # the size of the output buffer at that time
        self._closing_since_s: float | None = None
        self._has_queued_data = False  # response data waits for flow control
        self._queued_bytes_at_last_check = 0
        self._pinged_s = -math.inf  # when the last keepalive PING was sent
        self._deferred_ping_timer: asyncio.TimerHandle | None = None

    # --- callbacks from asyncio -------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the server's SETTINGS frame."""
        self._transport = cast(asyncio.Transport, transport)
        self.client.on_tenant = partial(self._connections.assign_tenant, self, self.client)
        # With TLS, asyncio's default limit is above PAUSE_READING_BUFFER_BYTES. Reading could then
        # be paused while writing is not, and only ``resume_writing`` resumes reading.
        self._transport.set_write_buffer_limits(high=WRITE_AHEAD_BYTES)
        self.schedule_flush()

    def data_received(self, data: bytes) -> None:
        """Feed received bytes to the state machine, and send its output.

        One read can contain a thousand small requests. It is processed in time slices, so that
        other connections do not wait for all of them.
        """
        self._connections.received_bytes += len(data)
        if self._lingering is not None:
            self._lingering.on_data(len(data))
        elif self._unread:
            self._unread = self._unread[self._unread_at :] + data
            self._unread_at = 0
            self._pause_reading()
        elif self.client.tenant is not None:
            self._received_from_tenant(self.client.tenant, data)
        else:
            if not (self._has_fast_path_calls and self._try_fast_path(data)):
                self._unread = data
                if self.process_input():
                    self._pause_reading()
                    self._connections.scheduler.enqueue(self)
            if self.client.tenant is None and self.connection.last_stream_id:  # not just a new SQL connection
                self._tenant_share.last_non_tenant_request_s = self.connection.last_received_s

    def _received_from_tenant(self, tenant: str, data: bytes) -> None:
        """Process bytes from a tenant (an SQL client) now, or in a later event loop iteration.

        The bytes are queued if tenants have used up their time budget for this iteration.
        """
        share = self._tenant_share
        if share.is_exhausted:
            self._unread = data
            if len(data) > SLICE_BYTES:
                share.backlogged.add(self)
                self._pause_reading()
            share.defer(tenant, partial(self._process_deferred_read, tenant))
            return
        began_s = perf_counter()
        if not (self._has_fast_path_calls and self._try_fast_path(data)):
            self._unread = data
            self._process_tenant_input(tenant)
        share.charge(perf_counter() - began_s)

    def _process_deferred_read(self, tenant: str) -> float:
        """Begin to process bytes of an SQL client that had to wait, and return the seconds that this took."""
        began_s = perf_counter()
        is_receiving = self._reading and self._transport is not None and self._lingering is None
        if is_receiving and self._has_fast_path_calls and not self._unread_at and self._try_fast_path(self._unread):
            self._unread = b""
            self._tenant_share.must_yield_to_non_sql_clients(self.connection.last_received_s)  # it adjusts the budget
        else:
            self._process_tenant_input(tenant)
        return perf_counter() - began_s

    def _process_tenant_input(self, tenant: str) -> float:
        """Process a limited amount of an SQL client's input, and schedule the rest for later.

        Returns the seconds that the processing took.
        """
        began_s, share = perf_counter(), self._tenant_share
        self._slice_bytes = TENANT_SLICE_BYTES if share.must_yield_to_non_sql_clients(self.loop.time()) else SLICE_BYTES
        share.backlogged.discard(self)
        if self.process_input():
            self._pause_reading()
            if self.is_throttled:
                self._connections.scheduler.enqueue(self)
            else:
                if len(self._unread) > SLICE_BYTES:
                    share.backlogged.add(self)
                share.defer(tenant, partial(self._process_tenant_input, tenant))
        return perf_counter() - began_s

    def _try_fast_path(self, data: bytes) -> bool:
        """Serve ``data`` without the HTTP/2 parser if possible, and return whether it was served.

        ``data`` must be exactly one complete, uncompressed unary gRPC request. Its headers must be
        cached from an earlier request, and its method must have a fast-path handler.
        """
        CURRENT_CLIENT.set(self.client)
        if not fast_path.try_fast_path(self, self._config.grpc, data, self.loop.time(), self._write):
            return False
        if self._sender.encoded_bytes:
            self.schedule_flush()
        return True

    @property
    def is_throttled(self) -> bool:
        """Whether the peer gets less processing time because it is near a rate limit on frames."""
        return bool(self.connection.depleted_limiters) and self.connection.is_throttled(self.loop.time())

    def process_input(self) -> bool:
        """Process one time slice of the received input; return whether more input remains."""
        CURRENT_CLIENT.set(self.client)
        connection, data, at, now_s = self.connection, self._unread, self._unread_at, self.loop.time()
        is_throttled = connection.depleted_limiters and connection.is_throttled(now_s)
        is_slowed = is_throttled or self.client in self.owner.pacer.pending_by_client
        end = at + (THROTTLED_SLICE_BYTES if is_slowed else self._slice_bytes)
        self._is_processing = more = True
        while more and at < end:
            begin, at = at, min(at + connection.framer.missing_bytes + THROTTLE_CHECK_BYTES, end)
            connection.receive(data[begin:at], now_s)
            more = at < len(data) and not connection.is_closed
            if connection.depleted_limiters and not is_throttled and connection.is_throttled(now_s):
                break
        self._unread, self._unread_at = (data, at) if more else (b"", 0)
        self._is_processing = False
        if self.client.is_congested and not (connection.has_small_windows or connection.is_closed):
            connection.set_small_windows(small=True)
        if connection.has_deferred_ping and self._deferred_ping_timer is None and self._transport is not None:
            self._deferred_ping_timer = self.loop.call_later(DEFERRED_PING_S, self._acknowledge_deferred_ping)
        if self._sender.encoded_bytes or self._needs_flush:
            self._needs_flush = False
            self._flush()
        if not (more or self._reading) and self._sender.is_writable:
            self._resume_reading()
        return more

    def _acknowledge_deferred_ping(self) -> None:
        self._deferred_ping_timer = None
        self.connection.acknowledge_deferred_ping()
        self._flush()

    def eof_received(self) -> bool:
        """Close the connection, because a client that sends nothing more cannot complete requests.

        Its calls are cancelled now, because closing can take long if the client does not read the
        pending output.
        """
        self._skips_linger = True
        self.connection.fail(ErrorCode.NO_ERROR, "the client closed its side of the connection")
        return False

    def pause_writing(self) -> None:
        """Hold back response data while the transport is full; start the slow-reader timeout."""
        self._sender.is_writable = False
        self._stalled_since_s = self.loop.time()
        if self._transport is not None:
            self._stalled_bytes = self._transport.get_write_buffer_size()

    def resume_writing(self) -> None:
        """Send the queued response data, and resume reading."""
        self._sender.is_writable = True
        self._stalled_since_s = None
        if not self._unread:
            self._resume_reading()
        self.connection.send_queued_data()
        self._flush()

    def connection_lost(self, error: Exception | None) -> None:
        """Cancel every call and unregister the connection."""
        self._transport = None
        if self._lingering is not None:
            self._lingering.on_connection_lost()
        if self._deferred_ping_timer is not None:
            self._deferred_ping_timer.cancel()
        self.deadline_timer.cancel()
        self._connections.remove(self)
        self.connection.fail(ErrorCode.NO_ERROR, "the connection is closed")
        self.connection.data_to_send()
        self._connections.set_unsent_bytes(self, 0, self.client, 0)
        self.client.on_tenant = None
        if not self.has_made_request:  # after a flood, collecting the cycles would stall the loop
            self.connection.break_cycles()

    # --- methods for the listener (``ServedConnection``) ------------------------------------------

    @property
    def has_made_request(self) -> bool:
        """Whether the client has made at least one request."""
        return self.connection.last_stream_id > 0

    @property
    def idle_since_s(self) -> float | None:
        """The event loop time of the client's last input; None while a request is in progress."""
        return None if self.connection.streams else self.connection.last_received_s

    def queued_chunks(self) -> Iterable[bytes]:
        """Return the response data that waits for flow control."""
        return (chunk.data for stream in self.connection.streams.values() for chunk in stream.queue)

    def close_gracefully(self) -> None:
        """Start a graceful shutdown: finish open streams, accept no more (RFC 9113, 6.8)."""
        if self._is_closing or self.connection.is_closed:
            return
        self._is_closing = True
        self.connection.announce_shutdown()
        self.connection.send_ping(SHUTDOWN_PING)
        self.schedule_flush()

    def abort(self, reason: CloseReason) -> None:
        """Close the connection now, with ``reason`` in its GOAWAY frame.

        A second call closes the socket without waiting for buffered output to be sent.
        """
        if self.connection.is_closed:
            if self._transport is not None:
                self._transport.abort()
            return
        self._connections.count_close_by_server(reason)
        self._is_close_counted = True
        # An evicted connection does not linger: its slot is needed now, and an idle one has no
        # unread input.
        self._skips_linger = reason in (CloseReason.MADE_ROOM, CloseReason.TENANT_EVICTED)
        blameless = self._skips_linger or reason is CloseReason.LEAVING
        code = ErrorCode.NO_ERROR if blameless else ErrorCode.ENHANCE_YOUR_CALM
        self.connection.fail(code, reason.value)

    def check_timeouts(self, now_s: float) -> None:
        """Enforce the ``H2Timeouts`` and send keepalive pings. Called about once a second."""
        timeouts, connection, transport = self._config.timeouts, self.connection, self._transport
        if transport is None or (self._lingering is not None and not transport.is_closing()):
            return
        self._ease_backpressure()
        since_s = connection.incomplete_since_s
        if transport.is_closing():
            self._check_close_timeout(transport, now_s)
        # Reading may be paused, so input timeouts do not apply.
        elif self._stalled_since_s is not None:
            self._check_write_stall(transport, self._stalled_since_s, now_s)
        elif since_s is not None:
            if now_s - since_s > (
                timeouts.frame_timeout_s if connection.has_peer_settings else timeouts.preface_timeout_s
            ):
                self.abort(CloseReason.SLOW_WRITER)
        elif self._pinged_s > connection.last_received_s:
            if now_s - self._pinged_s > timeouts.ping_timeout_s:
                self._connections.count_close_by_server(CloseReason.NO_SIGN_OF_LIFE)
                transport.abort()
        elif now_s - connection.last_received_s > timeouts.ping_interval_s:
            self._pinged_s = now_s
            connection.send_ping(KEEPALIVE_PING)
            self.schedule_flush()

    def _ease_backpressure(self) -> None:
        """End measures that no longer help. This runs once a second, so that they cannot flap."""
        client, connection, queued_bytes = self.client, self.connection, self._sender.queued_bytes
        if connection.has_small_windows and not (client.is_congested or connection.is_closed):
            connection.set_small_windows(small=False)
            self.schedule_flush()
        # Streams that the client reads must not wait for those that it does not read.
        if client.streams_paused and queued_bytes >= self._queued_bytes_at_last_check:
            client.stalled_bytes = queued_bytes
            client.resume_streams()
        self._queued_bytes_at_last_check = queued_bytes

    def _check_write_stall(self, transport: asyncio.Transport, since_s: float, now_s: float) -> None:
        unsent_bytes = transport.get_write_buffer_size()
        if unsent_bytes < self._stalled_bytes:  # the peer reads, however slowly
            self._stalled_since_s, self._stalled_bytes = now_s, unsent_bytes
        elif now_s - since_s > self._config.timeouts.write_stall_timeout_s:
            self._connections.count_close_by_server(CloseReason.SLOW_READER)
            transport.abort()  # the peer would not read a GOAWAY either

    def _check_close_timeout(self, transport: asyncio.Transport, now_s: float) -> None:
        """Abort a closing transport that stays open because the peer does not read its output."""
        if self._closing_since_s is None:
            self._closing_since_s = now_s
        elif now_s - self._closing_since_s > self._config.timeouts.write_stall_timeout_s:
            transport.abort()

    # --- events from the state machine (``H2EventHandler``) ---------------------------------------

    def on_request(self, stream: H2Stream) -> None:
        """Start serving a new HTTP/2 request, either as a gRPC call or as a plain HTTP request."""
        head, config = stream.head, self._config
        call_head: ParsedCallHeaders | None = head.cached_parse
        if call_head is None:
            if head.path.decode("latin-1").startswith(config.tenant_paths):
                self.client.set_tenant(UNIDENTIFIED_TENANT)
            if not is_grpc(head):
                self._begin_web(stream)
                return
            call_head = parse_call_headers(
                head, config.grpc.methods, self.certificate_name, self.address, self._windows
            )
            head.cached_parse = call_head
            # etcd's Go client always sends metadata, so it would try the fast path in vain with every read.
            self._has_fast_path_calls |= bool(
                call_head.method and call_head.method.fast_path and not call_head.context.metadata
            )
        method, window = call_head.method, call_head.window
        is_limited = window is not None and window.limit < math.inf
        if is_limited and try_to_shed(self.connection, config.grpc, stream, call_head):
            return
        kind = RejectedCall if method is None else CALL_CLASS_BY_KIND[method.kind]
        call = kind(self, config.grpc, stream, call_head)
        if stream.remote_ended:
            call.on_body(b"", ended=True)

    def _begin_web(self, stream: H2Stream) -> None:
        config, timeouts = self._config, self._config.timeouts
        body_timeout = BodyTimeout(timeouts.body_timeout_s, timeouts.min_body_bytes_per_s)
        call = H2WebCall(self, stream, config.web_handler, config.on_web_error, config.grpc.budget, body_timeout)
        stream.handler = call
        call.start_handler(ended=stream.remote_ended)

    def on_stream_reset(self, stream: H2Stream, code: int) -> None:
        """Cancel the call of a stream that was reset."""
        call: GrpcCall | H2WebCall | None = stream.handler
        stream.handler = None
        if call is not None and self.connection.is_closed:  # paced: there may be thousands
            self.owner.pacer.submit(self.client, partial(call.on_reset, code))
        elif call is not None:
            call.on_reset(code)
        self.schedule_flush()  # nothing to write, but the count of unsent bytes must be updated

    def on_ping_ack(self, payload: bytes) -> None:
        """Handle a PING acknowledgement; during a graceful shutdown, send the final GOAWAY.

        A graceful shutdown sends a first GOAWAY and then a PING. The acknowledgement of that PING
        proves that the client has seen the GOAWAY. All streams that the client opened earlier have
        therefore arrived.
        """
        if payload == SHUTDOWN_PING and self._is_closing:
            for stream in list(self.connection.streams.values()):
                if isinstance(stream.handler, BidiCall) and not stream.handler.started:
                    stream.handler.on_server_stopped()  # its handler never started
            self.connection.refuse_new_streams()
            self.schedule_flush()

    def on_connection_failed(self, code: ErrorCode, reason: str) -> None:
        """Write the GOAWAY frame and close the connection."""
        if code is not ErrorCode.NO_ERROR and not self._is_close_counted:
            self._connections.count_event(code.name.lower())
        if self._transport is not None and self._lingering is None:
            self._transport.write(self.connection.data_to_send())
            self._close_after_flush(self._transport)

    def _close_after_flush(self, transport: asyncio.Transport) -> None:
        """Close the connection once its output is written.

        The socket may first stay open briefly while the server discards its input. Closing with
        unread input would cause a TCP reset, which destroys output that the peer has not read yet.
        """
        if self._skips_linger or transport.is_closing():
            transport.close()
        else:
            self._lingering = LingeringClose(transport)
            self._resume_reading()

    def count_dropped_request(self, reason: str) -> None:
        """Count in the metrics that the server dropped a request for ``reason``."""
        self._connections.count_event(reason)

    # --- writing ---

    def schedule_flush(self) -> None:
        """Write pending output soon.

        The responses and stream messages of one wake-up go into a single write.
        """
        if self._is_processing:
            self._needs_flush = True
        elif not self._is_flush_scheduled:
            self._is_flush_scheduled = True
            self.owner.call_after_delivery(self._flush)

    def call_before_write(self, callback: Callable[[], None]) -> None:
        """Schedule a write, and call ``callback`` just before it, so that it can add output."""
        self._before_write.append(callback)
        self.schedule_flush()

    def _flush(self) -> None:
        self._is_flush_scheduled = False
        if self._before_write:
            callbacks, self._before_write = self._before_write, []
            for callback in callbacks:
                callback()
        transport, connection, sender = self._transport, self.connection, self._sender
        out = sender.data_to_send()
        if transport is None or transport.is_closing() or self._lingering is not None:
            return
        if out:
            self._connections.sent_bytes += len(out)
            transport.write(out)
        if sender.ready_streams and sender.can_send_queued_data:
            connection.send_queued_data()
            if not self._is_flush_scheduled:
                self._is_flush_scheduled = True
                self.loop.call_soon(self._flush)  # continue in the next iteration, after other connections
        if sender.queued_bytes or self._has_queued_data:
            self._has_queued_data = sender.queued_bytes > 0
            self._connections.set_unsent_bytes(self, sender.queued_bytes, self.client, sender.unary_backlog_bytes)
        if self._is_closing and not (connection.streams or sender.encoded_bytes or connection.is_closed):
            self._close_if_drained()
        elif transport.get_write_buffer_size() > PAUSE_READING_BUFFER_BYTES:
            self._pause_reading()

    def _write(self, data: bytes) -> None:
        if self._transport is not None:
            self._transport.write(data)
            self._connections.sent_bytes += len(data)

    def _pause_reading(self) -> None:
        if self._reading and self._transport is not None:
            self._reading = False
            self._transport.pause_reading()

    def _resume_reading(self) -> None:
        transport = self._transport
        if not self._reading and transport is not None and not transport.is_closing():
            self._reading = True
            transport.resume_reading()

    def _close_if_drained(self) -> None:
        """Finish a graceful shutdown: close the idle connection if the final GOAWAY was sent."""
        if self.connection.is_refusing_streams and self._transport is not None:
            self._skips_linger = not self._transport.can_write_eof()
            self._close_after_flush(self._transport)


class LingeringClose:
    """Delays the close of a connection until the peer has had time to read the last output.

    Closing a socket with unread input makes the kernel send a reset, which destroys output in
    flight. So input is discarded until the peer closes too, for at most LINGER_S and
    MAX_LINGER_BYTES.
    """

    def __init__(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        self._received_bytes = 0
        if transport.can_write_eof():  # TLS has no half-closed connections
            try:
                transport.write_eof()
            except OSError:  # the peer is gone, and the loop has not reported it yet
                transport.abort()
        loop = asyncio.get_running_loop()
        self._timer = loop.call_later(LINGER_S, transport.close)

    def on_data(self, size_bytes: int) -> None:
        """Count discarded input, and abort the connection if there is too much."""
        self._received_bytes += size_bytes
        if self._received_bytes > MAX_LINGER_BYTES:
            self._transport.abort()

    def on_connection_lost(self) -> None:
        """Cancel the timer that would have closed the connection, because it is already closed."""
        self._timer.cancel()
