"""The uses of the server's reserved names in a schema.

A statement can give an object such a name without spelling it, for example by renaming a virtual table
with shadow tables. The server therefore compares the schema before and after the statement.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from itertools import pairwise
from typing import Any, Final

import apsw

from dqlite_py.lib import sqltext
from dqlite_py.lib.sqltext.server_objects import (
    SERVER_OBJECT_NAME,
    SERVER_TABLE_PREFIX,
    is_reserved_name,
    is_server_object,
)
from dqlite_py.replica.sqlite.writers import schema_source
from dqlite_py.sql.engine.programs import COMPILE_ERRORS, OPEN_OPCODES, list_instructions

RESERVED_MESSAGE: Final = f"names that begin with {SERVER_TABLE_PREFIX} are reserved for the server"
_MENTIONS: Final = f"""SELECT CAST(type AS BLOB), CAST(name AS BLOB), CAST(tbl_name AS BLOB), CAST(sql AS BLOB),
    rootpage FROM {{}} WHERE instr(lower(name || coalesce(sql, '')), '{SERVER_TABLE_PREFIX}')"""  # noqa: S608
_ROW_VERBS: Final = sqltext.DML_VERBS | {"CREATE", "SELECT", "VALUES", "WITH"}  # others return or store no row


class ReservedNames:
    """The objects of one schema that have a reserved name, or refer to a table with such a name."""

    def __init__(self, connection: apsw.Connection | None = None) -> None:
        """Read the schema that ``connection`` sees, or stand for an empty one. The authorizer must be disabled."""
        self._server_objects: Counter[str] = Counter()
        self._root_pages: set[int] = set()  # of the server's tables and indexes
        # Descriptions of the users' objects. A stored schema may have some, but new ones are refused.
        self.misuses: Counter[str] = Counter()
        rows: Any = () if connection is None else connection.execute(_MENTIONS.format(schema_source(connection)))
        for *texts, root_page in rows:
            kind, name, table, sql = ((text or b"").decode(errors="replace") for text in texts)
            description = f"the {kind} {name}"
            if is_server_object(table):
                self._root_pages.add(root_page)
            if is_server_object(table) and is_server_object(name):
                self._server_objects[description] += 1
                continue
            if is_reserved_name(name):
                self.misuses[description] += 1
            references = _foreign_key_parents(sql) if root_page else _named_server_objects(sql)
            self.misuses.update(f"a reference to {target}" for target in references)

    def added_since(self, before: ReservedNames) -> str:
        """Describe an object or a reference that ``before`` lacks, or return an empty string."""
        return min((self.misuses - before.misuses) + (self._server_objects - before._server_objects), default="")

    def is_opened_by(self, connection: apsw.Connection, sql: str, parameters: Any) -> bool:
        """Return whether a statement may read rows of the server's tables. The authorizer must be disabled.

        SQLite does not authorize the columns that a join with USING or NATURAL compares, but its program shows them.
        """
        analysis = sqltext.analyze(sql)
        if analysis.first_word not in _ROW_VERBS:
            return False
        try:
            program = list_instructions(connection, sql, parameters)
            return any(row[1] in OPEN_OPCODES and not row[4] and row[3] in self._root_pages for row in program)
        except COMPILE_ERRORS:
            return not analysis.is_single  # otherwise the statement itself fails in the same way


def mentions_server_object(sql: str) -> bool:
    """Return whether a text contains the name of one of the server's objects, even as a part of a word."""
    return SERVER_TABLE_PREFIX in sql.lower() and SERVER_OBJECT_NAME.search(sql) is not None


def _names(sql: str) -> Iterator[str]:
    return map(sqltext.unquote, sqltext.token_texts(sqltext.fold_case(sql)))


def _foreign_key_parents(sql: str) -> Iterator[str]:
    return (name for word, name in pairwise(_names(sql)) if word == "references" and is_reserved_name(name))


def _named_server_objects(sql: str) -> Iterator[str]:
    """Yield the server's objects that a view, trigger or virtual table names. SQLite accepts a string as a name."""
    return filter(is_server_object, _names(sql))
