"""Hashes of the schema that a connection sees, used as the keys of schema caches.

``PRAGMA schema_version`` cannot be such a key. A rollback lowers it, so the next schema change, by
this connection or by another leader, gives a different schema the same number.
"""

from __future__ import annotations

import re
from typing import Any, Final

import apsw

from dqlite_py.lib.sqltext.date_modifiers import find_zone_modifiers
from dqlite_py.lib.sqltext.server_objects import SERVER_TABLE_PREFIX
from dqlite_py.replica.sqlite.writers import is_private

LONG_DEFINITION_BYTES: Final = 8 << 10  # a literal in a shorter text is small enough for every column of a row
_PROBE: Final = "SELECT 'schema probe' FROM main.sqlite_schema LIMIT 0"
_DEFINITIONS: Final = "SELECT CAST(tbl_name AS BLOB), rootpage, CAST(sql AS BLOB) FROM main.sqlite_schema"
_TEMPORARY_DEFINITIONS: Final = "SELECT rootpage, CAST(sql AS BLOB) FROM temp.sqlite_schema"
_NAME: Final = rb"""(?:[a-z_]\w*+|"[a-z_]\w*+"|`\w++`|\[\w++\])"""
_COLUMN: Final = rb"\s*+%b\s*+(?:(?:asc|desc)\s*+)?" % _NAME
_TABLE_OR_INDEX_ON_COLUMNS: Final = re.compile(
    rb"create (?:table |(?:unique )?index %b\s++on\s++%b\s*+\(%b(?>,%b)*+\)\Z)" % (_NAME, _NAME, _COLUMN, _COLUMN)
)
_SPECIAL_WORD: Final = re.compile(rb"as(?!\w)|fail|localtime|utc(?!\w)|" + SERVER_TABLE_PREFIX.encode())


class SchemaHasher:
    """Computes a hash of one connection's schema, and caches it until the schema may have changed.

    SQLite recompiles a cached statement after anything that invalidates its own copy of the schema:
    DDL, a rollback of DDL, or pages with another schema cookie. This class therefore runs a trivial
    cached query, and hashes the schema again only if that query was recompiled.

    ``special_hash`` describes the same schema as the last ``current_hash``, without its ordinary tables. It is the
    key of facts that such tables cannot affect, so that a migration does not recompute them at every statement.
    An ordinary table has a short definition, and indexes only on columns. It has no trigger, generated column,
    partial index, conflict clause FAIL, modifier for the time zone or reserved name. Views, virtual and temporary
    tables are not ordinary.
    """

    __slots__ = ("_connection", "_ordinary_rows", "_token", "compilations", "special_hash")

    def __init__(self, connection: apsw.Connection) -> None:
        self._connection = connection
        self.compilations = 0  # the authorizer increments this whenever SQLite compiles a statement of the server
        self._token: int | None = None
        self.special_hash = 0
        self._ordinary_rows: set[int] = set()  # hashes of the last schema's rows that need no examination

    def current_hash(self) -> int:
        """Return a hash of the schema that the connection currently sees. Raises apsw.Error."""
        token, self._token = self._token, None  # an error below must not leave a stale token
        before = self.compilations
        self._connection.execute(_PROBE)
        if token is None or self.compilations != before:
            token = self._hash_definitions()
        self._token = token
        return token

    def _hash_definitions(self) -> int:
        """Read the schema, update ``special_hash``, and return the hash of all definitions."""
        execute: Any = self._connection.execute
        rows = tuple(execute(_DEFINITIONS))
        # A change of the temporary schema recompiles every statement too.
        temporary = tuple(execute(_TEMPORARY_DEFINITIONS)) if is_private(self._connection) else ()
        row_by_hash = dict(zip(map(hash, rows), rows, strict=True))
        special = {key for key in row_by_hash.keys() - self._ordinary_rows if not _is_ordinary(*row_by_hash[key][1:])}
        self._ordinary_rows = row_by_hash.keys() - special
        tables = {row_by_hash[key][0] for key in special}
        self.special_hash = hash((temporary, *[row for row in rows if row[0] in tables]))
        return hash((temporary, rows))


def _is_ordinary(root_page: int | None, sql: bytes | None) -> bool:
    """Return whether a definition certainly leaves its table ordinary. The index of a constraint has no text."""
    if not root_page or sql is None:
        return bool(root_page)
    if len(sql) > LONG_DEFINITION_BYTES:
        return False
    text = sql.lower()
    if b"default" in text and find_zone_modifiers(text.decode(errors="replace"), only_defaults=True):
        return False
    return _TABLE_OR_INDEX_ON_COLUMNS.match(text) is not None and _SPECIAL_WORD.search(text) is None
