"""The observable contents of a database, for comparing two of them."""

from __future__ import annotations


def quote_identifier(name):
    """The product's own function has another module in a release, with which this one runs too."""
    return '"' + name.replace('"', '""') + '"'


SCHEMA = """SELECT type, name, tbl_name, sql FROM sqlite_schema
    WHERE name NOT GLOB 'sqlite_*' AND tbl_name NOT GLOB '_dqlite_*' ORDER BY name"""
TABLES = """SELECT name, type, wr FROM pragma_table_list WHERE schema = 'main'
    AND type IN ('table', 'virtual') AND name NOT GLOB 'sqlite_*' AND name NOT GLOB '_dqlite_*'"""


def typed(rows):
    """Pair each value with its type, so that 1 and 1.0 compare unequal."""
    return [tuple((type(value).__name__, value) for value in row) for row in rows]


def rows_of(connection, table, *, has_rowid=True):
    """Return the rowids and the rows of a table in storage order."""
    order = " ORDER BY _rowid_" if has_rowid else ""
    rowids = f"SELECT _rowid_ FROM {quote_identifier(table)}{order}"
    return (
        list(connection.execute(rowids)) if has_rowid else [],
        typed(connection.execute(f"SELECT * FROM {quote_identifier(table)}{order}")),
    )


def contents(connection, words=()):
    """Return the schema, all rows, the counters and the full-text matches of ``words``."""
    schema = list(connection.execute(SCHEMA))
    found = {"schema": schema, "user_version": list(connection.execute("PRAGMA user_version"))}
    definitions = {name: sql.lower() for _, name, _, sql in schema}
    for name, kind, without_rowid in list(connection.execute(TABLES)):
        has_rowid = not without_rowid and "using fts5vocab" not in definitions[name]
        found[f"rows of {name}"] = rows_of(connection, name, has_rowid=has_rowid)
        if kind == "virtual" and "using fts5(" in definitions[name]:
            search = f"SELECT rowid FROM {quote_identifier(name)}(?) ORDER BY rowid"
            for word in words:
                found[f"{word} in {name}"] = list(connection.execute(search, (word,)))
    if any("autoincrement" in sql for sql in definitions.values()):
        found["counters"] = sorted(connection.execute("SELECT * FROM sqlite_sequence"))
    return found


def assert_same(found, expected, context=""):
    """Compare two results of ``contents`` part by part, so that a failure is short."""
    assert found.keys() == expected.keys(), context
    for part, value in expected.items():
        if found[part] != value:
            raise AssertionError(f"{context}: {part}\n{found[part]!r:.1500}\n{value!r:.1500}")
