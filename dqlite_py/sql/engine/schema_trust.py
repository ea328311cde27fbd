"""When SQLite's ``trusted_schema`` is on, so that views and triggers can use whatever a statement can use.

It is off for a statement that defines an index, a constraint or a generated column. SQLite then refuses the
functions of Django and of most extensions there, which another program could not compute.
"""

from __future__ import annotations

import re
from contextlib import closing
from functools import cache
from itertools import takewhile
from typing import Any, Final

import apsw

from dqlite_py.lib.sqltext import Analysis
from dqlite_py.sql.engine.table_access import SCHEMA_PRAGMAS

# Views, triggers and virtual tables have no root page. SQLite always trusts the temporary schema.
_DEFINITIONS: Final = "SELECT CAST(lower(sql) AS BLOB) FROM main.sqlite_schema WHERE NOT coalesce(rootpage, 0)"
_PRAGMA_TABLE: Final = re.compile(rb"pragma_(\w+)")


@cache
def sqlite_pragmas() -> frozenset[str]:
    """Return the names of the pragmas that SQLite knows."""
    with closing(apsw.Connection(":memory:")) as connection:
        return frozenset(str(name) for (name,) in connection.execute("PRAGMA pragma_list"))


def may_trust_schema(connection: Any) -> bool:
    """Return whether the schema has views or triggers, and uses no pragma's table but those that describe it.

    The others depend on state that a client sends only if its own text names them. And an integrity check
    in the content of a full-text table would recurse without a limit.
    """
    texts = [sql or b"" for (sql,) in connection.execute(_DEFINITIONS)]
    names = {name.decode() for sql in texts for name in _PRAGMA_TABLE.findall(sql)}.difference(SCHEMA_PRAGMAS)
    return bool(texts) and sqlite_pragmas().isdisjoint(names)


def may_store_expressions(analysis: Analysis) -> bool:
    """Return whether a statement may define an index, a constraint or a generated column."""
    if analysis.first_word == "ALTER":
        return "add" in analysis.words
    return analysis.first_word == "CREATE" and "as" not in takewhile("(".__ne__, analysis.words)
