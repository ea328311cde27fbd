"""A hash of the schema that a connection sees, used as the key of schema caches.

``PRAGMA schema_version`` cannot be that key. A rollback lowers it, so the next schema change, by
this connection or by another leader, gives a different schema the same number.
"""

from __future__ import annotations

from typing import Final

import apsw

from dqlite_py.sqlite.writers import is_private

_PROBE: Final = "SELECT 'schema probe' FROM main.sqlite_schema LIMIT 0"
_DEFINITIONS: Final = "SELECT rootpage, CAST(sql AS BLOB) FROM main.sqlite_schema"
_TEMPORARY_DEFINITIONS: Final = "SELECT rootpage, CAST(sql AS BLOB) FROM temp.sqlite_schema"


class SchemaHasher:
    """Computes a hash of one connection's schema, and caches it until the schema may have changed.

    SQLite recompiles a cached statement after anything that invalidates its own copy of the schema:
    DDL, a rollback of DDL, or pages with another schema cookie. This class therefore runs a trivial
    cached query, and hashes the schema again only if that query was recompiled.
    """

    __slots__ = ("_connection", "_token", "compilations")

    def __init__(self, connection: apsw.Connection) -> None:
        self._connection = connection
        self.compilations = 0  # the authorizer increments this whenever SQLite compiles a statement of the server
        self._token: int | None = None

    def current_hash(self) -> int:
        """Return a hash of the schema that the connection currently sees. Raises apsw.Error."""
        token, self._token = self._token, None  # an error below must not leave a stale token
        before = self.compilations
        self._connection.execute(_PROBE)
        if token is None or self.compilations != before:
            token = hash(tuple(self._connection.execute(_DEFINITIONS)))
            if is_private(self._connection):  # a change of the temporary schema recompiles every statement
                token = hash((token, *self._connection.execute(_TEMPORARY_DEFINITIONS)))
        self._token = token
        return token
