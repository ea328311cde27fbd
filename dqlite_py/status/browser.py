"""The status page's browser for keys and tables, with pagination and truncated values.

All reads use the same routes as clients, so a user's permissions apply. They read this member's
local state, so a cluster without a leader can still be browsed.
"""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

import msgpack

from dqlite_py.http.grpc.service import Call, Code, Refused
from dqlite_py.pb import sql_pb2
from dqlite_py.sqltext import quoted
from dqlite_py.status.contract import Parts

QUERY: Final = "/dqlite.v1.SQL/Query"
LIST: Final = "/dqlite.v1.SQL/ListDatabases"
PAGE_ROWS: Final = 50
COLUMNS: Final = 600  # each takes three of a query's 2,000 result columns
CELL: Final = 200  # of a value in a list
VALUE: Final = 64 << 10  # of a value that is shown alone
BINARY: Final = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f]")  # text with these is shown as a blob
LAST: Final = "\U0010ffff"  # sorts after any character that can follow a prefix
# Keys are returned in storage order, so the first page needs no sort.
KEYS: Final = "SELECT key, {value}, mod_revision FROM kv WHERE key >= ?1 AND key > ?2 AND key < ?3"
# In SQLite's order, binary keys come after all text keys.
BINARY_KEYS: Final = (
    " UNION ALL SELECT key, {value}, mod_revision FROM kv WHERE key >= ?3 AND key > ?2"
)
ONE: Final = """SELECT {value}, create_revision, mod_revision, version, lease FROM kv
    WHERE key = ?1"""
TABLES: Final = """SELECT name, type FROM sqlite_schema
    WHERE type IN ('table', 'view') AND name NOT LIKE 'sqlite\\_%' ESCAPE '\\' ORDER BY name"""

Asked = Mapping[str, str]
Row = Sequence[Any]


class Browser:
    """Reads keys and tables with the credentials of a ``Call``.

    Every method raises Refused with the server's error.
    """

    def __init__(self, parts: Parts) -> None:
        self._query = parts.routes[QUERY]
        self._list = parts.routes[LIST]
        self._calls = parts.calls

    async def databases(self, call: Call, _asked: Asked) -> Any:
        """Return the name and size of each user database that the caller may read."""
        found = await self._calls.run(self._list, call, sql_pb2.ListDatabasesRequest())
        return [{"name": one.name, "bytes": one.size_bytes} for one in found.databases]

    async def tables(self, call: Call, asked: Asked) -> Any:
        """Return the tables and views of a database."""
        _, rows = await self._read(call, asked.get("database", ""), TABLES)
        return [{"name": name, "kind": kind} for name, kind in rows]

    async def rows(self, call: Call, asked: Asked) -> Any:
        """Return one page of a table's rows from the offset "skip", up to MAX_COLUMNS wide."""
        database, table = asked.get("database", ""), quoted(asked.get("table", ""))
        skipped = _count(asked.get("skip", "0"))
        columns, _ = await self._read(call, database, f"SELECT * FROM {table} LIMIT 0")  # noqa: S608
        shown = ", ".join(_cut(quoted(name)) for name in columns[:COLUMNS])
        sql = f"SELECT {shown} FROM {table} LIMIT {PAGE_ROWS + 1} OFFSET {skipped}"  # noqa: S608
        _, rows = await self._read(call, database, sql)
        cells = [[_cell(*row[at : at + 3]) for at in range(0, len(row), 3)] for row in rows]
        return {
            "columns": columns[:COLUMNS],
            "of": len(columns),
            "rows": cells[:PAGE_ROWS],
            "more": len(cells) > PAGE_ROWS,
        }

    async def keys(self, call: Call, asked: Asked) -> Any:
        """Return one page of the keys that start with "prefix" and sort after the key "after"."""
        prefix, after = asked.get("prefix", ""), _key(asked.get("after", ""))
        sql = f"{KEYS if prefix else KEYS + BINARY_KEYS} LIMIT {PAGE_ROWS + 1}"
        sql = sql.format(value=_cut("value"))
        given = (prefix, after, prefix + LAST if prefix else b"")
        _, rows = await self._read(call, "etcd", sql, *given)
        found = [
            {"key": _key_cell(key), "id": _id(key), "value": _cell(*value), "revision": revision}
            for key, *value, revision in rows[:PAGE_ROWS]
        ]
        return {"keys": found, "more": len(rows) > PAGE_ROWS}

    async def value(self, call: Call, asked: Asked) -> Any:
        """Return one key with its value, revisions and lease."""
        key = _key(asked.get("key", ""))
        _, rows = await self._read(call, "etcd", ONE.format(value=_cut("value", VALUE)), key)
        if not rows:
            raise Refused(Code.NOT_FOUND, "there is no such key any more")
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
        self, call: Call, database: str, sql: str, *given: str | bytes
    ) -> tuple[list[str], list[Row]]:
        """Run a query on this member, and return its column names and rows."""
        values = [
            sql_pb2.Value(text=one) if isinstance(one, str) else sql_pb2.Value(blob=one)
            for one in given
        ]
        parameters = [sql_pb2.Parameters(positional=values)] if values else []
        asked = sql_pb2.QueryRequest(
            database=database,
            statement=sql_pb2.Statement(sql=sql, parameters=parameters),
            consistency=sql_pb2.LOCAL,
            packs_rows=True,
        )
        columns: list[str] = []
        rows: list[Row] = []

        async def take(piece: sql_pb2.QueryResponse) -> None:
            if piece.HasField("error"):
                raise Refused(Code.INVALID_ARGUMENT, piece.error.message)
            columns.extend(one.name for one in piece.columns)
            if piece.packed_rows:
                rows.extend(msgpack.unpackb(piece.packed_rows))

        await self._calls.run(self._query, call, asked, take)
        return columns, rows


def _cut(column: str, most: int = CELL) -> str:
    """Return SQL that selects a column's type, its first ``max_bytes`` bytes and its full length.

    The value is cast to a blob, because SQLite would end text at the first NUL.
    """
    data = f"CAST({column} AS BLOB)"
    shown = f"CASE WHEN typeof({column}) IN ('text', 'blob') THEN substr({data}, 1, {most})"
    return f"typeof({column}), {shown} ELSE {column} END, length({data})"


def _cell(kind: str, value: Any, length: int | None) -> list[Any]:
    """Return a value as [kind, displayed text, full length if truncated or else 0]."""
    if not isinstance(value, bytes):
        return [kind, "NULL" if value is None else str(value), 0]
    whole = length if length and length > len(value) else 0
    text = value.decode(errors="ignore")  # truncation may have split a character
    if kind == "text" and not BINARY.search(text):
        return ["text", text, whole]
    return ["blob", value.hex(), whole]


def _key_cell(key: str | bytes) -> list[Any]:
    is_text = isinstance(key, str)
    data = key.encode() if isinstance(key, str) else key
    return _cell("text" if is_text else "blob", data, len(data))


def _id(key: str | bytes) -> str:
    """Encode a text or binary key as a string for the page's URL parameters."""
    return f"t{key}" if isinstance(key, str) else f"x{key.hex()}"


def _key(named: str) -> str | bytes:
    """Decode a key that ``_encode_key`` encoded. Raises Refused for invalid input."""
    try:
        return bytes.fromhex(named[1:]) if named.startswith("x") else named[1:]
    except ValueError:
        raise Refused(Code.INVALID_ARGUMENT, "this names no key") from None


def _count(text: str) -> int:
    if not text.isdecimal() or len(text) > 15:
        raise Refused(Code.INVALID_ARGUMENT, "a count of rows is a whole number")
    return int(text)
