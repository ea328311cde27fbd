"""A schema in the language of each migration tool."""

from __future__ import annotations

from collections.abc import Iterator, Sequence

from tests.interop.migrations.schemas import Change, Column, Schema, create_indexes_sql, create_table_sql, parent_of

# GORM's AutoMigrate neither drops a column nor makes one NOT NULL.
_GORM_STEPS = {
    "drop_column": 'DropColumn(&Customer{}, "phone")',
    "not_null": 'AlterColumn(&Customer{}, "email")',
    "null_name": 'AlterColumn(&Customer{}, "name")',
}


def drizzle_schema(schema: Schema) -> str:
    lines = ['import { integer, sqliteTable, text } from "drizzle-orm/sqlite-core";']
    for name, table in schema.items():
        lines.append(f'export const {name} = sqliteTable("{name}", {{ id: integer().primaryKey(),')
        for key, column in table.items():
            calls = [f"{column.type}()", *["notNull()"] * column.not_null, *["unique()"] * column.is_unique]
            if column.default is not None:
                calls.append(f"default({column.default})")
            if column.on_delete:
                calls.append(f'references(() => {parent_of(key)}.id, {{ onDelete: "{column.on_delete.lower()}" }})')
            lines.append(f"  {key}: {'.'.join(calls)},")
        lines.append("});")
    return "\n".join(lines)


def prisma_schema(schema: Schema) -> str:
    lines = ["datasource db {", '  provider = "sqlite"', "}"]
    for name, table in schema.items():
        lines += [f"model {name} {{", "  id Int @id"]
        for key, column in table.items():
            lines += _prisma_fields(key, column)
        children = [child for child in schema if schema[child].get(f"{name}_id", Column()).on_delete]
        lines += [*(f"  {child}s {child}[]" for child in children), "}"]
    return "\n".join(lines)


def _prisma_fields(key: str, column: Column) -> Iterator[str]:
    kind = ("Int" if column.type == "integer" else "String") + ("" if column.not_null else "?")
    default = "" if column.default is None else f" @default({column.default})"
    yield f"  {key} {kind}{default}{' @unique' * column.is_unique}"
    if column.on_delete:
        action, parent = column.on_delete.title().replace(" ", ""), parent_of(key)
        yield f"  {parent} {parent}? @relation(fields: [{key}], references: [id], onDelete: {action})"


def gorm_migrations(changes: Sequence[Change]) -> str:
    """Return a Go file with a function for each change, which declares the models and migrates to them."""
    lines = ["package main", 'import "gorm.io/gorm"', "var migrations = map[string]func(*gorm.DB){"]
    for change in changes:
        lines.append(f'"{change.name}": func(db *gorm.DB) {{')
        for name, table in change.schema.items():
            fields = [field for key, column in table.items() for field in _gorm_fields(key, column)]
            lines += [f"type {name.title()} struct {{", "ID int", *fields, "}"]
        if change.rename:
            name, old, new = change.rename
            lines.append(f'check(db.Migrator().RenameColumn(&{name.title()}{{}}, "{old}", "{new}"))')
        if change.name in _GORM_STEPS:
            lines.append(f"check(db.Migrator().{_GORM_STEPS[change.name]})")
        models = ", ".join(f"&{name.title()}{{}}" for name in change.schema)
        lines += [f"check(db.AutoMigrate({models}))", "},"]
    return "\n".join([*lines, "}"])


def _gorm_fields(key: str, column: Column) -> Iterator[str]:
    tags = ["not null"] * column.not_null + ["uniqueIndex"] * column.is_unique
    tags += [f"default:{column.default}"] * (column.default is not None)
    kind = "int" if column.type == "integer" else "string"
    yield f'{key.title().replace("_Id", "ID")} *{kind} `gorm:"{";".join(tags)}"`'
    if column.on_delete:
        parent = parent_of(key).title()
        yield f'{parent} *{parent} `gorm:"constraint:OnDelete:{column.on_delete}"`'


def rebuilding_sql(before: Schema, change: Change) -> list[str]:
    """Return the statements of a change, by the procedure that SQLite's manual gives for changing a table."""
    if change.rename:
        return [change.rename_sql]
    statements = []
    for name, table in change.schema.items():
        if name not in before:
            statements += [create_table_sql(name, table), *create_indexes_sql(name, table)]
        elif table != before[name]:
            kept = ", ".join(["id", *(key for key in table if key in before[name])])
            statements += [
                create_table_sql(f"new_{name}", table),
                f"INSERT INTO new_{name} ({kept}) SELECT {kept} FROM {name};",
                f"DROP TABLE {name};",
                f"ALTER TABLE new_{name} RENAME TO {name};",
                *create_indexes_sql(name, table),
            ]
    return statements
