"""Keys and tables as the status page shows them: a page at a time, large values cut.

Everything is read by the calls that clients make, so what a user may not read stays unseen. They
ask for what this member has applied: a cluster without a leader can be looked at too.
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
COLUMNS: Final = 600  # of a table; each takes three of the 2,000 that a query may have
CELL: Final = 200  # characters or bytes that a list shows of a value
VALUE: Final = 64 << 10  # that are shown of one that was asked for
BINARY: Final = re.compile(r"[\x00-\x08\x0b\x0c\x0e-\x1f]")  # in a text that is none to read
LAST: Final = "\U0010ffff"  # greater than any character that follows a prefix
# In the order of keys, which they are stored in: the first ones are there at once.
KEYS: Final = "SELECT key, {value}, mod_revision FROM kv WHERE key >= ?1 AND key > ?2 AND key < ?3"
# Keys that are no text come after all that are, as SQLite compares them.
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
    """Reads on behalf of a call; raises Refused with what the server says."""

    def __init__(self, parts: Parts) -> None:
        self._query = parts.routes[QUERY]
        self._list = parts.routes[LIST]
        self._calls = parts.calls

    async def databases(self, call: Call, _asked: Asked) -> Any:
        """Return the databases beside the keys, those that the caller may read."""
        found = await self._calls.run(self._list, call, sql_pb2.ListDatabasesRequest())
        return [{"name": one.name, "bytes": one.size_bytes} for one in found.databases]

    async def tables(self, call: Call, asked: Asked) -> Any:
        """Return the tables and views of a database."""
        _, rows = await self._read(call, asked.get("database", ""), TABLES)
        return [{"name": name, "kind": kind} for name, kind in rows]

    async def rows(self, call: Call, asked: Asked) -> Any:
        """Return a page of a table: the rows behind those that were skipped, its first columns."""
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
        """Return a page of keys that begin with a prefix, behind one of them."""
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
        """Return one key with its value."""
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
        """Return the names of the columns and the rows of a query."""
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
    """Return what selects the type of a value, its beginning, and how many bytes it has.

    As a text SQLite would end it at its first NUL.
    """
    data = f"CAST({column} AS BLOB)"
    shown = f"CASE WHEN typeof({column}) IN ('text', 'blob') THEN substr({data}, 1, {most})"
    return f"typeof({column}), {shown} ELSE {column} END, length({data})"


def _cell(kind: str, value: Any, length: int | None) -> list[Any]:
    """Return a value as the page gets it: its kind, what is shown, its length if that was cut."""
    if not isinstance(value, bytes):
        return [kind, "NULL" if value is None else str(value), 0]
    whole = length if length and length > len(value) else 0
    text = value.decode(errors="ignore")  # it may have been cut within a character
    if kind == "text" and not BINARY.search(text):
        return ["text", text, whole]
    return ["blob", value.hex(), whole]


def _key_cell(key: str | bytes) -> list[Any]:
    is_text = isinstance(key, str)
    data = key.encode() if isinstance(key, str) else key
    return _cell("text" if is_text else "blob", data, len(data))


def _id(key: str | bytes) -> str:
    """Return a key as a query of this page names it."""
    return f"t{key}" if isinstance(key, str) else f"x{key.hex()}"


def _key(named: str) -> str | bytes:
    """Return the key that ``_id`` has named. Raises Refused for anything else."""
    try:
        return bytes.fromhex(named[1:]) if named.startswith("x") else named[1:]
    except ValueError:
        raise Refused(Code.INVALID_ARGUMENT, "this names no key") from None


def _count(text: str) -> int:
    if not text.isdecimal() or len(text) > 15:
        raise Refused(Code.INVALID_ARGUMENT, "a count of rows is a whole number")
    return int(text)
