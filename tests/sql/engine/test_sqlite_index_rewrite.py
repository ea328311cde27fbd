"""Indexed expressions are found where SQLite would find them, and nowhere else."""

from __future__ import annotations

from typing import Any

import pytest

from dqlite_py.sql.engine.index_rewrite import MAX_REWRITTEN_CHARS, rewrite_indexed_expressions


class Table:
    columns = ("key", "value", "json")
    indexes = {"index_a": "lower(key)", "index_b": "value ->> '$.a'"}  # noqa: RUF012


class Other:
    columns = ("id",)
    indexes: dict[str, str] = {}  # noqa: RUF012


def found(sql: str) -> str:
    tables: Any = {"kv": Table(), "kv_at": Table(), "leases": Other()}
    changed = rewrite_indexed_expressions(sql, tables)
    assert len(changed) == len(sql)
    return " ".join(changed.split())


@pytest.mark.parametrize(
    ("sql", "expected"),
    [
        ("FROM kv WHERE lower(key) = 1", "FROM kv WHERE [0] = 1"),
        ("FROM kv WHERE LOWER ( Key )=1 ORDER BY key", "FROM kv WHERE [0] =1 ORDER BY key"),
        ("FROM kv WHERE kv.value->>'$.a' IN (?)", "FROM kv WHERE kv.[1] IN (?)"),
        ("FROM kv_at(6) AS x WHERE lower(x.key) > 1", "FROM kv_at(6) AS x WHERE x.[0] > 1"),
        (
            "FROM leases JOIN kv a ON lower(a.key) = id WHERE (value ->> '$.a' = 2)",
            "FROM leases JOIN kv a ON a.[0] = id WHERE ([1] = 2)",
        ),
        (
            "FROM leases WHERE EXISTS (SELECT 1 FROM kv WHERE lower(key) = id)",
            "FROM leases WHERE EXISTS (SELECT 1 FROM kv WHERE [0] = id)",
        ),
        (
            "FROM kv WHERE key IN (SELECT 1 FROM leases) AND lower(key) = 1",
            "FROM kv WHERE key IN (SELECT 1 FROM leases) AND [0] = 1",
        ),
    ],
)
def test_an_indexed_expression_is_found(sql: str, expected: str) -> None:
    assert found(f"SELECT * {sql}") == f"SELECT * {expected}"


@pytest.mark.parametrize(
    "sql",
    [
        "SELECT lower(key) FROM kv",  # the expression names the result column
        "SELECT * FROM kv ORDER BY lower(key)",
        "SELECT * FROM kv WHERE x = 'lower(key)' -- lower(key)",
        "SELECT * FROM kv WHERE value ->> '$.A' = 1",
        "SELECT * FROM kv WHERE lower(b.key) = 1",
        "SELECT * FROM kv WHERE 'x' || value ->> '$.a' = 1",
        "SELECT * FROM kv WHERE value ->> '$.a' COLLATE NOCASE = 1",
        "SELECT * FROM kv WHERE - value ->> '$.a' = 1",
        "SELECT * FROM leases WHERE lower(key) = 1",
        "SELECT * FROM kv JOIN kv_at(6) USING (key) WHERE lower(key) = 1",
        "SELECT * FROM kv a JOIN leases ON lower(key) = id JOIN kv b USING (key)",
        "SELECT * FROM kv WHERE (SELECT lower(key) FROM json_each(json)) = 1",
        "SELECT * FROM kv WHERE (SELECT 1 FROM json_each(json) WHERE lower(key) = 1)",
        "SELECT * FROM kv WHERE lower(key) = CAST(1 AS TEXT)",
        "WITH kv AS (SELECT 1 AS key) SELECT * FROM kv WHERE lower(key) = 1",
        "WITH a AS (VALUES(1)), kv(key) AS NOT MATERIALIZED (a) SELECT 1 FROM kv WHERE lower(key)",
        "SELECT * FROM kv WHERE lower(",
        "SELECT * FROM kv WHERE value",
        ")) lower(key",
        "SELECT * FROM kv WHERE lower(key) = 1" + " " * MAX_REWRITTEN_CHARS,
        "",
    ],
)
def test_an_ambiguous_expression_is_not_rewritten(sql: str) -> None:
    assert found(sql) == " ".join(sql.split())
