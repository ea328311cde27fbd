"""The choice of tables for ``PRAGMA optimize``.

SQLite considers the tables that have an index without statistics, and those whose statistics the connection has
used. Queries run on other connections here, so the pragma runs with the flag for all tables, and the authorizer
skips those that have neither an index nor statistics. Statistics of such a table, if taken while it is nearly
empty, would turn lookups by rowid into scans. This would affect FTS5's own tables in particular.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator
from typing import Any, Final

from dqlite_py.lib.sqltext import Pragma
from dqlite_py.lib.sqltext.server_objects import is_server_object

ALL_TABLES_FLAG: Final = 0x10000
_DEFAULT_MASK: Final = 0xFFFE
_TABLES: Final = """SELECT name, EXISTS (SELECT 1 FROM temp.pragma_index_list(t.name, 'main'))
    FROM main.sqlite_schema AS t WHERE type = 'table' AND rootpage"""


def mask_of(pragma: Pragma | None) -> int | None:
    """Return the mask of a ``PRAGMA optimize`` for the main schema, and None for anything else."""
    if pragma is None or pragma.name != "optimize" or not pragma.is_on_main:
        return None
    return _DEFAULT_MASK if pragma.value is None else pragma.integer


def skipped_tables(connection: Any, mask: int) -> frozenset[str]:
    """Return the tables that the pragma must not analyze if the user has given ``mask``."""
    has_index = dict(connection.execute(_TABLES).fetchall())
    skipped = set() if mask & ALL_TABLES_FLAG else {name for name in has_index if not has_index[name]}
    if "sqlite_stat1" in has_index:
        skipped.difference_update(name for (name,) in connection.execute("SELECT tbl FROM main.sqlite_stat1"))
    return frozenset(skipped.union(filter(is_server_object, has_index)))


def without_tables(rows: Iterable[Any], tables: Collection[str]) -> Iterator[Any]:
    """Filter the statements that the pragma lists in its debugging mode."""
    skipped = {'ANALYZE "main"."{}"'.format(name.replace('"', '""')) for name in tables}
    return (row for row in rows if row[0] not in skipped)
