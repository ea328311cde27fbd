"""Protection of the data of extensions, from users' statements and from members that differ."""

from __future__ import annotations

from collections.abc import Iterator, Set
from typing import Final

import apsw

from dqlite_py.lib import sqltext
from dqlite_py.replica.sqlite.extensions import Mismatch, extensions_of, module_names
from dqlite_py.sql.engine.nesting import mentions_name

_TABLES: Final = "SELECT name, sql, rootpage FROM main.sqlite_schema WHERE type = 'table'"
_TABLE_IS_FIRST: Final = (apsw.SQLITE_INSERT, apsw.SQLITE_UPDATE, apsw.SQLITE_DELETE, apsw.SQLITE_DROP_TABLE)
_TABLE_IS_SECOND: Final = (
    apsw.SQLITE_ALTER_TABLE,
    apsw.SQLITE_CREATE_INDEX,
    apsw.SQLITE_CREATE_TRIGGER,
    apsw.SQLITE_CREATE_TEMP_TRIGGER,
)
_REMEDY: Final = "Start all servers with the same --sql-extension"


def _virtual_tables(connection: apsw.Connection) -> Iterator[tuple[str, str, str]]:
    """Yield the name and module, in lower case, and the definition of each virtual table."""
    for name, sql, root_page in connection.execute(_TABLES).fetchall():
        if not root_page:
            words = [word.lower() for word in sqltext.token_texts(str(sql))]
            module = words[words.index("using") + 1] if "using" in words[:-1] else ""
            yield str(name).lower(), module.strip("'\"`[]"), str(sql)


def extension_backing_tables(connection: apsw.Connection) -> set[str]:
    """Return the tables in which the loaded extensions store their virtual tables, in lower case."""
    extensions = extensions_of(connection)
    modules = {module for extension in extensions.installed for module in extension.modules}
    definitions = [sql for _, module, sql in _virtual_tables(connection) if module in modules] if modules else []
    return {table for sql in definitions for table in extensions.backing_tables(sql)}


class ExtensionGuard:
    """Decides which uses of extensions one connection refuses."""

    def __init__(self, connection: apsw.Connection) -> None:
        self._connection = connection
        self._extensions = extensions_of(connection)
        self.modules = {module for extension in self._extensions.installed for module in extension.modules}
        self.schema_token: int | None = None  # of the schema that the next three fields describe
        self._module_by_table: dict[str, str] = {}  # for the virtual tables of extensions
        self.protected: dict[str, str] = {}  # tables that users may not change, with the reason
        self.missing_backing_tables: set[str] = set()

    def refresh(self, schema_token: int, *, has_virtual_tables: bool) -> None:
        """Update the cached facts if the schema has changed. The authorizer must be disabled."""
        if schema_token == self.schema_token:
            return
        self.schema_token, self._module_by_table, self.protected = None, {}, {}
        self.missing_backing_tables = set()
        if has_virtual_tables:
            known = module_names(self._connection)
            for name, module, sql in _virtual_tables(self._connection):
                if module in self.modules:
                    self._module_by_table[name] = module
                    reason = f"it is a shadow table of {name}"
                    self.protected |= dict.fromkeys(self._extensions.backing_tables(sql), reason)
                elif module not in known:
                    self._protect_by_prefix(name, module)
            tables = {str(row[0]).lower() for row in self._connection.execute(_TABLES)} if self.protected else set()
            self.missing_backing_tables = self.protected.keys() - tables
        self.schema_token = schema_token

    def _protect_by_prefix(self, name: str, module: str) -> None:
        """Protect each table that could belong to a virtual table whose module is missing."""
        reason = f"it may be a shadow table of {name}, and the leader lacks the module {module}. {_REMEDY}"
        tables = (str(row[0]).lower() for row in self._connection.execute(_TABLES).fetchall() if row[2])
        self.protected |= {table: reason for table in tables if table.startswith(f"{name}_")}

    def shadow_denial(self, operation: int, first: str, second: str, sql: str, source: str | None) -> str:
        """Return why an operation on a protected table is denied, or an empty string.

        The authorizer also sees the statements that an extension runs itself. A user's operation
        differs from these in that it comes from a trigger, or ``sql`` names the table.
        """
        table = first if operation in _TABLE_IS_FIRST else second if operation in _TABLE_IS_SECOND else ""
        reason = self.protected.get(table.lower())
        if reason and (source or mentions_name(sql, table)):
            return f"table {table} may not be modified: {reason}"
        return ""

    def may_be_internal(self, operation: int, first: str) -> bool:
        """Return whether an operation may belong to a statement with which an extension accesses its data."""
        if operation in (apsw.SQLITE_SELECT, apsw.SQLITE_FUNCTION):  # these name no table
            return bool(self._module_by_table)
        return first.lower() in self.protected

    def lacking(self) -> list[Mismatch]:
        """Return the extensions that another member has, and this one does not."""
        versions = self._extensions.versions
        return [mismatch for mismatch in self._extensions.mismatches() if mismatch.name not in versions]

    def access_denial(self, tables: Set[str], *, is_write: bool) -> str:
        """Return why a statement that uses ``tables`` is refused at present, or an empty string.

        One version of an extension may store data that another would misread or damage.
        """
        modules = {module for table, module in self._module_by_table.items() if table in tables}
        if modules:
            for mismatch in self._mismatches_of(modules):
                if mismatch.is_unreadable and not is_write:
                    return f"this read replica lacks the voters' version of {mismatch.description}. {_REMEDY}"
                if mismatch.versions_differ and is_write:
                    return f"cannot write until all servers have the same version of {mismatch.description}. {_REMEDY}"
        return ""

    def schema_denial(self, sql: str) -> str:
        """Return why the schema may not depend on the extensions that ``sql`` names, or an empty string."""
        names = {name for extension in self._extensions.installed for name in extension.sql_names}
        used = {name for name in names if mentions_name(sql, name)}
        for mismatch in self._mismatches_of(used) if used else ():
            return f"the schema cannot use an extension until all servers have it: {mismatch.description}. {_REMEDY}"
        return ""

    def _mismatches_of(self, sql_names: Set[str]) -> list[Mismatch]:
        installed = self._extensions.installed
        providers = {extension.name for extension in installed if not extension.sql_names.isdisjoint(sql_names)}
        return [mismatch for mismatch in self._extensions.mismatches() if mismatch.name in providers]

    def explain(self, message: str) -> str:
        """Add the known differences between members to SQLite's error about an unknown name."""
        if not message.startswith(("no such module", "no such function", "unknown function", "no such collation")):
            return message
        lacking = [mismatch.description for mismatch in self.lacking()]
        if not lacking:
            return message
        return f"{message} (the server that ran the statement lacks an extension: {'; '.join(lacking)})"
