from __future__ import annotations

import weakref

import pytest

from dqlite_py.lib.sqltext import MAX_CACHED_SQL_CHARS, analyze, is_complete, split_statements


@pytest.mark.parametrize(
    ("sql", "expected", "is_read"),
    [
        ("select 1", "SELECT", True),
        ("-- delete\n/* insert */ VALUES (1)", "VALUES", True),
        ("; SELECT 1", "SELECT", True),
        ("WITH a AS (DELETE FROM b) SELECT 1", "SELECT", True),
        ("WITH RECURSIVE a(x) AS (SELECT 1) INSERT INTO t SELECT 1", "INSERT", False),
        ("explain delete from t", "EXPLAIN", True),
        ("PRAGMA user_version", "PRAGMA", True),
        ("PRAGMA main.table_info('t')", "PRAGMA", True),
        ("PRAGMA main.user_version = 3;", "PRAGMA", False),
        ("PRAGMA user_version(3)", "PRAGMA", False),
        ("PRAGMA optimize", "PRAGMA", False),
        ("PRAGMA foreign_keys = ON", "PRAGMA", True),
        ("ROLLBACK TO a", "ROLLBACK TO", False),
        ("rollback transaction to savepoint a", "ROLLBACK TO", False),
        ("ROLLBACK", "ROLLBACK", False),
        ("", "", False),
        ("-- nothing", "", False),
        ("\ufeffbegin", "BEGIN", False),  # as some editors save a file
        ("\ufeff\n\ufeffSELECT 1", "SELECT", True),
    ],
)  # fmt: skip
def test_the_verb_decides_where_a_statement_goes(sql: str, expected: str, is_read: bool) -> None:
    assert (analyze(sql).verb, analyze(sql).is_query) == (expected, is_read)


TRIGGER = (
    "CREATE TEMP TRIGGER t AFTER INSERT ON a BEGIN\n  UPDATE a SET b = CASE b WHEN 1 THEN 2 END; SELECT ';';\nEND;"
)


def test_a_script_is_split_at_the_ends_of_statements() -> None:
    script = f'SELECT \';\' -- ;\n; ; {TRIGGER} SELECT "a"";"; /* ; */ SELECT [;], `;`'
    assert list(split_statements(script)) == [
        "SELECT ';' -- ;\n;",
        TRIGGER,
        'SELECT "a"";";',
        "/* ; */ SELECT [;], `;`",
    ]


@pytest.mark.parametrize(
    ("text", "complete"),
    [
        ("", True),
        ("-- a comment", True),
        ("SELECT 1", False),
        ("SELECT 1;", True),
        ("SELECT 1; -- done", True),
        ("SELECT 'a;", False),
        ("SELECT 1; SELECT", False),
        (TRIGGER, True),
        (TRIGGER.removesuffix("END;"), False),
        ("/* ; ", True),
    ],
)
def test_only_complete_statements_are_recognized_as_complete(text: str, complete: bool) -> None:
    assert is_complete(text) is complete


class Text(str):
    """A string that supports weak references, so that a test can see when it is freed."""

    __slots__ = ("__weakref__",)


def test_long_texts_are_not_cached() -> None:
    text = Text(f"INSERT INTO t VALUES ('{'x' * MAX_CACHED_SQL_CHARS}')")
    kept = weakref.ref(text)
    assert (analyze(text).verb, analyze(text).is_query, analyze(text).parameter_keys) == ("INSERT", False, ())
    del text
    assert kept() is None
