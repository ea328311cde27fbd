"""What travels between members: frames, and Raft messages, calls and errors inside them.

A frame is a length, then one msgpack array whose first element says what it is. Entries travel as
one flat array (term, index, kind, data, term, ...) because an array per entry costs as much again
to build. ``responses`` of a message name work inside one process and never travel.

``SendQueue`` holds frames on their way out: bounded, one write for all of a turn of the loop.
"""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Callable
from enum import IntEnum
from typing import Any

import msgpack

from dqlite_py.errors import DqliteError, Fatal, PeerFailed, from_wire, to_wire
from dqlite_py.peers.contract import TransportCounters, TransportLimits
from dqlite_py.raft.messages import (
    LOCAL_KINDS,
    ConfState,
    Entry,
    EntryKind,
    Message,
    MessageKind,
    Snapshot,
)
from dqlite_py.seams import Stream

HEADER_BYTES = 4
"""Big-endian unsigned length of the body that follows."""


_MESSAGE_FIELDS = 14
_ENTRY_FIELDS = 4

_message_kinds = {int(kind.value): kind for kind in MessageKind if kind not in LOCAL_KINDS}
_entry_kinds = {int(kind.value): kind for kind in EntryKind}
_length = struct.Struct(">I")
_METHODS = (b"GET ", b"HEAD", b"POST", b"PUT ", b"DELETE", b"OPTIONS", b"PATCH", b"CONNECT")
_REQUESTS = {method[:HEADER_BYTES] for method in (*_METHODS, b"PRI * HTTP/2.0")}
_TLS_HELLO = b"\x16\x03"
_FOR_MEMBERS = "this is the port for members: clients use the one of --listen-client-urls"
_packer = msgpack.Packer(use_bin_type=True)
_pack: Callable[[Any], bytes] = _packer.pack


class FrameKind(IntEnum):
    """First element of every body after the handshake. Numbers are never reused."""

    MESSAGE = 0  # [0, Raft message fields ...]
    CALL = 1  # [1, call id, method, payload]
    REPLY = 2  # [2, call id, payload]
    FAILURE = 3  # [3, call id, [error class, [field values]]]
    PING = 4  # [4]
    PONG = 5  # [5], or [5, Unix seconds] from version 7 on


class FrameError(ConnectionError):
    """The other side sent bytes that are no valid frame; the connection cannot go on."""


def encode_frame(content: list[Any]) -> bytes:
    """Return header and body of one frame."""
    body = _pack(content)
    return _length.pack(len(body)) + body


def decode_body(body: bytes) -> list[Any]:
    """Return the array in ``body``; raise FrameError unless it is one non-empty msgpack array."""
    try:
        content = msgpack.unpackb(body, raw=False, use_list=True)
    except (ValueError, msgpack.UnpackException) as error:
        raise FrameError(f"a frame is not msgpack: {error}") from error
    if type(content) is not list or not content:
        raise FrameError("a frame is not a msgpack array")
    return content


class FrameCutter:
    """Cuts bytes, as they arrive, into the bodies of frames."""

    def __init__(self, limit_bytes: int) -> None:
        self._limit_bytes = limit_bytes
        self._held = bytearray()  # of a frame that is not whole
        self._wanted = HEADER_BYTES  # so many must be held before there is anything to do

    def cut(self, data: bytes, take: Callable[[bytes], None]) -> None:
        """Give ``take`` the bodies that ``data`` completes; raise FrameError for one too long."""
        if self._held:
            self._held += data
            if len(self._held) < self._wanted:
                return
            data, self._held = bytes(self._held), bytearray()
        at, end, wanted = 0, len(data), HEADER_BYTES
        while end - at >= wanted:
            (length,) = _length.unpack_from(data, at)
            if length > self._limit_bytes:
                raise _too_long(length, self._limit_bytes)
            wanted = HEADER_BYTES + length
            if end - at < wanted:
                break
            take(data[at + HEADER_BYTES : at + wanted])
            at += wanted
            wanted = HEADER_BYTES
        self._wanted = wanted
        if at < end:
            self._held += data[at:]


def _too_long(length: int, limit_bytes: int) -> FrameError:
    """Return what to raise; who speaks another protocol has most likely taken the wrong port."""
    begun = _length.pack(length)
    if begun in _REQUESTS:
        return FrameError(f"HTTP came, but {_FOR_MEMBERS}")
    if begun.startswith(_TLS_HELLO):
        return FrameError(f"TLS came, but there is none here, and {_FOR_MEMBERS}")
    if begun == b"HTTP":
        return FrameError("the other side speaks HTTP: that is its port for clients, not members")
    return FrameError(f"a frame of {length} bytes exceeds the limit of {limit_bytes}")


async def read_body(stream: Stream, limit_bytes: int, begun: bytes = b"") -> bytes:
    """Return the next frame's body; ``begun`` is what has been read of its header.

    Raises FrameError for a longer one than ``limit_bytes``, before reading it, and
    ConnectionError when the stream ends.
    """
    (length,) = _length.unpack(begun + await stream.read_exactly(HEADER_BYTES - len(begun)))
    if length > limit_bytes:
        raise _too_long(length, limit_bytes)
    return await stream.read_exactly(length)


# --- Raft messages and errors -----------------------------------------------------------------
def encode_message(message: Message) -> bytes:
    """Return the frame of one Raft message."""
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
    """Rebuild a Raft message from a MESSAGE frame's array; raise FrameError if it is none."""
    if len(content) != _MESSAGE_FIELDS:
        raise FrameError(f"a Raft message of {len(content)} fields")
    (
        *_,
        kind,
        to,
        from_,
        term,
        log_term,
        index,
        entries,
        commit,
        vote,
        snapshot,
        reject,
        reject_hint,
        context,
    ) = content
    for number in (kind, to, from_, term, log_term, index, commit, vote, reject_hint):
        if type(number) is not int or number < 0:
            raise FrameError("a Raft message field is not a number")
    if kind not in _message_kinds or type(reject) is not bool or type(context) is not bytes:
        raise FrameError(f"a malformed Raft message of kind {kind}")
    return Message(
        kind=_message_kinds[kind],
        to=to,
        from_=from_,
        term=term,
        log_term=log_term,
        index=index,
        entries=_decode_entries(entries) if entries != [] else (),
        commit=commit,
        vote=vote,
        snapshot=None if snapshot is None else _decode_snapshot(snapshot),
        reject=reject,
        reject_hint=reject_hint,
        context=context,
    )


def encode_failure(call_id: int, error: DqliteError) -> bytes:
    """Return the frame that raises ``error`` at the caller."""
    try:
        return encode_frame([FrameKind.FAILURE.value, call_id, to_wire(error)])
    except (TypeError, OverflowError):
        # an error carrying an object that msgpack does not know still has a name
        return encode_failure(call_id, PeerFailed(detail=type(error).__name__))


def decode_error(data: object) -> DqliteError:
    """Rebuild an error sent by another member.

    Another member's fatal error is not this one's: it becomes PeerFailed. Raises FrameError for
    anything that is no error.
    """
    match data:
        case [str(name), list(values)]:
            error = from_wire([name, values])
        case _:
            raise FrameError("a malformed error")
    return PeerFailed(detail=str(error)) if isinstance(error, Fatal) else error


def _decode_entries(flat: object) -> tuple[Entry, ...]:
    if type(flat) is not list or len(flat) % _ENTRY_FIELDS:
        raise FrameError("malformed entries in a Raft message")
    entries = []
    for term, index, kind, data in zip(*[iter(flat)] * _ENTRY_FIELDS, strict=True):
        if type(term) is not int or type(index) is not int or type(data) is not bytes:
            raise FrameError("a malformed entry in a Raft message")
        if kind not in _entry_kinds:
            raise FrameError(f"an entry of unknown kind {kind}")
        entries.append(Entry(term, index, _entry_kinds[kind], data))
    return tuple(entries)


def _decode_snapshot(fields: object) -> Snapshot:
    match fields:
        case [
            int(index),
            int(term),
            [voters, voters_outgoing, learners, learners_next, bool(auto_leave)],
            bytes(data),
        ]:
            conf_state = ConfState(
                _decode_ids(voters),
                _decode_ids(voters_outgoing),
                _decode_ids(learners),
                _decode_ids(learners_next),
                auto_leave,
            )
            return Snapshot(index, term, conf_state, data)
        case _:
            raise FrameError("a malformed snapshot in a Raft message")


def _decode_ids(ids: object) -> tuple[int, ...]:
    if not isinstance(ids, list) or any(type(member_id) is not int for member_id in ids):
        raise FrameError("a malformed configuration in a Raft message")
    return tuple(ids)


class Outgoing:
    """The queues of one transport that hold frames for a stream that stands."""

    def __init__(self) -> None:
        self.waiting: list[SendQueue] = []
        self._scheduled = False

    def flush(self) -> None:
        """Write what is held now: whoever has queued all that belongs together need not wait."""
        if self.waiting:
            waiting, self.waiting = self.waiting, []
            for queue in waiting:
                queue.flush()

    def flush_soon(self) -> None:
        """Write what is held in the next turn of the loop."""
        if not self._scheduled:
            self._scheduled = True
            asyncio.get_running_loop().call_soon(self._turn)

    def _turn(self) -> None:
        self._scheduled = False
        self.flush()


class SendQueue:
    """Frames on their way to one stream.

    Without a stream it holds frames for the connection being made. What it holds and the stream's
    own unsent bytes are bounded together, so a peer that stops reading costs no more than
    ``limits.send_queue_bytes``.
    """

    def __init__(
        self,
        limits: TransportLimits,
        counters: TransportCounters,
        peer: int,
        outgoing: Outgoing,
    ) -> None:
        self._limits = limits
        self._counters = counters
        self._peer = counters.peers[peer]
        self._outgoing = outgoing
        self._frames: list[bytes] = []
        self._stream: Stream | None = None
        self._is_waiting = False  # in ``outgoing``
        self._unsent_bytes = 0  # at most: what has left is looked at when that is too much

    def attach(self, stream: Stream) -> None:
        """Send through ``stream`` from now on, what is held first."""
        self._stream = stream
        if self._frames and not self._is_waiting:
            self._is_waiting = True
            self._outgoing.waiting.append(self)
            self._outgoing.flush_soon()

    def detach(self) -> int:
        """Forget the stream and what is held; return how many frames that were."""
        dropped = len(self._frames)
        self._stream = None
        self._frames = []
        self._unsent_bytes = 0
        return dropped

    def refuses_call(self, method: str) -> bool:
        """Tell whether this is a bulk call, and too much is unsent for another one."""
        limits = self._limits
        if self._unsent_bytes <= limits.bulk_backlog_bytes or self._stream is None:
            return False
        self._unsent_bytes = sum(map(len, self._frames)) + self._stream.buffered_bytes()
        is_congested = self._unsent_bytes > limits.bulk_backlog_bytes
        return is_congested and method.startswith(limits.bulk_methods)

    def put(self, frame: bytes, *, soon: bool = True) -> bool:
        """Queue a frame; return False, and do nothing, when the queue is full.

        Ordering: frames leave in the order of ``put``. Without ``soon`` the caller owes a
        ``flush`` of the transport in this turn of the loop.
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
            if not self._is_waiting:
                self._is_waiting = True
                self._outgoing.waiting.append(self)
            if soon:
                self._outgoing.flush_soon()
        return True

    def flush(self) -> None:
        """Write all frames to the stream in one piece."""
        self._is_waiting = False
        frames = self._frames
        if self._stream is None or not frames:
            return
        self._frames = []
        data = frames[0] if len(frames) == 1 else b"".join(frames)
        self._counters.bytes_sent += len(data)
        self._peer.bytes_sent += len(data)
        self._stream.write(data)
