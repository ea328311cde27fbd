"""The asyncio protocol of one HTTP/2 connection: drives the state machine and starts handlers."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from dataclasses import field
from functools import partial
from time import perf_counter
from typing import cast

from dqlite_py.http.connections import Connections, Ending
from dqlite_py.http.grpc import whole
from dqlite_py.http.grpc.call import KINDS, BidiCall, CallHead, GrpcCall, RefusedCall, is_grpc, read
from dqlite_py.http.grpc.service import GrpcService
from dqlite_py.http.h2.connection import Connection
from dqlite_py.http.h2.frames import ErrorCode
from dqlite_py.http.h2.sender import Stream
from dqlite_py.http.h2.settings import H2Limits
from dqlite_py.http.h2_web import H2WebCall
from dqlite_py.http.owner import TaskOwner
from dqlite_py.http.web import Patience, WebHandler
from dqlite_py.loop.askers import ASKER, UNIDENTIFIED, Client
from dqlite_py.records import dataclass

LEAVING_PING = b"leaving!"
ALIVE_PING = b"alive?\x00\x00"
CONTROL_BYTES = 256 * 1024  # of output that the peer has not read
WRITE_AHEAD_BYTES = 64 * 1024  # of unread output, beyond which response data stays queued
TURN_BYTES = 64 * 1024  # of input per time slice; larger slices batch better
SUSPECT_BYTES = 1024  # for a throttled peer, or one whose handlers wait to start
STEP_BYTES = 4 * 1024  # within a slice, throttling is checked at this interval
TENANT_BYTES = 2 * 1024  # while other clients are active
LINGER_S = 1.0
LINGER_BYTES = 1024 * 1024  # of input that is discarded while closing


@dataclass(frozen=True, slots=True)
class H2Times:
    """The timeouts of an HTTP/2 connection."""

    settle_s: float = 10.0  # for the preface and the first SETTINGS frame
    frame_s: float = 30.0  # for the rest of a started frame or header block
    stalled_s: float = 60.0  # for a peer that reads no output, also while closing
    ping_interval_s: float = 7_200.0  # idle peers are pinged at this interval, as in etcd
    ping_timeout_s: float = 20.0
    body_s: float = 10.0  # for a non-gRPC body, until the response starts
    body_bytes_per_s: int = 1024  # received bytes extend the body timeout at this rate


@dataclass(frozen=True, slots=True)
class H2Setting:
    """The handlers and limits that all HTTP/2 connections of a server share."""

    grpc: GrpcService
    web: WebHandler
    web_failed: Callable[[str, BaseException], None]
    limits: H2Limits = field(default_factory=H2Limits)
    times: H2Times = field(default_factory=H2Times)
    tenant_paths: tuple[str, ...] = ()  # prefixes that mark a connection as a tenant's


class H2Protocol(asyncio.Protocol):
    """Serves one HTTP/2 connection. The listener hands over the transport and the first bytes."""

    def __init__(
        self,
        setting: H2Setting,
        connections: Connections,
        owner: TaskOwner,
        *,
        secure: bool,
        certificate_name: str | None,
        address: str = "",
    ) -> None:
        self._setting = setting
        self._connections = connections
        self.owner = owner
        self.asker = Client()
        self._tenant_turns = connections.tenant_turns
        self._turn_bytes = TURN_BYTES
        self.loop = asyncio.get_running_loop()
        self.secure = secure
        self.certificate_name = certificate_name
        self.address = address  # the client's
        self._heard_s = now_s = self.loop.time()
        self.connection = Connection(setting.limits, self, now_s)
        self._sender = self.connection.sender
        self._transport: asyncio.Transport | None = None
        self._flushing = self._leaving = False
        self._in_turn = self._wrote = False  # output of a time slice is flushed at its end
        self._lingering: Lingering | None = None  # set once all output is written
        self._counted = False
        self._hangs_up = False  # the peer has closed, or its slot is needed now
        self._reading = True
        self._repeats = False  # the client has called a method with a fast path
        self._unread, self._unread_at = b"", 0  # unprocessed input, and the offset in it
        self._stalled_since_s: float | None = None
        self._stalled_bytes = 0  # the size of the output buffer at that time
        self._closing_since_s: float | None = None
        self._holds = False  # response data waits for flow control
        self._pinged_s: float | None = None

    # --- callbacks from asyncio -------------------------------------------------------------------

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        """Send the server's SETTINGS frame."""
        self._transport = cast(asyncio.Transport, transport)
        self.asker.on_tenant = partial(self._connections.assign, self, self.asker)
        # With TLS, asyncio's default limit is above PAUSE_READING_BUFFER_BYTES. Reading could then
        # be paused while writing is not, and only ``resume_writing`` resumes reading.
        self._transport.set_write_buffer_limits(high=WRITE_AHEAD_BYTES)
        self.wrote()

    def data_received(self, data: bytes) -> None:
        """Feed received bytes to the state machine, and send its output.

        One read can contain a thousand small requests. It is processed in time slices, so that
        other connections do not wait for all of them.
        """
        self._connections.received_bytes += len(data)
        if self._lingering is not None:
            self._lingering.heard(len(data))
        elif self._unread:
            self._unread = self._unread[self._unread_at :] + data
            self._unread_at = 0
            self._pause_reading()
        elif self.asker.tenant is not None:
            self._received_from_tenant(self.asker.tenant, data)
        else:
            if not (self._repeats and self._answers_at_once(data)):
                self._unread = data
                if self.take_turn():
                    self._pause_reading()
                    self._connections.turns.wait(self)
            self._tenant_turns.other_request_s = self._heard_s

    def _received_from_tenant(self, tenant: str, data: bytes) -> None:
        """Handle ``data`` within the tenants' share of this iteration, or queue it."""
        turns = self._tenant_turns
        if turns.is_spent:
            self._unread = data
            if len(data) > TURN_BYTES:
                turns.backlogged.add(self)
                self._pause_reading()
            turns.defer(tenant, partial(self._take_tenant_turn, tenant))
            return
        began_s = perf_counter()
        if not (self._repeats and self._answers_at_once(data)):
            self._unread = data
            self._take_tenant_turn(tenant)
        turns.charge(perf_counter() - began_s)

    def _take_tenant_turn(self, tenant: str) -> float:
        """Process one slice of a tenant's input and queue the rest; return its duration."""
        began_s, turns = perf_counter(), self._tenant_turns
        self._turn_bytes = TENANT_BYTES if turns.is_contended(self.loop.time()) else TURN_BYTES
        turns.backlogged.discard(self)
        if self.take_turn():
            self._pause_reading()
            if self.suspect:
                self._connections.turns.wait(self)
            else:
                if len(self._unread) > TURN_BYTES:
                    turns.backlogged.add(self)
                turns.defer(tenant, partial(self._take_tenant_turn, tenant))
        return perf_counter() - began_s

    def _answers_at_once(self, data: bytes) -> bool:
        """Serve ``data`` on the gRPC fast path if possible; return whether it was served."""
        ASKER.set(self.asker)
        now_s = self.loop.time()
        if not whole.answer(self, self._setting.grpc, data, now_s, self._write):
            return False
        self._heard_s, self._pinged_s = now_s, None
        if self._sender.out_bytes:
            self.wrote()
        return True

    @property
    def suspect(self) -> bool:
        """Whether the peer is using up a flood limit, and gets less processing time."""
        return bool(self.connection.strained) and self.connection.suspect(self.loop.time())

    def take_turn(self) -> bool:
        """Process one time slice of the received input; return whether more input remains."""
        ASKER.set(self.asker)
        self._heard_s = now_s = self.loop.time()
        self._pinged_s = None
        connection, data, at = self.connection, self._unread, self._unread_at
        suspect = bool(connection.strained) and connection.suspect(now_s)
        hasty = suspect or self.asker in self.owner.portions.waiting
        end = min(len(data), at + (SUSPECT_BYTES if hasty else self._turn_bytes))
        self._in_turn = True
        while at < end and self._transport is not None and not connection.dead:
            step_end = min(at + STEP_BYTES, end)
            connection.receive(data[at:step_end], now_s)
            at = step_end
            if connection.strained and not suspect and connection.suspect(now_s):
                break
        more = at < len(data) and self._transport is not None and not connection.dead
        self._unread, self._unread_at = (data, at) if more else (b"", 0)
        self._in_turn = False
        if self._sender.out_bytes or self._wrote:
            self._wrote = False
            self._flush()
        if not (more or self._reading) and self._sender.room:
            self._resume_reading()
        return more

    def eof_received(self) -> bool:
        """Close the connection, because a client that sends nothing more cannot complete requests.

        Its calls are cancelled now, because closing can take long if the client does not read the
        pending output.
        """
        self._hangs_up = True
        self.connection.fail(ErrorCode.NO_ERROR, "the client sends no more")
        return False

    def pause_writing(self) -> None:
        """Hold back response data while the transport is full, and start the stall timeout."""
        self._sender.room = False
        self._stalled_since_s = self.loop.time()
        if self._transport is not None:
            self._stalled_bytes = self._transport.get_write_buffer_size()

    def resume_writing(self) -> None:
        """Send the queued response data, and resume reading."""
        self._sender.room = True
        self._stalled_since_s = None
        if not self._unread:
            self._resume_reading()
        self.connection.pump()
        self._flush()

    def connection_lost(self, error: Exception | None) -> None:
        """Cancel every call and unregister the connection."""
        self._transport = None
        if self._lingering is not None:
            self._lingering.over()
        self._connections.remove(self)
        self.connection.fail(ErrorCode.NO_ERROR, "the connection is closed")
        self.connection.take()
        self._connections.note_untaken(self.asker, 0)
        self.asker.on_tenant = None
        if not self.asked:  # after a flood, collecting the cycles would stall the loop
            self.connection.release()

    # --- methods for the listener (``ServedConnection``) ------------------------------------------

    @property
    def asked(self) -> bool:
        """Whether the client has made at least one request."""
        return self.connection.last_stream_id > 0

    @property
    def idle_since_s(self) -> float | None:
        """The loop time of the client's last input; None while a request is in progress."""
        return None if self.connection.streams else self._heard_s

    def leave(self) -> None:
        """Start a graceful shutdown: finish open streams, accept no more (RFC 9113, 6.8)."""
        if self._leaving or self.connection.dead:
            return
        self._leaving = True
        self.connection.announce_leaving()
        self.connection.ping(LEAVING_PING)
        self.wrote()

    def abort(self, ending: Ending) -> None:
        """Close the connection now, with ``reason`` in its GOAWAY frame.

        A second call aborts the socket.
        """
        if self.connection.dead:
            if self._transport is not None:
                self._transport.abort()
            return
        self._connections.ended(ending)
        self._counted = True
        # An evicted connection does not linger: its slot is needed now, and an idle one has no
        # unread input.
        self._hangs_up = ending in (Ending.MADE_ROOM, Ending.TENANT_EVICTED)
        blameless = self._hangs_up or ending is Ending.LEAVING
        code = ErrorCode.NO_ERROR if blameless else ErrorCode.ENHANCE_YOUR_CALM
        self.connection.fail(code, ending.value)

    def tick(self, now_s: float) -> None:
        """Enforce the ``H2Timeouts`` and send keepalive pings. Called about once a second."""
        times, connection, transport = self._setting.times, self.connection, self._transport
        if transport is None or (self._lingering is not None and not transport.is_closing()):
            return
        since_s = connection.owes_since_s
        if transport.is_closing():
            self._tick_closing(transport, now_s)
        # Reading may be paused, so input timeouts do not apply.
        elif self._stalled_since_s is not None:
            self._tick_stalled(transport, self._stalled_since_s, now_s)
        elif since_s is not None:
            if now_s - since_s > (times.frame_s if connection.settled else times.settle_s):
                self.abort(Ending.SLOW_WRITER)
        elif self._pinged_s is not None:
            if now_s - self._pinged_s > times.ping_timeout_s:
                self._connections.ended(Ending.NO_SIGN_OF_LIFE)
                transport.abort()
        elif now_s - self._heard_s > times.ping_interval_s:
            self._pinged_s = now_s
            connection.ping(ALIVE_PING)
            self.wrote()

    def _tick_stalled(self, transport: asyncio.Transport, since_s: float, now_s: float) -> None:
        unsent_bytes = transport.get_write_buffer_size()
        if unsent_bytes < self._stalled_bytes:  # the peer reads, however slowly
            self._stalled_since_s, self._stalled_bytes = now_s, unsent_bytes
        elif now_s - since_s > self._setting.times.stalled_s:
            self._connections.ended(Ending.SLOW_READER)
            transport.abort()  # the peer would not read a GOAWAY either

    def _tick_closing(self, transport: asyncio.Transport, now_s: float) -> None:
        """Abort a closing transport that stays open because the peer does not read its output."""
        if self._closing_since_s is None:
            self._closing_since_s = now_s
        elif now_s - self._closing_since_s > self._setting.times.stalled_s:
            transport.abort()

    # --- events from the state machine (``H2EventHandler``) ---------------------------------------

    def request(self, stream: Stream) -> None:
        """Create the gRPC call or the web call for a new request."""
        head, setting = stream.head, self._setting
        call_head: CallHead | None = head.read_as
        if call_head is None:
            if head.path.decode("latin-1").startswith(setting.tenant_paths):
                self.asker.set_tenant(UNIDENTIFIED)
            if not is_grpc(head):
                self._begin_web(stream)
                return
            call_head = read(head, setting.grpc.methods, self.certificate_name, self.address)
            head.read_as = call_head
        method = call_head.method
        kind = RefusedCall if method is None else KINDS[method.kind]
        self._repeats |= method is not None and method.at_once is not None
        call = kind(self, setting.grpc, stream, call_head)
        if stream.ended_there:
            call.body(b"", ended=True)

    def _begin_web(self, stream: Stream) -> None:
        setting, times = self._setting, self._setting.times
        patience = Patience(times.body_s, times.body_bytes_per_s)
        call = H2WebCall(
            self, stream, setting.web, setting.web_failed, setting.grpc.budget, patience
        )
        stream.call = call
        call.begin(ended=stream.ended_there)

    def reset(self, stream: Stream, code: int) -> None:
        """Cancel the call of a stream that was reset."""
        call: GrpcCall | H2WebCall | None = stream.call
        stream.call = None
        if call is not None and self.connection.dead:  # paced: there may be thousands
            self.owner.portions.do(self.asker, partial(call.reset, code))
        elif call is not None:
            call.reset(code)
        self.wrote()  # nothing to write, but the count of unsent bytes must be updated

    def pong(self, payload: bytes) -> None:
        """Send the final GOAWAY once the shutdown ping is acknowledged.

        All streams that the client opened before it saw the first GOAWAY have arrived by then.
        """
        if payload == LEAVING_PING and self._leaving:
            for stream in list(self.connection.streams.values()):
                if isinstance(stream.call, BidiCall) and not stream.call.started:
                    stream.call.stopped()  # its handler never started
            self.connection.leave()
            self.wrote()

    def broken(self, code: ErrorCode, reason: str) -> None:
        """Write the GOAWAY frame and close the connection."""
        if code is not ErrorCode.NO_ERROR and not self._counted:
            self._connections.broken(code)
        if self._transport is not None and self._lingering is None:
            self._transport.write(self.connection.take())
            self._say_no_more(self._transport)

    def _say_no_more(self, transport: asyncio.Transport) -> None:
        """Close the connection once its output is written, lingering first where that is useful."""
        if self._hangs_up or transport.is_closing():
            transport.close()
        else:
            self._lingering = Lingering(transport)
            self._resume_reading()

    def cut(self, reason: str) -> None:
        """Count a request that the server dropped."""
        self._connections.cut(reason)

    # --- writing ---

    def wrote(self) -> None:
        """Write pending output soon.

        All output of one event loop iteration goes into a single write.
        """
        if self._in_turn:
            self._wrote = True
        elif not self._flushing:
            self._flushing = True
            self.owner.soon(self._flush)

    def _flush(self) -> None:
        self._flushing = False
        transport, connection, sender = self._transport, self.connection, self._sender
        out = sender.take()
        if transport is None or transport.is_closing() or self._lingering is not None:
            return
        if out:
            self._connections.sent_bytes += len(out)
            transport.write(out)
        if sender.waiting and sender.can_pump:
            connection.pump()
            self.wrote()  # continue in the next iteration, after other connections
        if sender.held_bytes or self._holds:
            self._holds = sender.held_bytes > 0
            self._connections.holds(self, sender.held_bytes, self.asker, sender.untaken_bytes)
        if self._leaving and not (connection.streams or sender.out_bytes or connection.dead):
            self._close_when_left()
        elif transport.get_write_buffer_size() > CONTROL_BYTES:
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

    def _close_when_left(self) -> None:
        """Close the idle connection if the final GOAWAY has been sent."""
        if self.connection.refusing and self._transport is not None:
            self._hangs_up = not self._transport.can_write_eof()
            self._say_no_more(self._transport)


class Lingering:
    """Delays the close of a connection until the peer has had time to read the last output.

    Closing a socket with unread input makes the kernel send a reset, which destroys output in
    flight. So input is discarded until the peer closes too, for at most LINGER_S and
    MAX_LINGER_BYTES.
    """

    def __init__(self, transport: asyncio.Transport) -> None:
        self._transport = transport
        self._heard_bytes = 0
        if transport.can_write_eof():  # TLS has no half-closed connections
            try:
                transport.write_eof()
            except OSError:  # the peer is gone, and the loop has not reported it yet
                transport.abort()
        loop = asyncio.get_running_loop()
        self._patience = loop.call_later(LINGER_S, transport.close)

    def heard(self, size_bytes: int) -> None:
        """Count discarded input, and abort the connection if there is too much."""
        self._heard_bytes += size_bytes
        if self._heard_bytes > LINGER_BYTES:
            self._transport.abort()

    def over(self) -> None:
        """Cancel the linger timer."""
        self._patience.cancel()
