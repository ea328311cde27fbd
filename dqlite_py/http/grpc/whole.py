"""Calls that come whole and can be answered at once, as those of a client that waits for each.

Where two processes take turns, little of the code is in the processor's caches, so each step
between a request and its answer counts several times. Such a call needs none of what makes other
calls wait, flow and end: one look tells that it is like one before, and its answer is one piece.
"""

from __future__ import annotations

from collections.abc import Callable
from struct import Struct
from typing import Final

from dqlite_py.http.grpc.call import OK_BLOCK, RESPONSE_BLOCK, CallHead, Host, UnaryCall
from dqlite_py.http.grpc.messages import PREFIX
from dqlite_py.http.grpc.service import Code, GrpcService
from dqlite_py.http.h2 import frames

_BEFORE: Final = Struct(f">BHBBL{len(RESPONSE_BLOCK)}sBHBBLBL")
_BEHIND: Final = Struct(f">BHBBL{len(OK_BLOCK)}s")
_LAST: Final = frames.END_HEADERS | frames.END_STREAM


def answer(
    host: Host, service: GrpcService, data: bytes, now_s: float, write: Callable[[bytes], object]
) -> bool:
    """Answer ``data`` by ``write`` if it is such a call, and tell; else the connection has to.

    Nothing is written now if its handler returns an answer to come.
    """
    connection = host.connection
    request = connection.whole_request(data)
    if request is None:
        return False
    head, stream_id, body_at = request
    call_head: CallHead | None = head.read_as
    method = None if call_head is None else call_head.method
    if call_head is None or method is None or method.at_once is None:
        return False
    if len(data) < body_at + PREFIX.size:
        return False
    compressed, length = PREFIX.unpack_from(data, body_at)
    message_at = body_at + PREFIX.size
    if compressed or message_at + length != len(data):
        return False
    try:
        found = method.at_once(data[message_at:], call_head.call)
    except Exception:  # the handler meets it again, and its client is told
        return False
    if found is None:
        return False
    if not isinstance(found, bytes):
        stream = connection.open_whole(head, stream_id, len(data) - body_at, now_s)
        UnaryCall(host, service, stream, call_head).follow(found)
        return True
    size = len(found)
    if not connection.answers_whole(stream_id, len(data) - body_at, size + PREFIX.size, now_s):
        return False  # it has no effect, and is asked again
    before = _BEFORE.pack(
        0, len(RESPONSE_BLOCK), frames.HEADERS, frames.END_HEADERS, stream_id, RESPONSE_BLOCK,
        0, size + PREFIX.size, frames.DATA, 0, stream_id,
        0, size,
    )  # fmt: skip
    behind = _BEHIND.pack(0, len(OK_BLOCK), frames.HEADERS, _LAST, stream_id, OK_BLOCK)
    write(b"".join((before, found, behind)))
    calls = service.calls
    calls.begun[method.path] += 1
    calls.handled(method.path, Code.OK, host.loop.time() - now_s, call_head.call.client)
    return True
