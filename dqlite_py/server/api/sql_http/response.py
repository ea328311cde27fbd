"""HTTP responses in rqlite's format. Short ones are sent at once, and long ones in chunks."""

from __future__ import annotations

import asyncio
import io
import time
from collections.abc import Iterable, Iterator, Mapping, Sequence
from http import HTTPStatus
from itertools import islice
from typing import Any, Final, cast

import msgpack

from dqlite_py.errors import OutcomeUnknown
from dqlite_py.etcd.auth.refusals import AuthRefusal, PermissionDenied
from dqlite_py.lib.http.grpc.service import GrpcError
from dqlite_py.lib.http.web import BodyReadError, WebResponse
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.server.api.error_codes import Code
from dqlite_py.server.api.gateway import HTTP_STATUS_BY_CODE
from dqlite_py.server.api.sql_http.error_messages import not_run_message, outcome_unknown_message, refusal_message
from dqlite_py.server.api.sql_http.json_codec import RowsWriter, get_json_writer
from dqlite_py.server.api.sql_http.options import UrlOptions
from dqlite_py.server.api.unsent_results import UnsentResults
from dqlite_py.server.api.web import JSON_CONTENT_TYPE, Headers
from dqlite_py.version import PRODUCT_VERSION

JSON_UTF8_CONTENT_TYPE: Final = f"{JSON_CONTENT_TYPE}; charset=utf-8"
VERSION_HEADER: Final = ("x-rqlite-version", PRODUCT_VERSION)  # Ping() of the client for .NET requires it
JSON_HEADERS: Final = [("content-type", JSON_UTF8_CONTENT_TYPE), VERSION_HEADER]
FLUSH_THRESHOLD_BYTES: Final = 64 << 10  # a shorter response is sent in one write
RESULTS_PER_TIME_SLICE: Final = 1000  # then the writer yields to the event loop
VALUES_PER_TIME_SLICE: Final = 4000
_UNPACK_BYTES: Final = 16 << 10  # a longer array is decoded as its items are needed
BASIC_AUTH_CHALLENGE: Final = ("www-authenticate", 'Basic realm="dqlite"')
MISSING_PARAMETERS_MESSAGE: Final = (
    'the statement has parameters but no values: put the statement and its values in one array, as in [["SELECT ?", 1]]'
)
_APSW_NO_BINDINGS_SUFFIX: Final = "but you didn't supply any!"
_PRIMARY_CODE_MASK: Final = 0xFF  # extracts SQLite's primary code from an extended code


class BufferedResponse:
    """Buffers one HTTP response, so that its status can still change until the first flush."""

    def __init__(self, response: WebResponse) -> None:
        self.has_started = False  # the status line has been sent
        self.unsent_results = UnsentResults()  # the request's handler must close them
        self._response = response
        self._parts: list[bytes] = []
        self._buffered_bytes = 0
        self._content_type = JSON_UTF8_CONTENT_TYPE

    def set_content_type(self, content_type: str) -> None:
        """Set the content type of a response that is not JSON."""
        self._content_type = content_type

    def buffer(self, data: bytes) -> bool:
        """Append data to the response's buffer, and return whether it is full and needs a `flush`."""
        self._parts.append(data)
        self._buffered_bytes += len(data)
        return self._buffered_bytes > FLUSH_THRESHOLD_BYTES

    async def write(self, data: bytes) -> None:
        """Append data to the buffer, and flush if the buffer is full."""
        if self.buffer(data):
            await self.flush()

    async def write_parts(self, parts: Iterable[bytes]) -> None:
        """Write parts as they are produced."""
        for part in parts:
            if self.buffer(part):
                await self.flush()

    async def flush(self) -> None:
        """Send the buffer, starting the response with status 200 if necessary, and let other tasks run."""
        if not self.has_started:
            self.has_started = True
            await self._response.start(200, [("content-type", self._content_type), VERSION_HEADER])
        await self._write_buffered()
        await asyncio.sleep(0)  # a write never waits if the client is fast, or has just disconnected

    async def send_whole_json_body(self, body: bytes) -> None:
        """Send ``body`` as the complete JSON response. Nothing may have been sent before."""
        self.has_started = True
        await self._response.start(200, JSON_HEADERS, body_bytes=len(body))
        await self._response.write(body)

    async def end(self) -> None:
        """Finish the response by sending the remaining data."""
        if not self.has_started:
            self.has_started = True
            headers = [("content-type", self._content_type), VERSION_HEADER]
            await self._response.start(200, headers, body_bytes=self._buffered_bytes)
        await self._write_buffered()

    async def _write_buffered(self) -> None:
        data = b"".join(self._parts)
        self._parts, self._buffered_bytes = [], 0
        await self._response.write(data)

    async def send_error(self, status: int, text: str, headers: Iterable[tuple[str, str]] = ()) -> None:
        """Send a JSON error with the given status. The response must not have started."""
        assert not self.has_started
        self.has_started = True
        body = get_json_writer().encode_value({"error": text}, 0).encode() + b"\n"
        all_headers: Headers = [("content-type", JSON_UTF8_CONTENT_TYPE), *headers]
        await self._response.start(status, all_headers, body_bytes=len(body))
        await self._response.write(body)

    async def send_refusal(self, refused: GrpcError) -> None:
        """Send the HTTP error status that corresponds to a gRPC error.

        Use this only if the request has not changed the database. If the response has already
        started, the status cannot be sent, so this method aborts the response by raising
        BodyReadError.
        """
        if self.has_started:
            raise BodyReadError(HTTPStatus.SERVICE_UNAVAILABLE, refused.text)  # aborts the response
        cause = refused.__cause__
        status = HTTP_STATUS_BY_CODE.get(refused.code, HTTPStatus.INTERNAL_SERVER_ERROR)
        if isinstance(cause, AuthRefusal) and not isinstance(cause, PermissionDenied):
            status = HTTPStatus.UNAUTHORIZED  # credentials are missing or wrong
        headers = [BASIC_AUTH_CHALLENGE] if status == HTTPStatus.UNAUTHORIZED else []
        await self.send_error(int(status), refusal_message(refused), headers)


def is_outcome_unknown(refused: GrpcError) -> bool:
    """Return whether a write that ended with this status may have been committed."""
    return refused.code is Code.DEADLINE_EXCEEDED or isinstance(refused.__cause__, OutcomeUnknown)


class ResultsWriter:
    """Writes the JSON array of results into a response, one result for each SQL string."""

    def __init__(self, response: BufferedResponse, options: UrlOptions) -> None:
        self.writes_in_flight = 0  # results that depend on the write in flight
        self.has_written = False
        self.has_error = False  # SQLite has rejected a statement
        self.unsent_results = response.unsent_results
        self._is_inside_row = False  # the response may end in the middle of a row
        self._response = response
        self._options = options
        self._writer = get_json_writer(pretty=options.is_enabled("pretty"), blob_array=options.is_enabled("blob_array"))
        self._has_timings = options.is_enabled("timings")
        self._started_s = time.perf_counter()
        self._count = 0
        self._version = 0  # the newest version of the database that the request wrote or read

    def observe_version(self, version: int) -> None:
        """Record the database version that a statement wrote or read.

        The version is a number that grows with each commit. The response reports the highest
        recorded version in rqlite's fields "raft_index" and "sequence_number".
        """
        self._version = max(self._version, version)

    async def add_result(self, fields: Mapping[str, Any]) -> None:
        """Add one complete result with the given JSON fields."""
        text = self._begin_result() + self._writer.encode_value(fields, RowsWriter.RESULT_DEPTH)
        if self._response.buffer(text.encode()):
            await self._response.flush()
        elif self._count % RESULTS_PER_TIME_SLICE == 0:
            await asyncio.sleep(0)

    async def add_counters(self, results: Iterator[pb.Result], fields: Mapping[str, Any]) -> None:
        """Add the results of statements without rows, each with further ``fields``."""
        depth = RowsWriter.RESULT_DEPTH
        while part := [{**counter_fields(result), **fields} for result in islice(results, RESULTS_PER_TIME_SLICE)]:
            items = self._writer.encode_value(part, depth - 1)[1:-1].strip()
            self._response.buffer(self._begin_result().encode())
            self._count += len(part) - 1
            await self._response.write(items.encode())
            if len(part) == RESULTS_PER_TIME_SLICE:
                await asyncio.sleep(0)

    async def add_error(self, error: pb.StatementError, fields: Mapping[str, Any] | None = None) -> None:
        """Add the result of a statement that SQLite rejected."""
        self.has_error = True
        described = sqlite_error_fields(error)
        if self._options.error_format:
            del described["error_v2" if self._options.error_format == "v1" else "error"]
        await self.add_result({**described, **(fields or {})})

    def begin_rows(self, columns: Iterable[pb.Column]) -> RowsWriter:
        """Start a result with rows, and return the encoder for ``write_rows`` and ``end_rows``."""
        self._response.buffer(self._begin_result().encode())
        return RowsWriter(self._writer, columns, associative=self._options.is_enabled("associative"))

    async def write_rows(self, writer: RowsWriter, rows: Iterator[Sequence[Any]], size_bytes: int) -> None:
        """Write the next rows in time slices. ``size_bytes`` is their size in the gRPC response."""
        slice_rows = max(1, VALUES_PER_TIME_SLICE // max(1, writer.column_count))
        while part := list(islice(rows, slice_rows)):
            encoded = writer.encode_rows(part, size_bytes)
            self._is_inside_row = not isinstance(encoded, list)
            await self._response.write_parts(encoded)
            self._is_inside_row = False
            if len(part) == slice_rows:
                await asyncio.sleep(0)

    async def end_rows(self, writer: RowsWriter, fields: Mapping[str, Any]) -> None:
        """Close a streamed result, adding ``fields``.

        If ``write_rows`` was cancelled in the middle of a row, the JSON cannot be closed. This method
        then aborts the response by raising BodyReadError.
        """
        if self._is_inside_row:
            raise BodyReadError(HTTPStatus.SERVICE_UNAVAILABLE, "the query was interrupted while a large row was sent")
        await self._response.write_parts(writer.encode_end(fields))

    def timing_fields(self, started_s: float) -> dict[str, float]:
        """Return ``{"time": seconds since started_s}`` if the URL has the option `timings`, and
        otherwise an empty dictionary.
        """
        return {"time": _elapsed_s(started_s)} if self._has_timings else {}

    async def end(self) -> None:
        """Close the JSON array of results, add top-level fields such as "time", and finish the
        response.
        """
        write = self._writer
        text = f"{write.line_break(1)}]" if self._count else self._head() + "]"
        fields = self.timing_fields(self._started_s)
        if self._options.is_enabled("queue"):
            # Clients require a positive number even if nothing was committed. The lowest leaves nothing to wait for.
            fields["sequence_number"] = max(self._version, 1)
        if self._version and self._options.is_enabled("raft_index"):
            fields["raft_index"] = (self._version + 1) // 2  # see "Versions" in sql/service/DESIGN.md
        for name, value in fields.items():
            text += "," + write.encode_field(name, value, 0)
        self._response.buffer(f"{text}{write.line_break(0)}}}\n".encode())
        await self._response.end()

    async def end_with_grpc_error(self, refused: GrpcError, count: int) -> None:
        """Finish the HTTP response of a request that the gRPC error ``refused`` has stopped.

        There are two cases:

        - The database is certainly unchanged, and the response has not started. The error is
          re-raised and becomes an HTTP error status. Some clients then retry on the next server.
        - Otherwise, each SQL string that has no result yet gets the error as its result. ``count``
          is the total number of SQL strings in the request.
        """
        is_unknown = self.writes_in_flight and is_outcome_unknown(refused)
        if not (is_unknown or self.has_written or self._response.has_started):
            raise refused
        in_flight_end = self._count + self.writes_in_flight if is_unknown else 0
        while self._count < max(count, 1):
            describe = outcome_unknown_message if self._count < in_flight_end else not_run_message
            await self.add_result(self.error_fields(describe(refused)))
        await self.end()

    def error_fields(self, text: str) -> dict[str, Any]:
        """Return the JSON fields that report an error without a SQLite result code, in the format
        that the client selected.
        """
        return {"error_v2": {"message": text}} if self._options.error_format == "v2" else {"error": text}

    def _begin_result(self) -> str:
        self._count += 1
        before = self._head() if self._count == 1 else ","
        return before + self._writer.line_break(RowsWriter.RESULT_DEPTH)

    def _head(self) -> str:
        return f'{{{self._writer.line_break(1)}"results"{self._writer.colon}['


def counter_fields(result: pb.Result) -> dict[str, Any]:
    """Return the JSON fields of a result without rows. As in rqlite, a counter of 0 is omitted."""
    rowid, rows = result.last_insert_rowid, result.rows_affected
    fields = {"last_insert_id": rowid} if rowid else {}
    if rows:
        fields["rows_affected"] = rows
    return fields


def unpack_items(packed: bytes) -> Iterator[Any]:
    """Iterate over a MessagePack array. Many items are decoded lazily, because objects take many times the memory."""
    if len(packed) > _UNPACK_BYTES:
        unpacker = msgpack.Unpacker(io.BytesIO(packed), read_size=_UNPACK_BYTES, use_list=False)
        if len(packed) // max(1, unpacker.read_array_header()) < _UNPACK_BYTES:  # it would copy large items
            return cast("Iterator[Any]", unpacker)
    return iter(msgpack.unpackb(packed, use_list=False) if packed else ())  # tuples take half the time


def sqlite_error_fields(error: pb.StatementError) -> dict[str, Any]:
    """Return a SQLite error in both of rqlite's formats, "error" and "error_v2"."""
    codes = {"code": error.code & _PRIMARY_CODE_MASK, "extended_code": error.code}
    message = MISSING_PARAMETERS_MESSAGE if error.message.endswith(_APSW_NO_BINDINGS_SUFFIX) else error.message
    return {"error": message, "error_v2": {"message": message, "sqlite": codes}}


def _elapsed_s(started_s: float) -> float:
    return round(time.perf_counter() - started_s, 9)
