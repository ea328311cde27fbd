"""The memory limits of one connection: the size and depth of its schema, its constants and its caches."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, Final

import apsw

from dqlite_py.lib.sqltext.lexer import any_case, tokenize
from dqlite_py.replica.sqlite.connections import STATEMENT_CACHE_SIZE
from dqlite_py.replica.sqlite.supervisor import STATEMENT_SUPERVISOR
from dqlite_py.replica.sqlite.writers import schema_source
from dqlite_py.sql.engine.nesting import SchemaDepthAnalyzer
from dqlite_py.sql.engine.schema_identity import LONG_DEFINITION_BYTES

MAX_VALUE_BYTES: Final = 48 << 20  # of one value or row; the most that a log entry holds
_MAX_CACHED_PROGRAM_BYTES: Final = 2 << 20  # per connection
# Measuring the cached programs is slow, so it is done only when they may have grown by this much.
_MAX_UNMEASURED_BYTES: Final = 512 << 10
_COMPILATION_BYTES: Final = 8 << 10  # the assumed minimum, because other threads also free memory
# The objects of a schema that can have long literals or deep nesting.
_SCHEMA_OBJECTS: Final = f"""SELECT CAST(type AS BLOB), CAST(name AS BLOB), CAST(tbl_name AS BLOB),
    CAST(sql AS BLOB) FROM {{}} WHERE octet_length(sql) > {LONG_DEFINITION_BYTES}
    OR type GLOB '{any_case("view")}' OR type GLOB '{any_case("trigger")}' OR sql GLOB '{any_case("create virtual*")}'
    OR sql GLOB '{any_case("*as*(*")}' AND sql GLOB '{any_case("*as")}[^A-Za-z0-9_]*'"""  # noqa: S608


class ConnectionLimits:
    """The facts from which the memory limits of one connection's statements are derived."""

    def __init__(self, connection: apsw.Connection) -> None:
        self._connection = connection
        self._schema_text_bytes = 0
        self._schema_token: int | None = None  # of the schema that the next three fields describe
        self.too_deep_objects: frozenset[str] = frozenset()  # tables and views; see ``nesting``
        self.literal_bytes: dict[str, int] = {}  # the longest literal of each object with a long definition
        self._literal_bytes_by_text_hash: dict[int, int] = {}
        self._depth = SchemaDepthAnalyzer()
        self._unmeasured_bytes = 0

    def refresh_schema(self, token: int) -> None:
        """Measure the schema, and analyze it again if ``token`` has changed, which may omit ordinary tables."""
        self._schema_text_bytes = schema_text_bytes(self._connection)
        if token == self._schema_token:
            return
        self._schema_token = None  # an error below must not leave a half-built cache valid
        objects = list(self._schema_objects())
        self.too_deep_objects = self._depth.find_too_deep(objects)
        long = [(name.lower(), sql) for _, name, _, sql in objects if len(sql) > LONG_DEFINITION_BYTES]
        known = self._literal_bytes_by_text_hash
        sizes = {hash(sql): known.get(hash(sql)) or _longest_token_bytes(sql) for _, sql in long}
        self._literal_bytes_by_text_hash = sizes
        self.literal_bytes = dict(sorted((name, sizes[hash(sql)]) for name, sql in long))
        self._schema_token = token

    def _schema_objects(self) -> Iterator[tuple[str, str, str, str]]:
        rows: Any = self._connection.execute(_SCHEMA_OBJECTS.format(schema_source(self._connection)))
        for row in rows:
            kind, name, table, sql = ((part or b"").decode(errors="replace") for part in row)
            yield kind.lower(), name, table, sql

    def longest_literal_bytes(self, object_names: Iterable[str]) -> int:
        """Return the size of the longest literal in the definitions of these objects; 0 if all are short."""
        sizes = self.literal_bytes
        return max((sizes.get(name, 0) for name in object_names), default=0) if sizes else 0

    def trim_caches(self, compiled_since_bytes: int | None) -> None:
        """Shrink the connection's caches after a statement if they use too much memory.

        The statement cache is emptied if its compiled statements are too large. The page cache is
        released if SQLite's heap is under pressure.

        ``compiled_since_bytes`` is the heap size before the statement, or None if the statement was
        not compiled. It is used to estimate how much the statement cache has grown.
        """
        if compiled_since_bytes is not None:
            grown_bytes = apsw.memory_used() - compiled_since_bytes
            self._unmeasured_bytes += max(_COMPILATION_BYTES, grown_bytes)
            if self._unmeasured_bytes > _MAX_UNMEASURED_BYTES:
                self._unmeasured_bytes = 0
                used_bytes = self._connection.status(apsw.SQLITE_DBSTATUS_STMT_USED)[0]
                if used_bytes > _MAX_CACHED_PROGRAM_BYTES:
                    STATEMENT_SUPERVISOR.retry_on_oom(self.evict_programs)
        if STATEMENT_SUPERVISOR.is_under_memory_pressure:
            self._connection.release_memory()

    def evict_programs(self) -> None:
        """Empty apsw's statement cache by running dummy statements; apsw has no call to clear it."""
        serial = self._connection.cache_stats()["misses"]
        for number in range(STATEMENT_CACHE_SIZE):
            self._connection.execute(f"SELECT {serial}, {number} LIMIT 0")

    def schema_bytes(self) -> int:
        """Return the size of the parsed schema, or of its SQL text if that is larger."""
        parsed_bytes = self._connection.status(apsw.SQLITE_DBSTATUS_SCHEMA_USED)[0]
        return max(parsed_bytes, self._schema_text_bytes)


def largest_constant_bytes(sql: str, runs: Sequence[Any], threshold_bytes: int) -> int:
    """Return the size in bytes of the statement's largest literal or bound parameter.

    Values below ``threshold_bytes`` may be ignored. The caller uses the size to refuse queries
    whose result rows could be huge. SQLite's heap limit does not catch those: a constant is in
    the heap only once, even if a row repeats it in many columns.
    """
    size_bytes = _longest_token_bytes(sql) if 4 * len(sql) > threshold_bytes else 0
    for parameters in runs:
        for value in parameters.values() if isinstance(parameters, Mapping) else parameters:
            if isinstance(value, str | bytes) and 4 * len(value) > threshold_bytes:
                size_bytes = max(size_bytes, _size_bytes(value))
    return size_bytes


def schema_text_bytes(connection: Any) -> int:
    """Return the total size of the schema's SQL text in bytes, including comments."""
    query = f"SELECT total(octet_length(sql) + octet_length(name)) FROM {schema_source(connection)}"  # noqa: S608
    return int(connection.execute(query).fetchall()[0][0])


def _longest_token_bytes(sql: str) -> int:
    return max(map(_size_bytes, tokenize(sql)), default=0)


def _size_bytes(value: str | bytes) -> int:
    return len(value) if isinstance(value, bytes) or value.isascii() else len(value.encode(errors="replace"))
