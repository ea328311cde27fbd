"""The fast path for the most common read over HTTP: one query without credentials, and a small result."""

from __future__ import annotations

from collections.abc import Sequence
from functools import lru_cache
from typing import Final

import msgpack

from dqlite_py.lib.http.grpc.service import GrpcError
from dqlite_py.lib.http.web import WebRequest, WebResponse
from dqlite_py.lib.sqltext import analyze
from dqlite_py.pb import sql_pb2 as pb
from dqlite_py.server.api.dispatch import CallInstrumentation
from dqlite_py.server.api.routes import CallContext, Route
from dqlite_py.server.api.sql_http import script_parser
from dqlite_py.server.api.sql_http.json_codec import MAX_WHOLE_BYTES, RowsWriter, get_json_writer, parse_statements
from dqlite_py.server.api.sql_http.options import FAST_PATH_OPTIONS, QUERY_OPTIONS, UrlOptions
from dqlite_py.server.api.sql_http.response import JSON_HEADERS

SERVED: Final = object()
_OPTIONS: Final = FAST_PATH_OPTIONS - {"blob_array", "create", "foreign_keys"} | {"q"}
_MAX_BODY_BYTES: Final = 1 << 10  # below any limit on the size of requests
_MAX_RESULT_BYTES: Final = 4 << 10  # of the encoded response
_NO_METADATA: Final[dict[str, str | bytes]] = {}


async def serve_single_read(
    request: WebRequest, response: WebResponse, dispatcher: CallInstrumentation, read: Route
) -> object:
    """Serve a request to /db/query if it qualifies, and return SERVED.

    Otherwise nothing is sent, and the caller must take the general path. The result is then None,
    or the response or GrpcError of the call ``read`` if the query has already run. Raises GrpcError
    for a malformed request, as the general path would.
    """
    method, body = request.method, request.inline_body
    if method not in {"GET", "POST"} or "authorization" in request.headers:
        return None
    options = UrlOptions.parse(request.query, QUERY_OPTIONS)
    if not options.params.keys() <= _OPTIONS:
        return None
    sql = options.params.get("q")
    if method == "GET" and sql:
        statements: Sequence[pb.Statement] = [pb.Statement(sql=sql)]
    elif method == "POST" and sql is None and body and body[0] == ord("[") and len(body) <= _MAX_BODY_BYTES:
        statements = parse_statements(body)
    else:
        return None
    if len(statements) != 1 or script_parser.needs_script_runner(statements) or analyze(statements[0].sql).pragma:
        return None
    query = pb.QueryRequest(
        database=options.database,
        statement=statements[0],
        consistency=options.consistency,
        max_staleness_ms=options.max_staleness_ms,
        timeout_ms=options.db_timeout_ms,
        packs_rows=True,
    )
    call = CallContext(_NO_METADATA, None, request.certificate_name, request.client_address)
    try:
        result: pb.QueryResponse = await dispatcher.run(read, call, query)
    except GrpcError as refused:
        return refused
    # There are no packed rows after an error, or if the query needs a stream.
    if not (packed := result.packed_rows) or result.ByteSize() > _MAX_RESULT_BYTES:
        return result
    version, result.packed_rows, result.version = result.version, b"", 0
    rows = msgpack.unpackb(packed, use_list=False)
    writer = _rows_writer(result.SerializeToString(), "associative" in options.enabled)
    if writer.whole_bytes(len(rows), len(packed)) > MAX_WHOLE_BYTES:
        result.packed_rows, result.version = packed, version
        return result
    text = b'{"results":[%b]}\n' % writer.encode_whole_result(rows)
    await response.start(200, JSON_HEADERS, body_bytes=len(text))
    await response.write(text)
    return SERVED


@lru_cache(maxsize=256)
def _rows_writer(described: bytes, associative: bool) -> RowsWriter:
    """Return the shared encoder for the columns of the serialized QueryResponse ``described``."""
    return RowsWriter(get_json_writer(), pb.QueryResponse.FromString(described).columns, associative=associative)
