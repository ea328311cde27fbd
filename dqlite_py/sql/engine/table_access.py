"""The tables that a statement reads and writes, from SQLite's authorizer and from its compiled program.

SQLite calls the authorizer while it compiles a statement, including its views, triggers and foreign
key actions. It omits some tables, which only the program shows (``programs``). Access that neither
shows in full counts as access to all tables: the internal work of virtual tables, and SQLite's own
tables. A schema change counts as a write to all tables.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Final, TypeAlias

import apsw

from dqlite_py.lib.sqltext import fold_case
from dqlite_py.sql.engine.programs import Program
from dqlite_py.sql.engine.zone_modifiers import ZoneUse

TableSet: TypeAlias = frozenset[str] | None
"""A set of lower-case table names, or None for all tables."""

NO_TABLES: Final[frozenset[str]] = frozenset()
SCHEMA_TABLE: Final = "sqlite_schema"
# More than apsw caches; SQLite does not authorize a cached statement again.
MAX_CACHED_STATEMENTS: Final = 256
_SCHEMAS: Final = ("sqlite_master", SCHEMA_TABLE)
_WRITES: Final = (apsw.SQLITE_INSERT, apsw.SQLITE_UPDATE, apsw.SQLITE_DELETE)
_NO_TABLE_ACCESS: Final = (apsw.SQLITE_SELECT, apsw.SQLITE_RECURSIVE)
_TABLE_IS_SECOND: Final = (apsw.SQLITE_ALTER_TABLE, apsw.SQLITE_CREATE_INDEX, apsw.SQLITE_CREATE_TEMP_INDEX)
_GROWS_SCHEMA: Final = (
    *_TABLE_IS_SECOND,
    apsw.SQLITE_CREATE_TABLE,
    apsw.SQLITE_CREATE_TEMP_TABLE,
    apsw.SQLITE_CREATE_TEMP_TRIGGER,
    apsw.SQLITE_CREATE_TEMP_VIEW,
    apsw.SQLITE_CREATE_TRIGGER,
    apsw.SQLITE_CREATE_VIEW,
    apsw.SQLITE_CREATE_VTABLE,
)
_CHECKS: Final = ("integrity_check", "quick_check", "foreign_key_check")  # pragmas, or their tables
SCHEMA_PRAGMAS: Final = (  # pragmas that read only the schema
    "foreign_key_list", "index_info", "index_list", "index_xinfo",
    "table_info", "table_list", "table_xinfo",
)  # fmt: skip


def union_tables(first: TableSet, second: TableSet) -> TableSet:
    """Return the union of two table sets, where None means all tables."""
    return None if first is None or second is None else first | second


def tables_overlap(first: TableSet, second: TableSet) -> bool:
    """Return whether two table sets may have a table in common, where None means all tables."""
    if first is None:
        return second is None or bool(second)
    return bool(first) if second is None else not first.isdisjoint(second)


@dataclass(slots=True, eq=False)
class TableAccess:
    """The tables that one statement may read and write, collected while SQLite compiles it."""

    mentions_server_object: bool = False  # in its text
    read_tables: TableSet = NO_TABLES
    written_tables: TableSet = NO_TABLES
    uses_other_version_index: bool = False  # it uses an index that another SQLite version has built
    has_records: bool = False  # SQLite has called the authorizer for it
    is_final: bool = False
    compiled_for: object = None  # the schema and the settings with which it last ran
    has_program: bool = False  # the sets include the tables of the program for ``compiled_for``
    reported_functions: set[str] = field(default_factory=set)  # by the authorizer, in lower case
    callable_functions: frozenset[str] | None = None  # all that it may call; None if it may call any
    callable_for: object = None  # the schema and the settings for which ``callable_functions`` holds
    zone_use: ZoneUse | None = None  # None if it cannot depend on the time zone
    zone_use_for: object = None  # the schema and the settings for which ``zone_use`` holds
    is_savepoint: bool = False  # it creates, releases or rolls back to a savepoint
    changes_schema: bool = False
    has_trigger_writes: bool = False
    object_names: set[str] = field(default_factory=set)  # tables, views and triggers, in lower case
    evaluates_any_table: bool = False  # it may compute indexes or columns of unnamed tables

    def record(self, operation: int, first: str, second: str = "", source: str | None = None) -> None:
        """Record one authorizer call. See sqlite3_set_authorizer for the arguments."""
        self.has_records, self.is_final = True, False
        name = first.lower()
        self.object_names.add(second.lower() if operation in _TABLE_IS_SECOND else name)
        if source:
            self.object_names.add(source.lower())
        if operation in _GROWS_SCHEMA:
            self.changes_schema = True
        elif operation == apsw.SQLITE_REINDEX or name.endswith(_CHECKS):
            self.evaluates_any_table = True
        if operation == apsw.SQLITE_READ:
            self.read_tables = union_tables(self.read_tables, _read(name))
        elif operation in _WRITES:
            self.has_trigger_writes |= bool(source)
            self.written_tables = union_tables(self.written_tables, _written(name))
        elif operation == apsw.SQLITE_PRAGMA and name in SCHEMA_PRAGMAS:
            self.read_tables = union_tables(self.read_tables, frozenset((SCHEMA_TABLE,)))
        elif operation == apsw.SQLITE_FUNCTION:
            self.reported_functions.add(fold_case(second))
        elif operation == apsw.SQLITE_SAVEPOINT:
            self.is_savepoint = True
        elif operation not in _NO_TABLE_ACCESS:
            self.read_tables = self.written_tables = None

    def finalize(self, compiled_for: object, virtual_tables: frozenset[str]) -> None:
        """Record that the authorizer has reported all that it will, once the statement has started.

        If the statement uses one of the schema's ``virtual_tables``, or the authorizer reported nothing, it
        is assumed to read and write all tables. ``add_program`` finds a virtual table that only a join names.
        """
        if not (self.has_records and virtual_tables.isdisjoint(self.object_names)):
            self.read_tables = self.written_tables = None
        self.has_program &= compiled_for == self.compiled_for
        self.is_final, self.compiled_for = True, compiled_for

    def add_program(self, program: Program | None) -> None:
        """Add the tables that the compiled statement opens. None stands for a program that may open any."""
        self.has_program = True
        if program is None:
            self.read_tables = self.written_tables = None
            return
        for name in program.opened_tables - program.written_tables:
            self.read_tables = union_tables(self.read_tables, _read(name))
        # AUTOINCREMENT writes this table. A query that reads it depends on all tables.
        for name in program.written_tables - {"sqlite_sequence"}:
            self.written_tables = union_tables(self.written_tables, _written(name))


def _written(name: str) -> TableSet:
    return None if name.startswith("sqlite_") else frozenset((name,))


def _read(name: str) -> TableSet:
    if name in _SCHEMAS or name.removeprefix("pragma_") in SCHEMA_PRAGMAS:
        return frozenset((SCHEMA_TABLE,))
    return None if name.startswith(("sqlite_", "pragma_", "_dqlite_")) else frozenset((name,))
