"""The tables of the main schema, listed without compiling any user's view."""

from __future__ import annotations

import apsw

from dqlite_py.replica.sqlite.connections import views_disabled


def list_main_tables(connection: apsw.Connection) -> list[tuple[str, str, bool]]:
    """Return the name and type of each table of the main schema, and whether it is WITHOUT ROWID.

    No view is compiled. The function ``pragma_table_list`` would compile temporary views even
    while views are disabled.
    """
    with views_disabled(connection):
        rows = connection.execute("PRAGMA main.table_list").fetchall()
    return [(str(name), str(kind), bool(without_rowid)) for _, name, kind, _, without_rowid, _ in rows]
