"""The data browser's reads of SQL tables and of the usage report.

It reads through the same handlers as any client, so the user's permissions apply. The reads use
this member's local data, so a cluster without a leader can still be browsed.
"""

from __future__ import annotations

import asyncio
from collections.abc import Sequence
from hashlib import sha256
from typing import Any, Final

import msgpack

from dqlite_py.lib.http.grpc.service import CallContext, Code, GrpcError
from dqlite_py.lib.sqltext import quote_identifier
from dqlite_py.pb import sql_pb2
from dqlite_py.server.api.usage import SCAN_USAGE_PATH
from dqlite_py.server.status.cells import PART_BYTES, PREVIEW_BYTES, Cell, bytes_cell, lossless_text
from dqlite_py.server.status.contract import StatusDependencies
from dqlite_py.server.status.url_params import ROWS_PER_PAGE, UrlParams, decode_hex, parse_count
from dqlite_py.server.status.usage import UsageReport

QUERY_PATH: Final = "/dqlite.v1.SQL/Query"
LIST_DATABASES_PATH: Final = "/dqlite.v1.SQL/ListDatabases"
USAGE_ROWS: Final = 15  # per table
MAX_PENDING_REPORTS: Final = 4  # one of them runs at a time
MAX_COLUMNS: Final = 600  # each takes three of a query's 2,000 result columns
PRIMARY_KEY_SQL: Final = "SELECT name FROM pragma_table_info(?) WHERE pk"
LIST_TABLES_SQL: Final = """SELECT name FROM sqlite_schema
    WHERE type IN ('table', 'view') AND name NOT LIKE 'sqlite\\_%' ESCAPE '\\' ORDER BY name"""

Row = Sequence[Any]


class TableBrowser:
    """Reads SQL tables and the usage report with the permissions of the logged-in user.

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
        prefix = decode_hex(params.get("prefix", ""))
        report = UsageReport(prefix)
        # The first chunk authenticates the caller, who must not get a place in the queue before that.
        report.add(await self._dispatcher.run(self._scan, call, report.next_request))
        if self._pending_reports.locked():
            raise GrpcError(Code.RESOURCE_EXHAUSTED, "too many usage reports are in progress; retry later")
        async with self._pending_reports, self._running_report:
            while report.next_request is not None:
                report.add(await self._dispatcher.run(self._scan, call, report.next_request))
        result = report.as_json(USAGE_ROWS)
        for row in result["prefixes"]["rows"]:
            row["name"] = lossless_text(bytes.fromhex(row["name_hex"]))
        return result | {"largest": report.describe_largest(), "prefix": lossless_text(prefix)}

    async def list_databases(self, call: CallContext, _params: UrlParams) -> dict[str, Any]:
        """Return the names of the user databases that the caller may read."""
        response = await self._dispatcher.run(self._list, call, sql_pb2.ListDatabasesRequest(local=True))
        return {"databases": [database.name for database in response.databases]}

    async def list_tables(self, call: CallContext, params: UrlParams) -> dict[str, Any]:
        """Return the names of a database's tables and views."""
        _, rows = await self._read(call, params.get("database", ""), LIST_TABLES_SQL)
        return {"tables": [name for (name,) in rows]}

    async def list_rows(self, call: CallContext, params: UrlParams) -> dict[str, Any]:
        """Return one page of a table's rows, with at most MAX_COLUMNS columns.

        The URL parameter "skip" is the number of rows to skip. The result has that parameter for the
        adjacent pages, or None where there is no such page.
        """
        skipped = parse_count(params, "skip")
        columns, key = await self._describe_table(call, params)
        rows = await self._read_rows(call, params, _previews_sql(columns), skipped, ROWS_PER_PAGE + 1)
        return {
            "columns": columns[:MAX_COLUMNS],
            "of": len(columns),
            "rows": [{"cells": cells, "id": _row_id(cells, key)} for cells in map(_previews, rows[:ROWS_PER_PAGE])],
            "skipped": skipped,
            "previous": max(0, skipped - ROWS_PER_PAGE) if skipped else None,
            "next": skipped + ROWS_PER_PAGE if len(rows) > ROWS_PER_PAGE else None,
        }

    async def get_cell(self, call: CallContext, params: UrlParams) -> dict[str, Any]:
        """Return the value at the URL parameters "row" and "column", from byte "start" on.

        Views have no rowid, so a row is addressed by its position. The parameter "id" comes from
        ``list_rows``, and detects that another row has taken that position.
        """
        columns, key = await self._describe_table(call, params)
        column, start = params.get("column", ""), parse_count(params, "start")
        if column not in columns:
            raise GrpcError(Code.NOT_FOUND, "this column does not exist")
        selected = f"{_previews_sql(columns)}, {_cell_sql(column, start, PART_BYTES)}"
        for row in await self._read_rows(call, params, selected, parse_count(params, "row"), 1):
            if _row_id(_previews(row[:-3]), key) == params.get("id"):
                return {"value": _cell(row[-3:], start)}
        raise GrpcError(Code.NOT_FOUND, "the table has changed since this row was listed. Go back and open it again")

    async def _describe_table(self, call: CallContext, params: UrlParams) -> tuple[list[str], list[int]]:
        """Return a table's column names, and the positions of the listed columns in its primary key."""
        database, table = params.get("database", ""), params.get("table", "")
        columns, _ = await self._read(call, database, f"SELECT * FROM {quote_identifier(table)} LIMIT 0")  # noqa: S608
        _, key = await self._read(call, database, PRIMARY_KEY_SQL, table)
        return columns, [columns.index(name) for (name,) in key if name in columns[:MAX_COLUMNS]]

    async def _read_rows(
        self, call: CallContext, params: UrlParams, selected: str, skipped: int, limit: int
    ) -> list[Row]:
        table = quote_identifier(params.get("table", ""))
        sql = f"SELECT {selected} FROM {table} LIMIT {limit} OFFSET {skipped}"  # noqa: S608
        _, rows = await self._read(call, params.get("database", ""), sql)
        return rows

    async def _read(self, call: CallContext, database: str, sql: str, *given: str) -> tuple[list[str], list[Row]]:
        """Run a query on this member, and return its column names and rows."""
        values = [sql_pb2.Value(text=one) for one in given]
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
                raise GrpcError(Code.INVALID_ARGUMENT, f"SQLite cannot read this data: {chunk.error.message}")
            columns.extend(one.name for one in chunk.columns)
            if chunk.packed_rows:
                rows.extend(msgpack.unpackb(chunk.packed_rows))

        await self._dispatcher.run(self._query, call, request, collect)
        return columns, rows


def _previews_sql(columns: Sequence[str]) -> str:
    return ", ".join(_cell_sql(name, 0, PREVIEW_BYTES) for name in columns[:MAX_COLUMNS])


def _cell_sql(name: str, start: int, max_bytes: int) -> str:
    """Return SQL that selects a column's type, ``max_bytes`` of its bytes from ``start`` on, and its size.

    The value is cast to a blob, because text may contain NUL or invalid UTF-8.
    """
    column = quote_identifier(name)
    data = f"CAST({column} AS BLOB)"
    part = f"ifnull(substr({data}, {start + 1}, {max_bytes}), x'')"  # substr() of an empty blob is NULL
    return f"typeof({column}), iif(typeof({column}) IN ('text', 'blob'), {part}, {column}), length({data})"


def _previews(row: Row) -> list[Cell]:
    return [_cell(row[at : at + 3], 0) for at in range(0, len(row), 3)]


def _cell(selected: Row, start: int) -> Cell:
    kind, value, size_bytes = selected
    if isinstance(value, bytes):
        return bytes_cell(kind, value, start, size_bytes)
    return Cell(kind, "NULL" if value is None else str(value))


def _row_id(cells: Sequence[Cell], key: Sequence[int]) -> str:
    """Return a digest of a listed row's primary key, or of all its cells if it has none."""
    return sha256(ascii([cells[at] for at in key] or cells).encode()).hexdigest()[:16]
