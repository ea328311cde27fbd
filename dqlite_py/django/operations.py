"""Django's SQLite operations, adapted to a remote server with a limit on the request size."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import Any, Final

from django.db.backends.sqlite3 import operations

from dqlite_py.lib.sqltext import fold_case

# The limit for the values of one statement. By default, servers accept requests of 1.5 MiB.
_MAX_VALUES_BYTES: Final = 512 << 10
_FOREIGN_KEYS: Final = """
    SELECT t.name, k."table" FROM sqlite_master t, pragma_foreign_key_list(t.name) k WHERE t.type = 'table'"""


class DatabaseOperations(operations.DatabaseOperations):
    """Django's SQLite operations, with batches limited by size and fewer round trips."""

    def bulk_batch_size(self, fields: Sequence[Any], objs: Sequence[Any]) -> int:
        """Return how many objects fit into one statement, by parameter count and by size."""
        max_count: int = super().bulk_batch_size(fields, objs)
        names = [name for field in fields if (name := getattr(field, "attname", None))]
        largest = max((_size(one, names) for one in objs), default=0)
        return min(max_count, max(1, _MAX_VALUES_BYTES // largest)) if largest else max_count

    def force_group_by(self) -> list[str]:
        """Return no GROUP BY clause, because the servers' SQLite accepts HAVING without one."""
        return []

    def execute_sql_flush(self, sql_list: Sequence[str]) -> None:
        """Run the statements of Django's ``flush``, which empty all tables, as one script to save
        round trips.

        A project may have hundreds of tables, and may flush them after every test.
        """
        if self.connection.in_atomic_block:
            super().execute_sql_flush(sql_list)
            return
        self.connection.ensure_connection()
        with self.connection.wrap_database_errors:
            self.connection.connection.executescript("\n".join(sql_list))

    def sql_flush(
        self, style: Any, tables: Sequence[str], *, reset_sequences: bool = False, allow_cascade: bool = False
    ) -> list[str]:
        """Return the statements that empty ``tables``. A cascade reads the foreign keys once, and needs no REGEXP."""
        if tables and allow_cascade:
            tables = self._with_referring_tables(tables)
        return list(super().sql_flush(style, tables, reset_sequences=reset_sequences))

    def _with_referring_tables(self, tables: Sequence[str]) -> list[str]:
        """Return these tables and all tables that refer to them, directly or indirectly."""
        children: dict[str, list[str]] = {}
        with self.connection.cursor() as cursor:
            for child, parent in cursor.execute(_FOREIGN_KEYS):
                children.setdefault(fold_case(parent), []).append(child)
        found, pending = set[str](), list(tables)
        while pending:
            found.add(table := pending.pop())
            pending += children.pop(fold_case(table), ())
        return sorted(found)

    def _quote_params_for_last_executed_query(self, params: Iterable[Any]) -> tuple[str, ...]:
        """Return parameters as SQL literals for the query log, without contacting a server."""
        return tuple(map(_sql_literal, params))


def _size(instance: Any, names: Iterable[str]) -> int:
    values = (getattr(instance, name, None) for name in names)
    return sum(len(value) for value in values if isinstance(value, str | bytes))


def _sql_literal(value: Any) -> str:
    if value is None:
        return "NULL"
    if isinstance(value, int | float):
        return str(+value)
    if isinstance(value, bytes | bytearray | memoryview):
        return f"X'{bytes(value).hex().upper()}'"
    return "'" + str(value).replace("'", "''") + "'"
