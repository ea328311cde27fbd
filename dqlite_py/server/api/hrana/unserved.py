"""Refusals of the libSQL endpoints that we do not serve, each in the form that its clients display."""

from __future__ import annotations

import base64
import hashlib
import struct
from string import punctuation
from typing import Final
from urllib.parse import quote

from dqlite_py.lib.http.web import SWITCHING_PROTOCOLS, WebRequest, WebResponse
from dqlite_py.server.api.error_codes import Code
from dqlite_py.server.api.hrana.failures import HranaError
from dqlite_py.server.api.hrana.paths import DATABASE_PREFIX_PATTERN, SYNC_PATH_PATTERN

GRPC_WEB_CONTENT_TYPE: Final = "application/grpc-web"
MAX_ECHOED_CHARS: Final = 300  # of each part of a request that an error repeats
_JSON_SUBPROTOCOLS: Final = ("hrana3", "hrana2", "hrana1")
# RFC 6455, sections 1.3, 5.2 and 7.4.1.
_WEBSOCKET_GUID: Final = "258EAFA5-E914-47DA-95CA-C5AB0DC85B11"
_TEXT_FRAME: Final = b"\x81\x7e"  # final, and followed by a length of 16 bits
_CLOSE_FRAME: Final = b"\x88\x02" + struct.pack(">H", 1008)


def unserved_path_error(request: WebRequest) -> HranaError:
    """Return the error for a path that is no endpoint. It names the URL that works."""
    if SYNC_PATH_PATTERN.fullmatch(request.path):
        problem = "libSQL's embedded replicas (syncUrl, sync_url) are not supported: connect directly to"
    else:
        path = request.path[:MAX_ECHOED_CHARS]
        problem = f"{request.method:.20} {path} is not served: use a client for Hrana over HTTP with JSON, and the URL"
    return HranaError("NOT_FOUND", f"{problem} {_database_url(request)}", 404)


async def refuse_grpc_web(request: WebRequest, response: WebResponse) -> None:
    """Fail a call of gRPC-Web, with which JavaScript's and Rust's embedded replicas synchronize."""
    message = quote(unserved_path_error(request).message, safe=" " + punctuation.replace("%", ""))
    status = [("grpc-status", f"{Code.UNIMPLEMENTED:d}"), ("grpc-message", message.strip())]
    await response.start(200, [("content-type", GRPC_WEB_CONTENT_TYPE), *status], body_bytes=0)


async def refuse_websocket(request: WebRequest, response: WebResponse) -> None:
    """Respond to a WebSocket handshake with an error that names the URL that works.

    Clients show only the status of a failed handshake. So a valid handshake succeeds, and the only
    message is Hrana's ``hello_error``. Raises HranaError for any other handshake.
    """
    message = f"this server does not support WebSocket URLs (ws, wss, libsql): use the URL {_database_url(request)}"
    error = HranaError("PROTOCOL_ERROR", message)
    key = request.headers.get("sec-websocket-key")
    if request.method != "GET" or not key:
        raise error
    digest = hashlib.sha1(f"{key}{_WEBSOCKET_GUID}".encode(), usedforsecurity=False).digest()
    headers = [
        ("connection", "upgrade"),
        ("upgrade", "websocket"),
        ("sec-websocket-accept", base64.b64encode(digest).decode()),
    ]
    offered = [name.strip() for name in request.headers.get("sec-websocket-protocol", "").split(",")]
    headers += [("sec-websocket-protocol", name) for name in _JSON_SUBPROTOCOLS if name in offered][:1]
    hello = f'{{"type":"hello_error","error":{error.to_json()}}}'.encode()
    await response.start(SWITCHING_PROTOCOLS, headers)
    await response.write(_TEXT_FRAME + struct.pack(">H", len(hello)) + hello + _CLOSE_FRAME)


def _database_url(request: WebRequest) -> str:
    """Return the URL at which the client of ``request`` reaches its database."""
    is_secure = request.secure or request.headers.get("x-forwarded-proto") in {"https", "wss"}
    host = request.headers.get("host", "HOST:2379")[:MAX_ECHOED_CHARS]
    origin = f"{'https' if is_secure else 'http'}://{host}"
    if not request.path.startswith("/hrana/"):
        return origin
    if prefix := DATABASE_PREFIX_PATTERN.match(request.path):
        return f"{origin}/hrana/{prefix['database'][:MAX_ECHOED_CHARS]}/"
    return f"{origin}/hrana/NAME/, with the final slash"
