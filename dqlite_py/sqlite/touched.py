"""The tables that a statement reads and writes, as reported to SQLite's authorizer.

SQLite calls the authorizer while it compiles a statement, including its views, triggers and foreign
key actions. Access that it does not report in full counts as access to all tables: the internal
work of virtual tables, and SQLite's own tables. A schema change counts as a write to all tables.
"""

from __future__ import annotations

from typing import Final, TypeAlias

import apsw

from dqlite_py.sqlite.costs import CostlyCalls

Tables: TypeAlias = frozenset[str] | None
"""A set of lower-case table names, or None for all tables."""

NONE: Final[frozenset[str]] = frozenset()
SCHEMA: Final = "sqlite_schema"
KEPT_MAX: Final = 256  # more than apsw caches; SQLite does not authorize a cached statement again
_SCHEMAS: Final = ("sqlite_master", SCHEMA)
_WRITES: Final = (apsw.SQLITE_INSERT, apsw.SQLITE_UPDATE, apsw.SQLITE_DELETE)
_NOTHING: Final = (
    apsw.SQLITE_SELECT,
    apsw.SQLITE_FUNCTION,
    apsw.SQLITE_RECURSIVE,
)
_TABLE_IS_SECOND: Final = (apsw.SQLITE_ALTER_TABLE, apsw.SQLITE_CREATE_INDEX)
_GROWS_SCHEMA: Final = (
    *_TABLE_IS_SECOND,
    apsw.SQLITE_CREATE_TABLE,
    apsw.SQLITE_CREATE_TRIGGER,
    apsw.SQLITE_CREATE_VIEW,
    apsw.SQLITE_CREATE_VTABLE,
)
_CHECKS: Final = ("integrity_check", "quick_check", "foreign_key_check")  # pragmas, or their tables
_OF_SCHEMA: Final = (  # pragmas that read only the schema
    "foreign_key_list", "index_info", "index_list", "index_xinfo",
    "table_info", "table_list", "table_xinfo",
)  # fmt: skip


def joined(first: Tables, second: Tables) -> Tables:
    """Return the union of two table sets, where None means all tables."""
    return None if first is None or second is None else first | second


def overlap(first: Tables, second: Tables) -> bool:
    """Return whether two table sets may have a table in common, where None means all tables."""
    if first is None:
        return second is None or bool(second)
    return bool(first) if second is None else not first.isdisjoint(second)


class Touched:
    """The tables that one statement may read and write, collected while SQLite compiles it."""

    __slots__ = (
        "_asked",
        "changes_schema",
        "costly_calls",
        "evaluates_any_table",
        "is_analyzed",
        "is_savepoint",
        "is_settled",
        "names",
        "needs_leader",
        "reads",
        "schema_token",
        "writes",
    )

    def __init__(self) -> None:
        self.reads: Tables = NONE
        self.writes: Tables = NONE
        self.needs_leader = False  # it uses an index that another SQLite version has built
        self._asked = self.is_settled = False
        self.is_savepoint = False  # it creates, releases or rolls back to a savepoint
        self.changes_schema = False
        # The facts from which ``connection_limits`` derives the statement's limits.
        self.names: set[str] = set()  # tables, views and triggers, in lower case
        self.evaluates_any_table = False  # it may compute indexes or columns of unnamed tables
        self.costly_calls: CostlyCalls | None = None
        self.is_analyzed = False  # ``costly_calls`` is known
        self.schema_token: int | None = None  # of the schema for which ``names`` is complete

    def note(self, operation: int, first: str, second: str = "", source: str | None = None) -> None:
        """Record one authorizer call. See sqlite3_set_authorizer for the arguments."""
        self._asked, self.is_settled = True, False
        name = first.lower()
        self.names.add(second.lower() if operation in _TABLE_IS_SECOND else name)
        if source:
            self.names.add(source.lower())
        if operation in _GROWS_SCHEMA:
            self.changes_schema = True
        elif operation == apsw.SQLITE_REINDEX or name.endswith(_CHECKS):
            self.evaluates_any_table = True
        if operation == apsw.SQLITE_READ:
            self.reads = joined(self.reads, _read(name))
        elif operation in _WRITES:
            self.writes = joined(self.writes, _written(name))
        elif operation == apsw.SQLITE_PRAGMA and name in _OF_SCHEMA:
            self.reads = joined(self.reads, frozenset((SCHEMA,)))
        elif operation == apsw.SQLITE_SAVEPOINT:
            self.is_savepoint = True
        elif operation not in _NOTHING:
            self.reads = self.writes = None

    def settle(self, *, has_virtual: bool) -> None:
        """Complete the sets once the statement runs. With virtual tables, they mean all tables."""
        if has_virtual or not self._asked:
            self.reads = self.writes = None
        self.is_settled = True


def _written(name: str) -> Tables:
    return None if name.startswith("sqlite_") else frozenset((name,))


def _read(name: str) -> Tables:
    if name in _SCHEMAS or name.removeprefix("pragma_") in _OF_SCHEMA:
        return frozenset((SCHEMA,))
    return None if name.startswith(("sqlite_", "pragma_")) else frozenset((name,))
