"""GET /db/changes: a database's change feed as JSON lines or as server-sent events."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from http import HTTPStatus
from itertools import islice
from typing import Final
from urllib.parse import parse_qs

from dqlite_py.errors import DqliteError, NotRead
from dqlite_py.etcd.auth.refusals import AuthOldRevision, InvalidAuthToken, UserEmpty
from dqlite_py.lib.http.grpc.service import Code, GrpcError
from dqlite_py.lib.http.web import BodyReadError, WebRequest, WebResponse
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.server.api.dispatch import CallInstrumentation
from dqlite_py.server.api.http_auth import HttpAuthenticator
from dqlite_py.server.api.routes import CallContext, Route
from dqlite_py.server.api.sql_http.error_messages import failure_reason
from dqlite_py.server.api.sql_http.json_codec import MAX_WHOLE_BYTES, get_json_writer
from dqlite_py.server.api.sql_http.options import DEFAULT_DATABASE
from dqlite_py.server.api.sql_http.response import BufferedResponse, unpack_items
from dqlite_py.server.api.web import MAX_PAGE_BODY_BYTES

CHANGES_URL_PATH: Final = "/db/changes"
CHANGES_METHOD: Final = "/dqlite.v1.SQL/Changes"
QUERY_PARAMETERS: Final = ("database", "table", "since")
NDJSON_CONTENT_TYPE: Final = "application/x-ndjson"
EVENT_STREAM_CONTENT_TYPE: Final = "text/event-stream"
RETRYABLE_CODES: Final = (Code.UNAVAILABLE, Code.RESOURCE_EXHAUSTED)
CHANGES_PER_PART: Final = 16  # each has up to 4,000 values
STALE_LOGIN_ERRORS: Final = (AuthOldRevision, InvalidAuthToken, UserEmpty)


class ChangeFeedHandler:
    """Serves GET /db/changes: streams a database's committed row changes as JSON, until the client
    disconnects.
    """

    def __init__(
        self, routes: Mapping[str, Route], dispatcher: CallInstrumentation, authenticator: HttpAuthenticator
    ) -> None:
        self._route = routes[CHANGES_METHOD]
        self._dispatcher = dispatcher
        self._authenticator = authenticator

    async def __call__(self, request: WebRequest, response: WebResponse) -> None:
        """Serve one request. Raises GrpcError if the feed cannot be started."""
        await request.read(MAX_PAGE_BODY_BYTES)
        if request.method != "GET":
            raise GrpcError(Code.UNIMPLEMENTED, f"method not allowed: {CHANGES_URL_PATH} accepts only GET")
        params = parse_qs(request.query, keep_blank_values=True)
        if unknown := params.keys() - QUERY_PARAMETERS:
            reason = f"unknown option {min(unknown)!r}: {CHANGES_URL_PATH} accepts {', '.join(QUERY_PARAMETERS)}"
            raise GrpcError(Code.INVALID_ARGUMENT, reason)
        since = request.headers.get("last-event-id", "")  # sent by a browser that reconnects
        changes_request = pb.ChangesRequest(
            database=params.get("database", [DEFAULT_DATABASE])[-1],
            tables=[name for name in params.get("table", []) if name],
            since=since or params.get("since", [""])[-1],
        )
        feed_writer = _FeedWriter(
            response, is_event_stream=EVENT_STREAM_CONTENT_TYPE in request.headers.get("accept", "")
        )
        try:
            await self._follow(request, changes_request, feed_writer)
        except GrpcError as refused:
            is_retryable = refused.code in RETRYABLE_CODES
            # An EventSource never reconnects after a status other than 200.
            if not feed_writer.has_started and not (feed_writer.is_event_stream and is_retryable):
                raise
            # A stalled client would not read a final line.
            if isinstance(refused.__cause__, NotRead) or feed_writer.is_inside_line:
                raise BodyReadError(HTTPStatus.SERVICE_UNAVAILABLE, refused.text) from refused
            await feed_writer.end(failure_reason(refused), is_retryable=is_retryable)

    async def _follow(self, request: WebRequest, changes_request: pb.ChangesRequest, feed_writer: _FeedWriter) -> None:
        """Authenticate the HTTP client, and stream the database's row changes to it.

        The first login uses this member's copy of the users and roles, which may be stale. If stale
        data causes a refusal before anything was sent, this method logs in again and retries once.
        Raises GrpcError.
        """
        try:
            await self._dispatcher.run(self._route, await self._log_in(request), changes_request, feed_writer.send)
        except GrpcError as refused:
            if feed_writer.has_started or not isinstance(refused.__cause__, STALE_LOGIN_ERRORS):
                raise
            self._authenticator.drop_cached_token(request)
            await self._dispatcher.run(self._route, await self._log_in(request), changes_request, feed_writer.send)

    async def _log_in(self, request: WebRequest) -> CallContext:
        try:
            return await self._authenticator.make_call_context(request)
        except DqliteError as error:
            raise self._dispatcher.to_grpc_error(CHANGES_METHOD, error) from error


class _FeedWriter:
    """Writes a change feed to an HTTP response, as JSON lines or as server-sent events.

    The ``id`` of an event is its position in the feed, from which a client can resume.
    """

    def __init__(self, response: WebResponse, *, is_event_stream: bool) -> None:
        self.has_started = False
        self.is_inside_line = False
        self._response = response
        self._buffer = BufferedResponse(response)
        self.is_event_stream = is_event_stream
        self._json = get_json_writer()

    async def send(self, changes: pb.ChangesResponse) -> None:
        """Write one message of the change feed: its position, and the row changes if it has any."""
        await self._write(self._encode(changes), f"id: {changes.position}\n")

    def _encode(self, changes: pb.ChangesResponse) -> Iterator[bytes]:
        yield f'{{"position":"{changes.position}"'.encode()
        if packed := changes.packed_changes:
            yield b',"changes":['
            items, is_large, separator = unpack_items(packed), len(packed) > MAX_WHOLE_BYTES, b""
            del packed  # a copy, and the client may be slow
            while part := list(islice(items, CHANGES_PER_PART)):
                yield separator
                yield from self._json.encode_in_parts(part, self._items) if is_large else [self._items(part)]
                separator = b","
            yield b"]"
        yield b',"more":true}' if changes.more else b"}"

    def _items(self, changes: object) -> bytes:
        return self._json.encode_value(changes, 0)[1:-1].encode()

    async def end(self, error: str, *, is_retryable: bool) -> None:
        """Write the last line: why the feed ends, and whether the client can resume it."""
        line = {"error": error, "retryable": True} if is_retryable else {"error": error}
        await self._write([self._json.encode_value(line, 0).encode()], "event: end\n")

    async def _write(self, line: Iterable[bytes], head: str) -> None:
        if not self.has_started:
            self.has_started = self._buffer.has_started = True
            kind = EVENT_STREAM_CONTENT_TYPE if self.is_event_stream else NDJSON_CONTENT_TYPE
            headers = [("content-type", f"{kind}; charset=utf-8"), ("cache-control", "no-cache")]
            await self._response.start(200, headers)
        self.is_inside_line = True
        self._buffer.buffer(f"{head}data: ".encode() if self.is_event_stream else b"")
        await self._buffer.write_parts(line)
        self._buffer.buffer(b"\n\n" if self.is_event_stream else b"\n")
        self.is_inside_line = False
        await self._buffer.flush()
