"""The memory of a connection that stays open for one client between its transactions."""

from __future__ import annotations

from typing import Final

import apsw

from dqlite_py.sql.engine.authorizer import Authorizer

_MAX_STATEMENT_CACHE_BYTES: Final = 96 << 10


def used_schema_bytes(connection: apsw.Connection) -> int:
    """Return the memory that the connection needs for the main and the temporary schema."""
    return Authorizer.for_connection(connection).limits.schema_bytes()


def shrink_idle_connection(connection: apsw.Connection) -> bool:
    """Free the page cache, and the statement cache if it is large. Return False if that fails."""
    try:
        Authorizer.for_connection(connection).limit_statement_cache(_MAX_STATEMENT_CACHE_BYTES)
        connection.release_memory()
    except (apsw.Error, MemoryError):
        return False
    return True
