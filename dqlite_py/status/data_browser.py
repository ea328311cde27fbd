"""The data browser of the web status page, which lists etcd keys and SQL tables page by page and
truncates long values.

It reads through the same handlers as any client, so the user's permissions apply. The reads use
this member's local data, so a cluster without a leader can still be browsed.
"""

from __future__ import annotations

import asyncio
import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgpack

from dqlite_py.api.usage import SCAN_USAGE_PATH
from dqlite_py.http.grpc.service import CallContext, Code, GrpcError
from dqlite_py.pb import sql_pb2
from dqlite_py.sqltext import quote_identifier
from dqlite_py.status.contract import StatusDependencies
from dqlite_py.status.usage import UsageReport

QUERY_PATH: Final = "/dqlite.v1.SQL/Query"
LIST_DATABASES_PATH: Final = "/dqlite.v1.SQL/ListDatabases"
ROWS_PER_PAGE: Final = 50
USAGE_ROWS: Final = 15  # per table
MAX_PENDING_REPORTS: Final = 4  # one of them runs at a time
MAX_COLUMNS: Final = 600  # each takes three of a query's 2,000 result columns
MAX_CELL_BYTES: Final = 200  # of a value in a list
MAX_VALUE_BYTES: Final = 64 << 10  # of a value that is shown alone
# Text with these characters is shown as a blob.
CONTROL_CHARACTERS: Final = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f]")
MAX_CODE_POINT: Final = "\U0010ffff"  # sorts after any character that can follow a prefix
# Keys are returned in storage order, so the first page needs no sort.
TEXT_KEYS_SQL: Final = "SELECT key, {value}, mod_revision FROM kv WHERE key >= ?1 AND key > ?2 AND key < ?3"
# In SQLite's order, binary keys come after all text keys.
BINARY_KEYS_SQL: Final = " UNION ALL SELECT key, {value}, mod_revision FROM kv WHERE key >= ?3 AND key > ?2"
SINGLE_KEY_SQL: Final = """SELECT {value}, create_revision, mod_revision, version, lease FROM kv
    WHERE key = ?1"""
LIST_TABLES_SQL: Final = """SELECT name, type FROM sqlite_schema
    WHERE type IN ('table', 'view') AND name NOT LIKE 'sqlite\\_%' ESCAPE '\\' ORDER BY name"""

UrlParams = Mapping[str, str]
Row = Sequence[Any]


class DataBrowser:
    """Reads etcd keys and SQL tables for the web status page, with the permissions of the logged-in
    user.

    Every method raises GrpcError if the server refuses the read.
    """

    def __init__(self, parts: StatusDependencies) -> None:
        self._query = parts.routes[QUERY_PATH]
        self._list = parts.routes[LIST_DATABASES_PATH]
        self._dispatcher = parts.dispatcher
        self._scan = parts.routes[SCAN_USAGE_PATH]
        self._pending_reports = asyncio.Semaphore(MAX_PENDING_REPORTS)
        self._running_report = asyncio.Lock()

    async def report_usage(self, call: CallContext, params: UrlParams) -> Any:
        """Return the usage report for the keys with the hexadecimal URL parameter "prefix"."""
        report = UsageReport(_decode_hex(params.get("prefix", "")))
        # The first chunk authenticates the caller, who must not get a place in the queue before that.
        report.add(await self._dispatcher.run(self._scan, call, report.next_request))
        if self._pending_reports.locked():
            raise GrpcError(Code.RESOURCE_EXHAUSTED, "too many usage reports are in progress; retry later")
        async with self._pending_reports, self._running_report:
            while report.next_request is not None:
                report.add(await self._dispatcher.run(self._scan, call, report.next_request))
        return report.as_json(USAGE_ROWS) | {"largest": report.describe_largest()}

    async def list_databases(self, call: CallContext, _params: UrlParams) -> Any:
        """Return the name and size of each user database that the caller may read."""
        response = await self._dispatcher.run(self._list, call, sql_pb2.ListDatabasesRequest())
        return [{"name": database.name, "bytes": database.size_bytes} for database in response.databases]

    async def list_tables(self, call: CallContext, params: UrlParams) -> Any:
        """Return the tables and views of a database."""
        _, rows = await self._read(call, params.get("database", ""), LIST_TABLES_SQL)
        return [{"name": name, "kind": kind} for name, kind in rows]

    async def list_rows(self, call: CallContext, params: UrlParams) -> Any:
        """Return one page of a table's rows, with at most MAX_COLUMNS columns.

        The URL parameter "skip" is the number of rows to skip.
        """
        database, table = params.get("database", ""), quote_identifier(params.get("table", ""))
        skipped = _parse_count(params.get("skip", "0"))
        columns, _ = await self._read(call, database, f"SELECT * FROM {table} LIMIT 0")  # noqa: S608
        shown = ", ".join(_truncated_column_sql(quote_identifier(name)) for name in columns[:MAX_COLUMNS])
        sql = f"SELECT {shown} FROM {table} LIMIT {ROWS_PER_PAGE + 1} OFFSET {skipped}"  # noqa: S608
        _, rows = await self._read(call, database, sql)
        cells = [[_cell(*row[at : at + 3]) for at in range(0, len(row), 3)] for row in rows]
        return {
            "columns": columns[:MAX_COLUMNS],
            "of": len(columns),
            "rows": cells[:ROWS_PER_PAGE],
            "more": len(cells) > ROWS_PER_PAGE,
        }

    async def list_keys(self, call: CallContext, params: UrlParams) -> Any:
        """Return one page of etcd keys with their values.

        The URL parameter "prefix" filters the keys, and "after" is the last key of the previous
        page.
        """
        prefix, after = params.get("prefix", ""), _decode_key(params.get("after", ""))
        select = TEXT_KEYS_SQL if prefix else TEXT_KEYS_SQL + BINARY_KEYS_SQL
        sql = f"{select} LIMIT {ROWS_PER_PAGE + 1}".format(value=_truncated_column_sql("value"))
        given = (prefix, after, prefix + MAX_CODE_POINT if prefix else b"")
        _, rows = await self._read(call, "etcd", sql, *given)
        entries = [
            {"key": _key_cell(key), "id": _encode_key(key), "value": _cell(*value), "revision": revision}
            for key, *value, revision in rows[:ROWS_PER_PAGE]
        ]
        return {"keys": entries, "more": len(rows) > ROWS_PER_PAGE}

    async def get_value(self, call: CallContext, params: UrlParams) -> Any:
        """Return the value, revisions and lease of the etcd key in the URL parameter "key"."""
        key = _decode_key(params.get("key", ""))
        _, rows = await self._read(
            call, "etcd", SINGLE_KEY_SQL.format(value=_truncated_column_sql("value", MAX_VALUE_BYTES)), key
        )
        if not rows:
            raise GrpcError(Code.NOT_FOUND, "key not found")
        *value, created, modified, version, lease = rows[0]
        return {
            "key": _key_cell(key),
            "value": _cell(*value),
            "created": created,
            "modified": modified,
            "version": version,
            "lease": f"{lease:x}" if lease else "",
        }

    async def _read(
        self, call: CallContext, database: str, sql: str, *given: str | bytes
    ) -> tuple[list[str], list[Row]]:
        """Run a query on this member, and return its column names and rows."""
        values = [sql_pb2.Value(text=one) if isinstance(one, str) else sql_pb2.Value(blob=one) for one in given]
        parameters = [sql_pb2.Parameters(positional=values)] if values else []
        request = sql_pb2.QueryRequest(
            database=database,
            statement=sql_pb2.Statement(sql=sql, parameters=parameters),
            consistency=sql_pb2.LOCAL,
            packs_rows=True,
        )
        columns: list[str] = []
        rows: list[Row] = []

        async def collect(chunk: sql_pb2.QueryResponse) -> None:
            if chunk.HasField("error"):
                raise GrpcError(Code.INVALID_ARGUMENT, chunk.error.message)
            columns.extend(one.name for one in chunk.columns)
            if chunk.packed_rows:
                rows.extend(msgpack.unpackb(chunk.packed_rows))

        await self._dispatcher.run(self._query, call, request, collect)
        return columns, rows


def _truncated_column_sql(column: str, max_bytes: int = MAX_CELL_BYTES) -> str:
    """Return SQL that selects a column's type, its first ``max_bytes`` bytes and its full length.

    The value is cast to a blob, because SQLite would end text at the first NUL.
    """
    data = f"CAST({column} AS BLOB)"
    shown = f"CASE WHEN typeof({column}) IN ('text', 'blob') THEN substr({data}, 1, {max_bytes})"
    return f"typeof({column}), {shown} ELSE {column} END, length({data})"


def _cell(kind: str, value: Any, length: int | None) -> list[Any]:
    """Format a SQL value for display, as a list of three items: its type, the text to show, and a
    length.

    The length is the value's full size in bytes if the text is truncated, and otherwise 0.
    """
    if not isinstance(value, bytes):
        return [kind, "NULL" if value is None else str(value), 0]
    full_length = length if length and length > len(value) else 0
    text = value.decode(errors="ignore")  # truncation may have split a character
    if kind == "text" and not CONTROL_CHARACTERS.search(text):
        return ["text", text, full_length]
    return ["blob", value.hex(), full_length]


def _key_cell(key: str | bytes) -> list[Any]:
    is_text = isinstance(key, str)
    data = key.encode() if isinstance(key, str) else key
    return _cell("text" if is_text else "blob", data, len(data))


def _encode_key(key: str | bytes) -> str:
    """Encode a text or binary key as a string for the page's URL parameters."""
    return f"t{key}" if isinstance(key, str) else f"x{key.hex()}"


def _decode_key(named: str) -> str | bytes:
    """Decode an etcd key from a URL parameter: "t" followed by text, or "x" followed by hex digits.

    Raises GrpcError for invalid hex.
    """
    return _decode_hex(named[1:]) if named.startswith("x") else named[1:]


def _decode_hex(digits: str) -> bytes:
    try:
        return bytes.fromhex(digits)
    except ValueError:
        raise GrpcError(Code.INVALID_ARGUMENT, "invalid key: expected hexadecimal digits") from None


def _parse_count(text: str) -> int:
    if not text.isdecimal() or len(text) > 15:
        raise GrpcError(Code.INVALID_ARGUMENT, "invalid skip parameter: expected a number of rows")
    return int(text)
