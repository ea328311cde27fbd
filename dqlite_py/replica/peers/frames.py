"""The wire format between members: frames that carry Raft messages, RPCs and errors.

A frame is a length followed by one msgpack array, whose first element is the frame kind. Entries
are encoded as one flat array (term, index, kind, data, term, ...), because an array per entry would
double the encoding cost. A message's ``responses`` are process-local and are never sent.

``SendQueue`` is the bounded queue of outgoing frames, with one write per event loop iteration.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable
from enum import IntEnum
from typing import Any

import msgpack

from dqlite_py.errors import DqliteError, Fatal, PeerFailed, from_wire, to_wire
from dqlite_py.lib.seams import Stream
from dqlite_py.raft.messages import LOCAL_KINDS, ConfState, Entry, EntryKind, Message, MessageKind, Snapshot
from dqlite_py.replica.peers.contract import TransportCounters, TransportLimits

LENGTH_PREFIX_BYTES = 4
"""The size of the big-endian unsigned length that precedes each frame body."""


_MESSAGE_FIELDS = 14
_ENTRY_FIELDS = 4

_message_kinds = {int(kind.value): kind for kind in MessageKind if kind not in LOCAL_KINDS}
_entry_kinds = {int(kind.value): kind for kind in EntryKind}
_length = struct.Struct(">I")
_METHODS = (b"GET ", b"HEAD", b"POST", b"PUT ", b"DELETE", b"OPTIONS", b"PATCH", b"CONNECT")
_REQUESTS = {method[:LENGTH_PREFIX_BYTES] for method in (*_METHODS, b"PRI * HTTP/2.0")}
_TLS_HELLO = b"\x16\x03"
_FOR_MEMBERS = "clients must use the port of --listen-client-urls"
_packer = msgpack.Packer(use_bin_type=True)
_pack: Callable[[Any], bytes] = _packer.pack


class FrameKind(IntEnum):
    """The first element of every frame after the handshake. Numbers are never reused."""

    MESSAGE = 0  # [0, Raft message fields ...]
    CALL = 1  # [1, call id, method, payload, seconds left (absent in a cancellation)]
    REPLY = 2  # [2, call id, payload]
    FAILURE = 3  # [3, call id, [error class, [field values]]]
    PING = 4  # [4]
    PONG = 5  # [5, Unix seconds]


class FrameError(ConnectionError):
    """The other side sent an invalid frame, so the connection must be closed."""


def encode_frame(content: list[Any]) -> bytes:
    """Return a frame: ``content`` as msgpack, preceded by its length."""
    body = _pack(content)
    return _length.pack(len(body)) + body


def decode_frame_body(body: bytes) -> list[Any]:
    """Return the array in ``body``; raise FrameError unless it is one non-empty msgpack array."""
    try:
        content = msgpack.unpackb(body)
    except (ValueError, msgpack.UnpackException) as error:
        raise FrameError(f"a frame is not msgpack: {error}") from error
    if type(content) is not list or not content:
        raise FrameError("a frame is not a msgpack array")
    return content


class FrameSplitter:
    """Splits a byte stream into frame bodies as the bytes arrive."""

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._buffer = bytearray()  # an incomplete frame
        self._needed_bytes = LENGTH_PREFIX_BYTES  # buffer size at which parsing can continue

    def feed(self, data: bytes, on_frame: Callable[[bytes], None]) -> None:
        """Add received bytes, and call ``on_frame`` with the body of each complete frame.

        Raises FrameError if a frame exceeds the size limit.
        """
        if self._buffer:
            self._buffer += data
            if len(self._buffer) < self._needed_bytes:
                return
            data, self._buffer = bytes(self._buffer), bytearray()
        at, end, wanted = 0, len(data), LENGTH_PREFIX_BYTES
        while end - at >= wanted:
            (length,) = _length.unpack_from(data, at)
            if length > self._limit_bytes:
                raise _too_long(length, self._limit_bytes)
            wanted = LENGTH_PREFIX_BYTES + length
            if end - at < wanted:
                break
            on_frame(data[at + LENGTH_PREFIX_BYTES : at + wanted])
            at += wanted
            wanted = LENGTH_PREFIX_BYTES
        self._needed_bytes = wanted
        if at < end:
            self._buffer += data[at:]


def _too_long(length: int, limit_bytes: int) -> FrameError:
    """Return the error for an oversized frame, often caused by HTTP or TLS on the wrong port."""
    prefix = _length.pack(length)
    if prefix in _REQUESTS:
        return FrameError(f"received an HTTP request on the peer port; {_FOR_MEMBERS}")
    if prefix.startswith(_TLS_HELLO):
        return FrameError(
            f"received a TLS handshake on a peer port without TLS; members must use http:// here, and {_FOR_MEMBERS}"
        )
    if prefix == b"HTTP":
        return FrameError("received an HTTP response; the peer URL points to a client port instead of a peer port")
    return FrameError(f"a frame of {length} bytes exceeds the limit of {limit_bytes}")


async def read_frame_body(stream: Stream, limit_bytes: int, prefix: bytes = b"") -> bytes:
    """Read the next length-prefixed frame from ``stream``, and return its body.

    ``prefix`` holds any bytes of the length field that the caller has already read. Raises
    FrameError, without reading the body, if the body exceeds ``limit_bytes``. Raises
    ConnectionError if the stream ends.
    """
    (length,) = _length.unpack(prefix + await stream.read_exactly(LENGTH_PREFIX_BYTES - len(prefix)))
    if length > limit_bytes:
        raise _too_long(length, limit_bytes)
    return await stream.read_exactly(length)


# --- Raft messages and errors -----------------------------------------------------------------
def encode_message(message: Message) -> bytes:
    """Return the encoded frame for one Raft message."""
    entries: list[Any] = []
    for entry in message.entries:
        entries += (entry.term, entry.index, entry.kind, entry.data)
    snapshot = None
    if (taken := message.snapshot) is not None:
        snapshot = taken.index, taken.term, taken.conf_state, taken.data
    body = _pack(
        [
            0,  # FrameKind.MESSAGE, as a literal for speed
            message.kind,
            message.to,
            message.from_,
            message.term,
            message.log_term,
            message.index,
            entries,
            message.commit,
            message.vote,
            snapshot,
            message.reject,
            message.reject_hint,
            message.context,
        ]
    )
    return _length.pack(len(body)) + body


def decode_message(content: list[Any]) -> Message:
    """Return the Raft message in a MESSAGE frame's array; raise FrameError if it is malformed."""
    if len(content) != _MESSAGE_FIELDS:
        raise FrameError(f"malformed Raft message with {len(content)} fields")
    _, kind, to, from_, term, log_term, index, entries, commit, vote, snapshot, reject, reject_hint, context = content
    for number in (kind, to, from_, term, log_term, index, commit, vote, reject_hint):
        if type(number) is not int or number < 0:
            raise FrameError("a Raft message field is not a number")
    if kind not in _message_kinds or type(reject) is not bool or type(context) is not bytes:
        raise FrameError(f"malformed Raft message of kind {kind}")
    entries = _decode_entries(entries) if entries != [] else ()
    snapshot = None if snapshot is None else _decode_snapshot(snapshot)
    # Matching thirteen keywords would take longer than all the rest.
    return Message(
        _message_kinds[kind], to, from_, term, log_term, index, entries, commit, vote, snapshot,
        reject, reject_hint, context,
    )  # fmt: skip


def encode_call_failure_frame(call_id: int, error: DqliteError) -> bytes:
    """Return the frame that reports a failed RPC to the calling member, which raises ``error``."""
    return encode_frame([FrameKind.FAILURE.value, call_id, encode_error(error)])


def encode_error(error: DqliteError) -> object:
    """Return the value for ``decode_error``. If msgpack cannot encode a field, only the error's name is sent."""
    try:
        _pack(data := to_wire(error))
    except (TypeError, OverflowError):
        return to_wire(PeerFailed(detail=type(error).__name__))
    return data


def decode_error(data: object) -> DqliteError:
    """Return the error that another member sent; raise FrameError if it is malformed.

    A fatal error becomes PeerFailed, because it must not stop this member.
    """
    match data:
        case [str(name), list(values)]:
            error = from_wire([name, values])
        case _:
            raise FrameError("malformed error response")
    return PeerFailed(detail=str(error)) if isinstance(error, Fatal) else error


def _decode_entries(flat: object) -> tuple[Entry, ...]:
    if type(flat) is not list or len(flat) % _ENTRY_FIELDS:
        raise FrameError("malformed entries in a Raft message")
    entries = []
    for at in range(0, len(flat), _ENTRY_FIELDS):
        term, index, kind, data = flat[at : at + _ENTRY_FIELDS]
        if type(term) is not int or type(index) is not int or type(data) is not bytes:
            raise FrameError("malformed entry in a Raft message")
        if kind not in _entry_kinds:
            raise FrameError(f"unknown entry kind {kind} in a Raft message")
        entries.append(Entry(term, index, _entry_kinds[kind], data))
    return tuple(entries)


def _decode_snapshot(fields: object) -> Snapshot:
    match fields:
        case [int(index), int(term), [voters, voters_outgoing, learners, learners_next, bool(auto_leave)], bytes(data)]:
            conf_state = ConfState(
                _decode_ids(voters),
                _decode_ids(voters_outgoing),
                _decode_ids(learners),
                _decode_ids(learners_next),
                auto_leave,
            )
            return Snapshot(index, term, conf_state, data)
        case _:
            raise FrameError("malformed snapshot in a Raft message")


def _decode_ids(ids: object) -> tuple[int, ...]:
    if not isinstance(ids, list) or any(type(member_id) is not int for member_id in ids):
        raise FrameError("malformed configuration in a Raft message")
    return tuple(ids)


class SendBatcher:
    """Flushes the send queues of all connections of a transport together."""

    def __init__(self) -> None:
        self.pending_queues: list[SendQueue] = []
        self._scheduled = False

    def flush(self) -> None:
        """Write all queued frames now, instead of in the next event loop iteration."""
        if self.pending_queues:
            waiting, self.pending_queues = self.pending_queues, []
            for queue in waiting:
                queue.flush()

    def flush_soon(self) -> None:
        """Schedule a flush for the next event loop iteration."""
        if not self._scheduled:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._scheduled_flush)

    def _scheduled_flush(self) -> None:
        self._scheduled = False
        self.flush()


class SendQueue:
    """The bounded queue of outgoing frames for one stream.

    Without a stream, it holds frames for the connection that is being established. The limit covers
    both the queue and the stream's own buffer, so a peer that stops reading costs at most
    ``limits.send_queue_bytes``.
    """

    def __init__(self, limits: TransportLimits, counters: TransportCounters, peer: int, batcher: SendBatcher) -> None:
        self._limits = limits
        self._counters = counters
        self._peer = counters.peers[peer]
        self._batcher = batcher
        self._frames: list[bytes] = []
        self._stream: Stream | None = None
        self._is_pending = False  # listed in the batcher
        self._unsent_bytes = 0  # an upper bound, recomputed when it reaches a limit

    def attach(self, stream: Stream) -> None:
        """Send through ``stream`` from now on, starting with the frames already queued."""
        self._stream = stream
        if self._frames and not self._is_pending:
            self._is_pending = True
            self._batcher.pending_queues.append(self)
            self._batcher.flush_soon()

    def detach(self) -> int:
        """Drop the stream and the queued frames; return the number of dropped frames."""
        dropped = len(self._frames)
        self._stream = None
        self._frames = []
        self._unsent_bytes = 0
        return dropped

    def should_reject_call(self, method: str) -> bool:
        """Return whether to reject an RPC because too many bytes are waiting to be sent to the
        peer.

        Only methods that may carry large requests (``limits.bulk_methods``) are rejected, so that
        they do not delay heartbeats.
        """
        limits = self._limits
        if self._unsent_bytes <= limits.bulk_backlog_bytes or self._stream is None:
            return False
        self._unsent_bytes = sum(map(len, self._frames)) + self._stream.buffered_bytes()
        is_congested = self._unsent_bytes > limits.bulk_backlog_bytes
        return is_congested and method.startswith(limits.bulk_methods)

    def put(self, frame: bytes, *, soon: bool = True) -> bool:
        """Queue a frame for sending; return False, and do nothing, if the queue is full.

        Frames are sent in order, by default in the next event loop iteration. With ``soon=False``,
        no write is scheduled, and the caller must flush the transport in this iteration.
        """
        frames, limits = self._frames, self._limits
        unsent_bytes = self._unsent_bytes + len(frame)
        if unsent_bytes > limits.send_queue_bytes and self._stream is not None:
            unsent_bytes = sum(map(len, frames)) + self._stream.buffered_bytes() + len(frame)
        if unsent_bytes > limits.send_queue_bytes or len(frames) >= limits.send_queue_messages:
            return False
        self._unsent_bytes = unsent_bytes
        frames.append(frame)
        if self._stream is not None:
            if not self._is_pending:
                self._is_pending = True
                self._batcher.pending_queues.append(self)
            if soon:
                self._batcher.flush_soon()
        return True

    def flush(self) -> None:
        """Write all queued frames to the stream in a single write."""
        self._is_pending = False
        frames = self._frames
        if self._stream is None or not frames:
            return
        self._frames = []
        data = frames[0] if len(frames) == 1 else b"".join(frames)
        self._counters.bytes_sent += len(data)
        self._peer.bytes_sent += len(data)
        self._stream.write(data)
