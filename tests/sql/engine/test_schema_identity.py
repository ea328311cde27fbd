"""The facts that a connection keeps across schema changes equal those that a new connection computes."""

from __future__ import annotations

from contextlib import closing, suppress
from random import Random

import apsw
import pytest

from dqlite_py.sql.engine.authorizer import Authorizer, schema_hash, special_schema_hash
from dqlite_py.sql.engine.reindex import version_dependent_indexes

CHANGES = [
    *["CREATE TABLE {table} (a TEXT UNIQUE, b, password)", "DROP TABLE {table}"] * 3,
    "CREATE TABLE {table} (a REAL, b aS/**/(a || ''))",
    "CREATE TABLE {table} (a UNIQUE ON CONFLICT FAIL, b)",
    "CREATE TABLE {table} (a REFERENCES _DQLITE_requests, b)",
    f"CREATE TABLE {{table}} (a DEFAULT '{'x' * 9000}', b)",
    "CREATE VIRTUAL TABLE {table} USING fts5(a, b)",
    "CREATE VIEW {other} AS SELECT 1",
    "CREATE TRIGGER {other} AFTER DELETE ON {table} BEGIN SELECT changes(); END",
    'CREATE INDEX {other} ON {table} ("b" DESC, a)',
    "CREATE INDEX {other} ON {table} (lower(a))",
    *["CREATE INDEX {other} ON {table} (a||b)", "DROP INDEX {other}"] * 2,
    "CREATE INDEX {other} ON {table} (a) WHERE (b > 0.1)",
    "ALTER TABLE {table} RENAME TO t0",
    "ALTER TABLE {table} ADD c AS (a + 1)",
    *["DROP VIEW {other}", "DROP INDEX {other}", "DROP TRIGGER {other}", "BEGIN", "ROLLBACK", "COMMIT"],
]


def facts(connection):
    authorizer = Authorizer.for_connection(connection)
    authorizer.refresh_schema(connection)
    authorizer.table_access.has_trigger_writes = True
    return (
        authorizer.has_virtual_tables,
        authorizer.may_trust_schema,
        authorizer.may_keep_uncounted_rows,
        authorizer.limits.literal_bytes,
        authorizer.reserved_names.misuses,
    )


@pytest.mark.parametrize("seed", range(5))
def test_cached_facts_follow_random_schema_changes(seed):
    chance, indexes_by_hash = Random(seed), {}
    with closing(apsw.Connection(":memory:")) as connection:
        connection.execute("PRAGMA auto_vacuum=INCREMENTAL; CREATE TABLE t0 (a, b)")
        for _ in range(300):
            with suppress(apsw.SQLError):  # many changes name an object that is missing or exists
                names = {"table": f"t{chance.randrange(4)}", "other": f"o{chance.randrange(4)}"}
                connection.execute(chance.choice(CHANGES).format(**names))
            with closing(apsw.Connection(":memory:")) as fresh:
                fresh.deserialize("main", connection.serialize("main"))
                assert facts(connection) == facts(fresh)
                indexes = version_dependent_indexes(fresh)
            assert indexes_by_hash.setdefault(special_schema_hash(connection), indexes) == indexes
    assert any(indexes_by_hash.values())


def test_an_ordinary_table_changes_only_the_hash_of_the_whole_schema():
    with closing(apsw.Connection(":memory:")) as connection:
        whole, special = schema_hash(connection), special_schema_hash(connection)
        connection.execute('CREATE TABLE "user" (name UNIQUE, password); CREATE INDEX "i" ON "user" ("password")')
        assert schema_hash(connection) != whole
        assert special_schema_hash(connection) == special
