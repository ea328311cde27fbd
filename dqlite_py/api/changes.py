"""GET /db/changes: a database's change feed as JSON lines or as server-sent events."""

from __future__ import annotations

from collections.abc import Mapping
from http import HTTPStatus
from typing import Any, Final
from urllib.parse import parse_qs

import msgpack

from dqlite_py.api.calls import Calls
from dqlite_py.api.routes import Call, Route
from dqlite_py.api.rqlite_answer import plain
from dqlite_py.api.rqlite_json import Writer
from dqlite_py.api.rqlite_options import DATABASE
from dqlite_py.api.web import PAGE_BODY_BYTES
from dqlite_py.api.web_callers import WebCallers
from dqlite_py.auth.refusals import AuthOldRevision, InvalidAuthToken, UserEmpty
from dqlite_py.errors import DqliteError, NotRead
from dqlite_py.http.grpc.service import Code, Refused
from dqlite_py.http.web import BodyUnusable, WebRequest, WebResponse
from dqlite_py.pb import sql_pb2 as pb

PATH: Final = "/db/changes"
CALL: Final = "/dqlite.v1.SQL/Changes"
ASKS: Final = ("database", "table", "since")
LINES: Final = "application/x-ndjson"
EVENTS: Final = "text/event-stream"
RETRYABLE: Final = (Code.UNAVAILABLE, Code.RESOURCE_EXHAUSTED)
STALE_LOGIN: Final = (AuthOldRevision, InvalidAuthToken, UserEmpty)


class ChangesPage:
    """Streams the responses of the Changes call, one per line, until the client disconnects."""

    def __init__(self, routes: Mapping[str, Route], calls: Calls, callers: WebCallers) -> None:
        self._route = routes[CALL]
        self._calls = calls
        self._callers = callers

    async def __call__(self, request: WebRequest, response: WebResponse) -> None:
        """Serve one request. Raises Refused if the feed cannot be started."""
        await request.read(PAGE_BODY_BYTES)
        if request.method != "GET":
            raise Refused(Code.UNIMPLEMENTED, f"{PATH} takes GET")
        said = parse_qs(request.query, keep_blank_values=True)
        if strange := said.keys() - ASKS:
            why = f"{min(strange)} is not known here: there are {', '.join(ASKS)}"
            raise Refused(Code.INVALID_ARGUMENT, why)
        since = request.headers.get("last-event-id", "")  # sent by a browser that reconnects
        asked = pb.ChangesRequest(
            database=said.get("database", [DATABASE])[-1],
            tables=[name for name in said.get("table", []) if name],
            since=since or said.get("since", [""])[-1],
        )
        lines = _Lines(response, is_events=EVENTS in request.headers.get("accept", ""))
        try:
            await self._follow(request, asked, lines)
        except Refused as refused:
            is_retryable = refused.code in RETRYABLE
            # An EventSource never reconnects after a status other than 200.
            if not lines.begun and not (lines.is_events and is_retryable):
                raise
            # A stalled client would not read a final line.
            if isinstance(refused.__cause__, NotRead):
                raise BodyUnusable(HTTPStatus.SERVICE_UNAVAILABLE, refused.text) from refused
            await lines.end(plain(refused.text), is_retryable=is_retryable)

    async def _follow(self, request: WebRequest, asked: pb.ChangesRequest, lines: _Lines) -> None:
        """Run the Changes call. Raises Refused.

        A password is exchanged for a token before the call lets this member catch up. If the member
        then learns that authentication is on or that users have changed, this method logs in again
        and retries once.
        """
        try:
            await self._calls.run(self._route, await self._log_in(request), asked, lines.send)
        except Refused as refused:
            if lines.begun or not isinstance(refused.__cause__, STALE_LOGIN):
                raise
            self._callers.forget(request)
            await self._calls.run(self._route, await self._log_in(request), asked, lines.send)

    async def _log_in(self, request: WebRequest) -> Call:
        try:
            return await self._callers.call(request)
        except DqliteError as error:
            raise self._calls.refusal(CALL, error) from error


class _Lines:
    """Writes feed responses as JSON lines, or as server-sent events with the position as ``id``."""

    def __init__(self, response: WebResponse, *, is_events: bool) -> None:
        self.begun = False
        self._response = response
        self.is_events = is_events
        self._json = Writer(pretty=False, blob_array=False)

    async def send(self, found: pb.ChangesResponse) -> None:
        """Write one response of the Changes call."""
        line: dict[str, Any] = {"position": found.position}
        if found.packed_changes:
            line["changes"] = msgpack.unpackb(found.packed_changes)
        if found.more:
            line["more"] = True
        await self._write(line, f"id: {found.position}\n")

    async def end(self, error: str, *, is_retryable: bool) -> None:
        """Write the last line: why the feed ends, and whether the client can resume it."""
        line = {"error": error, "retryable": True} if is_retryable else {"error": error}
        await self._write(line, "event: end\n")

    async def _write(self, line: dict[str, Any], head: str) -> None:
        if not self.begun:
            self.begun = True
            kind = EVENTS if self.is_events else LINES
            headers = [("content-type", f"{kind}; charset=utf-8"), ("cache-control", "no-cache")]
            await self._response.start(200, headers)
        text = self._json.text(line, 0)
        text = f"{head}data: {text}\n\n" if self.is_events else f"{text}\n"
        await self._response.write(text.encode())
