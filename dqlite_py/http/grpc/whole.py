"""Fast path for unary gRPC calls that arrive in a single read with previously seen headers.

This is the pattern of a client that waits for each response. When client and server alternate on a
CPU, their code is rarely in the CPU caches, so every step between request and response is costly.
Such a call needs no stream object, queue or flow-control wait: one cache lookup recognizes it, and
its response is a single write.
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
    """Serve ``data`` if it is a fast-path call; return False if it needs the general path.

    The response goes to ``write`` immediately, unless the method returns an awaitable. In that case
    a stream is opened, and the response follows on the general path.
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
    except Exception:  # the general path hits the same error and reports it
        return False
    if found is None:
        return False
    if not isinstance(found, bytes):
        stream = connection.open_whole(head, stream_id, len(data) - body_at, now_s)
        UnaryCall(host, service, stream, call_head).follow(found)
        return True
    size = len(found)
    if not connection.answers_whole(stream_id, len(data) - body_at, size + PREFIX.size, now_s):
        return False  # the method has no side effects, so the general path can repeat it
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
