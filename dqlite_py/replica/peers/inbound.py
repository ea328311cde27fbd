"""Inbound peer connections: those that other members dialed, at most one per member."""

from __future__ import annotations

import asyncio
import math
from collections import defaultdict
from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any

from dqlite_py.errors import AuthenticationFailed, DqliteError, Fatal, PeerFailed, RequestTimeout, TooManyRequests
from dqlite_py.lib.loop.deadlines import RequestDeadline
from dqlite_py.lib.loop.promise import Promise
from dqlite_py.lib.seams import Stream, delay_to_next_multiple
from dqlite_py.raft.messages import Message, MessageKind
from dqlite_py.replica.peers.contract import CANCEL_METHOD, PeerInfo, PeerProbeHandler
from dqlite_py.replica.peers.env import TransportEnv
from dqlite_py.replica.peers.frames import (
    LENGTH_PREFIX_BYTES,
    FrameError,
    FrameKind,
    FrameSplitter,
    SendQueue,
    decode_frame_body,
    decode_message,
    encode_call_failure_frame,
    encode_frame,
    encode_message,
    read_frame_body,
)
from dqlite_py.replica.peers.handshake import Hello, describe_peer_error, is_peer_probe, send_rejection

# A reply to call id 0, which the dialer ignores. It shows the dialer that the link works while
# its ping is stuck behind other data.
_KEEPALIVE_FRAME = encode_frame([FrameKind.REPLY.value, 0, b""])
_MESSAGE = FrameKind.MESSAGE.value
_REPLY_OVERHEAD_BYTES = 32
_ROUNDS_UNTIL_KEEPALIVE = 2  # normally each round has one ping and one pong
_SILENT_ROUNDS_OF_LIVE_PEER = 2
MAX_REPLACED_INCARNATIONS = 8  # remembered per member

SpawnTask = Callable[[Coroutine[Any, Any, None]], asyncio.Task[None] | None]
"""Starts a task that the transport's task group owns. After a stop, it closes the coroutine and returns None."""


class InboundConnection:
    """An authenticated connection from another member, which delivers messages and RPCs."""

    def __init__(self, env: TransportEnv, hello: Hello, stream: Stream, spawn: SpawnTask) -> None:
        self.member_id = hello.from_id
        self.epoch = hello.epoch
        self.peer_info = hello.peer_info
        self.dialed_address = hello.dialed_address
        self._own_id = hello.to_id
        self._stream = stream
        self._spawn = spawn
        self._clock = env.clock
        self._limits = env.limits
        self._counters = env.counters
        self._handler = env.handler
        self._peer_counters = env.counters.peers[hello.from_id]
        self._queue = SendQueue(env.limits, env.counters, hello.from_id, env.batcher)
        self._queue.attach(stream)
        self._frames = FrameSplitter(env.limits.max_frame_bytes)
        self._calls = 0
        self._bulk_tasks: dict[int, asyncio.Task[None]] = {}  # by call id, while they run
        self._silent_rounds = 0
        self._rounds_since_send = 0
        self._live = True

    def close(self) -> None:
        """Close the connection, cancel its bulk calls, and ignore frames that were not processed yet."""
        self._live = False
        self._queue.detach()
        self._stream.close()
        # Their caller can no longer cancel them, and each may hold a database's write lock for minutes.
        for call_id in list(self._bulk_tasks):
            self._cancel_bulk_call(call_id)

    def is_twin_of(self, hello: Hello, stream: Stream) -> bool:
        """Return whether a new dialer with this member id is elsewhere, while this connection's process seems alive.

        A restart in the same place replaces the connection at once.
        """
        old, new = self.peer_info, hello.peer_info
        old_host, new_host = (one.peer_address().rpartition(":")[0] for one in (self._stream, stream))
        is_elsewhere = (old_host, old.peer_urls, old.lookup_urls) != (new_host, new.peer_urls, new.lookup_urls)
        is_other = old.settles_twins and new.settles_twins and hello.epoch.incarnation != self.epoch.incarnation
        return is_other and is_elsewhere and self._silent_rounds <= _SILENT_ROUNDS_OF_LIVE_PEER

    def send(self, message: Message) -> bool:
        """Queue a Raft message for the dialer; return False if it has to be dropped."""
        frame = encode_message(message)
        return len(frame) <= self._limits.max_frame_bytes and self._queue.put(frame)

    async def serve(self) -> None:
        """Process incoming frames until the connection ends or a newer one replaces it."""
        self._check_idle()
        try:
            await self._stream.receive(self._on_data)
        except FrameError:
            self._counters.frames_malformed += 1
            raise
        finally:
            self._idle_timer.cancel()
            self.close()

    def _on_data(self, data: bytes) -> None:
        self._silent_rounds = 0  # any bytes count, because one frame can take long on a slow link
        self._peer_counters.inbound_input_s = self._clock.now_s()
        try:
            self._frames.feed(data, self._handle)
        finally:
            self._handler.on_input_drained()

    def _handle(self, body: bytes) -> None:
        self._peer_counters.bytes_received += LENGTH_PREFIX_BYTES + len(body)
        if not self._live:
            return  # the frame arrived before this connection was closed
        content = decode_frame_body(body)
        if content[0] == _MESSAGE:
            self._deliver(decode_message(content))
            return
        match content:
            case [FrameKind.CALL, int(call_id), str(method), bytes(payload), float(left_s)] if not math.isnan(left_s):
                self._serve_call(call_id, method, payload, left_s)
            case [FrameKind.CALL, int(call_id), str(method), bytes(payload)]:
                self._serve_call(call_id, method, payload, math.inf)
            case [FrameKind.PING]:
                self._put(encode_frame([FrameKind.PONG.value, float(self._clock.wall_s())]))
            case _:
                raise FrameError(f"unexpected frame: {str(content)[:80]}")

    def _deliver(self, message: Message) -> None:
        if message.to != self._own_id or (
            message.from_ != self.member_id and message.kind is not MessageKind.TRANSFER_LEADER
        ):
            raise FrameError(f"misrouted Raft message from {message.from_:x} to {message.to:x}")
        try:
            self._handler.on_message(message)
        except Exception as error:  # the handler decides; the connection stays open
            self._handler.on_error(error)

    # --- calls --------------------------------------------------------------------------------
    def _serve_call(self, call_id: int, method: str, payload: bytes, left_s: float) -> None:
        if method == CANCEL_METHOD:
            self._cancel_bulk_call(int.from_bytes(payload, "big"))
            return
        if self._calls >= self._limits.max_calls_in_flight or self._queue.should_reject_call(method):
            self._put(encode_call_failure_frame(call_id, TooManyRequests()))
            return
        if left_s <= 0:
            self._fail(call_id, RequestTimeout())
            return
        self._counters.calls_served += 1
        deadline = RequestDeadline(left_s)
        try:
            with deadline:
                result = self._handler.on_call(self.member_id, method, payload)
        except Exception as error:  # sent to the caller
            self._fail(call_id, error)
            return
        if isinstance(result, bytes):
            self._reply(call_id, result)
            return
        self._calls += 1
        if isinstance(result, Promise):
            result.add_done_callback(partial(self._on_call_done, call_id))
        elif (task := self._spawn(self._finish(call_id, result, deadline))) is None:
            result.close()  # the connection is about to close, which fails the call
        else:
            task.add_done_callback(lambda _: result.close())  # a stop can cancel the task before it starts
            if method.startswith(self._limits.bulk_methods):
                self._bulk_tasks[call_id] = task

    def _cancel_bulk_call(self, call_id: int) -> None:
        if (task := self._bulk_tasks.pop(call_id, None)) is not None:
            task.get_loop().call_soon(task.cancel)  # by then it has started

    def _on_call_done(self, call_id: int, result: Promise[bytes]) -> None:
        self._calls -= 1
        if result.cancelled():
            self._fail(call_id, PeerFailed(detail="the call was cancelled"))
            return
        try:
            payload = result.result()
        except Exception as error:  # sent to the caller
            self._fail(call_id, error)
        else:
            self._reply(call_id, payload)

    async def _finish(self, call_id: int, result: Coroutine[Any, Any, bytes], deadline: RequestDeadline) -> None:
        try:
            with deadline:
                payload = await result
        except Exception as error:  # sent to the caller
            self._fail(call_id, error)
        else:
            self._reply(call_id, payload)
        finally:
            self._calls -= 1
            self._bulk_tasks.pop(call_id, None)

    def _reply(self, call_id: int, payload: bytes) -> None:
        if len(payload) + _REPLY_OVERHEAD_BYTES > self._limits.max_frame_bytes:
            self._fail(call_id, PeerFailed(detail="the response exceeds the frame size limit"))
            return
        self._put(encode_frame([2, call_id, payload]))  # FrameKind.REPLY

    def _fail(self, call_id: int, error: BaseException) -> None:
        if not isinstance(error, DqliteError) or isinstance(error, Fatal):
            self._handler.on_error(error)
            error = PeerFailed(detail=type(error).__name__)
        self._put(encode_call_failure_frame(call_id, error))

    # --- the stream ---------------------------------------------------------------------------
    def _put(self, frame: bytes) -> None:
        # Disconnect a dialer that does not read its responses. Its calls then fail with
        # ConnectionLost instead of waiting for responses that were dropped.
        self._rounds_since_send = 0
        if self._live and not self._queue.put(frame):
            self.close()

    def _check_idle(self) -> None:
        limits = self._limits
        if self._silent_rounds > math.ceil(limits.idle_timeout_s / limits.ping_interval_s):
            self.close()
            return
        if self._rounds_since_send >= _ROUNDS_UNTIL_KEEPALIVE and not self._silent_rounds:
            self._put(_KEEPALIVE_FRAME)  # its ping is queued behind the data that is arriving
        self._silent_rounds += 1
        self._rounds_since_send += 1
        loop = asyncio.get_running_loop()
        wait_s = delay_to_next_multiple(loop.time(), limits.ping_interval_s)
        self._idle_timer = loop.call_later(wait_s, self._check_idle)


class InboundRegistry:
    """Authenticates inbound peer connections, and keeps the newest one of each member, unless it is a clone's."""

    def __init__(self, env: TransportEnv, admitted: Callable[[int, PeerInfo], None]) -> None:
        self.probe_handler: PeerProbeHandler | None = None
        self._env = env
        self._handshaker = env.handshaker
        self._limits = env.limits
        self._counters = env.counters
        self._handler = env.handler
        self._on_admitted = admitted
        self._unauthenticated = 0
        self._live: dict[int, InboundConnection] = {}
        # For each member, the incarnations whose connection was replaced, and whether each has been
        # reported as a duplicate.
        self._replaced: defaultdict[int, dict[bytes, bool]] = defaultdict(dict)

    def connected_members(self) -> frozenset[int]:
        """Return the ids of the members that have an inbound connection."""
        return frozenset(self._live)

    def own_addresses_dialed_by_peers(self) -> frozenset[str]:
        """Return the addresses that the connected members used to reach this member."""
        return frozenset(connection.dialed_address for connection in self._live.values())

    def send(self, message: Message) -> bool:
        """Send a Raft message over the connection that its recipient opened to this member.

        Returns False if there is no such connection or the message was dropped.
        """
        connection = self._live.get(message.to)
        return connection is not None and connection.send(message)

    def disconnect(self, member_id: int) -> None:
        """Close a member's inbound connection, if any."""
        if (connection := self._live.pop(member_id, None)) is not None:
            connection.close()

    async def serve(self, stream: Stream, spawn: SpawnTask) -> None:
        """Authenticate one inbound stream and serve it until it ends."""
        try:
            hello = await self._admit(stream)
            if hello is not None and self._handshaker.is_from_former_cluster(hello):
                await self._handshaker.send_removal_notice(stream)
            elif hello is not None:
                await self._serve_member(hello, stream, spawn)
        finally:
            stream.close()

    async def _admit(self, stream: Stream) -> Hello | None:
        if self._unauthenticated >= self._limits.max_unauthenticated_connections:
            self._counters.connections_refused += 1
            return None
        self._unauthenticated += 1
        try:
            async with asyncio.timeout(self._limits.handshake_timeout_s):
                try:
                    first_byte = await stream.read_exactly(1)
                except ConnectionError:  # closed before its first byte, so it was only a port check
                    return None
                body = await read_frame_body(stream, self._limits.max_handshake_frame_bytes, first_byte)
                probe_handler = self.probe_handler if is_peer_probe(body) else None
                hello = None if probe_handler else await self._handshaker.accept(stream, body)
                if hello is not None and (rejection := self._check_hello(hello)) is not None:
                    raise await send_rejection(stream, rejection)
            if probe_handler:
                await probe_handler(stream, body)
        except TimeoutError:
            self._rejected(stream, "the handshake timed out")
        except (OSError, DqliteError) as error:
            self._rejected(stream, describe_peer_error(error))
        else:
            return hello
        finally:
            self._unauthenticated -= 1
        return None

    def _check_hello(self, hello: Hello) -> DqliteError | None:
        """Return the error with which to reject a new inbound connection, or None to accept it.

        A connection is rejected if the dialing process has already opened a newer one, or if too
        many members are connected.
        """
        live = self._live.get(hello.from_id)
        if live is None and len(self._live) >= self._limits.max_inbound_members:
            return AuthenticationFailed(detail="too many members are connected")
        if live is not None and hello.epoch.is_older_than(live.epoch):
            return AuthenticationFailed(detail="a newer connection exists")
        return None

    async def _serve_member(self, hello: Hello, stream: Stream, spawn: SpawnTask) -> None:
        member_id = hello.from_id
        if live := self._live.get(member_id):
            if live.is_twin_of(hello, stream):
                self._rejected(stream, f"member {member_id:x} is already connected from elsewhere; this may be a clone")
                await self._handshaker.send_twin_notice(stream, live.peer_info)
                return
            self._counters.connections_replaced += 1
            self._report_duplicate_member(hello, stream)
            self.disconnect(member_id)
        connection = InboundConnection(self._env, hello, stream, spawn)
        self._live[member_id] = connection
        is_removed = self._handler.is_removed(member_id)
        self._handshaker.send_welcome(stream, is_removed=is_removed)
        self._on_admitted(member_id, hello.peer_info)
        try:
            await connection.serve()
        except FrameError as error:
            self._counters.peers[member_id].receive_failures += 1
            self._handler.on_rejected(stream.peer_address(), str(error))
        except OSError:
            self._counters.peers[member_id].receive_failures += 1
            return  # the dialer notices the failure too, and reports it
        finally:
            if self._live.get(member_id) is connection:
                del self._live[member_id]

    def _report_duplicate_member(self, hello: Hello, stream: Stream) -> None:
        """Detect two processes that run as the same member, on copies of its data directory, and
        report them once.

        The sign is that a process reconnects after another process with the same member id replaced
        its connection. After an ordinary restart, the old process never returns. Only clones with
        the same address get this far.
        """
        newer = hello.epoch.incarnation
        older = self._live[hello.from_id].epoch.incarnation
        if newer == older:
            return
        replaced = self._replaced[hello.from_id]
        if replaced.get(newer) is False:
            replaced[newer] = replaced[older] = True
            self._handler.on_rejected(
                stream.peer_address(),
                f"two servers are running as member {hello.from_id:x}, one of them on a copy of the other's "
                "data directory; stop the one that runs on the copy",
            )
        replaced.setdefault(older, False)
        while len(replaced) > MAX_REPLACED_INCARNATIONS:
            del replaced[next(iter(replaced))]

    def _rejected(self, stream: Stream, reason: str) -> None:
        self._counters.handshakes_rejected += 1
        self._handler.on_rejected(stream.peer_address(), reason)
