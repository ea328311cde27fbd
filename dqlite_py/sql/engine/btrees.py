"""Access to the b-trees of a database file without interpreting its schema.

A schema can name collations, functions and modules that this server lacks, and SQLite then refuses
to check or to vacuum the file. So the rows of ``sqlite_schema`` are temporarily replaced with
placeholders: one plain table for each b-tree, which is a WITHOUT ROWID table if the b-tree is an
index. VACUUM INTO copies the cells of such tables byte for byte and in their stored order, without
comparing keys. The original rows are then put back, with the new root pages.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from typing import Any, Final, NamedTuple, TypeAlias

from dqlite_py.lib import sqltext
from dqlite_py.lib.sqltext import quote_identifier

Connection: TypeAlias = Any  # an apsw connection; its rows are untyped

# Value of `hidden` in PRAGMA table_xinfo for a column that is not stored.
_VIRTUAL_COLUMN: Final = 2
# No valid record lacks its first field, so the default of that field marks an empty record.
_NO_FIELDS: Final = -7_046_029_254_386_353_131
# SQLite converts the values of these rows in the same way when it loads a schema.
_SCHEMA: Final = """SELECT rowid, ifnull(CAST(type AS TEXT), ''), ifnull(CAST(name AS TEXT), ''),
    ifnull(CAST(tbl_name AS TEXT), ''), CAST(rootpage AS INTEGER), CAST(sql AS TEXT)
    FROM sqlite_schema"""
_INSERT: Final = """INSERT INTO sqlite_schema(rowid, type, name, tbl_name, rootpage, sql)
    VALUES (?, ?, ?, ?, ?, ?)"""


class SchemaRow(NamedTuple):
    """A row of ``sqlite_schema``."""

    rowid: int
    kind: str
    name: str
    table: str
    root_page: int
    sql: str | None


class BTree(NamedTuple):
    """The b-tree of a table or an index, described by the fields that its records store."""

    schema_row: SchemaRow
    fields: tuple[str, ...]  # the type and default of each field, as in a column definition
    # The collation and direction of each key field; empty with a rowid.
    key_ordering: tuple[str, ...]
    ends_with_rowid: bool = False  # true for an index of a rowid table

    @property
    def placeholder_name(self) -> str:
        """The name of the plain table that temporarily stands for this b-tree in the schema."""
        return f"btree_{self.schema_row.root_page}"

    @property
    def columns(self) -> list[str]:
        """The column names of the plain table that stands for this b-tree during a restore."""
        return [f"field_{number}" for number in range(len(self.fields))]

    def create_sql_for_reading(self) -> str:
        """Return a CREATE TABLE for a placeholder table through which this b-tree can be read.

        The placeholder needs no collation, and returns the records in their stored order. It keeps
        the original column defaults, because a record that is older than an ALTER TABLE ADD COLUMN
        lacks the last fields.
        """
        columns = [f"{name} {field}" for name, field in zip(self.columns, self.fields, strict=True)]
        columns[0] = f"{self.columns[0]} DEFAULT {_NO_FIELDS}"
        return self._create(columns, self.columns[:1] if self.key_ordering else [])

    def create_sql_for_writing(self) -> str:
        """Return a CREATE TABLE for a placeholder table that receives a copy of this b-tree.

        The placeholder stores values without type conversion. For a table, it keeps the original
        key order.
        """
        key = [f"{name} {order}" for name, order in zip(self.columns, self.key_ordering, strict=False)]
        return self._create(self.columns, key if self.schema_row.kind == "table" else self.columns[:1])

    def _create(self, columns: Sequence[str], key: Sequence[str]) -> str:
        start = f"CREATE TABLE {self.placeholder_name}({', '.join(columns)}"
        return f"{start}, PRIMARY KEY({', '.join(key)})) WITHOUT ROWID" if key else f"{start})"


def schema_rows(connection: Connection) -> list[SchemaRow]:
    """Return all rows of ``sqlite_schema``."""
    return [SchemaRow(*row) for row in connection.execute(_SCHEMA)]


def describe_btrees(connection: Connection, rows: Iterable[SchemaRow]) -> list[BTree]:
    """Return a description of the b-tree of each table and index in the schema ``rows``.

    ``connection`` must still have the file's original schema, not one of placeholder tables.
    """
    trees = []
    for row in rows:
        kind = row.kind.lower()
        if kind not in ("table", "index") or not row.root_page:
            continue
        # For a table, this pragma returns rows only if it is WITHOUT ROWID.
        stored = connection.execute(f"PRAGMA index_xinfo({quote_identifier(row.name)})").fetchall()
        key = tuple(
            f"COLLATE {quote_identifier(collation)}{' DESC' if is_descending else ''}"
            for _, _, _, is_descending, collation, is_key in stored
            if is_key
        )
        if kind == "index":
            trees.append(BTree(row, ("",) * len(stored), key, stored[-1][1] == -1))
            continue
        fields = _fields(connection, row)
        order = [column[1] for column in stored] or list(fields)
        trees.append(BTree(row._replace(kind=kind), tuple(fields[cid] for cid in order), key))
    return trees


def _fields(connection: Connection, table: SchemaRow) -> dict[int, str]:
    """Return the type and default of each stored column of a table, by column number."""
    columns = connection.execute(f"PRAGMA table_xinfo({quote_identifier(table.name)})").fetchall()
    is_strict = "strict" in (table.sql or "").rpartition(")")[2].lower()
    fields = {}
    for cid, _, declared, _, default, _, hidden in columns:
        if hidden == _VIRTUAL_COLUMN:
            continue
        has_affinity = declared and not (is_strict and declared.upper() == "ANY")
        fields[cid] = quote_identifier(declared) if has_affinity else ""
        if default is not None:
            is_one_token = len(list(sqltext.tokens(default))) == 1
            fields[cid] += f" DEFAULT {default}\n" if is_one_token else f" DEFAULT ({default}\n)"
    return fields


def placeholder_schema_rows(trees: Iterable[BTree]) -> list[SchemaRow]:
    """Return ``sqlite_schema`` rows that declare each b-tree as a plain placeholder table.

    With this schema, SQLite can read the b-trees without the original collations and functions.
    """
    return [
        SchemaRow(
            number,
            "table",
            tree.placeholder_name,
            tree.placeholder_name,
            tree.schema_row.root_page,
            tree.create_sql_for_reading(),
        )
        for number, tree in enumerate(trees, 1)
    ]


def schema_rows_with_new_root_pages(
    connection: Connection, rows: Iterable[SchemaRow], trees: Iterable[BTree]
) -> list[SchemaRow]:
    """Return the original ``sqlite_schema`` rows, with the root pages of a copied database.

    Copying the database has moved its b-trees to new root pages. ``connection`` is open on the
    copy, whose schema still declares each b-tree as a plain placeholder table. ``rows`` are the
    schema rows of the source file.
    """
    placed = {row.name: row.root_page for row in schema_rows(connection)}
    root_pages: Mapping[int, int] = {tree.schema_row.rowid: placed[tree.placeholder_name] for tree in trees}
    return [row._replace(root_page=root_pages.get(row.rowid, 0)) for row in rows]


def write_schema(connection: Connection, rows: Iterable[SchemaRow]) -> None:
    """Replace all rows of ``sqlite_schema``, and make the connection load the new schema."""
    connection.execute("PRAGMA writable_schema=ON; BEGIN; DELETE FROM sqlite_schema")
    connection.executemany(_INSERT, rows)
    connection.execute("COMMIT; PRAGMA writable_schema=RESET")


def has_bad_record(connection: Connection, tree: BTree, table: BTree) -> bool:
    """Return whether the b-tree ``tree`` has an empty record or a dangling index entry.

    An index entry is dangling if its rowid is missing in ``table``. The schema of ``connection``
    must declare the b-trees as placeholder tables (see ``placeholder_schema_rows``). Raises
    apsw.CorruptError for a record that cannot be decoded.
    """
    first, last = f"entry.{tree.columns[0]}", f"entry.{tree.columns[-1]}"
    # typeof() decodes the record up to a field without loading a large value.
    is_bad = f"typeof({last}) = '' OR (typeof({first}) = 'integer' AND +{first} = {_NO_FIELDS})"
    if tree.ends_with_rowid:
        row = f"SELECT 1 FROM {table.placeholder_name} WHERE rowid = {last}"  # noqa: S608
        is_bad += f" OR typeof({last}) <> 'integer' OR NOT EXISTS ({row})"
    query = f"SELECT 1 FROM {tree.placeholder_name} AS entry WHERE {is_bad} LIMIT 1"  # noqa: S608
    return bool(connection.execute(query).fetchall())


def copy_records(source: Connection, target: Connection, tree: BTree) -> None:
    """Copy all records of a table's b-tree from the database ``source`` to ``target``.

    In both databases, the b-tree must be declared as a plain table named ``tree.placeholder_name``.
    """
    columns = tree.columns if tree.key_ordering else ["rowid", *tree.columns]
    names, marks = ", ".join(columns), ", ".join("?" * len(columns))
    records = source.execute(f"SELECT {names} FROM {tree.placeholder_name}")  # noqa: S608
    target.executemany(f"INSERT INTO {tree.placeholder_name}({names}) VALUES ({marks})", records)  # noqa: S608
