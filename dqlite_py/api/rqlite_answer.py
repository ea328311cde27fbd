"""HTTP responses in rqlite's format. Short ones are sent at once, and long ones in chunks."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterable, Mapping, Sequence
from http import HTTPStatus
from typing import Any, Final

from dqlite_py.api.gateway import HTTP_STATUS
from dqlite_py.api.rqlite_json import RowsWriter, with_lists, writer
from dqlite_py.api.rqlite_options import Options
from dqlite_py.api.status import Code
from dqlite_py.api.web import JSON, Headers
from dqlite_py.auth.refusals import AuthRefusal, PermissionDenied, UserEmpty
from dqlite_py.errors import OutcomeUnknown, RequestTimeout
from dqlite_py.http.grpc.service import Refused
from dqlite_py.http.web import BodyUnusable, WebResponse
from dqlite_py.pb import sql_pb2 as pb

JSON_UTF8: Final = f"{JSON}; charset=utf-8"
JSON_HEAD: Final = [("content-type", JSON_UTF8)]
PIECE_BYTES: Final = 64 << 10  # a shorter response is sent in one write
RESULTS_AT_ONCE: Final = 1000  # then the writer yields to the event loop
NOT_RUN: Final = "this has not happened"
UNKNOWN: Final = "nobody knows whether this has happened, look before you send it again"
CHALLENGE: Final = ("www-authenticate", 'Basic realm="dqlite"')
NO_VALUES: Final = (
    'the statement wants values, which stand behind it in a list of its own: [["SELECT ?", 1]]'
)
_NONE_GIVEN: Final = "but you didn't supply any!"
_BYTE: Final = 0xFF  # extracts SQLite's primary code from an extended code


class Answer:
    """Buffers one HTTP response, so that its status can still change until the first flush."""

    def __init__(self, response: WebResponse) -> None:
        self.begun = False  # the status line has been sent
        self._response = response
        self._parts: list[bytes] = []
        self._held_bytes = 0
        self._content_type = JSON_UTF8

    def be_file(self, content_type: str) -> None:
        """Set the content type of a response that is not JSON."""
        self._content_type = content_type

    def hold(self, data: bytes) -> bool:
        """Append data to the buffer, and return whether the caller should now `flush`."""
        self._parts.append(data)
        self._held_bytes += len(data)
        return self._held_bytes > PIECE_BYTES

    async def put(self, data: bytes) -> None:
        """Append data to the buffer, and flush if the buffer is full."""
        if self.hold(data):
            await self.send()

    async def send(self) -> None:
        """Send the data buffered so far, starting the response with status 200 if necessary."""
        if not self.begun:
            self.begun = True
            await self._response.start(200, [("content-type", self._content_type)])
        await self._flush()

    async def whole(self, body: bytes) -> None:
        """Send ``body`` as the complete JSON response. Nothing may have been sent before."""
        self.begun = True
        await self._response.start(200, JSON_HEAD, body_bytes=len(body))
        await self._response.write(body)

    async def end(self) -> None:
        """Finish the response by sending the remaining data."""
        if not self.begun:
            self.begun = True
            headers = [("content-type", self._content_type)]
            await self._response.start(200, headers, body_bytes=self._held_bytes)
        await self._flush()

    async def _flush(self) -> None:
        data = b"".join(self._parts)
        self._parts, self._held_bytes = [], 0
        await self._response.write(data)

    async def fail(self, status: int, text: str, headers: Iterable[tuple[str, str]] = ()) -> None:
        """Send a JSON error with the given status. The response must not have started."""
        assert not self.begun
        self.begun = True
        body = writer().text({"error": text}, 0).encode() + b"\n"
        told: Headers = [("content-type", JSON_UTF8), *headers]
        await self._response.start(status, told, body_bytes=len(body))
        await self._response.write(body)

    async def refuse(self, refused: Refused) -> None:
        """Send the HTTP error for a request that changed nothing.

        Raises BodyUnusable if the response has already started.
        """
        if self.begun:
            raise BodyUnusable(HTTPStatus.SERVICE_UNAVAILABLE, refused.text)  # aborts the response
        cause = refused.__cause__
        text = plain(refused.text)
        status = HTTP_STATUS.get(refused.code, HTTPStatus.INTERNAL_SERVER_ERROR)
        if isinstance(cause, AuthRefusal) and not isinstance(cause, PermissionDenied):
            status = HTTPStatus.UNAUTHORIZED  # credentials are missing or wrong
        if isinstance(cause, UserEmpty):
            text += ": send a name and a password, as by curl -u NAME:PASSWORD"
        if isinstance(cause, RequestTimeout):
            text += ": `dqlite-py status --cluster` tells whether servers are missing"
        headers = [CHALLENGE] if status == HTTPStatus.UNAUTHORIZED else []
        await self.fail(int(status), text, headers)


def is_outcome_unknown(refused: Refused) -> bool:
    """Return whether a write that ended with this status may have been committed."""
    return refused.code is Code.DEADLINE_EXCEEDED or isinstance(refused.__cause__, OutcomeUnknown)


def plain(text: str) -> str:
    """Remove the "etcdserver: " or "dqlite: " prefix of a gRPC error message."""
    return text.removeprefix("etcdserver: ").removeprefix("dqlite: ")


class Results:
    """Writes the JSON array of results into a response, one result for each SQL string."""

    def __init__(self, answer: Answer, options: Options) -> None:
        self.writing = 0  # results that depend on the write in flight
        self.wrote = False
        self.has_error = False  # SQLite has rejected a statement
        self._answer = answer
        self._options = options
        self._lists_blobs = options.has("blob_array")
        self._writer = writer(pretty=options.has("pretty"), blob_array=self._lists_blobs)
        self._has_times = options.has("timings")
        self._began_s = time.perf_counter()
        self._count = 0
        self._version = 0  # the newest version of the database that the request wrote or read

    def saw(self, version: int) -> None:
        """Record the version of the database that a statement wrote or read."""
        self._version = max(self._version, version)

    async def add(self, fields: Mapping[str, Any]) -> None:
        """Add one complete result with the given JSON fields."""
        text = self._next() + self._writer.text(fields, RowsWriter.DEPTH)
        if self._answer.hold(text.encode()):
            await self._answer.send()
        if self._count % RESULTS_AT_ONCE == 0:
            await asyncio.sleep(0)

    async def fail(self, error: pb.StatementError, fields: Mapping[str, Any] | None = None) -> None:
        """Add the result of a statement that SQLite rejected."""
        self.has_error = True
        described = told(error)
        if self._options.errors:
            del described["error_v2" if self._options.errors == "v1" else "error"]
        await self.add({**described, **(fields or {})})

    async def add_rows(
        self, columns: Iterable[pb.Column], rows: Sequence[Any], fields: Mapping[str, Any]
    ) -> None:
        """Add a result whose rows are all in memory."""
        writer = self.rows(columns)
        await self.put(self._next().encode() + writer.rows(rows) + writer.end(fields))

    async def begin_rows(self, columns: Iterable[pb.Column]) -> RowsWriter:
        """Start a result whose rows are streamed.

        Pass the output of the returned writer to ``write``.
        """
        await self.put(self._next().encode())
        return self.rows(columns)

    def rows(self, columns: Iterable[pb.Column]) -> RowsWriter:
        """Return an encoder for a result with these columns."""
        return RowsWriter(self._writer, columns, associative=self._options.has("associative"))

    async def put(self, text: bytes) -> None:
        """Write encoded JSON to the response, expanding long blobs if `blob_array` is set."""
        if not self._lists_blobs:
            await self._answer.put(text)
            return
        for piece in with_lists(text):
            await self._answer.put(piece)
            await asyncio.sleep(0)

    def timed(self, began_s: float) -> dict[str, float]:
        """Return the "time" field for a statement, or no field unless the URL has `timings`."""
        return {"time": _since(began_s)} if self._has_times else {}

    async def end(self) -> None:
        """Close the results array, add the request-level fields, and finish the response."""
        write = self._writer
        text = f"{write.line(1)}]" if self._count else self._head() + "]"
        fields = self.timed(self._began_s)
        if self._version and self._options.has("queue"):
            fields["sequence_number"] = self._version
        if self._version and self._options.has("raft_index"):
            fields["raft_index"] = (self._version + 1) // 2  # see "Versions" in sql/DESIGN.md
        for name, value in fields.items():
            text += "," + write.field(name, value, 0)
        self._answer.hold(f"{text}{write.line(0)}}}\n".encode())
        await self._answer.end()

    async def refuse(self, refused: Refused, count: int) -> None:
        """Finish the response after a gRPC error, repeating it until there are ``count`` results.

        Re-raises ``refused`` if nothing has been written or sent, so that it becomes an HTTP error
        status. Some clients then retry on the next server.
        """
        is_open = self.writing and is_outcome_unknown(refused)
        if not (is_open or self.wrote or self._answer.begun):
            raise refused
        text = plain(refused.text)
        under_way = self._count + self.writing if is_open else 0
        while self._count < max(count, 1):
            told = f"{UNKNOWN if self._count < under_way else NOT_RUN}: {text}"
            await self.add(self.error_fields(told if is_open else text))
        await self.end()

    def error_fields(self, text: str) -> dict[str, Any]:
        """Return the fields of an error that has no SQLite result code."""
        return {"error_v2": {"message": text}} if self._options.errors == "v2" else {"error": text}

    def _next(self) -> str:
        self._count += 1
        before = self._head() if self._count == 1 else ","
        return before + self._writer.line(RowsWriter.DEPTH)

    def _head(self) -> str:
        return f'{{{self._writer.line(1)}"results"{self._writer.colon}['


def told(error: pb.StatementError) -> dict[str, Any]:
    """Return a SQLite error in both of rqlite's formats, "error" and "error_v2"."""
    codes = {"code": error.code & _BYTE, "extended_code": error.code}
    message = NO_VALUES if error.message.endswith(_NONE_GIVEN) else error.message
    return {"error": message, "error_v2": {"message": message, "sqlite": codes}}


def _since(began_s: float) -> float:
    return round(time.perf_counter() - began_s, 9)
