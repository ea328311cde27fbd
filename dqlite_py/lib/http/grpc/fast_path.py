"""Fast path for unary gRPC calls that arrive in a single socket read with previously seen headers.

Such calls come from a client that waits for each response. They need no stream object, queue or
flow-control wait: one cache lookup recognizes the call, and its response is a single write.

The saving matters when client and server alternate on one CPU. Their code is then rarely in the CPU
caches, so every step between request and response is slow.
"""

from __future__ import annotations

from collections.abc import Callable
from struct import Struct
from typing import Final

from dqlite_py.lib.http.grpc.call import (
    OK_TRAILER_BLOCK,
    RESPONSE_HEADER_BLOCK,
    GrpcCallHost,
    ParsedCallHeaders,
    UnaryCall,
)
from dqlite_py.lib.http.grpc.messages import MESSAGE_PREFIX
from dqlite_py.lib.http.grpc.service import Code, GrpcService
from dqlite_py.lib.http.h2 import frames

_RESPONSE_PREFIX: Final = Struct(f">BHBBL{len(RESPONSE_HEADER_BLOCK)}sBHBBLBL")
_RESPONSE_TRAILERS: Final = Struct(f">BHBBL{len(OK_TRAILER_BLOCK)}s")
_TRAILER_FLAGS: Final = frames.END_HEADERS | frames.END_STREAM


def try_fast_path(
    host: GrpcCallHost, service: GrpcService, data: bytes, now_s: float, write: Callable[[bytes], object]
) -> bool:
    """Serve a unary gRPC call straight from one socket read; return whether that was possible.

    ``data`` must be exactly one complete request with previously seen headers, for a method that
    has a fast-path handler. After False, the caller must pass ``data`` to the regular HTTP/2
    parser.

    The response goes to ``write`` immediately, unless the handler returns an awaitable. In that
    case an HTTP/2 stream is opened, and the response is sent on it later.
    """
    connection = host.connection
    request = connection.match_fast_path_request(data)
    if request is None:
        return False
    head, stream_id, body_at = request
    call_head: ParsedCallHeaders | None = head.cached_parse
    method = None if call_head is None else call_head.method
    if call_head is None or method is None or method.fast_path is None:
        return False
    if len(data) < body_at + MESSAGE_PREFIX.size:
        return False
    compressed, length = MESSAGE_PREFIX.unpack_from(data, body_at)
    message_at = body_at + MESSAGE_PREFIX.size
    if compressed or message_at + length != len(data):
        return False
    try:
        response = method.fast_path(data[message_at:], call_head.context)
    except Exception:  # the general path hits the same error and reports it
        return False
    if response is None:
        return False
    if not isinstance(response, bytes):
        stream = connection.open_fast_path_stream(head, stream_id, len(data) - body_at, now_s)
        UnaryCall(host, service, stream, call_head).respond_when_done(response)
        return True
    size = len(response)
    if not connection.reserve_fast_path_response(stream_id, len(data) - body_at, size + MESSAGE_PREFIX.size, now_s):
        return False  # the method has no side effects, so the general path can repeat it
    prefix = _RESPONSE_PREFIX.pack(
        0, len(RESPONSE_HEADER_BLOCK), frames.HEADERS, frames.END_HEADERS, stream_id,
        RESPONSE_HEADER_BLOCK,
        0, size + MESSAGE_PREFIX.size, frames.DATA, 0, stream_id,
        0, size,
    )  # fmt: skip
    trailers = _RESPONSE_TRAILERS.pack(
        0, len(OK_TRAILER_BLOCK), frames.HEADERS, _TRAILER_FLAGS, stream_id, OK_TRAILER_BLOCK
    )
    write(b"".join((prefix, response, trailers)))
    observer = service.observer
    observer.calls_started[method.path] += 1
    observer.on_call_finished(method.path, Code.OK, host.loop.time() - now_s, call_head.context.client_address)
    return True
