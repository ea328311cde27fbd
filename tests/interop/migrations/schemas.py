"""A schema with parent and child tables, its rows, and the changes that each tool applies to it."""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import Any, Final, NamedTuple


@dataclass(frozen=True)
class Column:
    """A column besides the primary key ``id``. A foreign key is named after its parent, as in ``region_id``."""

    type: str = "text"  # or integer
    not_null: bool = False
    default: int | None = None
    is_unique: bool = False
    on_delete: str = ""  # the action, if the column is a foreign key


Table = dict[str, Column]
Schema = dict[str, Table]  # each parent precedes its children


class Change(NamedTuple):
    """One migration, and the schema after it."""

    name: str
    schema: Schema
    rename: tuple[str, str, str] | None = None  # a table, and the old and the new name of its column

    @property
    def rename_sql(self) -> str:
        assert self.rename is not None
        return "ALTER TABLE {} RENAME COLUMN {} TO {};".format(*self.rename)


def parent_of(column_name: str) -> str:
    return column_name.removesuffix("_id")


def create_table_sql(name: str, table: Table) -> str:
    """Return the definition of a table without its indexes."""
    definitions = ["id integer PRIMARY KEY"]
    for key, column in table.items():
        words = [key, column.type, *["NOT NULL"] * column.not_null]
        words += [f"DEFAULT {column.default}"] * (column.default is not None)
        words += [f"REFERENCES {parent_of(key)} (id) ON DELETE {column.on_delete}"] * bool(column.on_delete)
        definitions.append(" ".join(words))
    return f"CREATE TABLE {name} ({', '.join(definitions)});"


def create_indexes_sql(name: str, table: Table) -> list[str]:
    return [f"CREATE UNIQUE INDEX {name}_{key} ON {name} ({key});" for key in table if table[key].is_unique]


def _alter(schema: Schema, table: str, column: str, **fields: Any) -> Schema:
    """Return the schema with a changed or added column."""
    return {**schema, table: {**schema[table], column: replace(schema[table].get(column, Column()), **fields)}}


def _changes() -> list[Change]:
    changes = [Change("create", _FIRST)]

    def alter(name: str, table: str, column: str, **fields: Any) -> None:
        changes.append(Change(name, _alter(changes[-1].schema, table, column, **fields)))

    def replace_customer(name: str, old: str, new: str = "") -> None:
        schema = changes[-1].schema
        table = {new if key == old else key: column for key, column in schema["customer"].items() if new or key != old}
        changes.append(Change(name, {**schema, "customer": table}, ("customer", old, new) if new else None))

    alter("add_column", "customer", "phone")
    alter("type", "customer", "score", type="integer")
    alter("default", "customer", "score", default=7)
    alter("not_null", "customer", "email", not_null=True)
    replace_customer("rename", "name", "title")
    alter("foreign_key", "customer", "region_id", on_delete="SET NULL")
    alter("child", "purchase", "total", not_null=True, default=0)
    both = _alter(_alter(changes[-1].schema, "customer", "score", default=8), "purchase", "code", type="integer")
    changes.append(Change("two_tables", both))
    alter("unique", "customer", "email", is_unique=True)
    replace_customer("drop_column", "phone")
    return changes


_INTEGER: Final = Column("integer")
_FIRST: Final[Schema] = {
    "region": {"name": Column()},
    "customer": {"name": Column(), "email": Column(), "score": Column(), "region_id": _INTEGER},
    "purchase": {
        "total": _INTEGER,
        "code": Column(),
        "region_id": _INTEGER,
        "customer_id": Column("integer", on_delete="CASCADE"),
    },
    "item": {"purchase_id": Column("integer", on_delete="CASCADE")},
    "review": {"customer_id": Column("integer", on_delete="SET NULL")},
    "invoice": {"customer_id": Column("integer", on_delete="NO ACTION")},
}
CHANGES: Final = _changes()
"""The creation of the schema, and ten changes."""

ROWS: Final = """
INSERT INTO region (id, name) VALUES (1, 'north'), (2, 'south');
INSERT INTO customer (id, name, email, score, region_id)
    VALUES (1, 'Ann', 'ann@example.com', '10', 1), (2, NULL, 'bob@example.com', NULL, 2), (3, 'Cy', 'cy', '007', NULL);
INSERT INTO purchase (id, total, code, region_id, customer_id)
    VALUES (1, 5, '1', 1, 1), (2, 6, '02', 99, 1), (3, 7, NULL, NULL, 2);
INSERT INTO item (id, purchase_id) VALUES (1, 1), (2, 1), (3, 3);
INSERT INTO review (id, customer_id) VALUES (1, 1), (2, 2), (3, NULL);
INSERT INTO invoice (id, customer_id) VALUES (1, 3);
"""
# These change the first schema in ways that its rows violate.
VIOLATED_NOT_NULL: Final = Change("null_name", _alter(_FIRST, "customer", "name", not_null=True))
VIOLATED_KEY: Final = Change("orphan", _alter(_FIRST, "purchase", "region_id", on_delete="CASCADE"))
